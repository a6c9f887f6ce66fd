// @ts-check
/** One customer's networks as a picture, and its floating addresses. */
import { ask, read } from "./api.js";
import { checkbox, choice, closeButton, field, formDialog, openDialog } from "./dialog.js";
import { h } from "./dom.js";
import { offer } from "./frame.js";
import { entries } from "./inputs.js";
import { OPERATOR, pathOf } from "./instance_dialog.js";
import { instanceCommand } from "./instance_request.js";
import { mark, missing, quiet, section, stateBadge, table, withCode } from "./lists.js";
import { reverseNames } from "./reverse_dns.js";
import { shellLine } from "./run_request.js";

/** @typedef {Record<string, any>} Values */

const ROWS_MAX = 500;

/** An empty owner stands for what has none. @param {string} path @param {string} owner */
const whose = (path, owner) => `${path}?${new URLSearchParams({ owner })}`;

/** @param {string} owner */
const ownerOption = (owner) => owner ? ["--owner", owner] : [];

/** @param {Values} port */
export const portText = ({ protocol, guest_port, address, port }) => `${address}:${port} to ${protocol}/${guest_port}`;

/** @param {string} owner */
export const ownerActs = (owner) => [
  offer("Add a private network…", OPERATOR, () => addNetworkDialog(owner)),
  offer("Add an address…", OPERATOR, () => addAddressDialog(owner)),
];

/** @param {string} owner */
export function ownerNetworks(owner) {
  const readings = ["instances", "private-networks", "addresses"].map((noun) =>
    read(`${whose(`/v1/${noun}`, owner)}&limit=${ROWS_MAX}`)
  );
  const unread = readings.find(({ value }) => !value);
  if (unread) return missing(unread);
  const [all, networks, addresses] = readings.map(({ value }) => /** @type {Values[]} */ (value.items));
  const instances = all.filter(({ state }) => state !== "deleting").sort((a, b) => a.name.localeCompare(b.name));
  return [
    instances.length + networks.length > 0 ? picture(instances, networks) : quiet("There is no instance."),
    readings.some(({ value }) => value.next) && quiet(`Only the first ${ROWS_MAX} of each kind are shown.`),
    addresses.length > 0 && section("Floating addresses", addressTable(addresses, instances)),
    reverseNames({ owner }),
  ];
}

/** Each network is a line from top to bottom, with a dot for each instance that is on it.
 * @param {Values[]} instances @param {Values[]} networks */
function picture(instances, networks) {
  /** @param {string} network @param {any} content false: the line passes by */
  const stop = (network, content) =>
    h("td", { class: content ? "line stop" : "line", "data-column": network }, content);
  /** @param {Values} one */
  const outside = (one) => [
    h("div", null, one.addresses.join(", "), h("span", { class: "quiet" }, ` ${one.network}`)),
    one.floating_addresses.map((/** @type {Values} */ { name, address }) =>
      h("div", null, address, h("span", { class: "quiet" }, ` ${name}`))
    ),
    one.ports.map((/** @type {Values} */ port) => h("div", null, portText(port))),
  ];
  /** @param {Values} one */
  const row = (one) =>
    h(
      "tr",
      { key: one.instance_id },
      h(
        "th",
        { scope: "row" },
        mark(one.state),
        h("a", { class: "link", href: `/console/instances/${one.instance_id}` }, one.name),
      ),
      stop("Internet", outside(one)),
      networks.map(({ name }) =>
        stop(name, one.private_networks.find((/** @type {Values} */ card) => card.name === name)?.address.split("/")[0])
      ),
      h("td", null, offer("Connect…", OPERATOR, () => connectDialog(one, networks))),
    );
  /** @param {Values} network */
  const head = (network) =>
    h(
      "th",
      { scope: "col", class: "line" },
      h("b", null, network.name),
      h("div", { class: "quiet" }, network.range || "no range yet", network.filtered && ", filtered"),
      !network.addresses_used && offer("Remove…", OPERATOR, () => removeNetworkDialog(network)),
    );
  const internet = h("th", { scope: "col", class: "line" }, h("b", null, "Internet"));
  return h(
    "div",
    { class: "wiring" },
    h(
      "table",
      { "aria-label": "networks of the instances" },
      h("thead", null, h("tr", null, h("td", null), internet, networks.map(head), h("td", null))),
      h("tbody", null, instances.map(row)),
    ),
  );
}

