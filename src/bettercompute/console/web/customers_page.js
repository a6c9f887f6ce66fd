// @ts-check
/** The provider's customers, and one of them. The address names it in its query, because names have case and dots. */
import { read } from "./api.js";
import { firewallsView, keysView, spreadView } from "./customer_access.js";
import { overviewView, pendingChanges, quotasView, useOf } from "./customer_account.js";
import { closingView, stateNotices, suspensionButton } from "./customer_closing.js";
import { costView, outagesView, readCosts } from "./customer_costs.js";
import { ADMIN, creditDialog, linkDialog, pathOf, portalDialog, termsDialog, titleOf } from "./customer_dialogs.js";
import { customerAddress } from "./customer_names.js";
import { h } from "./dom.js";
import { address, asked, go, mainOffer, offer } from "./frame.js";
import { findBox, pages, query, quiet, stateBadge, table, tabs } from "./lists.js";
import { money } from "./money.js";
import { ownerNetworks } from "./owner_networks.js";
import { badge, emptyState, loaded, moreMenu, pageHead, panel } from "./parts.js";
import { serversView } from "./servers.js";

/** @typedef {Record<string, any>} Values */

const BACK = { name: "Customers", href: "/console/customers" };
// Today's cost is calculated for one customer at a time, on its page.
const COST = "Month until yesterday";

export function customersPage() {
  if (asked("name")) return customerPage(asked("name"));
  const search = asked("find").trim(), add = mainOffer("Add a customer…", ADMIN, () => termsDialog(null));
  const path = query("/v1/customers?limit=100", { search });
  const isEmpty = !search && !asked("after") && read(path).value?.items.length === 0;
  return [
    pageHead("Customers", { actions: !isEmpty && [findBox("Company or account name"), add] }),
    panel(
      "",
      {},
      isEmpty
        ? emptyState("account", "No customers yet", "A customer has quotas, a bill and access to the portal.", add)
        : pages(path, "No customer matches.", customerTable),
    ),
  ];
}

/** @param {Values[]} accounts */
const customerTable = (accounts) =>
  table(accounts, "name", {
    Customer: (one) => [
      h("a", { class: "link wraps", href: customerAddress(one.name) }, titleOf(one)),
      one.title && quiet(one.name),
    ],
    Status: statusOf,
    Instances: (one) => useOf(one, "instances"),
    Memory: (one) => useOf(one, "memory_bytes"),
    GPUs: (one) => useOf(one, "gpus"),
    Servers: ({ machines }) => String(machines),
    [COST]: ({ booked_amount, currency }) => money(booked_amount, currency),
    "": (one) => offer("Open the portal…", ADMIN, () => portalDialog(one)),
  }, { numbers: ["Instances", "Memory", "GPUs", "Servers", COST] });

/** "Active" only if nothing restricts the account. @param {Values} account */
function statusOf({ state, terminating, shop_terminated, spending_percent, not_off }) {
  const badges = [
    terminating ? badge("busy", "Terminating") : state !== "active" && stateBadge(state),
    shop_terminated && !terminating && badge("warn", "Terminated in the shop"),
    not_off.length > 0 && badge("warn", "VMs may still run"),
    spending_percent >= 100 && badge("bad", "Limit reached"),
  ].filter(Boolean);
  const isNearLimit = spending_percent > 0 && spending_percent < 100;
  return h(
    "div",
    { class: "acts wraps" },
    badges.length ? badges : stateBadge(state),
    isNearLimit && badge("warn", "Near its limit"),
  );
}

/** @param {string} name */
function customerPage(name) {
  const reading = read(pathOf(name)), account = reading.value;
  if (!account) return [pageHead(name, { back: BACK }), loaded(reading, () => null)];
  const costs = readCosts(name, "").value, isActive = account.state === "active";
  return [
    pageHead(titleOf(account), {
      back: BACK,
      beside: statusOf(account),
      lead: [
        account.title && h("span", null, `Account ${name}`),
        costs && h("span", null, `${money(costs.amount, costs.currency)} this month so far`),
      ],
      actions: [
        offer("Change…", ADMIN, () => termsDialog(account)),
        offer("Open the portal…", ADMIN, () => portalDialog(account)),
        moreMenu(
          offer("Create a sign-in link…", ADMIN, () => linkDialog(account)),
          offer("Credit…", ADMIN, () => creditDialog(account)),
          isActive && suspensionButton(account),
          offer("Close the account", ADMIN, () => go(address({ tab: "close-account", after: "" }))),
        ),
      ],
    }),
    stateNotices(account),
    pendingChanges(name),
    tabs({
      Overview: () => overviewView(account),
      Cost: () => costView(account),
      Outages: () => outagesView(account),
      Quotas: () => quotasView(account),
      Networks: () => ownerNetworks(name),
      Firewalls: () => firewallsView(name),
      "Spread groups": () => spreadView(name),
      "SSH keys": () => keysView(name),
      ...account.machines > 0 && { Servers: () => serversView(name) },
      "Close account": () => closingView(account),
    }, asked("month") ? "Cost" : "Overview"),
  ];
}
