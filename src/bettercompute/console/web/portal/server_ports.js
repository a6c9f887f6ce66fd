// @ts-check
/** The dialogs that open a port of one server, whatever guards it now: nothing, its own rules, firewalls or NAT. */
import { callApi, read } from "../api.js";
import { choice, closeButton, field, fieldRow, formDialog, openDialog } from "../dialog.js";
import { h } from "../dom.js";
import {
  changeInstance,
  firewallIds,
  firewallNameField,
  firewallPath,
  inboundDialog,
  previewFirewall,
  previewInstance,
} from "../firewall_dialogs.js";
import { covers, draftOf, PRESETS, ruleInWords, rulesEditor, rulesOf } from "../firewall_rules.js";
import { quiet } from "../lists.js";
import { nameOrTitle } from "../names.js";
import { chargeDialog, quotePath } from "./charges.js";
import { titleOf } from "./networking.js";
import { notice, tiles } from "../parts.js";

/** @typedef {Record<string, any>} Values */
/** @typedef {import("../firewall_rules.js").Rule} Rule */

/** Where a new rule can go, besides an existing firewall, which is named by its id. */
const NEW_FIREWALL = "new", OWN_RULES = "";
const NAME_STEM_MAX = 48;
const PROTOCOLS = [{ value: "tcp", text: "TCP" }, { value: "udp", text: "UDP" }];

/** A request replaces whole lists, so it is built from the server as it is now, not as it was when the dialog opened.
 * @param {Values} server @returns {Values} */
const latest = (server) => read(`/v1/instances/${server.instance_id}`).value ?? server;

/** A name for a new firewall of this server. @param {Values} server @param {Values[]} firewalls */
function freeName(server, firewalls) {
  const stem = `${server.name.toLowerCase().replaceAll(/[^a-z0-9]/g, "-").slice(0, NAME_STEM_MAX)}-firewall`;
  for (let count = 1;; count++) {
    const name = count === 1 ? stem : `${stem}-${count}`;
    if (!firewalls.some((firewall) => firewall.name === name)) return name;
  }
}

/** @param {Rule[]} rules */
const textsOf = (rules) => rules.map(({ rule }) => rule);

/** What a server would let in with a firewall that does not exist yet: the same as with those rules as its own.
 * An empty `allow` would open all ports, so "icmp" stands for no rules.
 * @param {Values} server @param {string[]} rules */
const previewRules = (server, rules) =>
  previewInstance(server, { firewalls: [], allow: rules.length ? rules : ["icmp"] });

/** Return the function that creates a firewall and adds it to a server's. If the second step has failed, the next
 * try uses the same firewall. @param {Values} server */
function firewallCreator(server) {
  /** @type {Values | null} */ let created = null;
  return async (/** @type {{name?: string, title?: string, rules: Rule[]}} */ body, /** @type {string} */ key) => {
    const firewall = created
      ? await callApi(firewallPath(created), { method: "PATCH", body })
      : await callApi("/v1/firewalls", { method: "POST", body, key });
    created = firewall;
    await changeInstance(server, { firewalls: [...firewallIds(latest(server)), firewall.firewall_id] }, `${key}-apply`);
  };
}

/** Give a server without firewalls a new one, which starts from its own rules.
 * @param {Values} server @param {Values[]} firewalls all of the customer's */
export function firstFirewallDialog(server, firewalls) {
  const values = { name: freeName(server, firewalls) }, create = firewallCreator(server);
  const rows = draftOf(server.allow.length ? server.allow : [server.os === "windows" ? PRESETS.RDP : PRESETS.SSH]);
  inboundDialog(`Create a firewall for ${titleOf(server)}`, {
    button: "Create and apply",
    content: () => [firewallNameField(values), rulesEditor(rows, { descriptions: true })],
    body: () => rulesOf(rows),
    preview: (rules) => previewRules(server, textsOf(rules)),
    submit: (rules, key) => create({ ...nameOrTitle(values.name), rules }, key),
  });
}

/** Open a port by adding a rule. `place` says where the rule goes: a firewall's id, `NEW_FIREWALL` or `OWN_RULES`.
 * A firewall that other servers share is changed only if the customer chooses that.
 * @param {Values} server @param {Values[]} firewalls all of the customer's @param {boolean} isBehindNat its IPv4 */
