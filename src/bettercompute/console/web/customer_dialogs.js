// @ts-check
/** The dialogs that change a customer's terms, sign it in to the portal, or credit it. */
import { callApi } from "./api.js";
import { customerUrl } from "./customer_names.js";
import { checkbox, field, fieldRow, formDialog, showOnce } from "./dialog.js";
import { h } from "./dom.js";
import { frame, navigate } from "./frame.js";
import { parseBytes, parseDuration_ms, parseInteger } from "./inputs.js";
import { quiet } from "./lists.js";
import { readSalesPlans } from "./orders.js";
import { shellLine } from "./run_request.js";
import { clock, exactDuration, exactSize } from "./words.js";

/** @typedef {Record<string, any>} Values */

export const ADMIN = { needs: "admin", unscoped: true };
// The API's limit for the length of `person`, the name under which staff sign in to a customer's portal.
const PERSON_MAX = 100;
const HOUR_MS = 3_600_000, DAY_MS = 24 * HOUR_MS;
/** @type {Record<string, string>} */
export const QUOTAS = {
  instances: "Instances",
  vcpus: "vCPUs",
  memory_bytes: "Memory",
  disk_bytes: "Disks",
  addresses: "Public IP addresses",
  gpus: "GPUs",
  snapshots: "Snapshots",
  backups: "Backups",
  networks: "Private networks",
  floating: "Floating IPs",
  ports: "Forwarded ports",
};
const NEW_ACCOUNT_QUOTAS = { instances: 10, gpus: 0, snapshots: 0, backups: 0, networks: 0, floating: 0, ports: 0 };
/** @type {Record<string, string>} */
export const BOOKING_LIMITS = { ahead_ms: "May book GPUs ahead", length_ms: "Longest GPU booking" };

/** A limit of bookings as one types it, or "" for no limit. @param {number | null} ms */
export function limitText(ms) {
  if (ms === null) return "";
  if (ms % DAY_MS) return ms % HOUR_MS ? exactDuration(ms) : `${ms / HOUR_MS}h`;
  return `${ms / DAY_MS}d`;
}

/** @param {string} name */
export const customerPath = (name) => `/v1/customers/${encodeURIComponent(name)}`;

/** @param {Values} named an account, or a thing that it holds @returns {string} */
export const titleOf = ({ title, name }) => title || name;

/** @param {string} name of a quota */
const isSize = (name) => name.endsWith("_bytes");

/** A quota as one types it, or "" for no limit. @param {string} name @param {number | null} limit */
const quotaText = (name, limit) => limit === null ? "" : limit && isSize(name) ? exactSize(limit) : String(limit);

/** Null is no limit. @param {string} text */
const parseBookingLimit_ms = (text) => text === "unlimited" ? null : text === "0" ? 0 : parseDuration_ms(text);

/** Edit a customer's title, quotas, booking limits and plans. @param {Values | null} account null: a new one */
export function termsDialog(account) {
  const quotaNames = Object.keys(QUOTAS);
  /** @type {Values} */ const initialQuotas = account?.quotas ?? NEW_ACCOUNT_QUOTAS;
  /** @type {Values} */ const values = Object.fromEntries(
    quotaNames.map((name) => [name, quotaText(name, initialQuotas[name] ?? null)]),
  );
  /** @type {Values} */ const tickedPlans = Object.fromEntries(
    (account?.plans ?? []).map((/** @type {string} */ plan) => [plan, true]),
  );
  values.name = account?.name ?? "";
  values.title = account?.title ?? "";
  const bookingLimitNames = Object.keys(BOOKING_LIMITS);
  for (const name of bookingLimitNames) values[name] = "";
  // An empty field sends nothing, so that a default stays a default.
  const typedLimits = () => bookingLimitNames.filter((name) => values[name].trim());
  /** @param {string} name */
  const limitNow = (name) => account ? limitText(account.booking_limits[name]) || "unlimited" : "the default";
  const body = () => ({
    title: values.title.trim(),
    plans: Object.keys(tickedPlans).filter((plan) => tickedPlans[plan]),
    quotas: Object.fromEntries(
      quotaNames.map((name) => [name, (isSize(name) ? parseBytes : parseInteger)(values[name]) ?? null]),
    ),
    booking_limits: Object.fromEntries(typedLimits().map((name) => [name, parseBookingLimit_ms(values[name].trim())])),
  });
  formDialog(account ? `Change ${titleOf(account)}` : "Add a customer", {
    button: account ? "Save" : "Add",
    content: () => [
      !account && field("Name", values, "name", { placeholder: "A short id that never changes, e.g. acme" }),
      field("Title", values, "title", { placeholder: "The company or person, e.g. Acme Ltd" }),
      h("h3", null, "Quotas"),
      fieldRow(...quotaNames.map((name) => field(QUOTAS[name], values, name, { placeholder: "No limit" }))),
      fieldRow(
        ...bookingLimitNames.map((name) =>
          field(BOOKING_LIMITS[name], values, name, { placeholder: `e.g. 7d; empty: ${limitNow(name)}` })
        ),
      ),
      h(
        "div",
        null,
        readSalesPlans().value?.items.map((/** @type {Values} */ plan) =>
          checkbox(`May order ${plan.name}${plan.title && ` (${plan.title})`}`, tickedPlans, plan.name)
        ),
      ),
      quiet("Lowering a quota stops and deletes nothing. It only prevents new orders."),
    ],
    isReady: () => values.name.trim() !== "",
    command() {
      const { title, plans, quotas } = body();
      const limits = quotaNames.map((name) =>
        `${name.replace("_bytes", "")}=${quotaText(name, quotas[name]) || "unlimited"}`
      );
      return shellLine([
        ...["better-compute", "customers", account ? "set" : "add", values.name.trim() || "NAME"],
        ...["--plans", plans.join() || "none", "--quota", limits.join()],
        ...title || account?.title ? ["--title", title] : [],
        ...typedLimits().flatMap((name) => [`--book-${name.replace("_ms", "")}`, values[name].trim()]),
      ]);
    },
    async submit(key) {
      if (account) return callApi(customerPath(account.name), { method: "PATCH", body: body() });
      const added = await callApi("/v1/customers", {
        method: "POST",
        body: { ...body(), name: values.name.trim() },
        key,
      });
      navigate(customerUrl(added.name));
    },
  });
}

