// @ts-check
/** A server's tab Networking: its IP addresses, what may reach it, and the networks that it is in. */
import { fold, formDialog } from "../dialog.js";
import { h } from "../dom.js";
import {
  changeInstance,
  chooseFirewallsDialog,
  firewallIds,
  firewallRulesDialog,
  ownRules,
  ownRulesDialog,
  sshTunnelDialog,
} from "../firewall_dialogs.js";
import { openPorts, portsInBrief, ruleInWords, rulesTable } from "../firewall_rules.js";
import { base, hasSelfService } from "../frame.js";
import { quiet, readAllPages, table, withQuery } from "../lists.js";
import { counted } from "../words.js";
import { hasZeroQuota, notIncludedHint } from "./account.js";
import { firewallLink } from "./firewalls_page.js";
import { assignDialog, deleteButton, floatingTable, reverseNames } from "./floating_ips.js";
import { extraSetupDialog, setupButton } from "./guest_setup.js";
import { actionButton, OPERATOR, rowButtons, SELF_SERVICE, titleOf } from "./networking.js";
import { badge, inlineCopy, panel, settingRow, whenLoaded } from "../parts.js";
import { joinDialog, memberButtons, nicIn } from "./private_networks.js";
import { whereToTurn } from "./server_facts.js";
import { endForwardingDialog, firstFirewallDialog, forwardPortDialog, openPortDialog } from "./server_ports.js";
import { sentence } from "./sentence.js";
import { NULL_ROUTED } from "./server_state.js";

/** @typedef {Record<string, any>} Values */

/** @param {Values} server */
export function networkingTab(server) {
  const names = withQuery("/v1/reverse-dns", { instance_id: server.instance_id });
  const readings = [names, "/v1/firewalls", "/v1/private-networks", "/v1/addresses"].map((path) => readAllPages(path));
  const unread = readings.find(({ value }) => !value);
  if (unread) return whenLoaded(unread, () => null);
  const [records, firewalls, networks, addresses] = readings.map(({ value }) => /** @type {Values[]} */ (value));
  // Only public addresses have reverse DNS, so an IPv4 address without a record is behind NAT.
  const ownRecords = records.filter(({ floating }) => !floating);
  const isBehindNat = server.addresses.some((/** @type {string} */ address) =>
    !isIpv6(address) && !recordsOf(address, ownRecords).length
  );
  // `/v1/addresses` lists both the extra IPs that came with an order (`ordered`) and the floating IPs.
  return [
    addressesPanel(server, records, addresses.filter(({ ordered }) => ordered)),
    firewallPanel(server, firewalls, isBehindNat),
    isBehindNat && forwardingPanel(server),
    networksPanel(server, networks),
    floatingPanel(server, addresses.filter(({ ordered }) => !ordered), records),
    advancedPanel(server),
  ];
}

/** @param {string} address */
const isIpv6 = (address) => address.includes(":");

/** The records of an address and of the others in its prefix. @param {string} address @param {Values[]} records */
function recordsOf(address, records) {
  const prefix = records.find((record) => record.address === address)?.prefix;
  return records.filter((record) => record.prefix === prefix);
}

/** @param {Values} server @param {Values[]} records @param {Values[]} ordered the extra IPs of all servers */
function addressesPanel(server, records, ordered) {
  const extras = ordered.filter(({ instance_id }) => instance_id === server.instance_id);
  const rows = [...server.addresses.map((/** @type {string} */ address) => ({ address })), ...extras]
    .map((row) => ({ ...row, ownRecords: recordsOf(row.address, records) }));
  /** @param {Values} row */
  function kind({ address, ownRecords, ordered, message, block }) {
    if (ordered) {
      return [
        "Extra public IPv4",
        message && h("div", { class: "quiet" }, sentence(message)),
        block && h("div", { class: "alarm" }, `We have blocked it: ${block.reason}`),
      ];
    }
    if (!isIpv6(address)) return ownRecords.length ? "Public IPv4" : "Private IPv4, behind NAT";
    return ownRecords.length
      ? ["Public IPv6", h("div", { class: "quiet" }, ownRecords[0].prefix)]
      : "Private IPv6, behind NAT";
  }
  /** Whether it is null-routed. A block names an IPv4 address or a whole IPv6 prefix. @param {Values} row */
  const isBlocked = ({ address, ownRecords }) =>
    server.blocks.some((/** @type {Values} */ { prefix }) =>
      prefix.split("/")[0] === address || prefix === ownRecords[0]?.prefix
    );
  /** @param {Values} row */
  const extraIpButtons = (row) =>
    row.ordered && row.state !== "removing" && rowButtons(
      !row.nat && setupButton(row.address, () => extraSetupDialog(server, row)),
      !server.shop_billed && deleteButton(row),
    );
  return panel(
    "IP addresses",
    {},
    table(rows, "address", {
      "IP address": (row) => [inlineCopy(row.address), isBlocked(row) && [" ", badge(...NULL_ROUTED)]],
      Type: kind,
      ...records.length > 0 &&
        { "Reverse DNS": (/** @type {Values} */ { ownRecords }) => reverseNames(ownRecords, server) },
      ...extras.length > 0 && { "": extraIpButtons },
    }),
    (extras.length > 0 || server.shop_billed) && extrasHint(server),
  );
}

