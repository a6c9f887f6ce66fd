// @ts-check
/** The instances: what is wrong with some, how full their hosts are, and a table of them all. */
import { callApi } from "./api.js";
import { closedHostLines } from "./closed_hosts.js";
import { customerLink } from "./customer_names.js";
import { h } from "./dom.js";
import { fleet } from "./fleet.js";
import {
  buttonIfAllowed,
  mainButtonIfAllowed,
  navigate,
  setUrlParams,
  urlParam,
  urlWith,
  whyForbidden,
} from "./frame.js";
import { chosenMeasure, hostCapacityPanel } from "./host_fill.js";
import { OPERATOR } from "./instance_dialog.js";
import { createPanel, openCreate, proposal } from "./instance_create.js";
import { openSearch } from "./instance_search.js";
import { bulkPowerDialog } from "./instance_several.js";
import { CONDITIONS, conditionsOf, statusBadge } from "./instance_status.js";
import { BROKEN, hosts, instances, isHost, offlineSince } from "./instances.js";
import { loadingOrError, nodeLinks, searchBox, searchError, stateDot, withQuery } from "./lists.js";
import { LongTable } from "./long_table.js";
import { emptyState, notice, pageHead, panel } from "./parts.js";
import { Preview } from "./preview.js";
import { isLabel, matchesSearch, NODE_COLUMNS, parse, unsupportedKeyError } from "./selector.js";
import { clock, counted, number, size, utc } from "./words.js";

/** @typedef {import("./instances.js").Instance} Instance */
/** @typedef {import("./instances.js").Host} Host */

/** The search keys that match an instance's own fields. All others match its host. */
const INSTANCE_KEYS = ["name", "owner", "state", "reason", "image"];
/** The columns' headings, where they differ from their names in the URL. @type {Record<string, string>} */
const HEADS = { state: "Status", owner: "Customer", address: "IP address" };
const CUSTOMERS_MAX = 100, HOSTS_NAMED_MAX = 4;
const compare = new Intl.Collator("en", { numeric: true }).compare;

/** The customers whose titles match the search. A row has only its customer's account name, so the API finds them.
 * @type {Preview<{items: {name: string}[], next?: string}>} */
const customersByTitle = new Preview(() => {
  const text = urlParam("find").trim(), { requirements, words } = parse(text);
  return requirements.length ? words.join(" ") : text;
}, async (search) => {
  if (search.length < 2 || whyForbidden({ unscoped: true })) return { items: [] };
  return await callApi(withQuery("/v1/customers", { search, limit: String(CUSTOMERS_MAX) }));
});

/** The last search's result, which is reused while `key` stays the same. `highlighted` is null
 * if the text selects only hosts. `conditions`: for each condition, an entry for each instance that is in it.
 * @type {{key: string, searchKey: string, problem: string, found: Instance[], highlighted: Set<Instance> | null, hosts: Host[], notRunning: number, broken: number, conditions: Map<object, unknown[]>}} */
let result = {
  key: "",
  searchKey: "",
  problem: "",
  found: [],
  highlighted: null,
  hosts: [],
  notRunning: 0,
  broken: 0,
  conditions: new Map(),
};

/** A column's head is a key too, as in `customer=acme`, unless hosts have a label of that name.
 * @param {string} typed */
function keyOf(typed) {
  const key = INSTANCE_KEYS.find((name) => HEADS[name]?.toLowerCase() === typed.toLowerCase());
  return key && !isLabel(typed, fleet.nodes) ? key : typed;
}

/** `state=` also finds the conditions, such as `null-routed`. @param {Instance} vm @param {string} key */
const valuesOf = (vm, key) => [
  /** @type {any} */ (vm)[key],
  ...key === "state" ? conditionsOf(vm).map(({ name }) => name) : [],
];

