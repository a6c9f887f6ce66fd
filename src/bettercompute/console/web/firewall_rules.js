// @ts-check
/** Firewall rules as a table, as an editor and in words. The API writes a rule as `tcp/22@203.0.113.0/24`. */
import { h } from "./dom.js";
import { draw } from "./frame.js";
import { splitList } from "./inputs.js";
import { quiet, table } from "./lists.js";

/** What may come in, as the API answers it. `open`: what is open, as rules. `published`: those of them that are open
 * only because a port is forwarded. `public`: it has a public address. `everything`: all TCP ports are open.
 * @typedef {{open: string[], published: string[], public: boolean, everything: boolean, ssh: string}} Inbound */
/** @typedef {{rule: string, description: string}} Rule */
/** A line of the editor, as typed. It stands for one rule for each of its ports and sources.
 * @typedef {{protocol: string, ports: string, sources: string, description: string}} Row */

const PORT_MAX = 65_535, BRIEF_RULES_MAX = 6;
const ADDRESS_OR_PREFIX = /^[\d.]+(\/\d+)?$|^[\da-f.]*:[\da-f:.]+(\/\d+)?$/;
const FIREWALL_MEMBERS = /^firewall[46]?:[a-z\d-]+$/;
/** @type {Record<string, string>} */
const PROTOCOLS = { tcp: "TCP", udp: "UDP", icmp: "ICMP", all: "Any" };
/** @type {Record<string, string>} */
export const PRESETS = { SSH: "tcp/22", HTTP: "tcp/80", HTTPS: "tcp/443", RDP: "tcp/3389" };

/** Split `tcp/80-90@203.0.113.7/32` into the service `tcp/80-90`, its parts, and the source `203.0.113.7`.
 * `first` and `last` are the ends of the port range. An empty source is anywhere. @param {string} rule */
function partsOf(rule) {
  const [service, source = ""] = rule.replace(/^out:/, "").split("@");
  // A protocol's number and an ICMP type count as part of the protocol.
  const [protocol, ports = ""] = /^(ip|icmp)\//.test(service) ? [service] : service.split("/");
  const [first, last = first] = ports ? ports.split("-").map(Number) : [1, PORT_MAX];
  return { service, protocol, ports, first, last, source: source.replace(/(?<=\.\d+)\/32$|\/128$/, "") };
}

/** @param {string} protocol */
const hasPorts = (protocol) => protocol === "tcp" || protocol === "udp";

/** @param {string} protocol */
const nameOf = (protocol) => PROTOCOLS[protocol] ?? protocol.toUpperCase().replace("/", " ");

/** @param {string} service such as `tcp/22` */
const presetOf = (service) => Object.keys(PRESETS).find((name) => PRESETS[name] === service);

/** Whether `rule` admits all that `other` does. A source counts only if it is the same, or anywhere.
 * @param {string} rule @param {string} other */
export function covers(rule, other) {
  const [wide, narrow] = [rule, other].map(partsOf);
  return ["all", narrow.protocol].includes(wide.protocol) && ["", narrow.source].includes(wide.source) &&
    wide.first <= narrow.first && narrow.last <= wide.last;
}

/** Whether a rule's source or destination is the members of a firewall. @param {string} rule @param {string} name */
export const namesFirewall = (rule, name) => /^firewall[46]?:(.*)/.exec(partsOf(rule).source)?.[1] === name;

/** @param {string} source */
function sourceInWords(source) {
  const [, version, name] = /^firewall([46]?):(.*)/.exec(source) ?? [];
  return name ? `servers with the firewall ${name}${version && ` (IPv${version})`}` : source;
}

/** Such as "SSH (22) from 203.0.113.7". @param {string} rule */
export function ruleInWords(rule) {
  const { service, protocol, ports, source } = partsOf(rule), preset = presetOf(service);
  const from = source && ` from ${sourceInWords(source)}`;
  if (preset) return `${preset} (${ports})${from}`;
  if (!(protocol in PROTOCOLS)) return nameOf(protocol) + from;
  if (ports) return `${PROTOCOLS[protocol]} ${ports}${from}`;
  return `${{ all: "All ports", icmp: "Ping" }[protocol] ?? `All ${PROTOCOLS[protocol]} ports`}${from}`;
}

