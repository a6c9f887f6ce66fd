// @ts-check
/** The search for a VM, a customer, a node or an IP address's users, from any view. The API finds them, so the page
 * need not hold all instances. */
import { parseReport, parseReportTime, trace, useRow } from "./address_trace.js";
import { callApi } from "./api.js";
import { customerName, customerUrl } from "./customer_names.js";
import { closeButton, closeDialog, field, openDialog } from "./dialog.js";
import { h } from "./dom.js";
import { fleet } from "./fleet.js";
import { navigate, whyForbidden } from "./frame.js";
import { icon } from "./icons.js";
import { statusBadge } from "./instance_status.js";
import { quiet, withQuery } from "./lists.js";
import { Preview } from "./preview.js";
import { dayAndTime, timeZone } from "./words.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */
/** @typedef {{name: string, title: string}} Customer */
/** `report`: the IP address, port and time of an abuse report, if the text is one.
 * @typedef {{text: string, report: import("./address_trace.js").Report | null}} Question */
/** `items`: the VMs that match. `uses`: who has had the report's address, and when.
 * @typedef {{items: Detail[], customers: Customer[], uses: import("./address_trace.js").Use[], hasMore: boolean}} Answer */

/** A customer or a node. @typedef {{name: string, kind: string, href: string}} Other */

const FOUND_MAX = 8, OTHERS_MAX = 3, CUSTOMERS_MAX = 50;
/** @type {Answer} */
const NOTHING = { items: [], customers: [], uses: [], hasMore: false };

export const searchButton = () =>
  h(
    "button",
    { class: "search", onclick: () => openSearch(), "aria-keyshortcuts": "Control+K Meta+K", title: "Ctrl K" },
    icon("search"),
    "Search",
  );

/** @param {Record<string, string>} filter @returns {Promise<{items: Detail[], next?: string}>} */
const instancesWith = (filter) => callApi(withQuery("/v1/instances", { ...filter, limit: String(FOUND_MAX) }));

/** @param {Question} question @returns {Promise<Answer>} */
async function find({ text, report }) {
  if (!text) return NOTHING;
  const isScoped = Boolean(whyForbidden({ unscoped: true }));
  // A VM that has the address now is no answer to a question about a port or a time.
  if (report?.port || report?.time) {
    if (isScoped) throw new Error(whyForbidden({ unscoped: true }));
    return { ...NOTHING, ...await trace(report) };
  }
  const search = report?.address ?? text;
  const [matching, customers, traced] = await Promise.all([
    instancesWith({ search }),
    isScoped || report
      ? []
      : callApi(withQuery("/v1/customers", { search, limit: String(CUSTOMERS_MAX) })).then((page) => page.items),
    report && !isScoped ? trace(report) : NOTHING,
  ]);
  // The API's search of instances knows the accounts' names, but not their titles.
  const ofCustomers = await Promise.all(
    closestCustomers(customers, text).map(({ name }) => instancesWith({ owner: name })),
  );
  const pages = [matching, ...ofCustomers];
  const byId = new Map(pages.flatMap(({ items }) => items).map((vm) => [vm.instance_id, vm]));
  // A VM that is listed as a user of the address is not listed again.
  for (const { instance_id } of traced.uses) byId.delete(instance_id);
  const items = exactMatchesFirst([...byId.values()], text);
  const hasMore = traced.hasMore || items.length > FOUND_MAX || pages.some(({ next }) => next);
  return { items: items.slice(0, FOUND_MAX), customers: closestCustomers(customers, text), uses: traced.uses, hasMore };
}

/** Exact matches first, and then the shortest. @param {Customer[]} customers @param {string} text */
function closestCustomers(customers, text) {
  const distance = (/** @type {Customer} */ { name, title }) =>
    [name, title].some((value) => value.toLowerCase() === text.toLowerCase()) ? 0 : (title || name).length;
  return customers.toSorted((a, b) => distance(a) - distance(b)).slice(0, OTHERS_MAX);
}

/** @param {Detail} instance */
const instanceUrl = ({ instance_id }) => `/console/instances/${instance_id}`;

/** @param {string} text */
function nodesMatching(text) {
  const address = parseReport(text)?.address;
  return [...fleet.nodes.values()]
    .filter((node) => address ? node.address === address : text && node.id.includes(text.toLowerCase()))
    .map(({ id }) => id);
}

/** The customers that were found, and the nodes with this in their names or as their IP address.
 * @param {string} text @param {Customer[]} customers @returns {Other[]} */
const othersNamed = (text, customers) => [
  ...customers.map(({ name, title }) => ({
    name: title || name,
    kind: title ? `Customer ${name}` : "Customer",
    href: customerUrl(name),
  })),
  ...nodesMatching(text).sort((a, b) => a.length - b.length).slice(0, OTHERS_MAX)
    .map((name) => ({ name, kind: "Node", href: `/console/nodes/${name}` })),
];

/** Where Enter leads. Among several users of an address, a person must choose.
 * @param {Answer} answer @param {string} text */
function urlForEnter({ items, customers, uses }, text) {
  if (!uses.length) return items.length ? instanceUrl(items[0]) : othersNamed(text, customers)[0]?.href;
  const [{ instance, owner }] = uses;
  const isOnlyUser = uses.every((use) => use.instance === instance), hasSameOwnerNow = instance?.owner === owner;
  return isOnlyUser && hasSameOwnerNow && instance ? instanceUrl(instance) : undefined;
}

