// @ts-check
/** The provider's customers, and one of them. The address names it in its query, because names have case and dots. */
import {
  BOOKING_LIMITS,
  costHeadline,
  costView,
  limitText,
  QUOTAS,
  quotasView,
  spendingLimitOf,
  useOf,
} from "./customer_account.js";
import { ask, read } from "./api.js";
import { firewallsView, keysView, spreadView } from "./customer_access.js";
import { checkbox, field, fields, formDialog, showOnce } from "./dialog.js";
import { h } from "./dom.js";
import { asked, frame, go, offer } from "./frame.js";
import { bytes, duration_ms, whole } from "./inputs.js";
import { OPERATOR } from "./instance_dialog.js";
import { mark, missing, pages, query, quiet, stateBadge, table, tabs, top } from "./lists.js";
import { money } from "./money.js";
import { orderDialog, readSalesPlans } from "./orders.js";
import { ownerActs, ownerNetworks } from "./owner_networks.js";
import { shellLine } from "./run_request.js";
import { serversView } from "./servers.js";
import { clock, exactSize, listed } from "./words.js";

/** @typedef {Record<string, any>} Values */

const ADMIN = { needs: "admin", whole: true };
// The API's limit for the name of who signs in.
const PERSON_MAX = 100;

/** @param {string} name */
const pageOf = (name) => query("/console/customers", { name });
/** @param {string} name */
const pathOf = (name) => `/v1/customers/${encodeURIComponent(name)}`;

export function customersPage() {
  if (asked("name")) return customerPage(asked("name"));
  return [
    top("Customers", offer("Add a customer…", ADMIN, () => termsDialog(null))),
    list(),
  ];
}

const list = () =>
  pages(
    "/v1/customers?limit=100",
    "There is no customer yet. Add one to give it quotas and self-service.",
    (all) =>
      table(all, "name", {
        name: (
          { name, title },
        ) => [h("a", { class: "link anywhere", href: pageOf(name) }, name), title && quiet(title)],
        state: ({ state }) => stateBadge(state),
        instances: (one) => useOf(one, "instances"),
        memory: (one) => useOf(one, "memory_bytes"),
        GPUs: (one) => useOf(one, "gpus"),
        servers: ({ machines }) => String(machines),
        // Today's cost is calculated for one customer at a time, on its page.
        "this month, without today": ({ booked_amount, currency }) => money(booked_amount, currency),
        "": ({ name }) => offer("Open the portal…", ADMIN, () => portalDialog(name)),
      }),
  );

/** @param {string} name */
function customerPage(name) {
  const reading = read(pathOf(name)), account = reading.value;
  if (!account) return [top(h("b", null, name)), missing(reading)];
  const { state, state_since, why, not_off, spending_percent } = account, isSuspended = state === "suspended";
  return [
    top(
      [mark(state), costHeadline(name)],
      h("a", { class: "button", href: query("/console/instances", { find: `owner=${name}` }) }, "Instances"),
      offer("Change…", ADMIN, () => termsDialog(account)),
      offer(
        isSuspended ? "Resume…" : "Suspend…",
        ADMIN,
        () => suspensionDialog(name, isSuspended ? "resume" : "suspend"),
      ),
      h("button", { popovertarget: "more" }, "More"),
      h(
        "div",
        { id: "more", popover: true },
        !isSuspended && offer("Create an instance…", OPERATOR, () => orderDialog(name)),
        offer("Open the portal…", ADMIN, () => portalDialog(name)),
        offer("Link to sign in…", ADMIN, () => linkDialog(name)),
        offer("Credit…", ADMIN, () => creditDialog(account)),
        offer("Spending limit…", ADMIN, () => spendingDialog(account)),
        offer("Terminate…", ADMIN, () => terminationDialog(name)),
        offer("Remove…", ADMIN, () => removeDialog(name)),
      ),
    ),
    account.title && quiet(account.title),
    (isSuspended || account.spending_limit !== null) && h(
      "ul",
      { class: "notes" },
      isSuspended && h("li", null, `Suspended since ${clock(state_since)}`, why && quiet(why)),
      account.terminating && h("li", null, mark("warning"), "Being terminated", quiet(account.termination_message)),
      account.spending_limit !== null && h(
        "li",
        null,
        spending_percent > 0 && mark("warning"),
        `Spending limit: ${spendingLimitOf(account)}`,
        spending_percent > 0 &&
          quiet(spending_percent < 100 ? "Over 80 % is spent." : "Reached: it can order no more."),
      ),
      not_off.length > 0 && h("li", null, mark("warning"), `Not confirmed off: ${listed(not_off, 10)}`),
    ),
    tabs({
      Cost: () => costView(name),
      Quotas: () => quotasView(account),
      Networks: () => [h("div", { class: "acts" }, ownerActs(name)), ownerNetworks(name)],
      Firewalls: () => firewallsView(name),
      "Spread groups": () => spreadView(name),
      "SSH keys": () => keysView(name),
      ...account.machines > 0 && { Servers: () => serversView(name) },
    }),
  ];
}

