// @ts-check
/** One customer's networks with a picture of them, and its floating IPs and routers. */
import { callApi, read } from "./api.js";
import { checkbox, choice, closeButton, field, formDialog, openDialog } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed } from "./frame.js";
import { splitList } from "./inputs.js";
import { instancePath, OPERATOR } from "./instance_dialog.js";
import { instanceCommand } from "./instance_request.js";
import { statusesOf } from "./instance_status.js";
import { quiet, stateBadge, table, withCode } from "./lists.js";
import { badge, notice, panel, whenLoaded } from "./parts.js";
import { reverseNames } from "./reverse_dns.js";
import { readReserved, readRouters, reservedTable, routersTable } from "./routers.js";
import { shellLine } from "./run_request.js";
import { listed } from "./words.js";

/** @typedef {Record<string, any>} Values */

const ROWS_MAX = 500;

/** Unlike `withQuery`, this keeps an empty owner, which selects what belongs to no customer.
 * @param {string} path @param {string} owner */
const withOwner = (path, owner) => `${path}?${new URLSearchParams({ owner })}`;

/** @param {string} owner */
const ownerOption = (owner) => owner ? ["--owner", owner] : [];

/** @param {Values} port */
export const portText = ({ protocol, guest_port, address, port }) => `${address}:${port} to ${protocol}/${guest_port}`;

/** @param {Values} named @returns {string} */
const titleOf = ({ title, name }) => title || name;

/** @param {Values} instance */
const instanceLink = (instance) =>
  h("a", { class: "link wraps", href: `/console/instances/${instance.instance_id}` }, titleOf(instance));

/** @param {string} noun @param {string} owner */
const readOwned = (noun, owner) => read(`${withOwner(`/v1/${noun}`, owner)}&limit=${ROWS_MAX}`);

/** The VMs on a network. A VM that is being deleted counts until its host has confirmed the deletion.
 * @param {Values} network @returns {Values[]} */
const membersOf = ({ name, owner }) =>
  (readOwned("instances", owner).value?.items ?? []).filter((/** @type {Values} */ vm) =>
    vm.private_networks.some((/** @type {Values} */ nic) => nic.name === name)
  );

/** @param {string} owner */
export function ownerNetworks(owner) {
  const readings = ["instances", "private-networks", "addresses"].map((noun) => readOwned(noun, owner));
  const unread = [...readings, readRouters(owner), readReserved(owner)].find(({ value }) => !value);
  if (unread) return whenLoaded(unread, () => null);
  const [allVms, networks, addresses] = readings.map(({ value }) => /** @type {Values[]} */ (value.items));
  const instances = allVms.filter(({ state }) => state !== "deleting").sort((a, b) => a.name.localeCompare(b.name));
  return [
    readings.some(({ value }) => value.next) && notice("plain", `Only the first ${ROWS_MAX} of each kind are shown.`),
    instances.length > 0 && panel("Connections", {}, picture(instances, networks)),
    panel(
      "Private networks",
      { actions: buttonIfAllowed("Add a private network…", OPERATOR, () => addNetworkDialog(owner)) },
      networks.length ? networkTable(networks) : quiet("No private networks."),
    ),
    routerAndReservationPanels(owner, networks, allVms),
    panel(
      "Floating IPs",
      { actions: buttonIfAllowed("Add a floating IP…", OPERATOR, () => addAddressDialog(owner, instances)) },
      addresses.length ? addressTable(addresses, instances) : quiet("No floating IPs."),
    ),
    reverseNames({ owner }),
  ];
}

/** @param {Values[]} networks */
const networkTable = (networks) =>
  table(networks, "network_id", {
    Name: (network) => h("span", { class: "anywhere", title: network.name }, titleOf(network)),
    "IP range": ({ subnets }) => subnets.map((/** @type {Values} */ { range }) => range).join(", ") || "None yet",
    Instances: ({ addresses_used }) => String(addresses_used),
    Firewalls: ({ filtered }) => filtered ? "Apply inside it" : "Do not apply",
    "": (network) => buttonIfAllowed("Delete…", OPERATOR, () => deleteNetworkDialog(network)),
  });

/** Few customers have routers or reserved addresses, so an empty panel is left out.
 * @param {string} owner @param {Values[]} networks @param {Values[]} instances */