export function openPortDialog(server, firewalls, isBehindNat) {
  if (!server.inbound.public) return forwardPortDialog(server);
  const natNote = isBehindNat && quiet("Its own IPv4 address is behind NAT. To be reached there, forward the port.");
  if (server.inbound.open.includes("all")) return allOpenDialog(server, firewalls, natNote);
  const name = freeName(server, firewalls);
  const places = placesFor(server, firewalls, name);
  const create = firewallCreator(server);
  const values = { protocol: "tcp", ports: "", sources: "", description: "", place: places[0]?.value ?? OWN_RULES };
  function body() {
    if (!values.ports.trim()) return null;
    const { allow } = latest(server);
    /** @param {Rule} wanted */
    const isOpen = ({ rule }) => !allow.length || allow.some((/** @type {string} */ allowed) => covers(allowed, rule));
    const rules = rulesOf([values]).filter((wanted) => !isOpen(wanted));
    if (!rules.length) throw new Error("That port is open already.");
    return { rules, allow: [...allow, ...textsOf(rules)], place: values.place };
  }
  inboundDialog(`Open a port of ${titleOf(server)}`, {
    button: "Open port",
    content: () => [
      portFields(values, "e.g. 8080, or 8000-8100"),
      field("Sources", values, "sources", { placeholder: "Anywhere, or e.g. 203.0.113.0/24" }),
      places.length > 1
        ? tiles("Open it on", values, "place", places)
        : quiet(places[0]?.detail ?? "", " No port closes."),
      natNote,
    ],
    body,
    preview({ rules, allow, place }) {
      if (place === NEW_FIREWALL) return previewRules(server, allow);
      if (place === OWN_RULES) return previewInstance(server, { allow });
      return previewFirewall({ firewall_id: place }, { add_rules: rules });
    },
    submit({ rules, allow, place }, key) {
      if (place === NEW_FIREWALL) return create({ name, rules }, key);
      if (place === OWN_RULES) return changeInstance(server, { allow }, key);
      return callApi(firewallPath({ firewall_id: place }), { method: "PATCH", body: { add_rules: rules }, key });
    },
  });
}

/** The firewalls that can take a new rule. The first affects no other server. None: the server has its own rules.
 * @param {Values} server @param {Values[]} firewalls @param {string} newName */
function placesFor(server, firewalls, newName) {
  if (!server.firewalls.length) return [];
  const attached = firewalls.filter(({ firewall_id }) => firewallIds(server).includes(firewall_id));
  /** @param {Values} firewall */
  const place = ({ firewall_id, name, title, member_count }) => ({
    value: firewall_id,
    name: member_count > 1 ? `All ${member_count} servers` : "Only this server",
    detail: `The rule is added to ${title || name}.`,
  });
  const unshared = attached.find(({ member_count }) => member_count === 1);
  const fresh = { value: NEW_FIREWALL, name: "Only this server", detail: `It gets another firewall, ${newName}.` };
  return [unshared ? place(unshared) : fresh, ...attached.filter(({ member_count }) => member_count > 1).map(place)];
}

/** @param {Values} values @param {string} placeholder */
const portFields = (values, placeholder) =>
  fieldRow(field("Port", values, "ports", { placeholder }), choice("Protocol", values, "protocol", PROTOCOLS));

/** A first rule would close all other ports, so none is added.
 * @param {Values} server @param {Values[]} firewalls @param {any} natNote */
function allOpenDialog(server, firewalls, natNote) {
  const protect = () => firstFirewallDialog(server, firewalls);
  openDialog(`All ports of ${titleOf(server)} are open already`, () => [
    h("p", null, "Nothing is filtered, so there is no port to open."),
    h(
      "p",
      null,
      "If a program does not answer, check that it listens on all addresses, and that no firewall inside the server " +
        "blocks it.",
    ),
    natNote,
    h(
      "div",
      { class: "buttons" },
      closeButton(),
      !server.firewalls.length && h("button", { type: "button", onclick: protect }, "Close unused ports…"),
    ),
  ]);
}

/** @param {Values} server one whose IPv4 address is behind NAT */
export function forwardPortDialog(server) {
  const values = { protocol: "tcp", ports: "", outside: "" };
  function service() {
    if (!/^\d*$/.test(values.ports.trim())) throw new Error("Enter one port, such as 8080.");
    return values.ports.trim() && `${values.protocol}/${values.ports.trim()}`;
  }
  chargeDialog(`Forward a port to ${titleOf(server)}`, {
    button: "Forward port",
    content: () => [
      h("p", null, "This server shares its public IPv4 address, and gets a public port there. No port closes."),
      portFields(values, "e.g. 8080"),
      field("Public port", values, "outside", { placeholder: "Any free one", inputmode: "numeric" }),
      server.allow.length > 0 && quiet("It is open to everybody, unless a firewall rule names its sources."),
    ],
    quote: () => service() && quotePath(`/v1/instances/${server.instance_id}/quote`, { publish: service() }),
    submit: (key) =>
      changeInstance(server, { publish: [[service(), values.outside.trim()].filter(Boolean).join("=")] }, key),
  });
}

/** @param {Values} server @param {Values} forwarded */
export function endForwardingDialog(server, { protocol, guest_port, address, port }) {
  const service = `${protocol}/${guest_port}`;
  formDialog(`Stop forwarding ${ruleInWords(service)}`, {
    button: "Stop forwarding",
    content: () => [
      h("p", null, `${address}:${port} closes, and its connections end. Another customer may get this public port.`),
      service === PRESETS.SSH && notice("warn", "This is port 22. Nobody can log in by SSH there afterwards."),
    ],
    submit: (key) => changeInstance(server, { unpublish: [service] }, key),
  });
}