/** @param {Values} server */
const extrasHint = ({ os }) =>
  fold(
    "If you add or cancel an extra IP address",
    quiet("A new or reinstalled server has its extra IP addresses configured. Add a later one with “Set up…”."),
    quiet(
      "After you have cancelled one, remove it from ",
      os === "windows"
        ? "the network adapter's IPv4 settings."
        : "the server's network configuration, such as in /etc/netplan or with nmcli, and restart the server.",
    ),
  );

/** @param {Values} server */
function firewallLead({ firewalls, allow, inbound }) {
  if (!inbound.public) return "Behind NAT, the internet reaches only the forwarded ports.";
  if (firewalls.length) return "The server lets in what any of its firewalls allows.";
  return allow.length ? "The server has rules of its own." : "The server has no firewall, so all ports are open.";
}

/** @param {Values} server @param {Values[]} firewalls all of the customer's @param {boolean} isBehindNat */
function firewallPanel(server, firewalls, isBehindNat) {
  const attached = firewalls.filter(({ firewall_id }) => firewallIds(server).includes(firewall_id));
  const hasFirewalls = server.firewalls.length > 0, hasOwnRules = !hasFirewalls && server.allow.length > 0;
  const createLabel = hasOwnRules ? "Turn into a firewall…" : "Create a firewall…";
  const actions = [
    // Without self-service, there are no named firewalls to create, so its own rules are the way to close ports.
    (hasOwnRules || !hasFirewalls && !hasSelfService()) &&
    actionButton("Edit rules…", OPERATOR, () => ownRulesDialog(server), { server }),
    !hasFirewalls && actionButton(createLabel, SELF_SERVICE, () => firstFirewallDialog(server, firewalls), { server }),
    firewalls.length > 0 &&
    actionButton("Choose firewalls…", SELF_SERVICE, () => chooseFirewallsDialog(server), { server }),
    actionButton("Open a port…", SELF_SERVICE, () => openPortDialog(server, firewalls, isBehindNat), {
      server,
      kind: "main",
    }),
  ];
  /** @param {Values} firewall */
  const editButton = (firewall) =>
    !firewall.outdated &&
    rowButtons(
      actionButton("Edit rules…", SELF_SERVICE, () => firewallRulesDialog(firewall), {
        subject: titleOf(firewall),
        server,
      }),
    );
  return panel(
    "Firewall",
    { lead: firewallLead(server), actions },
    h("div", { class: "open-now" }, h("span", null, "Open now"), openPorts(server.inbound)),
    hasOwnRules && ownRules(server).length > 0 && rulesTable(ownRules(server)),
    attached.length > 0 && table(attached, "firewall_id", {
      Firewall: firewallLink,
      Allows: ({ inbound }) => portsInBrief(inbound),
      "Used by": ({ member_count }) => member_count > 1 ? counted(member_count, "server") : "Only this server",
      "": editButton,
    }),
    hasFirewalls && !hasSelfService() && quiet("To change these firewalls, ", whereToTurn(), "."),
  );
}

