// @ts-check
/** The table of the fleet: its order, its columns and the selection. */
import { h } from "./dom.js";
import { AWAY, fleet, isAiling, LOCKED } from "./fleet.js";
import { act, asked, draw, go } from "./frame.js";
import { hosts } from "./instances.js";
import { query, time } from "./lists.js";
import { LongTable } from "./long_table.js";
import { listText } from "./name_lists.js";
import { labelDialog, lockDialog, terminalLink, unlockDialog } from "./node_acts.js";
import { nodeBadges } from "./node_status.js";
import { runDialog } from "./run_dialog.js";
import { held } from "./selector.js";
import { counted, number } from "./words.js";

/** @typedef {import("./fleet.js").FleetNode} FleetNode */

// The API's limit for a run that names its nodes.
const RUN_NODES_MAX = 20_000;
const TOO_MANY = `A run from the console takes at most ${number(RUN_NODES_MAX)} nodes. ` +
  "Select fewer, or use the command line with --selector and --max-concurrency.";

/** By the names that the address has. A label's column has the label's key. */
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
/** The labels that most nodes have. @type {string[]} */ let common = [];
let countedVersion = -1;
/** Where a range begins. */ let lastPicked = "";

/** @param {FleetNode} node */
const away = (node) => Number(AWAY.has(node.state));

const table = new LongTable({
  label: "nodes",
  items: fleet.nodes,
  usual: (a, b) =>
    away(b) - away(a) || away(a) && b.since_ms - a.since_ms || Number(isAiling(b)) - Number(isAiling(a)) ||
    (a.id < b.id ? -1 : 1),
  sortText: (node, column) =>
    column === "node" ? node.id : column === "since" ? String(node.since_ms) : cell(node, column),
  pick,
});

/** The columns after the state: fixed ones, and the labels that most nodes have, or those of the address. */
function columns() {
  const named = asked("columns").split(",").map((one) => one.trim()).filter(Boolean);
  return named.length ? named : ["site", "hardware", "system", ...common];
}

function commonLabels() {
  /** @type {Map<Record<string, string>, number>} */ const sets = new Map();
  for (const { labels } of fleet.nodes.values()) sets.set(labels, (sets.get(labels) ?? 0) + 1);
  /** @type {Map<string, number>} */ const counts = new Map();
  for (const [labels, nodes] of sets) {
    for (const key in labels) if (!key.startsWith("bc.dev/")) counts.set(key, (counts.get(key) ?? 0) + nodes);
  }
  return [...counts].sort((a, b) => b[1] - a[1] || (a[0] < b[0] ? -1 : 1)).slice(0, 3).map(([key]) => key);
}

/** @param {FleetNode} node @param {string} column */
function cell(node, column) {
  const own = (/** @type {string} */ name) => node.labels[`bc.dev/${name}`];
  if (column === "hardware") {
    return [
      own("cpus") && counted(Number(own("cpus")), "CPU"),
      own("memory-gib") && `${number(Number(own("memory-gib")))} GiB`,
      own("gpus") && counted(Number(own("gpus")), "GPU"),
    ].filter(Boolean).join(", ");
  }
  if (column === "system") return own("os") ?? "";
  return column === "address" ? node.address : held(node, column) ?? "";
}

/** @param {string} text in the box @param {FleetNode[]} found by it */
export function fleetTable(text, found) {
  const { version } = fleet;
  if (version !== countedVersion) {
    for (const id of picked) if (!fleet.nodes.has(id)) picked.delete(id);
    [common, countedVersion] = [commonLabels(), version];
  }
  table.arrange(found, { text, version, isUsed: picked.size > 0 });
  const names = columns(), all = found.length > 0 && found.every((node) => picked.has(node.id));
  const heads = [
    h(
      "th",
      { class: "pick" },
      h("input", {
        type: "checkbox",
        "aria-label": "select all that were found",
        checked: all,
        indeterminate: picked.size > 0 && !all,
        onclick: () => {
          if (all) picked.clear();
          else for (const node of found) picked.add(node.id);
          draw();
        },
      }),
      picked.size > 0 && acts(found),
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
  go(query("/console/nodes", { find: listText(ids) }));
}

/** No act reaches a node that the box hides. @param {FleetNode[]} found */
function acts(found) {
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
          : act("Run…", { needs: "operator" }, () => runDialog(ids)),
        act("Label…", { needs: "operator", whole: true }, () => labelDialog(ids)),
        act("Lock…", { needs: "operator" }, () => lockDialog(ids)),
      ],
    locked.length > 0 && act("Unlock…", { needs: "operator" }, () => unlockDialog(locked)),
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

/** Select a node, or drop it. With `isRange`, all from the one before go the same way. @param {string} id */
function pick(id, isRange = false) {
  const isPicked = !picked.has(id), ends = [lastPicked, id].map((one) => table.order.indexOf(one));
  const ids = isRange && !ends.includes(-1) ? table.order.slice(Math.min(...ends), Math.max(...ends) + 1) : [id];
  for (const one of ids) {
    if (isPicked) picked.add(one);
    else picked.delete(one);
  }
  lastPicked = id;
  draw();
}