/** @param {Values[]} addresses @param {Values[]} instances */
const addressTable = (addresses, instances) =>
  table(addresses, "address_id", {
    name: ({ name }) => name,
    address: ({ address, prefix }) => address.includes(":") ? prefix : address,
    state: ({ state, message, block }) => [
      stateBadge(state),
      block && h("div", null, mark("warning"), `blocked: ${block.reason}`),
      message && h("div", { class: "quiet" }, withCode(message)),
    ],
    instance: ({ instance_name }) => instance_name,
    "": (one) =>
      one.state !== "removing" && h(
        "div",
        { class: "acts" },
        instances.length > 0 && offer("Assign…", OPERATOR, () => assignDialog(one, instances)),
        one.instance_id && offer("Unassign…", OPERATOR, () => unassignDialog(one)),
        offer("Remove…", OPERATOR, () => removeAddressDialog(one)),
      ),
  });

/** @param {string} owner */
function addNetworkDialog(owner) {
  const values = { name: "", range: "10.0.0.0/24", filtered: false };
  const body = () => ({ name: values.name.trim(), range: values.range.trim(), owner, filtered: values.filtered });
  formDialog("Add a private network", {
    button: "Add",
    content: () => [
      field("Name", values, "name", { placeholder: "e.g. backend" }),
      field("Range", values, "range"),
      checkbox("Apply firewalls inside it", values, "filtered"),
      quiet("Only the instances that join it reach each other on it, on any hosts."),
    ],
    isReady: () => body().name !== "",
    command: () =>
      shellLine([
        ...["better-compute", "networks", "add", body().name || "NAME", "--private", "--range", body().range],
        ...values.filtered ? ["--filtered"] : [],
        ...ownerOption(owner),
      ]),
    submit: (key) => ask("/v1/private-networks", { method: "POST", body: body(), key }),
  });
}

/** @param {Values} network */
const removeNetworkDialog = ({ name, owner }) =>
  formDialog(`Remove ${name}`, {
    button: "Remove",
    content: () => h("p", null, "No instance is in it. Its router and its reserved addresses are removed too."),
    command: () => shellLine(["better-compute", "networks", "remove", name, "--cascade", ...ownerOption(owner)]),
    submit: () => ask(`${whose(`/v1/private-networks/${name}`, owner)}&cascade=true`, { method: "DELETE" }),
  });

/** @param {Values} instance @param {Values[]} networks */
function connectDialog(instance, networks) {
  /** @type {string[]} */ const joined = instance.private_networks.map((/** @type {Values} */ card) => card.name);
  /** @type {string[]} */ const published = instance.ports.map((/** @type {Values} */ one) =>
    `${one.protocol}/${one.guest_port}`
  );
  const chosen = Object.fromEntries(networks.map(({ name }) => [name, joined.includes(name)]));
  const values = { ports: published.join(", "), dhcp: instance.dhcp };
  function body() {
    const names = Object.keys(chosen), ports = entries(values.ports.toLowerCase());
    const lists = {
      join: names.filter((name) => chosen[name] && !joined.includes(name)),
      leave: names.filter((name) => !chosen[name] && joined.includes(name)),
      publish: ports.filter((port) => !published.includes(port)),
      unpublish: published.filter((port) => !ports.includes(port)),
    };
    const restarts = lists.join.length + lists.leave.length > 0 &&
      !["stopped", "stopping", "off"].includes(instance.state);
    return /** @type {Values} */ ({
      ...Object.fromEntries(Object.entries(lists).filter(([, list]) => list.length)),
      ...values.dhcp !== instance.dhcp && { dhcp: values.dhcp },
      ...restarts && { restart: true },
    });
  }
  formDialog(`Connect ${instance.name}`, {
    button: "Save",
    content: () => [
      networks.length > 0 &&
      h("div", null, networks.map(({ name, range }) => checkbox(`In ${name}, ${range || "no range"}`, chosen, name))),
      field("Public ports, behind NAT", values, "ports", { placeholder: "e.g. tcp/22, udp/53" }),
      checkbox("Offer its address by DHCP", values, "dhcp"),
      body().restart && h("p", null, h("b", null, "The VM is restarted"), ", because its NICs change."),
      body().join && quiet("The new NIC has no IP address until it is set in the guest. The next step shows how."),
    ],
    isReady: () => Object.keys(body()).length > 0,
    command: () => instanceCommand("set", instance.instance_id, body()),
    async submit(key) {
      const change = body(), { private_networks } = await ask(pathOf(instance), { method: "PATCH", body: change, key });
      const added = private_networks.filter((/** @type {Values} */ nic) => change.join?.includes(nic.name));
      if (added.length) guestStepDialog(instance.name, added);
    },
  });
}