function routerAndReservationPanels(owner, networks, instances) {
  const routers = readRouters(owner).value ?? [], reserved = readReserved(owner).value ?? [];
  /** @param {Values} reservation */
  const holderOf = (reservation) => instances.find(({ instance_id }) => instance_id === reservation.instance_id);
  const views = {
    holder: (/** @type {Values} */ reservation) =>
      instanceLink(holderOf(reservation) ?? { ...reservation, title: "Its VM" }),
    release: (/** @type {Values} */ reservation) => disconnectButton(holderOf(reservation), reservation.network),
  };
  return [
    routers.length > 0 && panel(
      "Routers",
      { lead: "A router gives outbound internet access to VMs that have only a private network." },
      routersTable(routers, networks),
    ),
    reserved.length > 0 && panel(
      "Reserved IP addresses",
      { lead: "Private IP addresses that a VM gets only on request. Terraform and OpenStack call them ports." },
      reservedTable(reserved, networks, views),
    ),
  ];
}

/** Each network is a line from top to bottom, with a dot for each instance that is on it.
 * @param {Values[]} instances @param {Values[]} networks */
function picture(instances, networks) {
  /** @param {string} network @param {any} content the VM's addresses there; without any, the line has no dot */
  const lineCell = (network, content) =>
    h("td", { class: content ? "line stop" : "line", "data-column": network }, content);
  /** @param {Values} vm */
  const publicAddresses = (vm) => [
    h("div", null, vm.addresses.join(", "), h("span", { class: "quiet" }, ` ${vm.network}`)),
    vm.floating_addresses.map((/** @type {Values} */ { address }) =>
      h("div", null, address, h("span", { class: "quiet" }, " floating"))
    ),
    vm.ports.map((/** @type {Values} */ port) => h("div", null, portText(port))),
  ];
  /** @param {Values} vm */
  const row = (vm) =>
    h(
      "tr",
      { key: vm.instance_id },
      h("th", { scope: "row" }, h("i", { class: statusesOf(vm)[0].tone }), instanceLink(vm)),
      lineCell("Internet", publicAddresses(vm)),
      networks.map(({ name, title }) =>
        lineCell(
          title || name,
          vm.private_networks.find((/** @type {Values} */ nic) => nic.name === name)?.address.split("/")[0],
        )
      ),
      h("td", null, buttonIfAllowed("Connect…", OPERATOR, () => connectDialog(vm, networks))),
    );
  /** @param {Values} network */
  const head = (network) =>
    h(
      "th",
      { scope: "col", class: "line" },
      h("b", null, titleOf(network)),
      h("div", { class: "quiet" }, network.range || "No range yet"),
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
    "IP address": ({ address, prefix }) => address.includes(":") ? prefix : address,
    Name: (floating) =>
      h("span", { class: "anywhere" }, floating.ordered ? "Extra IP address of an order" : titleOf(floating)),
    Status: ({ state, message, block }) => [
      block ? [badge("bad", "Null-routed"), quiet(block.reason)] : stateBadge(state),
      message && quiet(withCode(message)),
    ],
    VM: ({ instance_id, instance_name }) => instance_id && instanceLink({ instance_id, name: instance_name }),
    "": (floating) =>
      floating.state !== "removing" && h(
        "div",
        { class: "acts" },
        instances.length > 0 && buttonIfAllowed("Assign…", OPERATOR, () => assignDialog(floating, instances)),
        floating.instance_id && buttonIfAllowed("Unassign…", OPERATOR, () => unassignDialog(floating)),
        buttonIfAllowed("Delete…", OPERATOR, () => deleteAddressDialog(floating)),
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
      field("IP range", values, "range"),
      checkbox("Apply firewalls inside it", values, "filtered"),
      quiet("The customer's VMs that join it can reach each other, on whichever hosts they run."),
    ],
    isReady: () => body().name !== "",
    command: () =>
      shellLine([
        ...["better-compute", "networks", "add", body().name || "NAME", "--private", "--range", body().range],
        ...values.filtered ? ["--filtered"] : [],
        ...ownerOption(owner),
      ]),
    submit: (key) => callApi("/v1/private-networks", { method: "POST", body: body(), key }),
  });
}

