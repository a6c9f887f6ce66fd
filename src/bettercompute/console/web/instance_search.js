// @ts-check
/** The search for a VM, a customer or a node from any view. The API finds the VMs, so the page need not hold all instances. */
import { ask } from "./api.js";
import { closeButton, closeDialog, field, openDialog } from "./dialog.js";
import { h } from "./dom.js";
import { fleet } from "./fleet.js";
import { go, refusal } from "./frame.js";
import { icon } from "./icons.js";
import { query, quiet, stateBadge } from "./lists.js";
import { Preview } from "./preview.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */

/** A customer or a node. @typedef {{name: string, kind: string, href: string}} Other */

const FOUND_MAX = 8, OTHERS_MAX = 3, CUSTOMERS_MAX = 50;

export const searchButton = () =>
  h(
    "button",
    { class: "search", onclick: openSearch, "aria-keyshortcuts": "Control+K Meta+K", title: "Ctrl K" },
    icon("search"),
    "Find a VM",
  );

/** @param {string} search @returns {Promise<{items: Detail[], next?: string, customers?: {name: string, title: string}[]}>} */
async function find(search) {
  if (!search) return { items: [] };
  const [instances, customers] = await Promise.all([
    ask(query("/v1/instances", { search, limit: String(FOUND_MAX) })),
    refusal({ whole: true }) ? null : ask(query("/v1/customers", { search, limit: String(CUSTOMERS_MAX) })),
  ]);
  return { ...instances, customers: customers?.items };
}

/** @param {Detail} instance */
const pageOf = ({ instance_id }) => `/console/instances/${instance_id}`;

/** The customers and nodes with this in their names, the closest of each first.
 * @param {string} text @param {{name: string, title: string}[]} customers @returns {Other[]} */
function othersNamed(text, customers = []) {
  /** @param {string[]} names */
  const matching = (names) =>
    names.filter((name) => text && name.toLowerCase().includes(text.toLowerCase()))
      .sort((a, b) => a.length - b.length).slice(0, OTHERS_MAX);
  const byLabel = new Map(customers.map(({ name, title }) => [title ? `${title} (${name})` : name, name]));
  return [
    ...matching([...byLabel.keys()])
      .map((name) => ({
        name,
        kind: "customer",
        href: query("/console/customers", { name: byLabel.get(name) ?? name }),
      })),
    ...matching([...fleet.nodes.keys()]).map((name) => ({ name, kind: "node", href: `/console/nodes/${name}` })),
  ];
}

export function openSearch() {
  const values = { text: "" }, text = () => values.text.trim(), found = new Preview(text, find);
  // Enter may come before the answer, as after a pasted IP address.
  let isEntered = false;
  /** @param {Event} event */
  function onsubmit(event) {
    event.preventDefault();
    isEntered = true;
    enter();
  }
  function enter() {
    if (!isEntered || !found.current) return;
    isEntered = false;
    const [first] = best(found.current.items, text());
    const href = first ? pageOf(first) : othersNamed(text(), found.current.customers)[0]?.href;
    if (!href) return;
    closeDialog();
    go(href);
  }
  openDialog("Find a VM", () => {
    found.watch();
    queueMicrotask(enter);
    const { items = [], next = "" } = found.value ?? {}, others = othersNamed(text(), found.value?.customers);
    return h(
      "form",
      { role: "search", onsubmit, onkeydown: moveFocus },
      field("Name, title, host name, IP address, customer or node", values, "text", { maxlength: 255 }),
      h(
        "ul",
        { class: "search-results", "aria-busy": String(!found.current && !found.problem) },
        best(items, text()).map(row),
        others.map(otherRow),
      ),
      h(
        "div",
        { "aria-live": "polite" },
        found.problem ? h("p", { class: "alarm" }, found.problem) : quiet(
          next
            ? `These are the first ${FOUND_MAX}. Type more to narrow them down.`
            : found.current && text() && !items.length && !others.length
            ? "Nothing matches."
            : "Enter opens the first. ↑ and ↓ choose another.",
        ),
      ),
      h("div", { class: "buttons" }, closeButton()),
    );
  });
}

/** Exact matches first, so that Enter on 10.0.0.1 does not open 10.0.0.12. @param {Detail[]} items @param {string} text */
function best(items, text) {
  const isExact = (/** @type {Detail} */ one) =>
    Number([one.name, one.hostname, ...one.addresses].includes(text.toLowerCase()));
  return items.toSorted((a, b) => isExact(b) - isExact(a));
}

/** @param {Detail} one */
const row = (one) =>
  h(
    "li",
    { key: one.instance_id },
    h(
      "a",
      { href: pageOf(one), onclick: closeDialog },
      h("span", null, h("b", null, one.name), " ", one.title),
      stateBadge(one.state),
      h("span", { class: "quiet" }, [one.owner, one.addresses[0], one.node_id].filter(Boolean).join(" · ")),
    ),
  );

/** @param {Other} other */
const otherRow = ({ name, kind, href }) =>
  h(
    "li",
    { key: href },
    h("a", { href, onclick: closeDialog }, h("b", null, name), h("span", { class: "quiet" }, kind)),
  );

/** @param {KeyboardEvent} event */
function moveFocus(event) {
  const by = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  if (!by) return;
  event.preventDefault();
  const stops =
    /** @type {HTMLElement[]} */ ([.../** @type {Element} */ (event.currentTarget).querySelectorAll("input, a")]);
  stops[stops.findIndex((one) => one === event.target) + by]?.focus();
}
