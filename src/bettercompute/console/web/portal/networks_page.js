// @ts-check
/** A customer's private networks, floating IPs, routers and reserved IP addresses. */
import { h } from "../dom.js";
import { base, signedInCustomer } from "../frame.js";
import { quiet, readAllPages, table } from "../lists.js";
import {
  deleteReservedButton,
  readReserved,
  readRouters,
  reservedTable,
  routerButtons,
  routersTable,
} from "../routers.js";
import { counted } from "../words.js";
import { hasZeroQuota, notIncludedHint } from "./account.js";
import { floatingTable, orderFloatingDialog } from "./floating_ips.js";
import {
  actionButton,
  isChangeable,
  readServers,
  RIGHT_TO_DELETE,
  rowButtons,
  SELF_SERVICE,
  serverCell,
  titleOf,
} from "./networking.js";
import { deleteWhenUnused, findWhenLoaded, serverObstacle } from "./obstacles.js";
import { emptyState, inlineCopy, pageHead, panel, tabBar, whenLoaded } from "../parts.js";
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

const REVERSE_DNS_EVERY_MS = 30_000;

const PRIVATE = {
  name: "Private networks",
  href: `${base}networks`,
  path: "/v1/private-networks",
  orderButton: () =>
    actionButton("Create a private network…", SELF_SERVICE, () => createNetworkDialog(), { kind: "main" }),
  quota: "networks",
  things: "private networks",
  none: "No private networks yet",
  purpose: "A private network connects your servers, isolated from the internet and from other customers.",
  /** @param {Values[]} networks @param {Values[]} servers */
  view: (networks, servers) =>
    whenLoaded(
      readRouters(signedInCustomer()),
      (routers) =>
        whenLoaded(readReserved(signedInCustomer()), (reserved) =>
          networks.map((network) => networkPanel(network, { servers, routers, reserved }))),
    ),
};
const FLOATING = {
  name: "Floating IPs",
  href: `${base}networks/floating-ips`,
  path: "/v1/addresses",
  orderButton: () => actionButton("Order a floating IP…", SELF_SERVICE, orderFloatingDialog, { kind: "main" }),
  quota: "floating",
  things: "floating IPs",
  none: "No floating IPs yet",
  purpose: "A floating IP is a public IP address that you can move from one server to another, without a restart.",
  /** @param {Values[]} addresses @param {Values[]} servers */
  view: (addresses, servers) =>
    whenLoaded(
      readAllPages("/v1/reverse-dns", REVERSE_DNS_EVERY_MS),
      (records) => panel("", {}, floatingTable(addresses, { servers, records })),
    ),
};

const ROUTERS = { name: "Routers", href: `${base}networks/routers` };
const RESERVED = { name: "Reserved IPs", href: `${base}networks/reserved-ips` };

/** @param {string} [part] of the URL */
export function networksPage(part) {
  const routers = readRouters(signedInCustomer()), reserved = readReserved(signedInCustomer());
  /** Only the API creates routers and reserved IPs, so their tabs are for those who have some.
   * @param {{name: string}} current @param {any} [actions] */
  function head(current, actions) {
    const tabs = [
      PRIVATE,
      FLOATING,
      ...current === ROUTERS || routers.value?.length ? [ROUTERS] : [],
      ...current === RESERVED || reserved.value?.length ? [RESERVED] : [],
    ];
    return [
      pageHead("Networks", { actions }),
      tabBar(tabs.map(({ name, href }) => ({ name, href, isCurrent: name === current.name }))),
    ];
  }
  if (part === "routers") return [head(ROUTERS), whenLoaded(routers, routersPanel)];
  if (part === "reserved-ips") return [head(RESERVED), whenLoaded(reserved, reservedPanel)];
  const tab = part === "floating-ips" ? FLOATING : PRIVATE;
  const all = readAllPages(tab.path), servers = readServers();
  // The extra IP addresses of an order are listed on their server's page.
  const reading = { ...all, value: all.value?.filter(({ ordered }) => !ordered) };
  const hasItems = Boolean(reading.value?.length);
  const orderButton = !hasZeroQuota(tab.quota) && tab.orderButton();
  const hint = notIncludedHint(tab.quota, tab.things);
  const empty = () => panel("", {}, emptyState("network", tab.none, tab.purpose, hint || orderButton));
  return [
    head(tab, hasItems && orderButton),
    whenLoaded(reading, (items) => items.length ? whenLoaded(servers, (loaded) => tab.view(items, loaded)) : empty()),
    hasItems && hint,
  ];
}

