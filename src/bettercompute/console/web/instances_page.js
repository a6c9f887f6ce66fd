// @ts-check
/** The instances: how they stand in one sentence, how full their hosts are, and a table of them all. */
import { closedHostLines } from "./closed_hosts.js";
import { h } from "./dom.js";
import { fleet } from "./fleet.js";
import { address, asked, go, offer, refusal, want } from "./frame.js";
import { hostFill, measured } from "./host_fill.js";
import { OPERATOR } from "./instance_dialog.js";
import { createPanel, openCreate, proposal } from "./instance_create.js";
import { severalDialog } from "./instance_several.js";
import { awaySince, BROKEN, hosts, instances, isHost } from "./instances.js";
import { findBox, findProblem, mark, missing, quiet, top, withCode } from "./lists.js";
import { LongTable } from "./long_table.js";
import { meets, misread, NODE_COLUMNS, parse } from "./selector.js";
import { are, clock, counted, number, size, utc } from "./words.js";

/** @typedef {import("./instances.js").Instance} Instance */
/** @typedef {import("./instances.js").Host} Host */

/** What the box asks of an instance. Every other requirement is about its host. */
const OWN_KEYS = ["name", "owner", "state", "reason", "image"];
const compare = new Intl.Collator("en", { numeric: true }).compare;

/** What is found by the text, counted once for each change. `chosen`: the instances, if the text asks for more than
 * their hosts.
 * @type {{key: string, problem: string, found: Instance[], chosen: Set<Instance> | null, hosts: Host[], idle: number, broken: number, unheard: number}} */
let view = { key: "", problem: "", found: [], chosen: null, hosts: [], idle: 0, broken: 0, unheard: 0 };

/** @param {string} text */
function look(text) {
  const key = `${instances.version} ${hosts.version} ${fleet.version} ${text}`;
  if (key === view.key) return view;
  const taken = new Set(text ? [...instances.items.values()].map(({ name }) => name) : []);
  const { requirements, words, names } = parse(text, (name) => taken.has(name) || hosts.items.has(name));
  const problem = misread(requirements, {
    columns: [...NODE_COLUMNS, ...OWN_KEYS, "size"],
    understood: [...OWN_KEYS, "host", "site", "role"],
    labelled: fleet.nodes,
  });
  const own = requirements.filter(({ key }) => OWN_KEYS.includes(key));
  const ofHost = { requirements: requirements.filter((one) => !own.includes(one)), words: [] };
  /** @type {Map<string, boolean>} */ const known = new Map();
  /** @param {string} id */
  function isWantedHost(id) {
    const node = fleet.nodes.get(id) ??
      { id, state: "", since_ms: 0, site: "", role: "", address: "", flags: 0, labels: {} };
    if (!known.has(id)) known.set(id, meets({ ...node, labels: { ...node.labels, host: id } }, ofHost));
    return !problem && known.get(id);
  }
  /** @param {Instance} one */
  const isWanted = (one) =>
    (!names || names.has(one.name) || names.has(one.node_id)) && own.every(({ key, values, negated }) => {
      const value = /** @type {any} */ (one)[key];
      return (values ? values.includes(value) : value !== "") !== negated;
    }) && words.every((word) =>
      [one.name, one.title.toLowerCase(), one.owner.toLowerCase(), one.node_id].some((text) =>
        text.includes(word)
      ) ||
      [one.id, one.state, one.image, ...one.addresses].some((text) => text.startsWith(word))
    );
  const found = [...instances.items.values()].filter((one) => isWantedHost(one.node_id) && isWanted(one));
  return view = {
    key,
    problem,
    found,
    chosen: own.length || words.length || names ? new Set(found) : null,
    hosts: [...hosts.items.values()].filter((host) => isHost(host) && isWantedHost(host.node_id)),
    idle: found.filter(({ state }) => state !== "running").length,
    broken: found.filter(({ state }) => BROKEN.has(state)).length,
    unheard: found.filter(({ node_id }) => awaySince(node_id)).length,
  };
}

export function instancesPage() {
  const unread = [instances, hosts].map((feed) => feed.watch()).find((feed) => !feed.isRead);
  if (unread) return [top("Instances"), missing(unread)];
  const text = asked("find"), { found, chosen, hosts: shown } = look(text), panel = createPanel();
  const canCreate = [...hosts.items.values()].some((host) => host.enabled && isHost(host));
  /** @param {import("./host_columns.js").Column} column */
  function pick({ hosts: [host, other], find }) {
    if (other || refusal(OPERATOR)) want({ find });
    else if (host.enabled) openCreate(host.node_id);
    else go(`/console/nodes/${host.node_id}`);
  }
  return [
    top(
      headline(text),
      findBox("Name, address, or owner=acme,rack=7"),
      text.trim() && found.length > 1 && offer("All found…", OPERATOR, () => severalDialog(found)),
      canCreate && offer("Create…", OPERATOR, () => openCreate()),
    ),
    h(
      "div",
      { key: "beside", class: "beside" },
      h(
        "div",
        { key: "instances" },
        findProblem(view.problem),
        troubles(text),
        shown.length > 0 && hostFill(shown, { text, found: chosen, proposal: proposal(), pick }),
        instances.items.size ? found.length > 0 && instanceTable(found, text) : quiet(withCode(firstStep(canCreate))),
      ),
      panel,
    ),
  ];
}