/** @param {Values} network */
function deleteNetworkDialog(network) {
  const { name, owner, network_id } = network;
  /** @param {Values} item */
  const isInNetwork = (item) => item.network_id === network_id;
  const membersNotice = () =>
    notice(
      "warn",
      h("p", null, "It cannot be deleted while VMs are connected to it. Disconnect them first."),
      membersOf(network).map((vm) =>
        h("p", { class: "apart" }, titleOf(vm), disconnectButton(vm, name, () => deleteNetworkDialog(network)))
      ),
    );
  function content() {
    const router = readRouters(owner).value?.find(isInNetwork);
    const reserved = readReserved(owner).value?.filter(isInNetwork) ?? [];
    return [
      membersOf(network).length > 0 ? membersNotice() : h("p", null, "No VM is connected to it. Its billing ends now."),
      router && h("p", null, `Its router ${titleOf(router)} is deleted with it.`),
      reserved.length > 0 && h(
        "p",
        null,
        `Its reserved IP addresses are deleted with it: ${listed(reserved.map((reservation) => reservation.address))}.`,
      ),
    ];
  }
  formDialog(`Delete ${titleOf(network)}`, {
    button: "Delete network",
    destroys: () => true,
    content,
    isReady: () => membersOf(network).length === 0,
    command: () => shellLine(["better-compute", "networks", "remove", name, "--cascade", ...ownerOption(owner)]),
    submit: () => callApi(`${withOwner(`/v1/private-networks/${name}`, owner)}&cascade=true`, { method: "DELETE" }),
  });
}

/** @param {Values} instance */
const isOff = ({ state }) => ["stopped", "stopping", "off"].includes(state);

/** @param {Values | undefined} instance @param {string} network @param {() => unknown} [next] opens the next dialog */
function disconnectButton(instance, network, next) {
  if (!instance) return null;
  if (instance.state === "deleting") return badge("busy", "Deleting");
  const body = { leave: [network], ...!isOff(instance) && { restart: true } };
  return buttonIfAllowed("Disconnect…", OPERATOR, () =>
    formDialog(`Disconnect ${titleOf(instance)} from ${network}`, {
      button: "Disconnect",
      content: () =>
        h("p", null, body.restart && h("b", null, "The VM is restarted. "), "It loses its NIC in this network."),
      command: () => instanceCommand("set", instance.instance_id, body),
      async submit(key) {
        await callApi(instancePath(instance), { method: "PATCH", body, key });
        next?.();
      },
    }));
}