/** @param {Values[]} routers */
function routersPanel(routers) {
  const lead = "A router gives internet access to the servers of a private network that have no public IP address.";
  if (!routers.length) return panel("", {}, emptyState("network", "No routers", lead));
  return panel(
    "Routers",
    { lead },
    whenLoaded(readAllPages(PRIVATE.path), (networks) => routersTable(routers, networks)),
  );
}

/** @param {Values[]} reserved */
function reservedPanel(reserved) {
  const lead = "Private IP addresses that outlive their servers. OpenStack and Terraform call them ports.";
  if (!reserved.length) return panel("", {}, emptyState("network", "No reserved IPs", lead));
  /** @param {Values[]} networks @param {Values[]} servers */
  function list(networks, servers) {
    /** @param {Values} reservation */
    const serverOf = (reservation) => servers.find(({ instance_id }) => instance_id === reservation.instance_id);
    return reservedTable(reserved, networks, {
      holder(reservation) {
        const server = serverOf(reservation);
        return server ? serverCell(server) : "A server that is being deleted";
      },
      release(reservation) {
        const server = serverOf(reservation);
        const network = networks.find(({ network_id }) => network_id === reservation.network_id);
        return server && network && disconnectButton(server, network);
      },
    });
  }
  return panel(
    "Reserved IPs",
    { lead },
    whenLoaded(
      readAllPages(PRIVATE.path),
      (networks) => whenLoaded(readServers(), (servers) => list(networks, servers)),
    ),
  );
}

/** @param {Values} network @param {{servers: Values[], routers: Values[], reserved: Values[]}} all of the customer's */
function networkPanel(network, { servers, ...all }) {
  const members = servers.filter((server) => nicIn(server, network)), subject = titleOf(network);
  const others = servers.filter((server) => !nicIn(server, network) && isChangeable(server));
  const isInNetwork = (/** @type {Values} */ item) => item.network_id === network.network_id;
  const routers = all.routers.filter(isInNetwork), reserved = all.reserved.filter(isInNetwork);
  const isEmpty = !network.addresses_used && !routers.length && !reserved.length;
  const remove = () =>
    deleteWhenUnused(
      subject,
      () => membersAsObstacles(network),
      () => deleteNetworkDialog(network, { routers, reserved }),
    );
  const actions = [
    network.range
      ? others.length > 0 &&
        actionButton("Connect a server…", SELF_SERVICE, () => joinDialog(others, [network]), { subject })
      : actionButton("Set IP range…", SELF_SERVICE, () => setRangeDialog(network), { subject }),
    Boolean(network.range) && isEmpty &&
    actionButton("Remove IP range…", SELF_SERVICE, () => removeRangeDialog(network), { subject }),
    actionButton("Delete network…", RIGHT_TO_DELETE, remove, { subject, kind: "danger" }),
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
  // A panel's key is its title, which two networks may share. The wrapper has a unique one.
  return h(
    "div",
    { key: network.network_id },
    panel(subject, { lead, actions }, content, routersAndReserved(routers, reserved)),
  );
}

/** What a network has besides servers. @param {Values[]} routers @param {Values[]} reserved */
function routersAndReserved(routers, reserved) {
  /** @param {string} key @param {any} text @param {any} buttons */
  const row = (key, text, buttons) => h("li", { key }, h("span", null, text), rowButtons(buttons));
  const rows = [
    ...routers.map((router) =>
      row(router.router_id, ["Router ", h("b", null, titleOf(router))], routerButtons(router))
    ),
    ...reserved.filter(({ instance_id }) => !instance_id).map((ip) =>
      row(ip.reservation_id, ["Reserved IP ", h("b", null, ip.address), " ", ip.title], deleteReservedButton(ip))
    ),
  ];
  return rows.length > 0 && h("ul", { class: "obstacles" }, rows);
}

/** A server that is being deleted is a member until it is gone. @param {Values} network */
const membersAsObstacles = (network) =>
  findWhenLoaded(
    [readAllPages("/v1/instances")],
    (/** @type {Values[]} */ servers) =>
      servers.filter((server) => nicIn(server, network)).map((server) =>
        serverObstacle(server, "is connected to it", disconnectButton(server, network))
      ),
  );
