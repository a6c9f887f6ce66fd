// @ts-check
/** The fleet: how it stands, what went offline together, the map, and a table of every node. */
import { closedHostLines } from "./closed_hosts.js";
import { h } from "./dom.js";
import { fleet, hasCondition, OFFLINE_STATES } from "./fleet.js";
import { fleetTable } from "./fleet_table.js";
import { draw, mainButtonIfAllowed, navigate, setUrlParams, urlParam } from "./frame.js";
import { hosts } from "./instances.js";
import { loadingOrError, nodeLink, nodeLinks, quiet, searchError, stateDot, withQuery } from "./lists.js";
import { groupOf, hitTest, layout, paint } from "./map.js";
import { emptyState, notice, pageHead, panel } from "./parts.js";
import { matchesSearch, NODE_COLUMNS, parse, unsupportedKeyError } from "./selector.js";
import { clock, counted, listed, number, utc } from "./words.js";

/** @typedef {import("./fleet.js").FleetNode} FleetNode */

const MAP_NODES_MIN = 41, MAP_HEIGHT_SHARE = 0.4, RECENT_SEARCHES_MAX = 10;
const RECENT_SEARCHES_KEY = "better-compute.texts";

let mapCaption = "";

/** The last search's result. It is computed again when `key` changes: the fleet, the grouping or the search text.
 * @type {{key: string, problem: string, found: FleetNode[], offline: FleetNode[], withCondition: FleetNode[], unknown: string[], outages: ReturnType<typeof outagesOf>}} */
let lastSearch = { key: "", problem: "", found: [], offline: [], withCondition: [], unknown: [], outages: [] };

const isNode = (/** @type {string} */ name) => fleet.nodes.has(name);

/** The two keys by which the map groups nodes: one for its rows, and one for the blocks in a row. */
function groupKeys() {
  const [band, block = "rack"] = (urlParam("by") || "site,rack").split(",");
  return [band, block];
}

/** @param {string} text */
function search(text) {
  const key = `${fleet.version} ${groupKeys()} ${text}`;
  if (key === lastSearch.key) return lastSearch;
  const wanted = parse(text, isNode), all = [...fleet.nodes.values()];
  const problem = unsupportedKeyError(wanted.requirements, { columns: NODE_COLUMNS, labelled: fleet.nodes });
  const found = problem ? [] : text.trim() ? all.filter((node) => matchesSearch(node, wanted)) : all;
  const offline = found.filter((node) => OFFLINE_STATES.has(node.state)).sort((a, b) => b.since_ms - a.since_ms);
  const unknown = [...wanted.names ?? []].filter((name) => !isNode(name));
  const withCondition = found.filter(hasCondition);
  return lastSearch = { key, problem, found, offline, withCondition, unknown, outages: outagesOf(offline, found) };
}

/** The three largest outages: blocks of the map in which three or more nodes, and at least half, are offline.
 * @param {FleetNode[]} offline @param {FleetNode[]} all */
function outagesOf(offline, all) {
  const [band, block] = groupKeys();
  /** The search text that finds a node's block, such as `site=fra,rack=7`. @param {FleetNode} node */
  const blockSelector = (node) => `${groupOf(node, band)[1]},${groupOf(node, block)[1]}`;
  /** @type {Map<string, number>} */ const sizes = new Map();
  for (const node of all) sizes.set(blockSelector(node), (sizes.get(blockSelector(node)) ?? 0) + 1);
  return [...Map.groupBy(offline, blockSelector)].map(([text, nodes]) => ({ text, nodes, size: sizes.get(text) ?? 0 }))
    .filter(({ nodes, size }) => nodes.length > 2 && nodes.length * 2 >= size)
    .sort((a, b) => b.nodes.length - a.nodes.length).slice(0, 3);
}

