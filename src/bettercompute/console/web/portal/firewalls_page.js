// @ts-check
/** A customer's firewalls, and one of them with its rules and its servers. */
import { read } from "../api.js";
import { checkbox, field } from "../dialog.js";
import { h } from "../dom.js";
import {
  changeInstance,
  chooseFirewallsDialog,
  deleteFirewallDialog,
  firewallIds,
  firewallRulesDialog,
  inboundDialog,
  newFirewallDialog,
  outboundRulesDialog,
  ownRulesDialog,
  previewInstance,
  renameFirewallDialog,
} from "../firewall_dialogs.js";
import { namesFirewall, portsInBrief, rulesTable } from "../firewall_rules.js";
import { base, hasSelfService, isAllowed, navigate, signedInCustomer } from "../frame.js";
import { quiet, readAllPages, table } from "../lists.js";
import { deleteReservedButton, readReserved } from "../routers.js";
import { counted } from "../words.js";
import {
  actionButton,
  isChangeable,
  readServers,
  rowButtons,
  SELF_SERVICE,
  serverCell,
  titleOf,
} from "./networking.js";
import { deleteWhenUnused, findWhenLoaded, serverObstacle } from "./obstacles.js";
import { badge, emptyState, notice, pageHead, panel, whenLoaded } from "../parts.js";

/** @typedef {Record<string, any>} Values */

const LIST = { name: "Firewalls", href: `${base}firewalls` };
const PURPOSE = "A firewall lets in only the ports that its rules allow. Several servers can share one.";
const SERVERS_FOR_SEARCH_BOX_MIN = 8;

/** @param {Values} firewall */
const hrefOf = ({ firewall_id }) => `${LIST.href}/${firewall_id}`;

/** @param {Values} firewall */
export const firewallLink = (firewall) => h("a", { class: "link name", href: hrefOf(firewall) }, titleOf(firewall));

/** @param {string} [id] or name */
export const firewallsPage = (id) => id ? firewallPage(id) : listPage();

function listPage() {
  const reading = readAllPages("/v1/firewalls"), hasSome = Boolean(reading.value?.length);
  const open = () =>
    newFirewallDialog({ owner: signedInCustomer(), onCreated: (created) => navigate(hrefOf(created)) });
  const create = actionButton("Create a firewall…", SELF_SERVICE, open, { kind: "main" });
  const hint = !hasSelfService() && quiet("Set each server's rules in its Networking tab.");
  /** @param {Values[]} firewalls */
  const list = (firewalls) =>
    table(firewalls, "firewall_id", {
      Name: (firewall) => [firewallLink(firewall), h("div", { class: "quiet anywhere" }, firewall.description)],
      "Open ports": ({ inbound }) => portsInBrief(inbound),
      "Used by": ({ member_count }) =>
        member_count ? h("span", { class: "state" }, counted(member_count, "server")) : badge("plain", "Not in use"),
    });
  return [
    pageHead("Firewalls", hasSome ? { lead: PURPOSE, actions: create } : {}),
    whenLoaded(
      reading,
      (all) => panel("", {}, hasSome ? list(all) : emptyState("firewall", "No firewalls yet", PURPOSE, hint || create)),
    ),
  ];
}

/** @param {string} id */
function firewallPage(id) {
  const reading = read(`/v1/firewalls/${id}`), firewall = reading.value;
  if (!firewall) {
    const isGone = reading.failure?.status === 404;
    return [
      pageHead("Firewall", { back: LIST }),
      isGone
        ? emptyState("search", "This firewall does not exist", "It may have been deleted.")
        : whenLoaded(reading, () => null),
    ];
  }
  const { description, outdated, rules, outbound_rules } = firewall;
  const obstacles = () => readUses(firewall);
  // Prefetch, so that "Delete…" of an unused firewall goes straight to the confirmation.
  if (isAllowed(SELF_SERVICE)) obstacles();
  const remove = () =>
    deleteWhenUnused(
      titleOf(firewall),
      obstacles,
      () => deleteFirewallDialog(firewall, { onDeleted: () => navigate(LIST.href) }),
    );
  const actions = !outdated && [
    actionButton("Rename…", SELF_SERVICE, () => renameFirewallDialog(firewall)),
    actionButton("Delete…", SELF_SERVICE, remove, { kind: "danger" }),
  ];
  const edit = !outdated &&
    actionButton("Edit rules…", SELF_SERVICE, () => firewallRulesDialog(firewall), { kind: "main" });
  return [
    pageHead(titleOf(firewall), { back: LIST, lead: description, actions }),
    outdated && notice(
      "warn",
      "We have to recover this firewall before you can change it. Until then its servers keep their rules, " +
        "which may be newer than those below.",
    ),
    panel(
      "Inbound rules",
      { lead: "All other ports are closed. Replies and pings to a public IP always pass.", actions: edit },
      rules.length ? rulesTable(rules) : quiet("There are no rules, so this firewall opens no port."),
    ),
    panel(
      "Outbound rules",
      {
        lead: "A server can connect to what any of its firewalls allows, unless we block that port.",
        actions: !outdated && actionButton("Edit outbound rules…", SELF_SERVICE, () => outboundRulesDialog(firewall)),
      },
      outbound_rules.length
        ? rulesTable(outbound_rules, "Destinations")
        : quiet("This firewall allows no outbound traffic."),
    ),
    whenLoaded(readServers(), (servers) => membersPanel(firewall, servers)),
  ];
}

/** @param {Values} server @param {Values} firewall */
const uses = (server, { firewall_id }) => firewallIds(server).includes(firewall_id);