/** @param {string} text */
function search(text) {
  if (text) customersByTitle.watch();
  const owners = new Set(customersByTitle.current?.items.map(({ name }) => name));
  const searchKey = `${[...owners]} ${text}`,
    key = `${instances.version} ${hosts.version} ${fleet.version} ${searchKey}`;
  if (key === result.key) return result;
  const instanceNames = new Set(text ? [...instances.items.values()].map(({ name }) => name) : []);
  const { words, names, ...typed } = parse(text, (name) => instanceNames.has(name) || hosts.items.has(name));
  const requirements = typed.requirements.map((requirement) => ({ ...requirement, key: keyOf(requirement.key) }));
  const problem = unsupportedKeyError(requirements, {
    columns: [...NODE_COLUMNS, ...INSTANCE_KEYS, "size", HEADS.address],
    understood: [...INSTANCE_KEYS, "host", "site", "role"],
    labelled: fleet.nodes,
  });
  const ofInstance = requirements.filter(({ key }) => INSTANCE_KEYS.includes(key));
  const ofHost = { requirements: requirements.filter((requirement) => !ofInstance.includes(requirement)), words: [] };
  /** @type {Map<string, boolean>} */ const hostMatches = new Map();
  /** @param {string} id */
  function isWantedHost(id) {
    // `host=` is matched as if it were a label. A host that the fleet lacks has no other fields.
    const node = fleet.nodes.get(id) ??
      { id, state: "", since_ms: 0, site: "", role: "", address: "", flags: 0, labels: {} };
    if (!hostMatches.has(id)) {
      hostMatches.set(id, matchesSearch({ ...node, labels: { ...node.labels, host: id } }, ofHost));
    }
    return !problem && hostMatches.get(id);
  }
  /** @param {Instance} vm */
  const matchesWords = (vm) =>
    owners.has(vm.owner) ||
    words.every((word) =>
      [vm.name, vm.title.toLowerCase(), vm.owner.toLowerCase(), vm.node_id].some((text) => text.includes(word)) ||
      [vm.id, ...valuesOf(vm, "state"), vm.image, ...vm.addresses].some((text) => text.startsWith(word))
    );
  /** @param {Instance} vm */
  const isWanted = (vm) =>
    (!names || names.has(vm.name) || names.has(vm.node_id)) && matchesWords(vm) &&
    ofInstance.every(({ key, values, negated }) =>
      valuesOf(vm, key).some((value) => values ? values.includes(value) : value !== "") !== negated
    );
  const found = [...instances.items.values()].filter((vm) => isWantedHost(vm.node_id) && isWanted(vm));
  return result = {
    key,
    searchKey,
    problem,
    found,
    highlighted: ofInstance.length || words.length || names ? new Set(found) : null,
    hosts: [...hosts.items.values()].filter((host) => isHost(host) && isWantedHost(host.node_id)),
    notRunning: found.filter(({ state }) => state !== "running").length,
    broken: found.filter(({ state }) => BROKEN.has(state)).length,
    conditions: Map.groupBy(found.flatMap(conditionsOf), (condition) => condition),
  };
}

export function instancesPage() {
  const unread = [instances, hosts].map((feed) => feed.watch()).find((feed) => !feed.isRead);
  if (unread) return [pageHead("Instances"), loadingOrError(unread)];
  const text = urlParam("find"), { found, highlighted, hosts: shown } = search(text), form = createPanel();
  const canCreate = [...hosts.items.values()].some((host) => host.enabled && isHost(host));
  /** A click on a column of several hosts searches for them. One on an enabled host creates a VM there.
   * @param {import("./host_columns.js").Column} column */
  function pick({ hosts: [host, secondHost], find }) {
    if (secondHost || whyForbidden(OPERATOR)) setUrlParams({ find });
    else if (host.enabled) openCreate(host.node_id);
    else navigate(`/console/nodes/${host.node_id}`);
  }
  return [
    pageHead("Instances", {
      lead: summary(text),
      actions: [
        searchBox("Name, IP address, customer, or host=node-7"),
        text.trim() && found.length > 1 &&
        buttonIfAllowed("Start or stop all…", OPERATOR, () => bulkPowerDialog(found)),
        canCreate && mainButtonIfAllowed("Create…", OPERATOR, () => openCreate()),
      ],
    }),
    h(
      "div",
      { key: "beside", class: "beside" },
      h(
        "div",
        { key: "instances" },
        searchError(result.problem),
        troubles(text),
        shown.length > 0 &&
          hostCapacityPanel(shown, { text: result.searchKey, found: highlighted, proposal: proposal(), pick }),
        found.length
          ? instanceTable(found, result.searchKey)
          : panel("", {}, instances.items.size ? noMatch(text) : noInstances(canCreate)),
      ),
      form,
    ),
  ];
}

/** @param {boolean} canCreate */
function noInstances(canCreate) {
  const toFleet = h("a", { class: "button", href: "/console/nodes" }, "Go to Fleet");
  if (!canCreate) return emptyState("server", "No instances yet", "First enable a host on its page.", toFleet);
  const create = buttonIfAllowed("Create an instance…", OPERATOR, () => openCreate());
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
  const { found, highlighted, notRunning } = result, all = counted(instances.items.size, "instance");
  const count = `${text.trim() ? `${number(found.length)} of ${all}` : all}${
    notRunning ? `, ${number(notRunning)} not running` : ""
  }.`;
  if (customersByTitle.current?.next) {
    return `${count} Only the first ${CUSTOMERS_MAX} customers with this title are included.`;
  }
  const { name, measure } = chosenMeasure();
  const inUse = result.hosts.filter((host) => host.enabled || host.instances > 0);
  const sum = (/** @type {"total" | "free"} */ part) => inUse.reduce((sum, host) => sum + host[part][measure], 0);
  const total = sum("total");
  if (!total || highlighted || !found.length) return count;
  const share = Math.round(100 * (1 - sum("free") / total));
  return `${count} ${share || "Under 1"}\u00a0% of ${name} ${measure === "vcpus" ? "are" : "is"} sold.`;
}

