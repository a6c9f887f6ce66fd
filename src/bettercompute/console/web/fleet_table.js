// @ts-check
/** The table of the fleet: its order, its columns and the selection. */
import { h } from "./dom.js";
import { fleet, hasCondition, LOCKED, OFFLINE_STATES } from "./fleet.js";
import { draw, guardedButton, navigate, urlParam } from "./frame.js";
import { hosts } from "./instances.js";
import { time, withQuery } from "./lists.js";
import { LongTable } from "./long_table.js";
import { listText } from "./name_lists.js";
import { labelDialog, lockDialog, terminalLink, unlockDialog } from "./node_acts.js";
import { nodeBadges } from "./node_status.js";
import { runDialog } from "./run_dialog.js";
import { fieldOrLabel } from "./selector.js";
import { counted, number } from "./words.js";

/** @typedef {import("./fleet.js").FleetNode} FleetNode */

// The API's limit for a run that names its nodes.
const RUN_NODES_MAX = 20_000;
const TOO_MANY = `A run from the console takes at most ${number(RUN_NODES_MAX)} nodes. ` +
  "Select fewer, or use the command line with --selector and --max-concurrency.";

/** The columns' headings, by their names in the URL. A label's column has the label's key as its heading. */
const TITLES = new Map(
  Object.entries({
    node: "Node",
    state: "Status",
    since: "Since",
    site: "Site",
    role: "Role",
    hardware: "Hardware",
    system: "System",
    address: "IP address",
  }),
);

/** @type {Set<string>} */ const picked = new Set();
/** @type {string[]} */ let labelColumns = [];
let seenFleetVersion = -1;
/** The node at which a range begins that is picked with Shift. */ let lastPicked = "";

/** @param {FleetNode} node */
const offlineRank = (node) => Number(OFFLINE_STATES.has(node.state));

const table = new LongTable({
  label: "nodes",
  items: fleet.nodes,
  // Offline nodes come first, the latest at the top, then nodes with a condition. Ties go by name.
  defaultOrder: (a, b) =>
    offlineRank(b) - offlineRank(a) || offlineRank(a) && b.since_ms - a.since_ms ||
    Number(hasCondition(b)) - Number(hasCondition(a)) ||
    (a.id < b.id ? -1 : 1),
  sortText: (node, column) =>
    column === "node" ? node.id : column === "since" ? String(node.since_ms) : cell(node, column),
  pick,
});

/** The columns after the state: fixed ones, and the labels that most nodes have, or those of the URL. */
function columns() {
  const named = urlParam("columns").split(",").map((name) => name.trim()).filter(Boolean);
  return named.length ? named : ["site", "hardware", "system", ...labelColumns];
}

/** The keys of the three labels that most nodes have, without the built-in ones. */
function commonLabels() {
  // Nodes with equal labels share one object, so each object's keys are walked only once.
  /** @type {Map<Record<string, string>, number>} */ const nodeCountByLabels = new Map();
  for (const { labels } of fleet.nodes.values()) {
    nodeCountByLabels.set(labels, (nodeCountByLabels.get(labels) ?? 0) + 1);
  }
  /** @type {Map<string, number>} */ const counts = new Map();
  for (const [labels, nodes] of nodeCountByLabels) {
    for (const key in labels) if (!key.startsWith("bc.dev/")) counts.set(key, (counts.get(key) ?? 0) + nodes);
  }
  return [...counts].sort((a, b) => b[1] - a[1] || (a[0] < b[0] ? -1 : 1)).slice(0, 3).map(([key]) => key);
}

/** @param {FleetNode} node @param {string} column */
function cell(node, column) {
  const builtIn = (/** @type {string} */ name) => node.labels[`bc.dev/${name}`];
  if (column === "hardware") {
    return [
      builtIn("cpus") && counted(Number(builtIn("cpus")), "CPU"),
      builtIn("memory-gib") && `${number(Number(builtIn("memory-gib")))} GiB`,
      builtIn("gpus") && counted(Number(builtIn("gpus")), "GPU"),
    ].filter(Boolean).join(", ");
  }
  if (column === "system") return builtIn("os") ?? "";
  return column === "address" ? node.address : fieldOrLabel(node, column) ?? "";
}

