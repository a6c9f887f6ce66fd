// @ts-check
/** The table of the fleet: its order, its columns, the selection and the keys. Only visible rows are drawn. */
import { h } from "./dom.js";
import { AWAY, flagged, fleet, LOCKED } from "./fleet.js";
import { act, asked, draw } from "./frame.js";
import { marked, time } from "./lists.js";
import { labelDialog, lockDialog, terminalLink, unlockDialog } from "./node_acts.js";
import { runDialog } from "./run_dialog.js";
import { held } from "./selector.js";
import { counted, number } from "./words.js";

/** @typedef {import("./fleet.js").FleetNode} FleetNode */

const ROW_PX = 32, ROWS_BEYOND = 10;

/** @type {Set<string>} */ const picked = new Set();
/** @type {{key: string, falling: boolean} | null} */ let sorted = null;
/** The ids in the table. @type {string[]} */ let order = [];
/** What `order` was made from. */ let arranged = { wish: "", version: -1, isHeld: false };
/** The labels that most nodes have. @type {string[]} */ let common = [];
let current = "";

/** While somebody works in the table, its rows keep their places and new ones go to the end.
 * @param {string} text @param {FleetNode[]} found */
function arrange(text, found) {
  const wish = JSON.stringify([text, sorted]), { version } = fleet;
  const isUsed = picked.size > 0 || document.querySelector(".table:hover, .table tbody:focus-within") !== null;
  const isHeld = isUsed && wish === arranged.wish;
  if (wish === arranged.wish && version === arranged.version && (isHeld || !arranged.isHeld)) return;
  for (const id of picked) if (!fleet.nodes.has(id)) picked.delete(id);
  if (version !== arranged.version) common = commonLabels();
  arranged = { wish, version, isHeld };
  order = isHeld
    ? [...new Set([...order.filter((id) => fleet.nodes.has(id)), ...found.map(({ id }) => id)])]
    : sortedIds(found);
}

/** @param {FleetNode[]} found */
function sortedIds(found) {
  const away = (/** @type {FleetNode} */ node) => Number(AWAY.has(node.state));
  const byName = (/** @type {FleetNode} */ a, /** @type {FleetNode} */ b) => a.id < b.id ? -1 : 1;
  let rows;
  if (sorted) {
    const { key: column, falling } = sorted, compare = new Intl.Collator("en", { numeric: true }).compare;
    const keyed = found.map((node) => /** @type {[string, FleetNode]} */ ([sortText(node, column), node]));
    rows = keyed.sort((a, b) => (falling ? -1 : 1) * compare(a[0], b[0]) || byName(a[1], b[1])).map((one) => one[1]);
  } else {
    rows = found.toSorted((a, b) => away(b) - away(a) || away(a) && b.since_ms - a.since_ms || byName(a, b));
  }
  return rows.map((node) => node.id);
}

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

/** @param {FleetNode} node @param {string} column */
const sortText = (node, column) =>
  column === "node" ? node.id : column === "since" ? String(node.since_ms) : cell(node, column);

/** @param {string} text in the box @param {FleetNode[]} found by it */
export function fleetTable(text, found) {
  arrange(text, found);
  const drawn = Math.ceil(innerHeight / ROW_PX) + 2 * ROWS_BEYOND;
  const place = document.querySelector(".table"), names = columns();
  const first = Math.max(0, Math.min(Math.floor((place?.scrollTop ?? 0) / ROW_PX) - ROWS_BEYOND, order.length - drawn));
  const rows = order.slice(first, first + drawn).map((id) => fleet.nodes.get(id)).filter((node) => node !== undefined);
  const all = found.length > 0 && found.every((node) => picked.has(node.id));
  const heads = ["node", "state", "since", ...names];
  return h(
    "div",
    { key: "table", class: "table", onscroll: draw },
    h(
      "table",
      { role: "grid", "aria-label": "nodes", "aria-rowcount": order.length + 1 },
      h(
        "thead",
        null,
        h(
          "tr",
          null,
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
          heads.map((name) => h("th", { "aria-sort": direction(name) }, head(name))),
          h("th", null),
        ),
      ),
      h(
        "tbody",
        null,
        h("tr", { key: "rows before", class: "space", "aria-hidden": "true" }, h("td", { height: first * ROW_PX })),
        rows.map((node, index) => row(node, first + index + 2, names)),
        h(
          "tr",
          { key: "rows after", class: "space", "aria-hidden": "true" },
          h("td", { height: Math.max(0, order.length - first - drawn) * ROW_PX }),
        ),
      ),
    ),
  );
}

/** @param {string} name */
const direction = (name) => sorted?.key !== name ? null : sorted.falling ? "descending" : "ascending";

/** @param {string} name */
function head(name) {
  const onclick = () => {
    if (sorted?.key !== name) sorted = { key: name, falling: false };
    else sorted = sorted.falling ? null : { key: name, falling: true };
    draw();
  };
  const arrow = sorted?.key !== name ? "" : sorted.falling ? " ↓" : " ↑";
  return h("button", { type: "button", class: "head", onclick }, name + arrow);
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
        act("Run…", { needs: "operator" }, () => runDialog(ids)),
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
    hidden > 0 && h("span", { class: "quiet" }, `without ${number(hidden)} that the filter does not find`),
  );
}

/** @param {FleetNode} node @param {number} index @param {string[]} names */
function row(node, index, names) {
  return h(
    "tr",
    { key: node.id, "aria-rowindex": index, class: picked.has(node.id) ? "picked" : null },
    h(
      "td",
      { class: "pick" },
      h("input", {
        type: "checkbox",
        "aria-label": `select ${node.id}`,
        checked: picked.has(node.id),
        onclick: () => pick(node.id),
      }),
    ),
    h("td", null, h("a", { href: `/console/nodes/${node.id}` }, node.id)),
    h(
      "td",
      { class: !AWAY.has(node.state) && "quiet" },
      marked(node.state),
      flagged(node),
    ),
    h("td", null, time(node.since_ms)),
    names.map((name) => h("td", { class: "quiet" }, cell(node, name))),
    h("td", { class: "end" }, node.state === "connected" && terminalLink(node, "Terminal")),
  );
}

/** @param {string} id */
function pick(id) {
  if (!picked.delete(id)) picked.add(id);
  draw();
}

/** Arrows move, Enter opens, x selects. @param {KeyboardEvent} event */
export function tableKeys(event) {
  const place = document.querySelector(".table");
  if (!place || !order.length) return;
  const page = Math.max(1, Math.floor(place.clientHeight / ROW_PX) - 2);
  const moves = { ArrowDown: 1, ArrowUp: -1, PageDown: page, PageUp: -page, Home: -Infinity, End: Infinity };
  const by = /** @type {Record<string, number>} */ (moves)[event.key];
  current = document.activeElement?.closest("tr")?.querySelector("a")?.textContent ?? current;
  if (event.key === "x" && order.includes(current)) pick(current);
  if (by === undefined) return;
  event.preventDefault();
  const index = Math.max(0, Math.min(order.length - 1, order.indexOf(current) + by));
  current = order[index];
  // The head covers the first row of what is scrolled.
  const top = index * ROW_PX, bottom = top + 2 * ROW_PX + 4;
  if (top < place.scrollTop) place.scrollTop = top;
  else if (bottom > place.scrollTop + place.clientHeight) place.scrollTop = bottom - place.clientHeight;
  draw();
  // After the rows are there.
  queueMicrotask(() => {
    for (const link of place.querySelectorAll("a")) {
      if (link.textContent === current) link.focus({ preventScroll: true });
    }
  });
}
