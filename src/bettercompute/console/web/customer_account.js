// @ts-check
/** What one customer has: its instances, pending changes, spending limit and quotas. */
import { read } from "./api.js";
import { readCosts } from "./customer_costs.js";
import { ADMIN, BOOKING_LIMITS, limitText, QUOTAS, spendingDialog, termsDialog, titleOf } from "./customer_dialogs.js";
import { h } from "./dom.js";
import { buttonIfAllowed } from "./frame.js";
import { OPERATOR } from "./instance_dialog.js";
import { statusBadge } from "./instance_status.js";
import { facts, nodeLink, quiet, readAllPages, table, time, withCode, withQuery } from "./lists.js";
import { money, sizeOf } from "./money.js";
import { orderDialog } from "./orders.js";
import { columns, emptyState, notice, panel, usageBar, whenLoaded } from "./parts.js";
import { poolNames, volumesPanel } from "./volumes.js";
import { capitalized, number, size } from "./words.js";

/** @typedef {Record<string, any>} Values */

const INSTANCES_MAX = 100, WARNING_SHARE = 0.8;

/** @param {Values} instance */
export const instanceLink = (instance) =>
  h("a", { class: "link wraps", href: `/console/instances/${instance.instance_id}` }, titleOf(instance));

/** A sentence of the API without its fix on the command line, where a button does the same. @param {string} text */
const problemOf = (text) => text && withCode(`${capitalized(text.replace(/: [^:]*`.*$/, ""))}.`);

/** What the customer has paid for and not got yet. @param {string} owner */
export const pendingChanges = (owner) =>
  readAllPages("/v1/order-changes").value?.filter((change) => change.owner === owner).map((change) => {
    const isBlocked = change.state === "blocked";
    return notice(
      isBlocked ? "bad" : "busy",
      h(
        "p",
        null,
        h("b", null, `A paid change of ${change.name} is ${isBlocked ? "blocked" : "pending"}.`),
        [" Requested: ", time(change.since), ". ", problemOf(change.message)],
      ),
      h("a", { class: "button", href: `/console/instances/${change.instance_id}` }, "Review the change"),
    );
  });

/** @param {Values} account */
export const overviewView = (account) => [
  instancesPanel(account),
  Boolean(poolNames()?.length) && volumesPanel({ owner: account.name }),
  columns(spendingPanel(account), detailsPanel(account)),
];

/** @param {Values} account */
function instancesPanel({ name, state }) {
  const reading = read(withQuery("/v1/instances", { owner: name, limit: String(INSTANCES_MAX) }));
  const create = state === "active" && buttonIfAllowed("Create an instance…", OPERATOR, () => orderDialog(name));
  const list = h(
    "a",
    { class: "button", href: withQuery("/console/instances", { find: `owner=${name}` }) },
    "Show in the list",
  );
  /** @param {{items: Values[], next: string | null}} page */
  const view = ({ items, next }) =>
    items.length === 0 ? emptyState("server", "No instances", null, create) : [
      table(items, "instance_id", {
        Name: (vm) => [instanceLink(vm), vm.reference && quiet(`Order ${vm.reference}`)],
        Status: statusBadge,
        "IP address": ({ addresses }) => addresses[0],
        Plan: (vm) => [vm.plan, quiet(sizeOf(vm))],
        Host: ({ node_id }) => node_id && nodeLink(node_id),
      }),
      next && quiet(`These are the oldest ${INSTANCES_MAX}. The list has all.`),
    ];
  return panel("Instances", { actions: reading.value?.items.length > 0 && [list, create] }, whenLoaded(reading, view));
}

/** @param {Values} account */
function spendingPanel(account) {
  const { name, spending_limit: limit, suspend_at_limit, currency } = account;
  const actions = buttonIfAllowed(
    limit === null ? "Set a limit…" : "Change the limit…",
    ADMIN,
    () => spendingDialog(account),
  );
  /** @param {{amount: string}} costs */
  const gauge = ({ amount }) =>
    usageBar(
      "This month",
      Number(limit) ? Math.max(Number(amount), 0) / Number(limit) : 1,
      `${money(amount, currency)} of ${money(limit, currency)}`,
      WARNING_SHARE,
    );
  return panel(
    "Spending limit",
    { actions },
    limit === null ? quiet("No monthly limit is set. Only the quotas limit what this customer can order.") : [
      whenLoaded(readCosts(name, ""), gauge),
      quiet(`At the limit, ${suspend_at_limit ? "the account is suspended" : "the customer cannot order more"}.`),
    ],
  );
}

/** @param {Values} account */
const detailsPanel = ({ name, created_at, plans, reference, shop_client, bookings }) =>
  panel(
    "Details",
    {},
    facts({
      Account: name,
      Created: time(created_at),
      "May order": plans.join(", ") || "No plan",
      "Shop client": shop_client,
      "Shop service": reference,
      "GPU bookings": bookings > 0 && bookingsLink(name, number(bookings)),
    }),
  );

/** @param {string} owner @param {string} text */
export const bookingsLink = (owner, text) =>
  h("a", { class: "link", href: withQuery("/console/gpus", { find: `owner=${owner}`, as: "list" }) }, text);

/** Such as "3 of 10", or "3" without a limit. @param {Values} account @param {string} name of a quota */
export function quotaUseText({ held, quotas }, name) {
  const show = (/** @type {number} */ value) => value && name.endsWith("_bytes") ? size(value) : number(value);
  return show(held[name]) + (quotas[name] === null ? "" : ` of ${show(quotas[name])}`);
}

/** Warnings about a shop's suspension are shown above the tabs, and the others with the quotas.
 * @param {string} warning */
export const isAboutShop = (warning) => warning.startsWith("its shop ");

/** @param {Values} account */
export function quotasView(account) {
  const { quotas, held, booking_limits } = account;
  /** @type {string[]} */ const loopholes = account.warnings.filter((/** @type {string} */ text) => !isAboutShop(text));
  /** @param {string} name */
  const gauge = (name) =>
    quotas[name] === null
      ? usageBar(QUOTAS[name], 0, `${quotaUseText(account, name)}, no limit`)
      : usageBar(QUOTAS[name], held[name] && held[name] / quotas[name], quotaUseText(account, name));
  const change = buttonIfAllowed("Change the quotas…", ADMIN, () => termsDialog(account));
  return [
    loopholes.length > 0 && notice(
      "warn",
      loopholes.map((text) => h("p", null, problemOf(text))),
      h(
        "div",
        { class: "actions" },
        change,
        h("a", { class: "button", href: "/console/plans?tab=prices" }, "Set prices"),
      ),
    ),
    panel(
      "Quotas",
      { lead: "How much this customer may have at a time.", actions: !loopholes.length && change },
      h("div", { class: "quota-gauges" }, Object.keys(QUOTAS).map(gauge)),
      quotas.gpus !== 0 && facts(Object.fromEntries(
        Object.entries(BOOKING_LIMITS).map(([name, label]) => [label, limitText(booking_limits[name]) || "No limit"]),
      )),
    ),
  ];
}
