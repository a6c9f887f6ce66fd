// @ts-check
/** The instances: what is wrong with some, how full their hosts are, and a table of them all. */
import { ask } from "./api.js";
import { closedHostLines } from "./closed_hosts.js";
import { customerLink } from "./customer_names.js";
import { h } from "./dom.js";
import { fleet } from "./fleet.js";
import { address, asked, go, mainOffer, offer, refusal, want } from "./frame.js";
import { hostFill, measured } from "./host_fill.js";
import { OPERATOR } from "./instance_dialog.js";
import { createPanel, openCreate, proposal } from "./instance_create.js";
import { openSearch } from "./instance_search.js";
import { severalDialog } from "./instance_several.js";
import { CONDITIONS, conditionsOf, statusBadge } from "./instance_status.js";
import { awaySince, BROKEN, hosts, instances, isHost } from "./instances.js";
import { findBox, findProblem, mark, missing, nodeLinks, query } from "./lists.js";
import { LongTable } from "./long_table.js";
import { emptyState, notice, pageHead, panel } from "./parts.js";
import { Preview } from "./preview.js";
import { isLabel, meets, misread, NODE_COLUMNS, parse } from "./selector.js";
import { clock, counted, number, size, utc } from "./words.js";

/** @typedef {import("./instances.js").Instance} Instance */
/** @typedef {import("./instances.js").Host} Host */

/** The search keys that match an instance's own fields. All others match its host. */
const OWN_KEYS = ["name", "owner", "state", "reason", "image"];
/** The heads that are not their columns' names in the address. @type {Record<string, string>} */
const HEADS = { state: "Status", owner: "Customer", address: "IP address" };
const CUSTOMERS_MAX = 100, HOSTS_NAMED_MAX = 4;
const compare = new Intl.Collator("en", { numeric: true }).compare;

/** The customers whose titles have the box's words. Rows carry no titles, so the API looks for them.
 * @type {Preview<{items: {name: string}[], next?: string}>} */
const titled = new Preview(() => {
  const text = asked("find").trim(), { requirements, words } = parse(text);
  return requirements.length ? words.join(" ") : text;
}, async (search) => {
  if (search.length < 2 || refusal({ whole: true })) return { items: [] };
  return await ask(query("/v1/customers", { search, limit: String(CUSTOMERS_MAX) }));
});

/** What is found by the text, counted once for each change. `chosen`: the instances, if the text asks for more than
 * their hosts. `conditions`: an entry for each instance that is in one.
 * @type {{key: string, wish: string, problem: string, found: Instance[], chosen: Set<Instance> | null, hosts: Host[], idle: number, broken: number, conditions: Map<object, unknown[]>}} */
let view = {
  key: "",
  wish: "",
  problem: "",
  found: [],
  chosen: null,
  hosts: [],
  idle: 0,
  broken: 0,
  conditions: new Map(),
};

/** A column's head is a key too, as in `customer=acme`, unless hosts have a label of that name. @param {string} typed */
function keyOf(typed) {
  const key = OWN_KEYS.find((one) => HEADS[one]?.toLowerCase() === typed.toLowerCase());
  return key && !isLabel(typed, fleet.nodes) ? key : typed;
}

/** `state=` also finds the conditions, such as `null-routed`. @param {Instance} one @param {string} key */
const valuesOf = (one, key) => [
  /** @type {any} */ (one)[key],
  ...key === "state" ? conditionsOf(one).map(({ name }) => name) : [],
];