/** @param {Values} server @param {Values} firewall */
const removeButton = (server, firewall, name = "Remove…") =>
  actionButton(name, SELF_SERVICE, () => chooseFirewallsDialog(server, { without: firewall }), {
    subject: titleOf(server),
    server,
  });

/** Everything for which the API refuses to delete a firewall. @param {Values} firewall */
function readUses(firewall) {
  /** @param {string} rule */
  const namesIt = (rule) => namesFirewall(rule, firewall.name);
  /** One obstacle if these rules of another firewall refer to this one, and otherwise none.
   * @param {Values} other @param {Values[]} rules @param {(firewall: Values) => unknown} edit */
  const obstaclesInRules = (other, rules, edit) =>
    other.firewall_id !== firewall.firewall_id && rules.some(({ rule }) => namesIt(rule))
      ? [{
        text: ["A rule of the firewall ", firewallLink(other), ` refers to firewall:${firewall.name}.`],
        button: actionButton("Edit rules…", SELF_SERVICE, () => edit(other), { subject: titleOf(other) }),
      }]
      : [];
  /** Without firewalls, `allow` holds the server's own rules. @param {Values} server */
  const hasOwnRuleNamingIt = (server) => !server.firewalls.length && server.allow.some(namesIt);
  /** @param {Values[]} servers @param {Values[]} firewalls @param {Values[]} reserved */
  const find = (servers, firewalls, reserved) => [
    ...servers.filter((server) => uses(server, firewall))
      .map((server) => serverObstacle(server, "uses it", removeButton(server, firewall, "Remove firewall…"))),
    ...servers.filter(hasOwnRuleNamingIt).map((server) =>
      serverObstacle(
        server,
        `has a rule that refers to firewall:${firewall.name}`,
        actionButton("Edit rules…", SELF_SERVICE, () => ownRulesDialog(server), { subject: titleOf(server), server }),
      )
    ),
    ...firewalls.flatMap((other) => [
      ...obstaclesInRules(other, other.rules, firewallRulesDialog),
      ...obstaclesInRules(other, other.outbound_rules, outboundRulesDialog),
    ]),
    ...reserved.filter((ip) => !ip.instance_id && ip.firewalls.includes(firewall.firewall_id))
      .map((ip) => ({ text: `The reserved IP ${ip.address} uses it.`, button: deleteReservedButton(ip) })),
  ];
  const readings = [readAllPages("/v1/instances"), readAllPages("/v1/firewalls"), readReserved(signedInCustomer())];
  return findWhenLoaded(readings, find);
}

/** @param {Values} firewall @returns {Values[]} */
const candidatesFor = (firewall) =>
  readServers().value?.filter((server) => !uses(server, firewall) && isChangeable(server)) ?? [];

/** @param {Values} firewall @param {Values[]} servers */
function membersPanel(firewall, servers) {
  const members = servers.filter((server) => uses(server, firewall));
  const actions = !firewall.outdated && candidatesFor(firewall).length > 0 &&
    actionButton("Apply to servers…", SELF_SERVICE, () => applyDialog(firewall));
  const list = () =>
    table(members, "instance_id", {
      Server: (server) => [serverCell(server), !server.confirmed && [" ", badge("busy", "Applying")]],
      "Open now": ({ inbound }) => portsInBrief(inbound),
      "": (server) => rowButtons(removeButton(server, firewall)),
    });
  const lead = `A rule with the source firewall:${firewall.name} admits these servers. ` +
    "A server with several firewalls lets in what any of them allows.";
  return panel("Servers", { lead, actions }, members.length ? list() : quiet("No server uses this firewall yet."));
}

/** @param {Values} firewall */
function applyDialog(firewall) {
  /** @type {Values} */ const ticked = {};
  const values = { search: "" };
  /** Cached by request, so that ticking one more server fetches only its preview. @type {Map<string, any>} */
  const previews = new Map();
  /** @param {Values} server */
  const isShown = (server) =>
    ticked[server.instance_id] || `${server.name} ${server.title}`.toLowerCase().includes(values.search.toLowerCase());
  /** @param {Values} server */
  const option = (server) =>
    h(
      "div",
      { key: server.instance_id },
      checkbox(titleOf(server), ticked, server.instance_id),
      portsInBrief(server.inbound),
    );
  inboundDialog(`Apply ${titleOf(firewall)}`, {
    button: "Apply firewall",
    content() {
      const candidates = candidatesFor(firewall);
      return [
        quiet("A server keeps its other firewalls. Rules of its own are replaced. Nothing restarts."),
        candidates.length >= SERVERS_FOR_SEARCH_BOX_MIN && field("Find a server", values, "search", { type: "search" }),
        h("div", { class: "tick-list" }, candidates.filter(isShown).map(option)),
      ];
    },
    body() {
      const requests = candidatesFor(firewall).filter((server) => ticked[server.instance_id]).map((server) => ({
        server: {
          instance_id: server.instance_id,
          name: server.name,
          title: server.title,
          allow: server.allow,
          os: server.os,
        },
        firewalls: [...firewallIds(server), firewall.firewall_id],
      }));
      return requests.length ? requests : null;
    },
    async preview(requests) {
      const changes = [];
      for (const request of requests) {
        const question = JSON.stringify(request), { server, firewalls } = request;
        if (!previews.has(question)) previews.set(question, await previewInstance(server, { firewalls }));
        changes.push(...previews.get(question));
      }
      return changes;
    },
    // If this fails halfway, the changed servers are no longer candidates, so a retry sends only the rest.
    async submit(requests, key) {
      for (const { server, firewalls } of requests) {
        await changeInstance(server, { firewalls }, `${key}-${server.instance_id}`);
      }
    },
  });
}
