// @ts-check
/** The progress of a rollout of machines, by rack: a row for each machine, with a cell for each step. */
import { h } from "./dom.js";
import { quiet } from "./lists.js";
import { compareNames, machines, workflowText } from "./machines.js";
import { panel } from "./parts.js";
import { capitalized, number } from "./words.js";

/** @typedef {Parameters<typeof workflowText>[0] & {name: string, boot_step: string, message: string, wipes: boolean}} Row */

const STEPS = ["prepare", "boot", "wipe", "write", "start"];
/** The steps that a type never takes. @type {Record<string, string[]>} */
const LEFT_OUT = { inspect: ["wipe", "write"], check: ["wipe", "write"], wipe: ["write"] };
/** The steps of a check have no cells of their own. @type {Record<string, string>} */
const SHOWN_AS = { console: "boot", check: "boot" };
const ROWS_MAX = 240;
const BY_URGENCY = ["failed", "running", "waiting"];

/** @param {Row[]} rows */
export function rackProgress(rows) {
  const urgency = (/** @type {Row} */ row) => (BY_URGENCY.indexOf(row.state) + 1) || BY_URGENCY.length + 1;
  const mostUrgent = rows.toSorted((a, b) => urgency(a) - urgency(b)).slice(0, ROWS_MAX);
  const shown = mostUrgent.sort((a, b) => compareNames(a.name, b.name));
  const racks = [...Map.groupBy(shown, ({ name }) => rackOf(name))].sort(([a], [b]) => compareNames(a, b));
  return rows.length > 0 && panel(
    "",
    {},
    h(
      "div",
      { key: "racks", class: "filling", role: "region", "aria-label": "racks", tabindex: 0 },
      h(
        "div",
        null,
        racks.map(([rack, members]) =>
          h(
            "section",
            { key: rack },
            h("p", { class: "steps" }, h("b", null, rack), STEPS.map((step) => h("span", null, capitalized(step)))),
            members.map(rowView),
          )
        ),
      ),
      rows.length > ROWS_MAX &&
        quiet(`${number(rows.length - ROWS_MAX)} more are not drawn. Those that failed come first.`),
    ),
  );
}

/** The label `rack`, or else the site. @param {string} name */
function rackOf(name) {
  const { labels = {}, site = "" } = machines.items.get(name) ?? {};
  if (!Object.hasOwn(labels, "rack")) return site;
  return /^\d/.test(labels.rack) ? `rack ${labels.rack}` : labels.rack;
}

/** @param {Row} row */
function rowView(row) {
  const { name, type, state, step, message } = row;
  const reached = state === "succeeded"
    ? STEPS.length
    : state === "waiting"
    ? -1
    : STEPS.indexOf(SHOWN_AS[step] ?? step);
  const leftOut = LEFT_OUT[type] ?? (row.wipes || step === "wipe" ? [] : ["wipe"]);
  /** @param {string} stepName @param {number} index */
  const cell = (stepName, index) =>
    leftOut.includes(stepName) ? "none" : index < reached ? "done" : index === reached && state;
  return h(
    "a",
    { key: name, class: "steps", href: `/console/machines/${name}`, title: message || null },
    h("span", null, name),
    STEPS.map((stepName, index) => h("i", { class: cell(stepName, index) })),
    h(
      "span",
      { class: state === "failed" ? "alarm" : state !== "running" && "quiet" },
      workflowText(row, row.boot_step),
    ),
  );
}
