// @ts-check
/** One customer's cost and quotas. */
import { read } from "./api.js";
import { h } from "./dom.js";
import { address, asked } from "./frame.js";
import { facts, mark, missing, query, quiet, table, withCode } from "./lists.js";
import { money, poolOf, quantityOf, sizeOf } from "./money.js";
import { exactDuration, monthAfter, number, size } from "./words.js";

/** @typedef {Record<string, any>} Values */

// It adds up a month.
const COST_EVERY_MS = 10_000;
const ROWS_MAX = 500, HOUR_MS = 3_600_000, DAY_MS = 24 * HOUR_MS;
/** @type {Record<string, string>} */
export const QUOTAS = {
  instances: "Instances",
  vcpus: "vCPUs",
  memory_bytes: "Memory",
  disk_bytes: "Disks",
  addresses: "Public addresses",
  gpus: "GPUs",
  snapshots: "Snapshots",
  backups: "Backups",
  networks: "Private networks",
  floating: "Floating addresses",
  ports: "Public ports",
};

/** @type {Record<string, string>} */
export const BOOKING_LIMITS = { ahead_ms: "May book ahead", length_ms: "Longest booking" };

/** A limit of bookings as one types it. @param {number | null} ms */
export const limitText = (ms) =>
  ms === null ? "" : ms % DAY_MS ? ms % HOUR_MS ? exactDuration(ms) : `${ms / HOUR_MS}h` : `${ms / DAY_MS}d`;

/** @param {string} owner */
const readCosts = (owner, month = asked("month")) => read(query("/v1/ledger/costs", { owner, month }), COST_EVERY_MS);

/** @param {string} owner */
export function costHeadline(owner) {
  const costs = readCosts(owner, "").value;
  return [h("b", null, owner), costs && `: ${money(costs.amount, costs.currency)} this month so far`];
}

/** @param {string} owner */
export function costView(owner) {
  const reading = readCosts(owner), costs = reading.value;
  if (!costs) return missing(reading);
  const { month, items, currency, closed } = costs;
  /** @param {string} text @param {number} by */
  const other = (text, by) => h("a", { class: "link", href: address({ month: monthAfter(month, by) }) }, text);
  return [
    h(
      "div",
      { class: "acts" },
      other("Earlier", -1),
      h("b", null, `${month}: ${money(costs.amount, currency)}${closed ? "" : " so far"}`),
      month < new Date().toISOString().slice(0, 7) && other("Later", 1),
    ),
    costs.traffic_pool && h("p", null, poolOf(costs.traffic_pool)),
    items.length ? costTable(items.slice(0, ROWS_MAX)) : quiet("Nothing was counted in this month."),
    items.length > ROWS_MAX && quiet(`and ${number(items.length - ROWS_MAX)} more`),
    quiet("Months are in UTC. Amounts are without taxes, and shown to the cent, or in full below one cent."),
  ];
}

/** @param {Values[]} items */
const costTable = (items) =>
  table(items.map((item, key) => ({ ...item, key })), "key", {
    name: ({ kind, name, resource_id }) =>
      kind === "booking"
        ? h("a", { class: "link", href: query("/console/gpus", { booking: resource_id }) }, "booking")
        : kind === "machine" || kind === "credit"
        ? name
        : h("a", { class: "link", href: `/console/instances/${resource_id}` }, name),
    for: (one) =>
      h("span", { class: "anywhere" }, [one.kind, one.item, one.vcpus && sizeOf(one)].filter(Boolean).join(", ")),
    quantity: ({ quantity, unit }) => unit && quantityOf(quantity, unit),
    price: ({ price, unit, per, cap }) =>
      price && `${price} per ${unit === "GiB-hours" ? "GiB and " : ""}${per}${cap ? `, at most ${cap}` : ""}`,
    amount: ({ amount, currency }) => h("span", { title: amount }, money(amount, currency)),
  });

/** @param {Values} account @param {string} name of a quota */
export function useOf({ held, quotas }, name) {
  const show = (/** @type {number} */ value) => value && name.endsWith("_bytes") ? size(value) : number(value);
  return show(held[name]) + (quotas[name] === null ? "" : ` of ${show(quotas[name])}`);
}

/** @param {Values} account */
export const spendingLimitOf = ({ spending_limit, suspend_at_limit, currency }) =>
  spending_limit === null
    ? "no limit"
    : `${money(spending_limit, currency)} a month${suspend_at_limit ? ", then suspended" : ""}`;

/** @param {Values} account */
export const quotasView = (account) => [
  table(Object.keys(QUOTAS).map((name) => ({ name, limit: account.quotas[name] })), "name", {
    quota: ({ name }) => QUOTAS[name],
    "in use": (
      { name, limit },
    ) => [useOf(account, name), limit === null && h("span", { class: "quiet" }, ", no limit")],
    share: ({ name, limit }) =>
      limit > 0 && h("meter", { max: limit, value: account.held[name], "aria-label": QUOTAS[name] }),
  }),
  facts({
    "spending limit": spendingLimitOf(account),
    "may order": account.plans.join(", ") || "no plan",
    ...account.quotas.gpus !== 0 && {
      "may book ahead": limitText(account.booking_limits.ahead_ms) || "no limit",
      "may book at a time": limitText(account.booking_limits.length_ms) || "no limit",
    },
  }),
  account.warnings.length > 0 && h(
    "ul",
    { class: "notes" },
    account.warnings.map((/** @type {string} */ text) => h("li", null, mark("warning"), withCode(text))),
  ),
];
