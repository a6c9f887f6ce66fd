// @ts-check
/** A customer's private networks, floating IPs, routers and reserved IP addresses. */
import { h } from "../dom.js";
import { base, customer } from "../frame.js";
import { quiet, readAll, table } from "../lists.js";
import {
  deleteReservedButton,
  readReserved,
  readRouters,
  reservedTable,
  routerButtons,
  routersTable,
} from "../routers.js";
import { counted } from "../words.js";
import { lacks, notIncluded } from "./account.js";
import { floatingTable, orderFloatingDialog } from "./floating_ips.js";
import { button, BUYER, DELETER, isChangeable, readServers, rowButtons, serverCell, titleOf } from "./networking.js";
import { deleteWhenUnused, obstaclesIn, serverObstacle } from "./obstacles.js";
import { emptyState, inlineCopy, loaded, pageHead, panel, tabBar } from "../parts.js";
import {
  createNetworkDialog,
  deleteNetworkDialog,
  disconnectButton,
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
  purpose: "A private network connects your servers, isolated from the internet and from other customers.",
  /** @param {Values[]} networks @param {Values[]} servers */
  view: (networks, servers) =>
    loaded(
      readRouters(customer()),
      (routers) =>
        loaded(readReserved(customer()), (reserved) =>
          networks.map((network) => networkPanel(network, { servers, routers, reserved }))),
    ),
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

const ROUTERS = { name: "Routers", href: `${base}networks/routers` };
const RESERVED = { name: "Reserved IPs", href: `${base}networks/reserved-ips` };

/** @param {string} [part] of the address */
export function networksPage(part) {
  const routers = readRouters(customer()), reserved = readReserved(customer());
  /** Only the API creates routers and reserved IPs, so their tabs are for those who have some.
   * @param {{name: string}} current @param {any} [actions] */
  function head(current, actions) {
    const rare = [{ tab: ROUTERS, ...routers }, { tab: RESERVED, ...reserved }]
      .filter(({ tab, value }) => tab === current || value?.length).map(({ tab }) => tab);
    return [
      pageHead("Networks", { actions }),
      tabBar([PRIVATE, FLOATING, ...rare].map(({ name, href }) => ({ name, href, isCurrent: name === current.name }))),
    ];
  }
  if (part === "routers") return [head(ROUTERS), loaded(routers, routersPanel)];
  if (part === "reserved-ips") return [head(RESERVED), loaded(reserved, reservedPanel)];
  const tab = part === "floating-ips" ? FLOATING : PRIVATE;
  const all = readAll(tab.path), servers = readServers();
  // The extra IP addresses of an order are listed on their server's page.
  const reading = { ...all, value: all.value?.filter(({ ordered }) => !ordered) };
  const order = !lacks(tab.quota) && tab.order(), hint = notIncluded(tab.quota, tab.things);
  const empty = () => panel("", {}, emptyState("network", tab.none, tab.purpose, hint || order));
  return [
    head(tab, Boolean(reading.value?.length) && order),
    loaded(reading, (items) => items.length ? loaded(servers, (all) => tab.view(items, all)) : empty()),
    Boolean(reading.value?.length) && hint,
  ];
}

/** @param {Values[]} routers */
function routersPanel(routers) {
  const lead = "A router gives internet access to the servers of a private network that have no public IP address.";
  if (!routers.length) return panel("", {}, emptyState("network", "No routers", lead));
  return panel("Routers", { lead }, loaded(readAll(PRIVATE.path), (networks) => routersTable(routers, networks)));
}

/** @param {Values[]} reserved */
function reservedPanel(reserved) {
  const lead = "Private IP addresses that outlive their servers. OpenStack and Terraform call them ports.";
  if (!reserved.length) return panel("", {}, emptyState("network", "No reserved IPs", lead));
  /** @param {Values[]} networks @param {Values[]} servers */
  function list(networks, servers) {
    /** @param {Values} one */
    const serverOf = (one) => servers.find(({ instance_id }) => instance_id === one.instance_id);
    return reservedTable(reserved, networks, {
      holder(one) {
        const server = serverOf(one);
        return server ? serverCell(server) : "A server that is being deleted";
      },
      release(one) {
        const server = serverOf(one), network = networks.find(({ network_id }) => network_id === one.network_id);
        return server && network && disconnectButton(server, network);
      },
    });
  }
  return panel(
    "Reserved IPs",
    { lead },
    loaded(readAll(PRIVATE.path), (networks) => loaded(readServers(), (servers) => list(networks, servers))),
  );
}

/** @param {Values} network @param {{servers: Values[], routers: Values[], reserved: Values[]}} all of the customer's */
function networkPanel(network, { servers, ...all }) {
  const members = servers.filter((one) => nicIn(one, network)), of = titleOf(network);
  const others = servers.filter((one) => !nicIn(one, network) && isChangeable(one));
  const [routers, reserved] = [all.routers, all.reserved]
    .map((list) => list.filter(({ network_id }) => network_id === network.network_id));
  const isEmpty = !network.addresses_used && !routers.length && !reserved.length;
  const remove = () =>
    deleteWhenUnused(of, () => membersAsObstacles(network), () => deleteNetworkDialog(network, { routers, reserved }));
  const actions = [
    network.range
      ? others.length > 0 && button("Connect a server…", BUYER, () => joinDialog(others, [network]), { of })
      : button("Set IP range…", BUYER, () => setRangeDialog(network), { of }),
    Boolean(network.range) && isEmpty && button("Remove IP range…", BUYER, () => removeRangeDialog(network), { of }),
    button("Delete network…", DELETER, remove, { of, kind: "danger" }),
  ];
  const content = members.length
    ? table(members, "instance_id", {
      Server: (server) => serverCell(server),
      "IP address": (server) => inlineCopy(nicIn(server, network).address.split("/")[0]),
      Firewall: (server) => nicIn(server, network).filtered ? "Applied" : "Not applied",
      "": (server) => memberButtons(server, network),
    })
    : quiet("No server is connected yet.");
  const lead = network.range ? `${network.range} · ${counted(members.length, "server")}` : "No IP range yet";
  // Titles need not be unique.
  return h("div", { key: network.network_id }, panel(of, { lead, actions }, content, belongings(routers, reserved)));
}

/** What a network has besides servers. @param {Values[]} routers @param {Values[]} reserved */
function belongings(routers, reserved) {
  /** @param {string} key @param {any} text @param {any} buttons */
  const row = (key, text, buttons) => h("li", { key }, h("span", null, text), rowButtons(buttons));
  const rows = [
    ...routers.map((one) => row(one.router_id, ["Router ", h("b", null, titleOf(one))], routerButtons(one))),
    ...reserved.filter(({ instance_id }) => !instance_id).map((one) =>
      row(one.reservation_id, ["Reserved IP ", h("b", null, one.address), " ", one.title], deleteReservedButton(one))
    ),
  ];
  return rows.length > 0 && h("ul", { class: "obstacles" }, rows);
}

/** A server that is being deleted is a member until it is gone. @param {Values} network */
const membersAsObstacles = (network) =>
  obstaclesIn(
    [readAll("/v1/instances")],
    (/** @type {Values[]} */ servers) =>
      servers.filter((one) => nicIn(one, network)).map((one) =>
        serverObstacle(one, "is connected to it", disconnectButton(one, network))
      ),
  );