/** Rules that differ only in their sources share a row.
 * @param {(string | Rule)[]} rules @returns {Row[]} */
function rowsOf(rules) {
  /** @type {Map<string, Row>} */ const rows = new Map();
  for (const entry of rules) {
    const { rule, description } = typeof entry === "string" ? { rule: entry, description: "" } : entry;
    const { service, protocol, ports, source } = partsOf(rule);
    const key = JSON.stringify([service, description, source === ""]), row = rows.get(key);
    if (row) row.sources += `, ${source}`;
    else rows.set(key, { protocol, ports, sources: source, description });
  }
  return [...rows.values()];
}

/** Throws a sentence for a row that cannot be read. The API checks the sources.
 * @param {Row[]} rows @returns {Rule[]} */
export const rulesOf = (rows) =>
  rows.flatMap(({ protocol, ports, sources, description }) => {
    const services = hasPorts(protocol) ? portsOf(ports).map((range) => protocol + (range && `/${range}`)) : [protocol];
    const senders = splitList(sources.toLowerCase()).map((source) => {
      if (ADDRESS_OR_PREFIX.test(source) || FIREWALL_MEMBERS.test(source)) return `@${source}`;
      const fix = "Write 203.0.113.7, 203.0.113.0/24 or firewall:NAME, or leave it empty.";
      throw new Error(`"${source}" is not an IP address. ${fix}`);
    });
    return services.flatMap((service) =>
      (senders.length ? senders : [""]).map((sender) => ({ rule: service + sender, description: description.trim() }))
    );
  });

/** An empty box is refused, so that a forgotten number never opens all ports. @param {string} text */
function portsOf(text) {
  const typed = splitList(text.toLowerCase().replaceAll(/\s*[-–]\s*/g, "-"));
  if (!typed.length) throw new Error("Enter a port such as 8080, a range such as 8000-8100, or the word all.");
  return typed.map((ports) => {
    if (ports === "all") return "";
    const [first, last = first] = ports.split("-").map(Number);
    if (!/^\d+(-\d+)?$/.test(ports) || first < 1 || first > last || last > PORT_MAX) {
      throw new Error(`"${ports}" is not a port. Write a number from 1 to ${PORT_MAX}, or a range such as 8000-8100.`);
    }
    return first === last ? `${first}` : `${first}-${last}`;
  });
}

/** The rows of `rules`, as the editor wants them typed. @param {(string | Rule)[]} rules */
export const draftOf = (rules) =>
  rowsOf(rules).map((row) => ({ ...row, ports: row.ports || (hasPorts(row.protocol) ? "all" : "") }));

/** @param {(string | Rule)[]} rules */
export function rulesTable(rules, peersHeading = "Sources") {
  const rows = rowsOf(rules).map((row) => ({ ...row, key: JSON.stringify(row) }));
  return table(rows, "key", {
    Protocol: ({ protocol }) => nameOf(protocol),
    Ports({ protocol, ports }) {
      const preset = presetOf(`${protocol}/${ports}`);
      if (protocol !== "all" && !hasPorts(protocol)) return "None";
      return [ports || "All", preset && h("span", { class: "quiet" }, ` ${preset}`)];
    },
    [peersHeading]: ({ sources }) => sources || "Anywhere",
    ...rows.some((row) => row.description) && { Description: (/** @type {Row} */ row) => row.description },
  });
}

/** What is open. With `compared`, a rule that it does not cover gets the class `changedClass`.
 * @param {Inbound} inbound @param {{compared?: Inbound, changedClass?: string, max?: number}} [options] */