/** @param {Values | null} account null: a new one */
function termsDialog(account) {
  const names = Object.keys(QUOTAS), isSize = (/** @type {string} */ name) => name.endsWith("_bytes");
  /** @param {string} name @param {number | null} limit */
  const text = (name, limit) => limit === null ? "" : limit && isSize(name) ? exactSize(limit) : String(limit);
  /** @type {Values} */ const before = account?.quotas ??
    { instances: 10, gpus: 0, snapshots: 0, backups: 0, networks: 0, floating: 0, ports: 0 };
  /** @type {Values} */ const values = Object.fromEntries(
    names.map((name) => [name, text(name, before[name] ?? null)]),
  );
  /** @type {Values} */ const chosen = Object.fromEntries(
    (account?.plans ?? []).map((/** @type {string} */ plan) => [plan, true]),
  );
  values.name = account?.name ?? "";
  values.title = account?.title ?? "";
  const limitNames = Object.keys(BOOKING_LIMITS);
  for (const name of limitNames) values[name] = "";
  // An empty field sends nothing, so that a default stays a default.
  const typedLimits = () => limitNames.filter((name) => values[name].trim());
  /** @param {string} text */
  const limitOf = (text) => text === "unlimited" ? null : text === "0" ? 0 : duration_ms(text);
  /** @param {string} name */
  const limitNow = (name) => account ? limitText(account.booking_limits[name]) || "unlimited" : "the default";
  const body = () => ({
    title: values.title.trim(),
    plans: Object.keys(chosen).filter((plan) => chosen[plan]),
    quotas: Object.fromEntries(names.map((name) => [name, (isSize(name) ? bytes : whole)(values[name]) ?? null])),
    booking_limits: Object.fromEntries(typedLimits().map((name) => [name, limitOf(values[name].trim())])),
  });
  formDialog(account ? `Change ${account.name}` : "Add a customer", {
    button: account ? "Save" : "Add",
    content: () => [
      !account && field("Name", values, "name", { placeholder: "the owner of its instances, e.g. acme" }),
      field("Title", values, "title", { placeholder: "the person or company" }),
      fields(...names.map((name) => field(QUOTAS[name], values, name, { placeholder: "no limit" }))),
      fields(
        ...limitNames.map((name) =>
          field(BOOKING_LIMITS[name], values, name, { placeholder: `e.g. 7d; empty: ${limitNow(name)}` })
        ),
      ),
      h(
        "div",
        null,
        readSalesPlans().value?.items.map((/** @type {Values} */ plan) =>
          checkbox(`May order ${plan.name}`, chosen, plan.name)
        ),
      ),
      quiet("A quota below what it holds stops nothing."),
    ],
    isReady: () => values.name.trim() !== "",
    command() {
      const { title, plans, quotas } = body();
      const limits = names.map((name) => `${name.replace("_bytes", "")}=${text(name, quotas[name]) || "unlimited"}`);
      return shellLine([
        ...["better-compute", "customers", account ? "set" : "add", values.name.trim() || "NAME"],
        ...["--plans", plans.join() || "none", "--quota", limits.join()],
        ...title || account?.title ? ["--title", title] : [],
        ...typedLimits().flatMap((name) => [`--book-${name.replace("_ms", "")}`, values[name].trim()]),
      ]);
    },
    async submit(key) {
      if (account) return ask(pathOf(account.name), { method: "PATCH", body: body() });
      go(
        pageOf(
          (await ask("/v1/customers", { method: "POST", body: { ...body(), name: values.name.trim() }, key })).name,
        ),
      );
    },
  });
}

/** @param {string} name @param {string} verb */
function suspensionDialog(name, verb) {
  const values = { why: "" }, button = verb === "suspend" ? "Suspend" : "Resume";
  formDialog(`${button} ${name}`, {
    button,
    content: () => [
      h(
        "p",
        null,
        verb === "suspend"
          ? "Its VMs stop, and its access becomes read-only. Its bookings, its rented servers and its billing go on."
          : "The VMs that the suspension has stopped start again.",
      ),
      field("Why", values, "why", { placeholder: "for the audit log; the customer does not see it" }),
    ],
    command: () => shellLine(["better-compute", "customers", verb, name, ...values.why ? ["--why", values.why] : []]),
    submit: (key) => ask(`${pathOf(name)}/${verb}`, { method: "POST", body: values, key }),
  });
}