/** @param {boolean} canCreate */
function firstStep(canCreate) {
  if (!canCreate) return "No host is enabled. On the page of a node, press “More” and “Enable…”.";
  return refusal(OPERATOR) ? "An operator can create one." : "Press “Create…”, or click on a host's column.";
}

/** @param {string} text */
function headline(text) {
  const { found, chosen, idle } = view, all = counted(found.length, "instance");
  if (instances.items.size && !found.length) return "No instance matches";
  const running = !found.length
    ? "There is no instance yet"
    : idle
    ? [h("b", null, number(idle)), ` of ${all} ${idle === 1 ? "is" : "are"} not running`]
    : text.trim()
    ? `${number(found.length)} of ${counted(instances.items.size, "instance")}, all running`
    : `${found.length > 1 ? "All " : ""}${are(found.length, "instance")} running`;
  const { name, measure } = measured();
  const inUse = view.hosts.filter((host) => host.enabled || host.instances > 0);
  const sum = (/** @type {"total" | "free"} */ part) => inUse.reduce((sum, host) => sum + host[part][measure], 0);
  const total = sum("total");
  if (!total || chosen || !found.length) return running;
  const share = Math.round(100 * (1 - sum("free") / total));
  return [running, `; ${share || "under 1"}\u00a0% of ${name} ${measure === "vcpus" ? "are" : "is"} sold`];
}

/** @param {string} text */
function troubles(text) {
  const { broken, unheard, found } = view,
    away = view.hosts.filter(({ away_since }) => away_since).map((one) => one.node_id);
  /** @param {string} part @param {string} words */
  const narrowing = (part, words) =>
    h("a", { href: address({ find: text.includes(part) ? text : [text.trim(), part].filter(Boolean).join() }) }, words);
  const lines = [
    broken > 0 && broken < found.length &&
    [mark("failed"), narrowing("state in (failed,lost)", `${number(broken)} failed or lost`)],
    unheard > 0 && away.length > 0 && [
      mark("disconnected"),
      narrowing(`host in (${away.join()})`, `${are(away.length, "host")} offline`),
      h(
        "span",
        null,
        `${counted(unheard, "instance")} there ${unheard === 1 ? "shows its" : "show their"} last known state`,
      ),
    ],
    ...closedHostLines(view.hosts),
  ].filter(Boolean);
  return lines.length > 0 && h("ul", { class: "trouble inline" }, lines.map((line) => h("li", null, line)));
}

/** @param {Instance} one */
const urgency = (one) =>
  BROKEN.has(one.state) ? 3 : one.state !== "running" ? 2 : Number(awaySince(one.node_id) !== null);

const table = new LongTable({
  label: "instances",
  items: instances.items,
  usual: (a, b) => urgency(b) - urgency(a) || compare(a.name, b.name) || compare(a.id, b.id),
  sortText: (one, column) =>
    ({ address: one.addresses.join(), size: `${one.memory_bytes} ${one.vcpus} ${one.disk_bytes}`, host: one.node_id })[
      column
    ] ??
      /** @type {any} */ (one)[column],
});

/** @param {{vcpus: number, memory_bytes: number, disk_bytes: number}} sizes */
const sized = ({ vcpus, memory_bytes, disk_bytes }) =>
  `${counted(vcpus, "vCPU")}, ${size(memory_bytes)}, ${size(disk_bytes)} disk`;

/** @param {string} owner */
export const ownerLink = (owner) =>
  owner && h("a", { href: `/console/instances?${new URLSearchParams({ find: `owner=${owner}` })}` }, owner);

/** @param {string | null} since */
const awayNote = (since) =>
  since &&
  h(
    "span",
    { class: "note", title: utc(since) },
    mark("disconnected"),
    `offline since ${clock(since)}`,
  );

/** @param {Instance[]} found @param {string} text what they were found by @param {string[]} [without] columns */
export function instanceTable(found, text, without = []) {
  /** @type {Record<string, (one: Instance) => any>} */
  const columns = {
    name: ({ id, name, title }) => [
      h("a", { class: "name", href: `/console/instances/${id}` }, name),
      title && h("span", { class: "quiet title", title }, title),
    ],
    state: ({ state, reason, suspended }) => [
      mark(state),
      state + (reason && `: ${reason}`) + (suspended ? ", suspended" : ""),
    ],
    owner: ({ owner }) => ownerLink(owner),
    address: ({ addresses }) => addresses[0],
    size: (one) => sized(one) + (one.gpus ? `, ${counted(one.gpus, "GPU")}` : ""),
    image: ({ image }) => image,
    host: ({ node_id }) => [h("a", { href: `/console/nodes/${node_id}` }, node_id), awayNote(awaySince(node_id))],
  };
  const names = Object.keys(columns).filter((name) => !without.includes(name));
  const isLoud = (/** @type {Instance} */ one, /** @type {string} */ name) =>
    name === "name" || name === "state" && one.state !== "running";
  table.arrange(found, { text, version: instances.version + hosts.version });
  return table.view(
    names.map((name) => table.head(name)),
    (one) => names.map((name) => h("td", { class: !isLoud(one, name) && "quiet" }, columns[name](one))),
  );
}