/** @param {string} name of the instance @param {Values[]} nics */
const guestStepDialog = (name, nics) =>
  openDialog(`One step is left in ${name}`, () => [
    nics.map(({ name, mac_address, address }) =>
      h(
        "p",
        null,
        `For ${name}: in the guest, give the NIC `,
        h("code", null, mac_address),
        " the IP address ",
        h("code", null, address),
        ", unless it has it.",
      )
    ),
    h("div", { class: "buttons" }, closeButton()),
  ]);

/** @param {string} owner */
function addAddressDialog(owner) {
  const values = { name: "", network: "", ipv6: false };
  const body = () => ({
    name: values.name.trim(),
    network: values.network.trim() || undefined,
    owner,
    version: values.ipv6 ? 6 : 4,
  });
  formDialog("Add a floating address", {
    button: "Add",
    content: () => [
      field("Name", values, "name", { placeholder: "e.g. shop-ip" }),
      field("From the network", values, "network", { placeholder: "the only public one" }),
      checkbox("A prefix of IPv6", values, "ipv6"),
      quiet("It outlives instances, and is billed also while none has it."),
    ],
    isReady: () => body().name !== "",
    command() {
      const { name, network } = body();
      return shellLine([
        ...["better-compute", "addresses", "add", name || "NAME", ...network ? ["--network", network] : []],
        ...[...ownerOption(owner), ...values.ipv6 ? ["--ipv6"] : []],
      ]);
    },
    submit: (key) => ask("/v1/addresses", { method: "POST", body: body(), key }),
  });
}

/** @param {Values} address @param {string} verb @param {...string} words */
const addressCommand = ({ name, owner }, verb, ...words) =>
  shellLine(["better-compute", "addresses", verb, name, ...words, ...ownerOption(owner)]);

/** @param {Values} address @param {Values[]} instances */
function assignDialog(address, instances) {
  const { name, owner, instance_id, state, guest_command } = address;
  const others = instances.filter((one) => state === "waiting" || one.instance_id !== instance_id);
  const values = {
    instance: state === "waiting" && instance_id || (others[0] ?? instances[0]).instance_id,
    force: false,
  };
  formDialog(`Assign ${name}`, {
    button: "Assign",
    content: () => [
      choice(
        "To the instance",
        values,
        "instance",
        instances.map((one) => ({ value: one.instance_id, text: one.name })),
      ),
      checkbox("Do not wait for the host of its last instance", values, "force"),
      h("p", null, "No VM is restarted. In the guest, run ", h("code", null, guest_command)),
    ],
    command: () => addressCommand(address, "assign", values.instance, ...values.force ? ["--now"] : []),
    submit: (key) => ask(whose(`/v1/addresses/${name}/assign`, owner), { method: "POST", body: values, key }),
  });
}

/** @param {Values} address */
const unassignDialog = (address) =>
  formDialog(`Unassign ${address.name}`, {
    button: "Unassign",
    content: () =>
      h("p", null, `${address.address} stops answering. It stays the customer's, and is billed as before.`),
    command: () => addressCommand(address, "unassign"),
    submit: (key) => ask(whose(`/v1/addresses/${address.name}/unassign`, address.owner), { method: "POST", key }),
  });

/** @param {Values} address */
const removeAddressDialog = (address) =>
  formDialog(`Remove ${address.name}`, {
    button: "Remove",
    content: () => h("p", null, `${address.address} stops answering, and somebody else may get it.`),
    command: () => addressCommand(address, "remove"),
    submit: () => ask(whose(`/v1/addresses/${address.name}`, address.owner), { method: "DELETE" }),
  });