/** @param {Values} server */
function forwardingPanel(server) {
  const rows = server.ports.map((/** @type {Values} */ port) => ({
    ...port,
    key: `${port.protocol}/${port.guest_port}`,
  }));
  const list = () =>
    table(rows, "key", {
      "Connect to": ({ address, port }) => inlineCopy(`${address}:${port}`),
      "Server's port": ({ key }) => ruleInWords(key),
      "": (port) =>
        rowButtons(
          actionButton("Remove…", SELF_SERVICE, () => endForwardingDialog(server, port), { subject: port.key, server }),
        ),
    });
  const actions = !hasZeroQuota("ports") &&
    actionButton("Forward a port…", SELF_SERVICE, () => forwardPortDialog(server), { server });
  const lead = "Ports of a shared public IPv4 address that lead to this server.";
  return panel(
    "Forwarded ports",
    { lead, actions },
    rows.length ? list() : quiet("No port is forwarded yet."),
    notIncludedHint("ports", "forwarded ports"),
  );
}

/** @param {Values} server @param {Values[]} networks all of the customer's */
function networksPanel(server, networks) {
  const joined = networks.filter((network) => nicIn(server, network));
  const others = networks.filter((network) => network.range && !nicIn(server, network));
  const actions = others.length > 0 &&
    actionButton("Connect…", SELF_SERVICE, () => joinDialog([server], others), { server });
  const lead = joined.length ? "A network that you connect after creating the server must be set up inside it." : [
    "Not attached to a private network. Create one under ",
    h("a", { href: `${base}networks` }, "Networks"),
    ".",
  ];
  return panel(
    "Private networks",
    { lead, actions },
    joined.length > 0 && table(joined, "network_id", {
      Network: (network) => h("span", { class: "anywhere" }, titleOf(network)),
      "IP address": (network) => inlineCopy(nicIn(server, network).address.split("/")[0]),
      "IP range": ({ range }) => range,
      Firewall: (network) => nicIn(server, network).filtered ? "Applied" : "Not applied",
      "": (network) => memberButtons(server, network),
    }),
  );
}

/** @param {Values} server @param {Values[]} addresses all of the customer's @param {Values[]} records */
function floatingPanel(server, addresses, records) {
  const held = addresses.filter(({ instance_id }) => instance_id === server.instance_id);
  const others = addresses.filter((floating) => !held.includes(floating) && floating.state !== "removing");
  const actions = others.length > 0 &&
    actionButton("Assign…", OPERATOR, () => assignDialog(others, [server]), { server });
  const link = h("a", { href: `${base}networks/floating-ips` }, "Floating IPs");
  const lead = held.length
    ? "Without NAT, each must be set up inside the server. The firewall applies to them too."
    : ["No floating IP is assigned. Order one under ", link, "."];
  const list = held.length > 0 && floatingTable(held, { servers: [server], records, isOnServerPage: true });
  return panel("Floating IPs", { lead, actions }, list);
}

/** @param {Values} server */
function advancedPanel(server) {
  const { dhcp, ssh_host_only } = server;
  const ssh = ssh_host_only
    ? "Blocked. SSH works only through a tunnel of the API, whatever the firewall allows."
    : "Allowed. The firewall decides who reaches port 22.";
  return panel(
    "Advanced",
    {},
    settingRow(
      "DHCP",
      dhcp
        ? "Enabled. The server gets its IPv4 address by DHCP."
        : "Disabled. Only a system without cloud-init needs it.",
      actionButton(dhcp ? "Turn off…" : "Turn on…", SELF_SERVICE, () => dhcpDialog(server), {
        subject: "DHCP",
        server,
      }),
    ),
    settingRow(
      "Direct SSH",
      ssh,
      actionButton(ssh_host_only ? "Unblock…" : "Block…", SELF_SERVICE, () => sshTunnelDialog(server), {
        subject: "SSH",
        server,
      }),
    ),
  );
}

/** @param {Values} server */
function dhcpDialog(server) {
  const turnsOn = !server.dhcp, name = `Turn DHCP ${turnsOn ? "on" : "off"}`;
  const effect = turnsOn
    ? "The server is offered its IPv4 address by DHCP. Nothing restarts."
    : "A system that gets its IPv4 address by DHCP, such as Windows, loses its network when the lease ends.";
  formDialog(name, {
    button: name,
    content: () => h("p", null, effect),
    submit: (key) => changeInstance(server, { dhcp: turnsOn }, key),
  });
}
