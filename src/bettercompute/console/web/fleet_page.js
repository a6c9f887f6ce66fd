// @ts-check
/** The fleet: how it stands, what went offline together, the map, and a table of every node. */
import { closedHostLines } from "./closed_hosts.js";
import { h } from "./dom.js";
import { AWAY, fleet, isAiling } from "./fleet.js";
import { fleetTable } from "./fleet_table.js";
import { asked, draw, go, mainOffer, want } from "./frame.js";
import { hosts } from "./instances.js";
import { findProblem, mark, missing, nodeLink, nodeLinks, query, quiet } from "./lists.js";
import { at, group, layout, paint } from "./map.js";
import { emptyState, notice, pageHead, panel } from "./parts.js";
import { meets, misread, NODE_COLUMNS, parse } from "./selector.js";
import { clock, counted, listed, number, utc } from "./words.js";

/** @typedef {import("./fleet.js").FleetNode} FleetNode */

const MAP_FROM = 41, MAP_SHARE = 0.4, LAST_TEXTS = 10;
const KEPT_TEXTS = "better-compute.texts";

let pointed = "";

/** What is found by the text, counted once for each change.
 * @type {{key: string, problem: string, found: FleetNode[], away: FleetNode[], ailing: FleetNode[], unknown: string[], together: ReturnType<typeof together>}} */
let view = { key: "", problem: "", found: [], away: [], ailing: [], unknown: [], together: [] };

const isNode = (/** @type {string} */ name) => fleet.nodes.has(name);

const by = () => (asked("by") || "site,rack").split(",").slice(0, 2).concat("rack").slice(0, 2);

/** @param {string} text */
function look(text) {
  const key = `${fleet.version} ${by()} ${text}`;
  if (key === view.key) return view;
  const wanted = parse(text, isNode), all = [...fleet.nodes.values()];
  const problem = misread(wanted.requirements, { columns: NODE_COLUMNS, labelled: fleet.nodes });
  const found = problem ? [] : text.trim() ? all.filter((node) => meets(node, wanted)) : all;
  const away = found.filter((node) => AWAY.has(node.state)).sort((a, b) => b.since_ms - a.since_ms);
  const unknown = [...wanted.names ?? []].filter((name) => !isNode(name));
  return view = { key, problem, found, away, ailing: found.filter(isAiling), unknown, together: together(away, found) };
}

/** Blocks of which at least half went away, at most three. @param {FleetNode[]} away @param {FleetNode[]} all */
function together(away, all) {
  const [band, block] = by();
  const find = (/** @type {FleetNode} */ node) => `${group(node, band)[1]},${group(node, block)[1]}`;
  /** @type {Map<string, number>} */ const sizes = new Map();
  for (const node of all) sizes.set(find(node), (sizes.get(find(node)) ?? 0) + 1);
  return [...Map.groupBy(away, find)]
    .map(([text, nodes]) => ({ text, nodes, size: sizes.get(text) ?? 0 }))
    .filter(({ nodes, size }) => nodes.length > 2 && nodes.length * 2 >= size)
    .sort((a, b) => b.nodes.length - a.nodes.length).slice(0, 3);
}

export function fleetPage() {
  const text = asked("find"), { found, away, ailing, unknown, together: groups } = look(text);
  if (!fleet.isRead) return [pageHead("Fleet"), missing({ failure: null })];
  const hasMap = fleet.nodes.size >= MAP_FROM, { items } = hosts.watch();
  const foundHosts = found.flatMap(({ id }) => items.get(id) ?? []);
  const lines = [
    ...groups.map(groupLine),
    restLine(text, away, groups),
    conditionLine(text, ailing),
    failedChecksLine(foundHosts),
    ...closedHostLines(foundHosts),
  ].filter(Boolean);
  const add = mainOffer("Add a node", { needs: "operator", whole: true }, () => go("/console/join"));
  if (!fleet.nodes.size) {
    const how = "You get one line to paste on a server. The node then appears here by itself.";
    return [pageHead("Fleet"), panel("", {}, emptyState("fleet", "No node has joined yet", how, add))];
  }
  return [
    pageHead("Fleet", { lead: headline(text, found, away), actions: [box(text), add] }),
    findProblem(view.problem),
    unknown.length > 0 && quiet(`Not in the fleet: ${listed(unknown)}`),
    lines.length > 0 &&
    notice(away.length ? "bad" : "warn", lines.map((line) => h("p", { class: "finding-line" }, line))),
    hasMap && panel("", {}, mapView(text)),
    fleetTable(text, found),
  ];
}

/** @param {string} text @param {FleetNode[]} found @param {FleetNode[]} away */
function headline(text, found, away) {
  const total = number(found.length), connected = found.filter((node) => node.state === "connected").length;
  if (!found.length) return "No node matches";
  if (away.length) {
    return [
      number(away.length),
      ` of ${counted(found.length, "node")} ${away.length === 1 ? "is" : "are"} offline`,
    ];
  }
  if (connected < found.length) {
    return `${number(connected)} of ${counted(found.length, "node")} ${connected === 1 ? "is" : "are"} connected`;
  }
  if (text.trim()) return `${total} of ${counted(fleet.nodes.size, "node")}, all connected`;
  return found.length === 1 ? "1 node is connected" : `All ${total} nodes are connected`;
}