/** @param {Values} account */
function spendingDialog({ name, currency, spending_limit, suspend_at_limit }) {
  const values = { limit: spending_limit ?? "", suspend_at_limit };
  const limit = () => values.limit.trim() || "unlimited";
  formDialog(`The spending limit of ${name}`, {
    button: "Save",
    content: () => [
      field(`Limit in ${currency} a month`, values, "limit", { inputmode: "decimal", placeholder: "no limit" }),
      checkbox("Also suspend the account at the limit", values, "suspend_at_limit"),
      quiet("At the limit it can order no more. Nothing is deleted, and what it has is still billed."),
    ],
    command: () =>
      shellLine([
        ...["better-compute", "customers", "set", name, "--spending-limit", limit()],
        values.suspend_at_limit ? "--suspend-at-limit" : "--no-suspend-at-limit",
      ]),
    submit: () =>
      ask(pathOf(name), {
        method: "PATCH",
        body: { spending_limit: limit(), suspend_at_limit: values.suspend_at_limit },
      }),
  });
}

/** @param {string} name */
function terminationDialog(name) {
  const values = { typed: "", why: "" };
  formDialog(`Terminate ${name}`, {
    button: "Terminate",
    destroys: () => true,
    content: () => [
      h("p", null, "Its VMs, volumes, networks, IP addresses and images are deleted, and its bookings end."),
      h("p", null, "Its rented servers are wiped. Its backups expire after 7 days. The account stays, suspended."),
      field("Why", values, "why", { placeholder: "for the audit log; the customer does not see it" }),
      field("Type its name to confirm", values, "typed", { placeholder: name }),
    ],
    isReady: () => values.typed.trim() === name,
    command: () =>
      shellLine(["better-compute", "customers", "terminate", name, ...values.why ? ["--why", values.why] : []]),
    submit: (key) => ask(`${pathOf(name)}/terminate`, { method: "POST", body: { why: values.why }, key }),
  });
}

/** @param {string} name */
function portalDialog(name) {
  const values = { may_change: false }, person = frame.me?.name.slice(0, PERSON_MAX);
  formDialog(`Open the portal as ${name}`, {
    button: "Open",
    content: () => [
      h("p", null, `A new tab shows what ${name} sees with self-service. You stay signed in here.`),
      checkbox("Allow changes, which the customer pays for", values, "may_change"),
      values.may_change && quiet(`The audit log and the customer's activity name you as ${person}.`),
    ],
    async submit(key) {
      const body = { role: values.may_change ? "operator" : "viewer", self_service: true, person };
      const { path } = await ask(`${pathOf(name)}/links`, { method: "POST", body, key });
      const tab = open(path);
      if (!tab) showOnce(`The link for ${name}`, location.origin + path, "Your browser has blocked the new tab.");
    },
  });
}

/** @param {string} name */
function linkDialog(name) {
  const values = { self_service: true };
  formDialog(`A link that signs ${name} in`, {
    button: "Make",
    content: () => checkbox("With self-service: it may order and delete, and sees its cost", values, "self_service"),
    command: () =>
      shellLine(["better-compute", "customers", "link", name, ...values.self_service ? ["--self-service"] : []]),
    async submit(key) {
      const { path, expires_at } = await ask(`${pathOf(name)}/links`, { method: "POST", body: values, key });
      const address = frame.me?.public_url || location.origin;
      showOnce(`The link for ${name}`, address + path, `It is good once, until ${clock(expires_at)}.`);
    },
  });
}

/** @param {Values} account */
function creditDialog({ name, currency }) {
  const values = { amount: "", why: "", charge: false };
  formDialog(`Credit ${name}`, {
    button: () => values.charge ? "Charge" : "Credit",
    content: () => [
      fields(
        field(`Amount in ${currency}`, values, "amount", { inputmode: "decimal", placeholder: "e.g. 2.50" }),
        field("Why", values, "why", { placeholder: "the customer reads it" }),
      ),
      checkbox("Charge it instead", values, "charge"),
      quiet("A line never changes. Another one corrects it."),
    ],
    isReady: () => Boolean(values.amount.trim() && values.why.trim()),
    command: () =>
      shellLine([
        "better-compute",
        "ledger",
        "credit",
        name,
        values.amount,
        "--why",
        values.why,
        ...values.charge ? ["--charge"] : [],
      ]),
    submit: (key) => ask("/v1/ledger/credits", { method: "POST", body: { ...values, owner: name }, key }),
  });
}

/** @param {string} name */
const removeDialog = (name) =>
  formDialog(`Remove ${name}`, {
    button: "Remove",
    content: () =>
      h("p", null, "It must hold nothing. Its tokens are revoked. A name that was billed is never used again."),
    command: () => shellLine(["better-compute", "customers", "remove", name]),
    submit: () => ask(pathOf(name), { method: "DELETE" }).then(() => go("/console/customers")),
  });