/** @param {Answer} answer @param {Question} question */
function hint({ items, customers, uses, hasMore }, { text, report }) {
  if (!text) return "For an abuse report, enter its IP address and port, such as 203.0.113.7:25 or [2001:db8::1]:25.";
  if (!report) {
    if (hasMore) return `These are the first ${FOUND_MAX} VMs. Type more to narrow them down.`;
    return items.length || othersNamed(text, customers).length
      ? "Enter opens the first. ↑ and ↓ choose another."
      : "Nothing matches.";
  }
  const what = `this address${report.port && " and port"}`;
  const when = report.time && ` on ${dayAndTime(parseReportTime(report.time))} (${timeZone()})`;
  if (!uses.length && items.length) return "Enter opens the first.";
  if (!uses.length) {
    const next = nodesMatching(text).length
      ? "It is the address of a host, so the host itself may be the sender."
      : "Check the address and the time zone with the report's sender.";
    return `No VM is known to have had ${what}${when}. ${next}`;
  }
  const missingParts = [!report.port && uses.some(({ protocol }) => protocol) && "source port", !report.time && "time"];
  const isAmbiguous = (hasMore || new Set(uses.map((use) => use.instance_id + use.owner)).size > 1) &&
    missingParts.some(Boolean);
  return `${hasMore ? "The latest users" : "Every known user"} of ${what}${when}.` +
    (isAmbiguous ? ` Add the report's ${missingParts.filter(Boolean).join(" and ")} to find the right one.` : "");
}

export function openSearch(typed = "") {
  const values = { text: typed, time: "" };
  /** @returns {Question} */
  function question() {
    const text = values.text.trim(), report = parseReport(text);
    return { text, report: report && { ...report, time: report.time || values.time.trim() } };
  }
  const found = new Preview(question, find);
  // Enter may come before the answer, as after a pasted IP address.
  let isEnterPending = false;
  /** A form with two boxes and no button submits nothing by itself. @param {any} event */
  function onkeydown(event) {
    if (event.key !== "Enter" || event.isComposing || !event.target.matches("input")) return moveFocus(event);
    event.preventDefault();
    isEnterPending = true;
    followEnter();
  }
  function followEnter() {
    if (!isEnterPending || !found.current) return;
    isEnterPending = false;
    const href = urlForEnter(found.current, question().text);
    if (!href) return;
    closeDialog();
    navigate(href);
  }
  /** @param {any} event */
  function onclick({ target }) {
    if (target.closest("a")) closeDialog();
  }
  openDialog("Search", () => {
    found.watch();
    queueMicrotask(followEnter);
    const asked = question(), { items, customers, uses } = found.value ?? NOTHING;
    const answer = asked.text ? found.current : NOTHING;
    return h(
      "form",
      { role: "search", onkeydown },
      field("VM, customer, node or IP address", values, "text", { maxlength: 255 }),
      parseReport(asked.text)?.time === "" &&
        field("Time of the report", values, "time", { placeholder: "Optional, e.g. 2026-12-24 14:30 UTC" }),
      h(
        "div",
        { key: "hint", "aria-live": "polite" },
        found.problem ? h("p", { class: "alarm" }, found.problem) : quiet(answer ? hint(answer, asked) : "Searching…"),
      ),
      h(
        "ul",
        { key: "results", class: "search-results", "aria-busy": String(!found.current && !found.problem), onclick },
        uses.map(useRow),
        items.map(instanceRow),
        othersNamed(asked.text, customers).map(otherRow),
      ),
      h("div", { key: "buttons", class: "buttons" }, closeButton()),
    );
  });
}

/** Exact matches first, so that Enter on 10.0.0.1 does not open 10.0.0.12.
 * @param {Detail[]} items @param {string} text */
function exactMatchesFirst(items, text) {
  const isExact = (/** @type {Detail} */ vm) =>
    Number([vm.name, vm.hostname, ...vm.addresses].includes(text.toLowerCase()));
  return items.toSorted((a, b) => isExact(b) - isExact(a));
}

/** @param {Detail} vm */
const instanceRow = (vm) =>
  h(
    "li",
    { key: vm.instance_id },
    h(
      "a",
      { href: instanceUrl(vm) },
      h("span", null, h("b", null, vm.title || vm.name), " ", vm.title !== vm.name && vm.title && vm.name),
      statusBadge(vm),
      h("span", { class: "quiet" }, [customerName(vm.owner), vm.addresses[0], vm.node_id].filter(Boolean).join(" · ")),
    ),
  );

/** @param {Other} other */
const otherRow = ({ name, kind, href }) =>
  h("li", { key: href }, h("a", { href }, h("b", null, name), h("span", { class: "quiet" }, kind)));

/** @param {KeyboardEvent} event */
function moveFocus(event) {
  const by = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  if (!by) return;
  event.preventDefault();
  const stops =
    /** @type {HTMLElement[]} */ ([.../** @type {Element} */ (event.currentTarget).querySelectorAll("input, a")]);
  stops[stops.findIndex((stop) => stop === event.target) + by]?.focus();
}