/** @param {string} text */
function box(text) {
  return [
    h("input", {
      id: "find",
      "aria-label": "find",
      placeholder: "Name, IP address, or gpu=h100,site!=ams1",
      list: "texts",
      spellcheck: "false",
      autocomplete: "off",
      value: text,
      oninput: (/** @type {any} */ event) => want({ find: event.target.value }),
      onchange: (/** @type {any} */ event) => keepText(event.target.value.trim()),
    }),
    h("datalist", { id: "texts" }, keptTexts().map((one) => h("option", { value: one }))),
  ];
}

/** @returns {string[]} */
const keptTexts = () => JSON.parse(localStorage.getItem(KEPT_TEXTS) ?? "[]");

/** @param {string} text */
function keepText(text) {
  if (!text) return;
  const kept = [text, ...keptTexts().filter((one) => one !== text)].slice(0, LAST_TEXTS);
  localStorage.setItem(KEPT_TEXTS, JSON.stringify(kept));
}

/** @param {string} find @param {string} words */
const findLink = (find, words) => h("a", { class: "link wraps", href: query("/console/nodes", { find }) }, words);

/** @param {number} since_ms */
const since = (since_ms, words = "since") =>
  h("span", { class: "quiet", title: utc(since_ms) }, ` ${words} ${clock(since_ms)}`);

/** @param {{text: string, nodes: FleetNode[], size: number}} group */
const groupLine = ({ text, nodes, size }) => [
  mark(nodes[0].state),
  findLink(text, text.replaceAll(/[^,=]+=/g, "").replace(",", " · ")),
  nodes.length === size ? `: all ${size} nodes are offline` : `: ${nodes.length} of ${size} nodes are offline`,
  since(nodes[Math.floor(nodes.length / 2)].since_ms),
];

/** @param {string} text @param {FleetNode[]} away @param {ReturnType<typeof together>} groups */
function restLine(text, away, groups) {
  const told = new Set(groups.flatMap((one) => one.nodes)), others = away.filter((node) => !told.has(node));
  if (!others.length) return null;
  const [{ id, state, since_ms }] = others;
  if (others.length === 1) return [mark(state), nodeLink(id), " is offline", since(since_ms)];
  const find = [text.trim(), "state in (disconnected,unreachable)"].filter(Boolean).join(",");
  const link = findLink(find, counted(others.length, groups.length ? "other node" : "node"));
  return [mark(state), link, " are offline,", since(since_ms, "the latest since")];
}

/** @param {import("./instances.js").Host[]} found */
function failedChecksLine(found) {
  const ids = found.filter((host) => host.check_failed).map((host) => host.node_id).sort();
  return ids.length > 0 && [mark("failed"), "The full check has failed on ", nodeLinks(ids, undefined, 4)];
}

/** @param {string} text @param {FleetNode[]} ailing */
function conditionLine(text, ailing) {
  if (!ailing.length) return null;
  const types = [...Map.groupBy(ailing.flatMap((node) => node.conditions ?? []), (type) => type)]
    .sort((a, b) => b[1].length - a[1].length).map(([type, all]) => `${type} ${number(all.length)}`);
  const find = /\bcondition\b/.test(text) ? text : [text.trim(), "condition"].filter(Boolean).join(",");
  const link = findLink(find, `${counted(ailing.length, "node")} with a condition`);
  return [mark("warning"), link, h("span", { class: "quiet" }, ` ${listed(types, 3)}`)];
}

/** @type {import("./map.js").Layout | null} */ let drawn = null;
let painted = "";

/** @param {string} text */
function mapView(text) {
  queueMicrotask(() => paintMap(text));
  const point = (/** @type {string} */ name) => {
    if (name === pointed) return;
    pointed = name;
    draw();
  };
  return h(
    "div",
    { key: "map", class: "map" },
    h("canvas", {
      own: true,
      role: "img",
      "aria-label": `the nodes of the table, by ${by().join(" and ")}`,
      onmousemove: (/** @type {MouseEvent} */ event) => {
        const hit = drawn && at(drawn, event.offsetX, event.offsetY);
        point(
          !hit
            ? ""
            : hit.node
            ? [hit.node.id, hit.node.state, ...hit.node.conditions ?? []].join(", ")
            : hit.block.name,
        );
      },
      onmouseleave: () => point(""),
      onclick: (/** @type {MouseEvent} */ event) => {
        const hit = drawn && at(drawn, event.offsetX, event.offsetY);
        if (hit?.node && (AWAY.has(hit.node.state) || isAiling(hit.node))) go(`/console/nodes/${hit.node.id}`);
        else if (hit) want({ find: hit.block.find });
      },
    }),
    h("p", { class: "quiet" }, pointed || "\u00a0"),
  );
}

/** @param {string} text */
function paintMap(text) {
  const canvas = document.querySelector("canvas");
  if (!canvas) return;
  const dark = matchMedia("(prefers-color-scheme: dark)").matches;
  const key = `${fleet.version} ${by()} ${text} ${innerWidth} ${innerHeight} ${dark} ${devicePixelRatio}`;
  if (key === painted && canvas.style.height) return;
  painted = key;
  const wanted = parse(text, isNode);
  drawn = layout([...fleet.nodes.values()], by(), canvas.clientWidth, innerHeight * MAP_SHARE);
  paint(canvas, drawn, text.trim() ? (node) => !view.problem && meets(node, wanted) : null);
}