export function openPorts({ open, ssh, public: isPublic }, { compared, changedClass, max = Infinity } = {}) {
  // Ping always reaches a public address, and would only hide that no port does.
  const rules = open.filter((rule) => !isPublic || rule !== "icmp");
  const isSshBlocked = ssh === "closed" && rules.some((rule) => covers(partsOf(rule).service, PRESETS.SSH));
  /** @param {string} rule */
  const isChanged = (rule) => compared && !compared.open.some((other) => covers(other, rule));
  return h(
    "ul",
    { class: "ports" },
    rules.slice(0, max).map((rule) => h("li", { class: isChanged(rule) && changedClass }, ruleInWords(rule))),
    rules.length > max && h("li", { class: "remark" }, `and ${rules.length - max} more`),
    !rules.length && h("li", { class: "remark" }, "No ports"),
    isSshBlocked && h("li", { class: "remark" }, "but SSH only through a tunnel"),
  );
}

/** The same for a row of a list. @param {Inbound} inbound */
export const portsInBrief = (inbound) => openPorts(inbound, { max: BRIEF_RULES_MAX });

/** Edits `rows` in place. `descriptions`: only named firewalls keep them.
 * @param {Row[]} rows @param {{descriptions?: boolean, peersHeading?: string}} [options] */
export function rulesEditor(rows, { descriptions = false, peersHeading = "Sources" } = {}) {
  /** @param {Row} row */
  function add(row) {
    rows.push(row);
    draw();
  }
  /** @param {[string, string]} preset */
  function presetButton([name, rule]) {
    const [row] = draftOf([rule]);
    const isListed = rows.some(({ protocol, ports }) => protocol === row.protocol && ports === row.ports);
    // A disabled button would lose the keyboard's focus.
    const props = { type: "button", "aria-label": `Add ${name}`, "aria-disabled": String(isListed) };
    return h("button", { ...props, onclick: () => isListed || add(row) }, `+ ${name}`);
  }
  const empty = () => ({ protocol: "tcp", ports: "", sources: "", description: "" });
  const names = ["Protocol", "Ports", peersHeading, ...descriptions ? ["Description"] : []];
  return h(
    "div",
    { key: "rules", class: descriptions ? "rules described" : "rules" },
    rows.length
      ? h("div", { class: "rule heads", "aria-hidden": "true" }, names.map((name) => h("span", null, name)))
      : quiet("There are no rules, so no port is open."),
    h("div", null, rows.map((row) => rowEditor(rows, row, descriptions, peersHeading))),
    h(
      "div",
      { class: "presets" },
      h("button", { type: "button", onclick: () => add(empty()) }, "Add a rule"),
      Object.entries(PRESETS).map(presetButton),
    ),
  );
}

/** @param {Row[]} rows @param {Row} row @param {boolean} descriptions @param {string} peersHeading */
function rowEditor(rows, row, descriptions, peersHeading) {
  const name = `Rule ${rows.indexOf(row) + 1}`;
  /** @param {string} label @param {keyof Row} part @param {Record<string, any>} props @param {any[]} [options] */
  function control(label, part, props, options) {
    /** @param {any} event */
    function oninput({ target }) {
      row[part] = target.value;
      draw();
    }
    const all = { value: row[part], oninput, spellcheck: "false", autocomplete: "off", ...props };
    return h("label", { class: part }, h("span", null, label), h(options ? "select" : "input", all, options ?? []));
  }
  /** @param {any} event */
  function remove({ target }) {
    target.closest(".rules").querySelector(".presets button").focus();
    rows.splice(rows.indexOf(row), 1);
    draw();
  }
  const focusEmptyPorts = (/** @type {Element} */ line) =>
    hasPorts(row.protocol) && !row.ports && line.querySelector("input")?.focus();
  const protocols = [...new Set([...Object.keys(PROTOCOLS), row.protocol])];
  const withoutPorts = { disabled: true, value: row.protocol === "all" ? "all" : "" };
  return h(
    "div",
    { key: row, class: "rule", role: "group", "aria-label": name, mounted: focusEmptyPorts },
    control("Protocol", "protocol", {}, protocols.map((value) => h("option", { value }, nameOf(value)))),
    control("Ports", "ports", hasPorts(row.protocol) ? { placeholder: "e.g. 8080" } : withoutPorts),
    control(peersHeading, "sources", { placeholder: "Anywhere" }),
    descriptions && control("Description", "description", { placeholder: "Optional" }),
    h("button", { type: "button", "aria-label": `Remove ${name.toLowerCase()}`, onclick: remove }, "×"),
  );
}