export function fleetPage() {
  const text = urlParam("find"), { found, offline, withCondition, unknown, outages } = search(text);
  if (!fleet.isRead) return [pageHead("Fleet"), loadingOrError({ failure: null })];
  const hasMap = fleet.nodes.size >= MAP_NODES_MIN, { items } = hosts.watch();
  const foundHosts = found.flatMap(({ id }) => items.get(id) ?? []);
  const lines = [
    ...outages.map(outageLine),
    otherOfflineLine(text, offline, outages),
    conditionLine(text, withCondition),
    failedChecksLine(foundHosts),
    ...closedHostLines(foundHosts),
  ].filter(Boolean);
  const add = mainButtonIfAllowed("Add a node", { needs: "operator", unscoped: true }, () => navigate("/console/join"));
  if (!fleet.nodes.size) {
    const how = "You get one line to paste on a server. The node then appears here by itself.";
    return [pageHead("Fleet"), panel("", {}, emptyState("fleet", "No node has joined yet", how, add))];
  }
  return [
    pageHead("Fleet", { lead: headline(text, found, offline), actions: [searchBox(text), add] }),
    searchError(lastSearch.problem),
    unknown.length > 0 && quiet(`Not in the fleet: ${listed(unknown)}`),
    lines.length > 0 &&
    notice(offline.length ? "bad" : "warn", lines.map((line) => h("p", { class: "finding-line" }, line))),
    hasMap && panel("", {}, mapView(text)),
    fleetTable(text, found),
  ];
}

/** @param {string} text @param {FleetNode[]} found @param {FleetNode[]} offline */
function headline(text, found, offline) {
  const total = number(found.length), connected = found.filter((node) => node.state === "connected").length;
  if (!found.length) return "No node matches";
  if (offline.length) {
    return [
      number(offline.length),
      ` of ${counted(found.length, "node")} ${offline.length === 1 ? "is" : "are"} offline`,
    ];
  }
  if (connected < found.length) {
    return `${number(connected)} of ${counted(found.length, "node")} ${connected === 1 ? "is" : "are"} connected`;
  }
  if (text.trim()) return `${total} of ${counted(fleet.nodes.size, "node")}, all connected`;
  return found.length === 1 ? "1 node is connected" : `All ${total} nodes are connected`;
}

/** @param {string} text */
function searchBox(text) {
  return [
    h("input", {
      id: "find",
      "aria-label": "find",
      placeholder: "Name, IP address, or gpu=h100,site!=ams1",
      list: "texts",
      spellcheck: "false",
      autocomplete: "off",
      value: text,
      oninput: (/** @type {any} */ event) => setUrlParams({ find: event.target.value }),
      onchange: (/** @type {any} */ event) => rememberSearch(event.target.value.trim()),
    }),
    h("datalist", { id: "texts" }, recentSearches().map((recent) => h("option", { value: recent }))),
  ];
}

/** @returns {string[]} */
const recentSearches = () => JSON.parse(localStorage.getItem(RECENT_SEARCHES_KEY) ?? "[]");

/** @param {string} text */
function rememberSearch(text) {
  if (!text) return;
  const kept = [text, ...recentSearches().filter((recent) => recent !== text)].slice(0, RECENT_SEARCHES_MAX);
  localStorage.setItem(RECENT_SEARCHES_KEY, JSON.stringify(kept));
}

/** @param {string} find @param {string} words */
const findLink = (find, words) => h("a", { class: "link wraps", href: withQuery("/console/nodes", { find }) }, words);

/** @param {number} since_ms */
const since = (since_ms, words = "since") =>
  h("span", { class: "quiet", title: utc(since_ms) }, ` ${words} ${clock(since_ms)}`);

/** It shows `site=fra,rack=7` as "fra · 7", with the median time at which the nodes went offline.
 * @param {{text: string, nodes: FleetNode[], size: number}} outage */
const outageLine = ({ text, nodes, size }) => [
  stateDot(nodes[0].state),
  findLink(text, text.replaceAll(/[^,=]+=/g, "").replace(",", " · ")),
  nodes.length === size ? `: all ${size} nodes are offline` : `: ${nodes.length} of ${size} nodes are offline`,
  since(nodes[Math.floor(nodes.length / 2)].since_ms),
];

