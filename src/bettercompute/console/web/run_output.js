// @ts-check
/** What a command wrote, as a terminal would show it, and its download. */
import { Failure, session } from "./api.js";
import { attempt, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { withCode } from "./lists.js";
import { screenOf } from "./terminal_text.js";
import { size } from "./words.js";

/** What was made of a result or a page of pieces. A view is drawn every second. @type {WeakMap<object, any>} */
const drawn = new WeakMap();

/** Text from pieces in base64, with a line where bytes were dropped. @param {[string | undefined, number][]} pieces */
function decoded(pieces) {
  const bytes = pieces.map(([data = "", dropped], index) =>
    (dropped > 0 ? `${index ? "\n" : ""}[${size(dropped)} left out]\n` : "") + atob(data)
  ).join("");
  return new TextDecoder().decode(Uint8Array.from(bytes, (one) => one.charCodeAt(0)));
}

/** @param {object} source @param {() => [string | undefined, number][]} pieces */
function screen(source, pieces) {
  if (!drawn.has(source)) {
    drawn.set(source, screenOf(decoded(pieces())).map(({ text, style }) => h("span", { style }, text)));
  }
  return h("pre", { class: "output", tabindex: 0 }, h("samp", null, drawn.get(source)));
}

/** The output of a command so far. @param {any[]} pieces */
export const liveOutput = (pieces) =>
  pieces.length > 0 && screen(pieces, () => pieces.map((piece) => [piece.data_base64, piece.dropped_bytes]));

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
        h("button", { type: "button", onclick: () => attempt(() => download(command, name)) }, "Download"),
      ),
      screen(stream, () => [[stream.data, Number(stream.dropped_bytes)]]),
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