/** @param {Values} account */
export function spendingDialog(account) {
  const { name, currency, spending_limit, suspend_at_limit } = account;
  const values = { limit: spending_limit ?? "", suspend_at_limit };
  const limit = () => values.limit.trim() || "unlimited";
  formDialog(`Spending limit of ${titleOf(account)}`, {
    button: "Save",
    content: () => [
      field(`Limit in ${currency} a month`, values, "limit", { inputmode: "decimal", placeholder: "No limit" }),
      checkbox("Also suspend the account at the limit", values, "suspend_at_limit"),
      quiet("At the limit, the customer cannot order more. Nothing is deleted, and billing continues."),
    ],
    command: () =>
      shellLine([
        ...["better-compute", "customers", "set", name, "--spending-limit", limit()],
        values.suspend_at_limit ? "--suspend-at-limit" : "--no-suspend-at-limit",
      ]),
    submit: () =>
      callApi(customerPath(name), {
        method: "PATCH",
        body: { spending_limit: limit(), suspend_at_limit: values.suspend_at_limit },
      }),
  });
}

/** @param {Values} account */
export function portalDialog(account) {
  const { name } = account, title = titleOf(account);
  const values = { may_change: false }, person = frame.me?.name.slice(0, PERSON_MAX);
  formDialog(`Open the portal as ${title}`, {
    button: "Open",
    content: () => [
      h("p", null, `A new tab shows what this customer sees with self-service. You stay signed in here.`),
      checkbox("Allow changes, which the customer pays for", values, "may_change"),
      values.may_change && quiet(`The audit log and the customer's activity name you as ${person}.`),
    ],
    async submit(key) {
      const body = { role: values.may_change ? "operator" : "viewer", self_service: true, person };
      const { path } = await callApi(`${customerPath(name)}/links`, { method: "POST", body, key });
      const tab = open(path);
      if (!tab) showOnce(`Sign-in link for ${title}`, location.origin + path, "Your browser has blocked the new tab.");
    },
  });
}

/** @param {Values} account */
export function linkDialog(account) {
  const { name } = account, title = titleOf(account);
  const values = { self_service: true };
  formDialog(`Create a sign-in link for ${title}`, {
    button: "Create link",
    content: () =>
      checkbox("With self-service: the customer may order, delete and see its costs", values, "self_service"),
    command: () =>
      shellLine(["better-compute", "customers", "link", name, ...values.self_service ? ["--self-service"] : []]),
    async submit(key) {
      const { path, expires_at } = await callApi(`${customerPath(name)}/links`, { method: "POST", body: values, key });
      const address = frame.me?.public_url || location.origin;
      showOnce(`Sign-in link for ${title}`, address + path, `It works once, and expires at ${clock(expires_at)}.`);
    },
  });
}

/** @param {Values} account @param {string} [why] the reason to begin with @param {any} [about] what it is for */
export function creditDialog(account, why = "", about = null) {
  const { name, currency } = account, values = { amount: "", why, charge: false };
  formDialog(`Credit ${titleOf(account)}`, {
    button: () => values.charge ? "Charge" : "Credit",
    content: () => [
      about,
      field(`Amount in ${currency}`, values, "amount", { inputmode: "decimal", placeholder: "e.g. 2.50" }),
      field("Reason", values, "why", { placeholder: "The customer sees this on the bill" }),
      checkbox("Charge the amount instead, such as a setup fee", values, "charge"),
      quiet(
        "It appears in this month's bill, and cannot be edited: correct a credit with a charge. ",
        account.has_shop && "No shop invoices it, so enter it in your shop too.",
      ),
    ],
    isReady: () => Boolean(values.amount.trim() && values.why.trim()),
    command: () =>
      shellLine([
        ...["better-compute", "ledger", "credit", name, values.amount, "--why", values.why],
        ...values.charge ? ["--charge"] : [],
      ]),
    submit: (key) => callApi("/v1/ledger/credits", { method: "POST", body: { ...values, owner: name }, key }),
  });
}