/** @param {string} text in the box @param {FleetNode[]} found by it */
export function fleetTable(text, found) {
  const { version } = fleet;
  if (version !== seenFleetVersion) {
    for (const id of picked) if (!fleet.nodes.has(id)) picked.delete(id);
    labelColumns = commonLabels();
    seenFleetVersion = version;
  }
  table.arrange(found, { text, version, isUsed: picked.size > 0 });
  const names = columns(), areAllPicked = found.length > 0 && found.every((node) => picked.has(node.id));
  const heads = [
    h(
      "th",
      { class: "pick" },
      h("input", {
        type: "checkbox",
        "aria-label": "select all that were found",
        checked: areAllPicked,
        indeterminate: picked.size > 0 && !areAllPicked,
        onclick: () => {
          if (areAllPicked) picked.clear();
          else for (const node of found) picked.add(node.id);
          draw();
        },
      }),
      picked.size > 0 && selectionActions(found),
    ),
    ["node", "state", "since", ...names].map((name) => table.head(name, TITLES.get(name) ?? name)),
    h("th", null, h("span", { class: "unseen" }, "Actions")),
  ];
  return table.view(heads, (node) => cells(node, names), ({ id }) => picked.has(id) ? "picked" : null);
}

/** Go to the fleet with exactly these nodes found and selected. @param {string[]} ids */
export function showSelection(ids) {
  picked.clear();
  for (const id of ids) picked.add(id);
  navigate(withQuery("/console/nodes", { find: listText(ids) }));
}

/** The buttons for the selection. They leave out selected nodes that the search hides. @param {FleetNode[]} found */
function selectionActions(found) {
  const ids = found.map(({ id }) => id).filter((id) => picked.has(id));
  const locked = ids.filter((id) => (fleet.nodes.get(id)?.flags ?? 0) & LOCKED);
  const hidden = picked.size - ids.length;
  return h(
    "span",
    { class: "acts" },
    h("b", null, `${number(ids.length)} selected`),
    ids.length > 0 &&
      [
        ids.length > RUN_NODES_MAX
          ? h("button", { type: "button", disabled: true, title: TOO_MANY }, "Run…")
          : guardedButton("Run…", { needs: "operator" }, () => runDialog(ids)),
        guardedButton("Label…", { needs: "operator", unscoped: true }, () => labelDialog(ids)),
        guardedButton("Lock…", { needs: "operator" }, () => lockDialog(ids)),
      ],
    locked.length > 0 && guardedButton("Unlock…", { needs: "operator" }, () => unlockDialog(locked)),
    h("button", {
      type: "button",
      onclick: () => {
        picked.clear();
        draw();
      },
    }, "Clear"),
    hidden > 0 && h("span", { class: "quiet" }, `without ${number(hidden)} that the filter hides`),
  );
}

/** @param {FleetNode} node @param {string[]} names */
function cells(node, names) {
  return [
    h(
      "td",
      { class: "pick" },
      h("input", {
        type: "checkbox",
        "aria-label": `select ${node.id}`,
        checked: picked.has(node.id),
        onclick: (/** @type {MouseEvent} */ event) => pick(node.id, event.shiftKey),
      }),
    ),
    h("td", null, h("a", { href: `/console/nodes/${node.id}` }, node.id)),
    h("td", null, nodeBadges(node, hosts.items.get(node.id))),
    h("td", null, time(node.since_ms)),
    names.map((name) => h("td", { class: "quiet" }, cell(node, name))),
    h("td", { class: "end" }, node.state === "connected" && terminalLink(node, "Terminal")),
  ];
}

/** Select or deselect a node. With `isRange`, do the same to all rows from the last picked one.
 * @param {string} id */
function pick(id, isRange = false) {
  const shouldPick = !picked.has(id), ends = [lastPicked, id].map((end) => table.order.indexOf(end));
  const ids = isRange && !ends.includes(-1) ? table.order.slice(Math.min(...ends), Math.max(...ends) + 1) : [id];
  for (const rowId of ids) {
    if (shouldPick) picked.add(rowId);
    else picked.delete(rowId);
  }
  lastPicked = id;
  draw();
}