/** @param {Values} instance @param {Values[]} networks */
function connectDialog(instance, networks) {
  /** @type {string[]} */ const joined = instance.private_networks.map((/** @type {Values} */ nic) => nic.name);
  /** @type {string[]} */ const published = instance.ports.map((/** @type {Values} */ port) =>
    `${port.protocol}/${port.guest_port}`
  );
  const chosen = Object.fromEntries(networks.map(({ name }) => [name, joined.includes(name)]));
  const values = { ports: published.join(", "), dhcp: instance.dhcp };
  function body() {
    const names = Object.keys(chosen), ports = splitList(values.ports.toLowerCase());
    const lists = {
      join: names.filter((name) => chosen[name] && !joined.includes(name)),
      leave: names.filter((name) => !chosen[name] && joined.includes(name)),
      publish: ports.filter((port) => !published.includes(port)),
      unpublish: published.filter((port) => !ports.includes(port)),
    };
    const restarts = lists.join.length + lists.leave.length > 0 && !isOff(instance);
    return /** @type {Values} */ ({
      ...Object.fromEntries(Object.entries(lists).filter(([, list]) => list.length)),
      ...values.dhcp !== instance.dhcp && { dhcp: values.dhcp },
      ...restarts && { restart: true },
    });
  }
  formDialog(`Connect ${titleOf(instance)}`, {
    button: "Save",
    content: () => [
      networks.length > 0 &&
      h(
        "div",
        null,
        networks.map((network) =>
          checkbox(`Connected to ${titleOf(network)} (${network.range || "no range"})`, chosen, network.name)
        ),
      ),
      field("Forwarded ports, for a VM behind NAT", values, "ports", { placeholder: "e.g. tcp/22, udp/53" }),
      checkbox("Offer its IP address by DHCP", values, "dhcp"),
      body().restart && h("p", null, h("b", null, "The VM is restarted"), ", because its NICs change."),
      body().join && quiet("The new NIC has no IP address until it is set in the guest. The next step shows how."),
    ],
    isReady: () => Object.keys(body()).length > 0,
    command: () => instanceCommand("set", instance.instance_id, body()),
    async submit(key) {
      const change = body();
      const { private_networks } = await callApi(instancePath(instance), { method: "PATCH", body: change, key });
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

/** @param {string} owner @param {Values[]} instances */
function addAddressDialog(owner, instances) {
  const values = { name: "", network: "", ipv6: false, instance: "" };
  const vms = [{ value: "", text: "Any" }, ...instances.map((vm) => ({ value: vm.instance_id, text: titleOf(vm) }))];
  const body = () => ({
    name: values.name.trim(),
    network: values.network.trim() || undefined,
    owner,
    version: values.ipv6 ? 6 : 4,
    for_instance: values.instance || undefined,
  });
  formDialog("Add a floating IP", {
    button: "Add",
    content: () => [
      field("Name", values, "name", { placeholder: "e.g. shop-ip" }),
      field("Public network", values, "network", { placeholder: "May be empty if there is only one" }),
      instances.length > 1 && choice("Must work on the host of", values, "instance", vms),
      checkbox("An IPv6 prefix instead of an IPv4 address", values, "ipv6"),
      quiet("It can move between the customer's VMs, and is billed whether it is assigned or not."),
    ],
    isReady: () => body().name !== "",
    command() {
      const { name, network } = body();
      return shellLine([
        ...["better-compute", "addresses", "add", name || "NAME", ...network ? ["--network", network] : []],
        ...[...ownerOption(owner), ...values.ipv6 ? ["--ipv6"] : []],
        ...values.instance ? ["--for-instance", values.instance] : [],
      ]);
    },
    submit: (key) => callApi("/v1/addresses", { method: "POST", body: body(), key }),
  });
}

/** @param {Values} address @param {string} verb @param {...string} words */
const addressCommand = ({ name, owner }, verb, ...words) =>
  shellLine(["better-compute", "addresses", verb, name, ...words, ...ownerOption(owner)]);

/** @param {Values} address @param {Values[]} instances */
function assignDialog(address, instances) {
  const { name, owner, instance_id, state, guest_command } = address;
  // An IP address may wait for its previous host to release it. Its new VM is then preselected, so that the operator
  // can force that assignment. Otherwise the operator wants another VM than the present one.
  const awaitedVmId = state === "waiting" && instance_id;
  const otherVm = instances.find((vm) => vm.instance_id !== instance_id) ?? instances[0];
  const values = { instance: awaitedVmId || otherVm.instance_id, force: false };
  formDialog(`Assign ${address.address}`, {
    button: "Assign",
    content: () => [
      choice("VM", values, "instance", instances.map((vm) => ({ value: vm.instance_id, text: titleOf(vm) }))),
      checkbox("Force it: do not wait until the previous VM's host has released it", values, "force"),
      h("p", null, "No VM is restarted.", guest_command && [" In the guest, run ", h("code", null, guest_command)]),
    ],
    command: () => addressCommand(address, "assign", values.instance, ...values.force ? ["--now"] : []),
    submit: (key) => callApi(withOwner(`/v1/addresses/${name}/assign`, owner), { method: "POST", body: values, key }),
  });
}

/** @param {Values} address */
const unassignDialog = (address) =>
  formDialog(`Unassign ${address.address}`, {
    button: "Unassign",
    content: () =>
      h("p", null, `${address.address} stops answering. It stays the customer's, and is billed as before.`),
    command: () => addressCommand(address, "unassign"),
    submit: (key) =>
      callApi(withOwner(`/v1/addresses/${address.name}/unassign`, address.owner), { method: "POST", key }),
  });

/** @param {Values} address */
const deleteAddressDialog = (address) =>
  formDialog(`Delete ${address.address}`, {
    button: "Delete",
    destroys: () => true,
    content: () =>
      h("p", null, `${address.address} stops answering, and returns to the pool. Another customer may get it.`),
    command: () => addressCommand(address, "remove"),
    submit: () => callApi(withOwner(`/v1/addresses/${address.name}`, address.owner), { method: "DELETE" }),
  });
