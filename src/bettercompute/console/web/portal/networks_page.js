// @ts-check
/** A customer's private networks and floating IPs. */
import { h } from "../dom.js";
import { base } from "../frame.js";
import { quiet, readAll, table } from "../lists.js";
import { counted } from "../words.js";
import { lacks, notIncluded } from "./account.js";
import { floatingTable, orderFloatingDialog } from "./floating_ips.js";
import { button, BUYER, DELETER, isChangeable, readServers, serverLink, titleOf } from "./networking.js";
import { emptyState, inlineCopy, loaded, pageHead, panel, tabBar } from "../parts.js";
import {
  createNetworkDialog,
  deleteNetworkDialog,
  joinDialog,
  memberButtons,
  nicIn,
  removeRangeDialog,
  setRangeDialog,
} from "./private_networks.js";

/** @typedef {Record<string, any>} Values */

const NAMES_EVERY_MS = 30_000;

const PRIVATE = {
  name: "Private networks",
  href: `${base}networks`,
  path: "/v1/private-networks",
  order: () => button("Create a private network…", BUYER, () => createNetworkDialog(), { kind: "main" }),
  quota: "networks",
  things: "private networks",
  none: "No private networks yet",
  purpose: "In a private network your servers reach each other, out of sight of the internet and of other customers.",
  /** @param {Values[]} networks @param {Values[]} servers */
  view: (networks, servers) => networks.map((network) => networkPanel(network, servers)),
};
const FLOATING = {
  name: "Floating IPs",
  href: `${base}networks/floating-ips`,
  path: "/v1/addresses",
  order: () => button("Order a floating IP…", BUYER, orderFloatingDialog, { kind: "main" }),
  quota: "floating",
  things: "floating IPs",
  none: "No floating IPs yet",
  purpose: "A floating IP is a public IP address that you can move from one server to another, without a restart.",
  /** @param {Values[]} addresses @param {Values[]} servers */
  view: (addresses, servers) =>
    loaded(
      readAll("/v1/reverse-dns", NAMES_EVERY_MS),
      (records) => panel("", {}, floatingTable(addresses, { servers, records })),
    ),
};

/** @param {string} [part] of the address */
export function networksPage(part) {
  const tab = part === "floating-ips" ? FLOATING : PRIVATE;
  const all = readAll(tab.path), servers = readServers();
  // The extra IP addresses of an order are listed on their server's page.
  const reading = { ...all, value: all.value?.filter(({ ordered }) => !ordered) };
  const order = !lacks(tab.quota) && tab.order(), hint = notIncluded(tab.quota, tab.things);
  const empty = () => panel("", {}, emptyState("network", tab.none, tab.purpose, hint || order));
  return [
    pageHead("Networks", { actions: Boolean(reading.value?.length) && order }),
    tabBar([PRIVATE, FLOATING].map(({ name, href }) => ({ name, href, isCurrent: name === tab.name }))),
    loaded(reading, (items) => items.length ? loaded(servers, (all) => tab.view(items, all)) : empty()),
    Boolean(reading.value?.length) && hint,
  ];
}

/** @param {Values} network @param {Values[]} servers */
function networkPanel(network, servers) {
  const members = servers.filter((one) => nicIn(one, network)), of = titleOf(network);
  const others = servers.filter((one) => !nicIn(one, network) && isChangeable(one));
  const actions = [
    network.range
      ? others.length > 0 && button("Connect a server…", BUYER, () => joinDialog(others, [network]), { of })
      : button("Set IP range…", BUYER, () => setRangeDialog(network), { of }),
    Boolean(network.range) && !network.addresses_used &&
    button("Remove IP range…", BUYER, () => removeRangeDialog(network), { of }),
    !network.addresses_used && button("Delete…", DELETER, () => deleteNetworkDialog(network), { of, kind: "danger" }),
  ];
  const content = members.length
    ? table(members, "instance_id", {
      Server: serverLink,
      "IP address": (server) => inlineCopy(nicIn(server, network).address.split("/")[0]),
      Filtered: (server) => nicIn(server, network).filtered ? "Yes" : "No",
      "": (server) => memberButtons(server, network),
    })
    : quiet("No server is connected yet.");
  const lead = network.range ? `${network.range} · ${counted(members.length, "server")}` : "No IP range yet";
  // Titles need not be unique.
  return h("div", { key: network.network_id }, panel(of, { lead, actions }, content));
}