/** Each count narrows the list to its instances. @param {string} text */
function troubles(text) {
  const { broken, conditions } = result;
  const offline = result.hosts.filter(({ away_since }) => away_since).map((host) => host.node_id);
  /** @param {string} part @param {string} words */
  const filterLink = (part, words) =>
    h("a", { href: urlWith({ find: text.includes(part) ? text : [text.trim(), part].filter(Boolean).join() }) }, words);
  const lines = [
    broken > 0 && [stateDot("failed"), filterLink("state in (failed,lost)", `Failed or lost: ${number(broken)}`)],
    ...CONDITIONS.map((condition) =>
      conditions.has(condition) && [
        h("i", { class: condition.tone }),
        filterLink(`state=${condition.name}`, `${condition.text}: ${number(conditions.get(condition)?.length ?? 0)}`),
        condition.name === "host-offline" && h("span", null, nodeLinks(offline, undefined, HOSTS_NAMED_MAX)),
      ]
    ),
    ...closedHostLines(result.hosts),
  ].filter(Boolean);
  return lines.length > 0 && notice("plain", h("ul", { class: "tally" }, lines.map((line) => h("li", null, line))));
}

/** The more urgent an instance is, the higher it stands in the table. @param {Instance} vm */
function urgency(vm) {
  const [worstCondition] = conditionsOf(vm);
  if (BROKEN.has(vm.state)) return 4;
  if (worstCondition) return worstCondition.tone === "bad" ? 3 : 2;
  return vm.state === "running" ? 0 : 1;
}

const table = new LongTable({
  label: "instances",
  items: instances.items,
  defaultOrder: (a, b) =>
    urgency(b) - urgency(a) || compare(a.title || a.name, b.title || b.name) || compare(a.id, b.id),
  sortText: (vm, column) =>
    column === "state" ? `${conditionsOf(vm)[0]?.name ?? ""}${vm.state}` : {
      name: vm.title || vm.name,
      address: vm.addresses.join(),
      size: `${vm.memory_bytes} ${vm.vcpus} ${vm.disk_bytes}`,
      host: vm.node_id,
    }[column] ?? /** @type {any} */ (vm)[column],
});

/** @param {{vcpus: number, memory_bytes: number, disk_bytes: number}} sizes */
const sizesText = ({ vcpus, memory_bytes, disk_bytes }) =>
  `${counted(vcpus, "vCPU")}, ${size(memory_bytes)}, ${size(disk_bytes)} disk`;

/** @param {string | null} since */
const offlineNote = (since) => since && h("span", { title: utc(since) }, ` (offline since ${clock(since)})`);

const REASONS_SHOWN_AS_BADGES = ["", "guest-frozen", "freeze-failed", "host-lost"];

/** @param {Instance[]} found @param {string} text what they were found by @param {string[]} [without] columns */
export function instanceTable(found, text, without = []) {
  /** @type {Record<string, (vm: Instance) => any>} */
  const columns = {
    name: ({ id, name, title }) => [
      h("a", { class: "name", href: `/console/instances/${id}`, title: title || null }, title || name),
      title && title !== name && h("span", { class: "quiet title" }, name),
    ],
    state: (vm) => [
      statusBadge(vm),
      !REASONS_SHOWN_AS_BADGES.includes(vm.reason) && h("span", { class: "quiet" }, ` ${vm.reason}`),
    ],
    owner: ({ owner }) => customerLink(owner),
    address: ({ addresses }) => addresses[0],
    size: (vm) => sizesText(vm) + (vm.gpus ? `, ${counted(vm.gpus, "GPU")}` : ""),
    image: ({ image }) => h("span", { class: "clipped", title: image }, image),
    host: ({ node_id }) => [h("a", { href: `/console/nodes/${node_id}` }, node_id), offlineNote(offlineSince(node_id))],
  };
  const names = Object.keys(columns).filter((name) => !without.includes(name));
  table.arrange(found, { text, version: instances.version + hosts.version });
  return table.view(
    names.map((name) => table.head(name, HEADS[name])),
    (vm) =>
      names.map((name) => h("td", { class: !["name", "state", "owner"].includes(name) && "quiet" }, columns[name](vm))),
  );
}
