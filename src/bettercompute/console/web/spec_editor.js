// @ts-check
/** A node's spec as JSON beside its diff. It is saved with the generation that was read, so nobody overwrites
 * another. */
import { callApi, read } from "./api.js";
import { field, formDialog, runAction } from "./dialog.js";
import { h } from "./dom.js";
import { keptDrafts } from "./drafts.js";
import { draw, guardedButton, whyForbidden } from "./frame.js";
import { parseJson } from "./inputs.js";
import { facts, loadingOrError, quiet, stateBadge, table, time } from "./lists.js";
import { columns, panel } from "./parts.js";

/** The edited text, with the generation and the spec that it began from.
 * @typedef {{text: string, generation: number, spec: any}} Draft */

const OPERATOR = { needs: "operator" };
/** By node. A draft outlives a look at other views. @type {Map<string, Draft>} */
const drafts = new Map();
keptDrafts.add(() => [...drafts.values()].some(({ text, spec }) => text !== asJson(spec)));

/** `access` goes last: its long keys would push the operator's sections out of sight. @param {any} spec */
function asJson(spec) {
  const { access, ...others } = spec ?? {};
  return JSON.stringify({ ...others, access }, null, 2);
}

/** A spec without the sections that the control plane writes for a host. @param {string} id @param {any} spec */
function editable(id, spec) {
  const hosted = read(`/v1/nodes/${id}/spec`).value?.hosted_sections ?? [];
  return Object.fromEntries(Object.entries(spec ?? {}).filter(([name]) => !hosted.includes(name)));
}

/** @param {string} id */
export function specEditor(id) {
  const reading = read(`/v1/nodes/${id}/spec`), current = reading.value;
  if (!current) return loadingOrError(reading);
  // `set_generation` is the last generation that somebody saved. Changes to a host's own sections do not raise it.
  const generation = current.set_generation;
  const spec = editable(id, current.spec), kept = drafts.get(id);
  const isEdited = kept !== undefined && kept.text !== asJson(kept.spec);
  // An unedited draft is replaced when somebody saves a newer generation.
  const draft = kept && (isEdited || kept.generation >= generation) ? kept : { text: asJson(spec), generation, spec };
  drafts.set(id, draft);
  const { lines, problem } = changes(draft);
  const discard = () => {
    drafts.delete(id);
    draw();
  };
  return [
    panel(
      "Spec",
      { lead: "The settings that the node keeps in force." },
      generation
        ? statusView(current)
        : quiet('This node has no spec yet. An example: {"daemon": {"log_level": "debug"}}'),
      draft.generation < generation &&
        h(
          "p",
          { role: "alert" },
          `${current.generation === generation ? current.issued_by : "Somebody"} has saved generation ${generation} ` +
            "meanwhile. Copy your changes and discard them.",
        ),
      columns(
        field("Spec as JSON", draft, "text", { rows: 12, readonly: whyForbidden(OPERATOR) !== "" }),
        h("div", null, "Changes", lines.length ? diffView(lines) : quiet(problem || "None.")),
      ),
      h(
        "div",
        { class: "actions" },
        lines.length
          ? guardedButton("Save…", OPERATOR, () => saveDialog(id, draft))
          : h("button", { disabled: true, title: whyForbidden(OPERATOR) }, "Save…"),
        h("button", { disabled: !isEdited, onclick: discard }, "Discard"),
      ),
    ),
    generation > 0 && panel("History", {}, generations(id, draft)),
  ];
}

/** @param {{generation: number, state: string, sections: any[]}} current */
const statusView = ({ generation, state, sections }) =>
  facts({
    [`Generation ${generation}`]: stateBadge(state),
    ...Object.fromEntries(
      sections.map((entry) => [entry.section, [entry.convergence, entry.message].filter(Boolean).join(": ")]),
    ),
  });

/** One line for each value, as `daemon.log_level = "debug"`. @param {any} value @returns {string[]} */
function leaves(value, path = "") {
  const isBranch = value instanceof Object && !Array.isArray(value) && (!path || Object.keys(value).length);
  if (!isBranch) return [`${path} = ${JSON.stringify(value)}`];
  return Object.entries(value).flatMap(([name, inner]) => leaves(inner, path ? `${path}.${name}` : name));
}

/** @param {Draft} draft */
function changes({ text, spec }) {
  try {
    // The API keeps `access` unless the new spec names it.
    const kept = spec?.access ? { access: spec.access } : {};
    const before = new Set(leaves(spec)), after = new Set(leaves({ ...kept, ...parseJson("This", text) }));
    const removed = [...before].filter((line) => !after.has(line));
    const added = [...after].filter((line) => !before.has(line));
    return { lines: [...removed.map((line) => `- ${line}`), ...added.map((line) => `+ ${line}`)], problem: "" };
  } catch (error) {
    return { lines: [], problem: /** @type {Error} */ (error).message };
  }
}

/** @param {string[]} lines */
const diffView = (lines) =>
  h("pre", { tabindex: 0 }, lines.map((line) => h(line[0] === "-" ? "del" : "ins", null, line)));

/** @param {string} id @param {Draft} draft */
function saveDialog(id, draft) {
  const body = { spec: parseJson("This", draft.text), expected_generation: draft.generation, why: "" };
  formDialog(`Save the spec of ${id}`, {
    button: "Save",
    content: () => [diffView(changes(draft).lines), field("Reason", body, "why", { autofocus: true })],
    submit: async () => {
      const saved = await callApi(`/v1/nodes/${id}/spec`, { method: "PUT", body });
      const spec = editable(id, saved.spec);
      drafts.set(id, { text: asJson(spec), generation: saved.generation, spec });
    },
  });
}

/** @param {string} id @param {number} generation @param {Draft} draft */
async function loadIntoDraft(id, generation, draft) {
  const { spec } = await callApi(`/v1/nodes/${id}/spec?generation=${generation}`);
  draft.text = asJson(editable(id, spec));
}

/** @param {string} id @param {Draft} draft */
const generations = (id, draft) =>
  table(read(`/v1/nodes/${id}/spec/history`).value?.items ?? [], "generation", {
    Generation: ({ generation }) => generation,
    Saved: ({ issued_at, issued_by }) => [time(issued_at), ` by ${issued_by}`],
    Changed: ({ changed }) => changed.join(", "),
    Reason: ({ why }) => why,
    "": ({ generation }) =>
      generation !== draft.generation &&
      guardedButton("Open in the editor", {}, () => runAction(() => loadIntoDraft(id, generation, draft))),
  });