/** @param {string} text @param {FleetNode[]} offline @param {ReturnType<typeof outagesOf>} outages */
function otherOfflineLine(text, offline, outages) {
  const inOutages = new Set(outages.flatMap((outage) => outage.nodes)),
    others = offline.filter((node) => !inOutages.has(node));
  if (!others.length) return null;
  const [{ id, state, since_ms }] = others;
  if (others.length === 1) return [stateDot(state), nodeLink(id), " is offline", since(since_ms)];
  const find = [text.trim(), "state in (disconnected,unreachable)"].filter(Boolean).join(",");
  const link = findLink(find, counted(others.length, outages.length ? "other node" : "node"));
  return [stateDot(state), link, " are offline,", since(since_ms, "the latest since")];
}

/** @param {import("./instances.js").Host[]} found */
function failedChecksLine(found) {
  const ids = found.filter((host) => host.check_failed).map((host) => host.node_id).sort();
  return ids.length > 0 && [stateDot("failed"), "The full check has failed on ", nodeLinks(ids, undefined, 4)];
}

/** @param {string} text @param {FleetNode[]} withCondition */
function conditionLine(text, withCondition) {
  if (!withCondition.length) return null;
  const types = [...Map.groupBy(withCondition.flatMap((node) => node.conditions ?? []), (type) => type)]
    .sort((a, b) => b[1].length - a[1].length).map(([type, all]) => `${type} ${number(all.length)}`);
  const find = /\bcondition\b/.test(text) ? text : [text.trim(), "condition"].filter(Boolean).join(",");
  const link = findLink(find, `${counted(withCondition.length, "node")} with a condition`);
  return [stateDot("warning"), link, h("span", { class: "quiet" }, ` ${listed(types, 3)}`)];
}

/** @type {import("./map.js").Layout | null} */ let mapLayout = null;
let paintedKey = "";

/** @param {string} text */
function mapView(text) {
  queueMicrotask(() => paintMap(text));
  const setCaption = (/** @type {string} */ name) => {
    if (name === mapCaption) return;
    mapCaption = name;
    draw();
  };
  return h(
    "div",
    { key: "map", class: "map" },
    h("canvas", {
      keepChildren: true,
      role: "img",
      "aria-label": `the nodes of the table, by ${groupKeys().join(" and ")}`,
      onmousemove: (/** @type {MouseEvent} */ event) => {
        const hit = mapLayout && hitTest(mapLayout, event.offsetX, event.offsetY);
        if (hit?.node) setCaption([hit.node.id, hit.node.state, ...hit.node.conditions ?? []].join(", "));
        else setCaption(hit ? hit.block.name : "");
      },
      onmouseleave: () => setCaption(""),
      onclick: (/** @type {MouseEvent} */ event) => {
        const hit = mapLayout && hitTest(mapLayout, event.offsetX, event.offsetY);
        if (hit?.node && (OFFLINE_STATES.has(hit.node.state) || hasCondition(hit.node))) {
          navigate(`/console/nodes/${hit.node.id}`);
        } else if (hit) setUrlParams({ find: hit.block.find });
      },
    }),
    h("p", { class: "quiet" }, mapCaption || "\u00a0"),
  );
}

/** @param {string} text */
function paintMap(text) {
  const canvas = document.querySelector("canvas");
  if (!canvas) return;
  const dark = matchMedia("(prefers-color-scheme: dark)").matches;
  const key = `${fleet.version} ${groupKeys()} ${text} ${innerWidth} ${innerHeight} ${dark} ${devicePixelRatio}`;
  // A canvas without a height is new, as after a visit to another page, and is still blank.
  if (key === paintedKey && canvas.style.height) return;
  paintedKey = key;
  const wanted = parse(text, isNode);
  mapLayout = layout([...fleet.nodes.values()], groupKeys(), canvas.clientWidth, innerHeight * MAP_HEIGHT_SHARE);
  paint(canvas, mapLayout, text.trim() ? (node) => !lastSearch.problem && matchesSearch(node, wanted) : null);
}
