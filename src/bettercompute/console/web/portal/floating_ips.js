// @ts-check
/** Floating IPs: their table and their dialogs. */
import { callApi } from "../api.js";
import { checkbox, choice, field, fold, formDialog } from "../dialog.js";
import { h } from "../dom.js";
import { openPorts } from "../firewall_rules.js";
import { quiet, readAllPages, table } from "../lists.js";
import { nameFrom, nameHint } from "../names.js";
import { reverseNameDialog } from "../reverse_name.js";
import { chargeDialog, quotePath } from "./charges.js";
import { floatingSetupDialog, setupButton } from "./guest_setup.js";
import {
  actionButton,
  isChangeable,
  OPERATOR,
  readServers,
  RIGHT_TO_DELETE,
  rowButtons,
  serverCell,
  titleOf,
} from "./networking.js";
import { badge, inlineCopy, notice, tiles } from "../parts.js";
import { sentence } from "./sentence.js";
import { NULL_ROUTED } from "./server_state.js";

/** @typedef {Record<string, any>} Values */

const POOLS_EVERY_MS = 60_000;
/** @type {Record<string, [import("../parts.js").Tone, string]>} */
const STATES = {
  unassigned: ["plain", "Unassigned"],
  waiting: ["busy", "Waiting"],
  assigning: ["busy", "Assigning"],
  assigned: ["good", "Assigned"],
  failed: ["bad", "Failed"],
  releasing: ["busy", "Unassigning"],
  removing: ["busy", "Deleting"],
};

/** @param {Values} floating */
const pathOf = ({ name }) => `/v1/addresses/${name}`;

/** The IPv4 address, or for IPv6 the whole prefix. @param {Values} floating @returns {string} */
const addressOf = ({ address, prefix }) => address.includes(":") ? prefix : address;

/** The reverse DNS names in a prefix, each with its button. @param {Values[]} records @param {Values} [server] */
export const reverseNames = (records, server) =>
  records.map((record) =>
    h(
      "div",
      { key: record.address, class: "reverse-name" },
      records.length > 1 && h("span", { class: "quiet" }, record.address),
      h("span", { class: !record.custom && "quiet" }, record.name ?? "None"),
      actionButton("Edit…", OPERATOR, () => reverseNameDialog(record), {
        subject: `reverse DNS of ${record.address}`,
        server,
      }),
    )
  );

/** An extra IP address that came with an order (`ordered`) has a generated name, so its address is shown instead.
 * @param {Values} floating */
const labelOf = (floating) => floating.ordered ? addressOf(floating) : titleOf(floating);

/** @param {Values} floating */
export const deleteButton = (floating) =>
  actionButton("Delete…", RIGHT_TO_DELETE, () => deleteDialog(floating), { subject: labelOf(floating) });

/** `servers`: those that the IPs have or can get. `isOnServerPage`: it is shown on that server's own page.
 * @param {Values[]} addresses @param {{servers: Values[], records: Values[], isOnServerPage?: boolean}} around */
export function floatingTable(addresses, { servers, records, isOnServerPage = false }) {
  /** @param {Values} floating */
  const serverOf = (floating) => servers.find(({ instance_id }) => instance_id === floating.instance_id);
  const targets = servers.filter(isChangeable);
  /** @param {Values} floating */
  function status(floating) {
    const [tone, text] = floating.block ? NULL_ROUTED : STATES[floating.state] ?? ["plain", floating.state];
    const server = serverOf(floating);
    return [
      h("div", { class: "reverse-name" }, badge(tone, text), server && !isOnServerPage && serverCell(server)),
      floating.nat && server && h("div", { class: "quiet" }, "One-to-one NAT: nothing to set up"),
      floating.message && h("div", { class: "quiet" }, sentence(floating.message)),
      floating.block && h("div", { class: "alarm" }, `We have blocked it: ${floating.block.reason}`),
    ];
  }
  /** @param {Values} floating */
  function buttons(floating) {
    const server = serverOf(floating), subject = titleOf(floating);
    return floating.state !== "removing" && rowButtons(
      server && !floating.nat && setupButton(subject, () => floatingSetupDialog(server, floating)),
      !isOnServerPage && targets.length > 0 &&
        actionButton("Assign…", OPERATOR, () => assignDialog([floating], targets), { subject }),
      floating.instance_id && actionButton("Unassign…", OPERATOR, () => unassignDialog(floating), { subject, server }),
      !isOnServerPage && deleteButton(floating),
    );
  }
  return table(addresses, "address_id", {
    "IP address": (floating) => [
      inlineCopy(addressOf(floating)),
      h("div", { class: "quiet anywhere" }, titleOf(floating)),
    ],
    Status: status,
    "Reverse DNS": (floating) =>
      reverseNames(records.filter(({ prefix }) => prefix === floating.prefix), serverOf(floating)),
    "": buttons,
  });
}

