// @ts-check
/** The list of customers, and the page of one customer. Its name is in the URL's query, not in the path, because a name
 * may have capitals and dots. */
import { read } from "./api.js";
import { firewallsView, keysView, spreadView } from "./customer_access.js";
import { overviewView, pendingChanges, quotasView, quotaUseText } from "./customer_account.js";
import { closingView, stateNotices, suspensionButton } from "./customer_closing.js";
import { costView, outagesView, readCosts } from "./customer_costs.js";
import {
  ADMIN,
  creditDialog,
  customerPath,
  linkDialog,
  portalDialog,
  termsDialog,
  titleOf,
} from "./customer_dialogs.js";
import { customerUrl } from "./customer_names.js";
import { h } from "./dom.js";
import { buttonIfAllowed, mainButtonIfAllowed, navigate, urlParam, urlWith } from "./frame.js";
import { pagedList, quiet, searchBox, stateBadge, table, tabs, withQuery } from "./lists.js";
import { money } from "./money.js";
import { ownerNetworks } from "./owner_networks.js";
import { badge, emptyState, moreMenu, pageHead, panel, whenLoaded } from "./parts.js";
import { serversView } from "./servers.js";

/** @typedef {Record<string, any>} Values */

const BACK = { name: "Customers", href: "/console/customers" };
// Today's cost is calculated for one customer at a time, on its page.
const COST_HEADING = "Month until yesterday";

export function customersPage() {
  if (urlParam("name")) return customerPage(urlParam("name"));
  const search = urlParam("find").trim(), add = mainButtonIfAllowed("Add a customer…", ADMIN, () => termsDialog(null));
  const path = withQuery("/v1/customers?limit=100", { search });
  const isEmpty = !search && !urlParam("after") && read(path).value?.items.length === 0;
  return [
    pageHead("Customers", { actions: !isEmpty && [searchBox("Company or account name"), add] }),
    panel(
      "",
      {},
      isEmpty
        ? emptyState("account", "No customers yet", "A customer has quotas, a bill and access to the portal.", add)
        : pagedList(path, "No customer matches.", customerTable),
    ),
  ];
}

/** @param {Values[]} accounts */
const customerTable = (accounts) =>
  table(accounts, "name", {
    Customer: (account) => [
      h("a", { class: "link wraps", href: customerUrl(account.name) }, titleOf(account)),
      account.title && quiet(account.name),
    ],
    Status: statusOf,
    Instances: (account) => quotaUseText(account, "instances"),
    Memory: (account) => quotaUseText(account, "memory_bytes"),
    GPUs: (account) => quotaUseText(account, "gpus"),
    Servers: ({ machines }) => String(machines),
    [COST_HEADING]: ({ booked_amount, currency }) => money(booked_amount, currency),
    "": (account) => buttonIfAllowed("Open the portal…", ADMIN, () => portalDialog(account)),
  }, { numbers: ["Instances", "Memory", "GPUs", "Servers", COST_HEADING] });

/** "Active" only if nothing restricts the account. @param {Values} account */
function statusOf({ state, terminated, terminating, shop_terminated, spending_percent, not_off }) {
  const badges = [
    terminating ? badge("busy", "Terminating") : state !== "active" && !terminated && stateBadge(state),
    terminated && !shop_terminated && !terminating && badge("plain", "Terminated"),
    shop_terminated && !terminating && badge("warn", "Terminated in the shop"),
    not_off.length > 0 && badge("warn", "VMs may still run"),
    spending_percent >= 100 && badge("bad", "Limit reached"),
  ].filter(Boolean);
  // The API reports only the threshold that is reached: 0, 80 or 100.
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
  const reading = read(customerPath(name)), account = reading.value;
  if (!account) return [pageHead(name, { back: BACK }), whenLoaded(reading, () => null)];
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
        buttonIfAllowed("Change…", ADMIN, () => termsDialog(account)),
        buttonIfAllowed("Open the portal…", ADMIN, () => portalDialog(account)),
        moreMenu(
          buttonIfAllowed("Create a sign-in link…", ADMIN, () => linkDialog(account)),
          buttonIfAllowed("Credit…", ADMIN, () => creditDialog(account)),
          isActive && suspensionButton(account),
          buttonIfAllowed("Close the account", ADMIN, () => navigate(urlWith({ tab: "close-account", after: "" }))),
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
    }, urlParam("month") ? "Cost" : "Overview"),
  ];
}
