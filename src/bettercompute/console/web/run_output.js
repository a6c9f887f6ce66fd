// @ts-check
/** What a command wrote, as a terminal would show it, and its download. */
import { Failure, session } from "./api.js";
import { formDialog, runAction } from "./dialog.js";
import { h } from "./dom.js";
import { withCode } from "./lists.js";
import { renderTerminal } from "./terminal_text.js";
import { size } from "./words.js";

/** The rendered output of each result or page of chunks, because a view is drawn every second.
 * @type {WeakMap<object, any>} */
const rendered = new WeakMap();

/** Text from pieces in base64, with a line where bytes were dropped. @param {[string | undefined, number][]} chunks */
function decoded(chunks) {
  const bytes = chunks.map(([data = "", dropped], index) =>
    (dropped > 0 ? `${index ? "\n" : ""}[${size(dropped)} left out]\n` : "") + atob(data)
  ).join("");
  return new TextDecoder().decode(Uint8Array.from(bytes, (char) => char.charCodeAt(0)));
}

/** @param {object} source @param {() => [string | undefined, number][]} chunks */
function outputView(source, chunks) {
  if (!rendered.has(source)) {
    rendered.set(source, renderTerminal(decoded(chunks())).map(({ text, style }) => h("span", { style }, text)));
  }
  return h("pre", { class: "output", tabindex: 0 }, h("samp", null, rendered.get(source)));
}

/** The output of a command so far. @param {any[]} chunks */
export const liveOutput = (chunks) =>
  chunks.length > 0 && outputView(chunks, () => chunks.map((chunk) => [chunk.data_base64, chunk.dropped_bytes]));

/** Each stream to which a script that has ended wrote, or null. @param {any} command */
export function scriptOutput(command) {
  const names = ["stdout", "stderr"].filter((name) => command.result?.[name]?.data);
  return !names.length ? null : names.map((name) => {
    const stream = command.result[name];
    return h(
      "figure",
      { class: name },
      h(
        "figcaption",
        { class: "acts" },
        name,
        h("button", { type: "button", onclick: () => runAction(() => download(command, name)) }, "Download"),
      ),
      outputView(stream, () => [[stream.data, Number(stream.dropped_bytes)]]),
    );
  });
}

/** Save a whole stream. If only a part is left, say why, and offer that.
 * @param {any} command @param {string} name @returns {Promise<void>} */
async function download(command, name, isPartial = false) {
  const answer = await fetch(`/v1/commands/${command.id}/output/${name}${isPartial ? "?partial=true" : ""}`, {
    headers: { authorization: `Bearer ${session.token}` },
  });
  if (!answer.ok) {
    const { detail = `The control plane answered with HTTP ${answer.status}.` } = await answer.json().catch(() => ({}));
    if (isPartial || answer.status === 401 || answer.status === 403) throw new Failure(detail, answer.status);
    return formDialog("The output is incomplete", {
      button: "Download the remainder",
      content: () => h("p", null, withCode(detail)),
      submit: () => download(command, name, true),
    });
  }
  const link = document.createElement("a");
  link.href = URL.createObjectURL(await answer.blob());
  link.download = `${command.node_id}.${name}.txt`;
  link.click();
  URL.revokeObjectURL(link.href);
}