export function orderFloatingDialog() {
  const values = { name: "", version: "4", network: "", server: "" };
  const body = () => ({
    name: nameFrom(values.name),
    version: Number(values.version),
    network: values.network || undefined,
    for_instance: values.server || undefined,
  });
  /** An IP address may work on only some hosts, so the order names the server that it must reach. */
  function serverChoice() {
    const servers = readServers().value?.filter(isChangeable) ?? [];
    const options = servers.map((server) => ({ value: server.instance_id, text: titleOf(server) }));
    return servers.length > 1 && h(
      "div",
      { class: "part" },
      choice("For server", values, "server", [{ value: "", text: "Not decided yet" }, ...options]),
      quiet("Not every IP address works with every server. Choose one to get an address that does, then assign it."),
    );
  }
  function poolChoice() {
    /** @type {Values[]} */
    const found = readAllPages(`/v1/address-pools?ipv6=${values.version === "6"}`, POOLS_EVERY_MS).value ?? [];
    const pools = found.map(({ name }) => name);
    return pools.length > 1 && choice("IP pool", values, "network", [{ value: "", text: "Automatic" }, ...pools]);
  }
  chargeDialog("Order a floating IP", {
    button: "Order floating IP",
    content: () => [
      h(
        "div",
        { class: "part" },
        field("Name", values, "name", { placeholder: "e.g. shop-ip" }),
        nameHint(values.name, body().name),
      ),
      tiles("IP version", values, "version", [
        { value: "4", name: "IPv4", detail: "One address" },
        { value: "6", name: "IPv6", detail: "A whole prefix" },
      ]),
      poolChoice(),
      serverChoice(),
      quiet("It is yours until you delete it, and is billed also while no server has it."),
    ],
    quote: () => quotePath("/v1/quotes/address", { version: values.version }),
    isReady: () => body().name !== "",
    submit: (key) => callApi("/v1/addresses", { method: "POST", body: body(), key }),
  });
}

/** Give one of the floating IPs to one of the servers. @param {Values[]} addresses @param {Values[]} servers */
export function assignDialog(addresses, servers) {
  const first = addresses.find(({ instance_id }) => !instance_id) ?? addresses[0];
  // While an IP address waits for its previous server to release it, suggest its new server, so that the customer can
  // force that assignment. Otherwise suggest a server that does not have it.
  const suggested = first.state === "waiting"
    ? servers.find(({ instance_id }) => instance_id === first.instance_id)
    : servers.find(({ instance_id }) => instance_id !== first.instance_id);
  const values = { name: first.name, instance: (suggested ?? servers[0]).instance_id, force: false };
  const floating = () => addresses.find(({ name }) => name === values.name) ?? first;
  const server = () => servers.find(({ instance_id }) => instance_id === values.instance) ?? servers[0];
  const natByName = Object.fromEntries(addresses.map((ip) => [ip.name, ip.nat]));
  function effects() {
    const { instance_id, instance_name, address } = floating(), { inbound, allow } = server();
    const leavesAnother = instance_id && instance_id !== values.instance;
    const isGuardedOnlyByNat = !inbound.public && !allow.length;
    return [
      leavesAnother && h("p", null, `${instance_name} stops answering at ${address}.`),
      isGuardedOnlyByNat
        ? notice("warn", `${titleOf(server())} has no firewall, so all its ports will be open at ${address}.`)
        : h("div", { class: "open-now" }, h("span", null, "Open on this server"), openPorts(inbound)),
    ];
  }
  formDialog("Assign a floating IP", {
    button: "Assign",
    content: () => [
      choice("Floating IP", values, "name", addresses.map((ip) => ({ value: ip.name, text: optionText(ip) }))),
      choice("Server", values, "instance", servers.map((vm) => ({ value: vm.instance_id, text: titleOf(vm) }))),
      h("div", { class: "part" }, effects()),
      !floating().address.includes(":") &&
      checkbox("No setup inside the server (one-to-one NAT)", natByName, values.name),
      h(
        "p",
        null,
        natByName[values.name]
          ? "Nothing restarts. The server's outgoing connections then come from this IP address too."
          : "Nothing restarts. You then configure the IP address inside the server. The next step shows how.",
      ),
      floating().state !== "unassigned" && fold(
        "If its last server is unreachable",
        checkbox("Do not wait until that server has released it", values, "force"),
        quiet("Both servers may then answer for a few seconds."),
      ),
    ],
    async submit(key) {
      const target = server();
      const body = { instance: target.instance_id, force: values.force, nat: natByName[values.name] };
      const assigned = await callApi(`${pathOf(floating())}/assign`, { method: "POST", body, key });
      if (!assigned.nat) floatingSetupDialog(target, assigned);
    },
  });
}

/** @param {Values} floating */
const optionText = (floating) => `${addressOf(floating)} (${titleOf(floating)})`;

/** @param {Values} floating */
const unassignDialog = (floating) =>
  formDialog(`Unassign ${titleOf(floating)}`, {
    button: "Unassign",
    content: () => h("p", null, `${addressOf(floating)} stops answering. It stays yours, and is billed as before.`),
    submit: (key) => callApi(`${pathOf(floating)}/unassign`, { method: "POST", key }),
  });

/** @param {Values} floating */
const deleteDialog = (floating) =>
  formDialog(`Delete ${labelOf(floating)}`, {
    button: floating.ordered ? "Delete IP address" : "Delete floating IP",
    destroys: () => true,
    content: () => [
      h("p", null, `${addressOf(floating)} stops answering, and its reverse DNS is lost. Any charge for it ends now.`),
      h("p", null, "Another customer may get this IP address, and you cannot get it back."),
    ],
    submit: () => callApi(pathOf(floating), { method: "DELETE" }),
  });