/** @param {string} text */
function look(text) {
  if (text) titled.watch();
  const owners = new Set(titled.current?.items.map(({ name }) => name));
  const wish = `${[...owners]} ${text}`, key = `${instances.version} ${hosts.version} ${fleet.version} ${wish}`;
  if (key === view.key) return view;
  const taken = new Set(text ? [...instances.items.values()].map(({ name }) => name) : []);
  const { words, names, ...typed } = parse(text, (name) => taken.has(name) || hosts.items.has(name));
  const requirements = typed.requirements.map((one) => ({ ...one, key: keyOf(one.key) }));
  const problem = misread(requirements, {
    columns: [...NODE_COLUMNS, ...OWN_KEYS, "size", HEADS.address],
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
  const hasWords = (one) =>
    owners.has(one.owner) ||
    words.every((word) =>
      [one.name, one.title.toLowerCase(), one.owner.toLowerCase(), one.node_id].some((text) => text.includes(word)) ||
      [one.id, ...valuesOf(one, "state"), one.image, ...one.addresses].some((text) => text.startsWith(word))
    );
  /** @param {Instance} one */
  const isWanted = (one) =>
    (!names || names.has(one.name) || names.has(one.node_id)) && hasWords(one) &&
    own.every(({ key, values, negated }) =>
      valuesOf(one, key).some((value) => values ? values.includes(value) : value !== "") !== negated
    );
  const found = [...instances.items.values()].filter((one) => isWantedHost(one.node_id) && isWanted(one));
  return view = {
    key,
    wish,
    problem,
    found,
    chosen: own.length || words.length || names ? new Set(found) : null,
    hosts: [...hosts.items.values()].filter((host) => isHost(host) && isWantedHost(host.node_id)),
    idle: found.filter(({ state }) => state !== "running").length,
    broken: found.filter(({ state }) => BROKEN.has(state)).length,
    conditions: Map.groupBy(found.flatMap(conditionsOf), (condition) => condition),
  };
}

export function instancesPage() {
  const unread = [instances, hosts].map((feed) => feed.watch()).find((feed) => !feed.isRead);
  if (unread) return [pageHead("Instances"), missing(unread)];
  const text = asked("find"), { found, chosen, hosts: shown } = look(text), form = createPanel();
  const canCreate = [...hosts.items.values()].some((host) => host.enabled && isHost(host));
  /** @param {import("./host_columns.js").Column} column */
  function pick({ hosts: [host, other], find }) {
    if (other || refusal(OPERATOR)) want({ find });
    else if (host.enabled) openCreate(host.node_id);
    else go(`/console/nodes/${host.node_id}`);
  }
  return [
    pageHead("Instances", {
      lead: summary(text),
      actions: [
        findBox("Name, IP address, customer, or host=node-7"),
        text.trim() && found.length > 1 && offer("Start or stop all…", OPERATOR, () => severalDialog(found)),
        canCreate && mainOffer("Create…", OPERATOR, () => openCreate()),
      ],
    }),
    h(
      "div",
      { key: "beside", class: "beside" },
      h(
        "div",
        { key: "instances" },
        findProblem(view.problem),
        troubles(text),
        shown.length > 0 && hostFill(shown, { text, found: chosen, proposal: proposal(), pick }),
        found.length
          ? instanceTable(found, view.wish)
          : panel("", {}, instances.items.size ? noMatch(text) : none(canCreate)),
      ),
      form,
    ),
  ];
}

/** @param {boolean} canCreate */
function none(canCreate) {
  const toFleet = h("a", { class: "button", href: "/console/nodes" }, "Go to Fleet");
  if (!canCreate) return emptyState("server", "No instances yet", "First enable a host on its page.", toFleet);
  const create = offer("Create an instance…", OPERATOR, () => openCreate());
  return emptyState("server", "No instances yet", !create && "An operator can create one.", create);
}

/** @param {string} text */
const noMatch = (text) =>
  emptyState(
    "search",
    "No instance matches",
    "The search also finds floating IPs, NAT ports, and who had an IP address in the past.",
    h("button", { onclick: () => openSearch(text) }, "Search everywhere"),
  );

/** @param {string} text */
function summary(text) {
  const { found, chosen, idle } = view, all = counted(instances.items.size, "instance");
  const count = `${text.trim() ? `${number(found.length)} of ${all}` : all}${
    idle ? `, ${number(idle)} not running` : ""
  }.`;
  if (titled.current?.next) return `${count} Only the first ${CUSTOMERS_MAX} customers with this title are included.`;
  const { name, measure } = measured();
  const inUse = view.hosts.filter((host) => host.enabled || host.instances > 0);
  const sum = (/** @type {"total" | "free"} */ part) => inUse.reduce((sum, host) => sum + host[part][measure], 0);
  const total = sum("total");
  if (!total || chosen || !found.length) return count;
  const share = Math.round(100 * (1 - sum("free") / total));
  return `${count} ${share || "Under 1"}\u00a0% of ${name} ${measure === "vcpus" ? "are" : "is"} sold.`;
}

/** Each count narrows the list to its instances. @param {string} text */
function troubles(text) {
  const { broken, conditions } = view;
  const away = view.hosts.filter(({ away_since }) => away_since).map((one) => one.node_id);
  /** @param {string} part @param {string} words */
  const narrowing = (part, words) =>
    h("a", { href: address({ find: text.includes(part) ? text : [text.trim(), part].filter(Boolean).join() }) }, words);
  const lines = [
    broken > 0 && [mark("failed"), narrowing("state in (failed,lost)", `Failed or lost: ${number(broken)}`)],
    ...CONDITIONS.map((one) =>
      conditions.has(one) && [
        h("i", { class: one.tone }),
        narrowing(`state=${one.name}`, `${one.text}: ${number(conditions.get(one)?.length ?? 0)}`),
        one.name === "host-offline" && h("span", null, nodeLinks(away, undefined, HOSTS_NAMED_MAX)),
      ]
    ),
    ...closedHostLines(view.hosts),
  ].filter(Boolean);
  return lines.length > 0 &&
    notice("plain", h("ul", { class: "tally" }, lines.map((line) => h("li", null, line))));
}

/** @param {Instance} one */
function urgency(one) {
  const [worst] = conditionsOf(one);
  return BROKEN.has(one.state) ? 4 : worst?.tone === "bad" ? 3 : worst ? 2 : Number(one.state !== "running");
}

const table = new LongTable({
  label: "instances",
  items: instances.items,
  usual: (a, b) => urgency(b) - urgency(a) || compare(a.title || a.name, b.title || b.name) || compare(a.id, b.id),
  sortText: (one, column) =>
    column === "state" ? `${conditionsOf(one)[0]?.name ?? ""}${one.state}` : {
      name: one.title || one.name,
      address: one.addresses.join(),
      size: `${one.memory_bytes} ${one.vcpus} ${one.disk_bytes}`,
      host: one.node_id,
    }[column] ?? /** @type {any} */ (one)[column],
});

/** @param {{vcpus: number, memory_bytes: number, disk_bytes: number}} sizes */
const sized = ({ vcpus, memory_bytes, disk_bytes }) =>
  `${counted(vcpus, "vCPU")}, ${size(memory_bytes)}, ${size(disk_bytes)} disk`;

/** @param {string | null} since */
const awayNote = (since) => since && h("span", { title: utc(since) }, ` (offline since ${clock(since)})`);

const SAID_BY_BADGES = ["", "guest-frozen", "freeze-failed", "host-lost"];

/** @param {Instance[]} found @param {string} text what they were found by @param {string[]} [without] columns */
export function instanceTable(found, text, without = []) {
  /** @type {Record<string, (one: Instance) => any>} */
  const columns = {
    name: ({ id, name, title }) => [
      h("a", { class: "name", href: `/console/instances/${id}`, title: title || null }, title || name),
      title && title !== name && h("span", { class: "quiet title" }, name),
    ],
    state: (
      one,
    ) => [statusBadge(one), !SAID_BY_BADGES.includes(one.reason) && h("span", { class: "quiet" }, ` ${one.reason}`)],
    owner: ({ owner }) => customerLink(owner),
    address: ({ addresses }) => addresses[0],
    size: (one) => sized(one) + (one.gpus ? `, ${counted(one.gpus, "GPU")}` : ""),
    image: ({ image }) => h("span", { class: "clipped", title: image }, image),
    host: ({ node_id }) => [h("a", { href: `/console/nodes/${node_id}` }, node_id), awayNote(awaySince(node_id))],
  };
  const names = Object.keys(columns).filter((name) => !without.includes(name));
  table.arrange(found, { text, version: instances.version + hosts.version });
  return table.view(
    names.map((name) => table.head(name, HEADS[name])),
    (one) =>
      names.map((name) =>
        h("td", { class: !["name", "state", "owner"].includes(name) && "quiet" }, columns[name](one))
      ),
  );
}
