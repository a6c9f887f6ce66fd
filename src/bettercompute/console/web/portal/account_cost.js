// @ts-check
/** What a month has cost, by server, on the page and as a CSV file. */
import { read } from "../api.js";
import { h } from "../dom.js";
import { base, urlParam, urlWith } from "../frame.js";
import { expandable, quiet, readAllPages, table, withQuery } from "../lists.js";
import { money, quantityOf, sizeOf, sum, unitPrice } from "../money.js";
import { gigabytes, monthAfter, monthName, number } from "../words.js";
import { account } from "./account.js";
import { brand } from "./brand.js";
import { KINDS } from "./charges.js";
import { csv, textCell } from "./csv.js";
import { badge, emptyState, panel, usageBar, whenLoaded } from "../parts.js";
import { saveFile } from "./save_file.js";
import { planTitle, shopLink } from "./server_facts.js";
import { limitView } from "./spending_limit.js";

/** One line of the bill: a charge for one resource, at one price. @typedef {Record<string, any>} Item */
/** @typedef {{month: string, currency: string, amount: string, closed: boolean, items: Item[], traffic_pool: Record<string, number> | null}} Costs */
/** The titles of resources by their ids. @typedef {Map<string, string>} Titles */

// The API adds up the whole month for each answer.
const EVERY_MS = 15_000;
/** The generated name of an extra IP address that was ordered with a server. */
const EXTRA_ADDRESS = /^order-[0-9a-f]{12}$/;
const RESOURCES_MAX = 500;
/** The types that `TITLED_LISTS` lists. A resource of these types that is in no list has been deleted. */
const LISTED_TYPES = ["Server", "Volume", "Private network", "Floating IP"];
/** @type {Record<string, string>} */
const CHARGES = {
  ...KINDS,
  backup: "Stored backups",
  traffic: "Outgoing traffic",
  booking: "Booked GPUs",
  machine: "Rent",
  credit: "",
};

/** The API's lists of resources that have a title, each with the field that holds the ledger's `resource_id`. */
const TITLED_LISTS = {
  instances: "instance_id",
  volumes: "volume_id",
  "private-networks": "network_id",
  addresses: "address_id",
};

/** The titles of the existing resources by id, in the form that `whenLoaded` takes. The ledger has only names. */
function readTitles() {
  const lists = Object.entries(TITLED_LISTS).map(([noun, id]) => ({ id, ...readAllPages(`/v1/${noun}`, EVERY_MS) }));
  const pairs = lists.flatMap(({ id, value }) =>
    value?.map((resource) => /** @type {const} */ ([resource[id], resource.title])) ?? []
  );
  const unloadedList = lists.find(({ value }) => !value);
  return unloadedList ?? { value: new Map(pairs), failure: null };
}

export function costTab() {
  const servers = readAllPages("/v1/instances", EVERY_MS);
  const hasShopServers = servers.value?.some(({ shop_billed }) => shop_billed);
  const ordersOnlyInShop = hasShopServers && !account()?.plans.length;
  if (ordersOnlyInShop) {
    return panel(
      "",
      {},
      emptyState(
        "shop",
        "View your invoices in the client area",
        "",
        brand.shop_url && h("a", { class: "button main", href: brand.shop_url }, "Go to the client area"),
      ),
    );
  }
  const currentMonth = new Date().toISOString().slice(0, 7);
  const month = /^2\d{3}-(0[1-9]|1[0-2])$/.test(urlParam("month")) ? urlParam("month") : currentMonth;
  const reading = read(withQuery("/v1/ledger/costs", { month }), EVERY_MS);
  /** @type {Costs | undefined} */ const costs = reading.value;
  /** @param {string} name @param {number} by */
  const step = (name, by) => h("a", { class: "button", href: urlWith({ month: monthAfter(month, by) }) }, name);
  return [
    panel(
      "",
      {},
      h(
        "div",
        { class: "panel-head" },
        h("h2", { class: "titles" }, monthName(month)),
        h("div", { class: "actions" }, step("Previous month", -1), month < currentMonth && step("Next month", 1)),
      ),
      whenLoaded(reading, summary),
      costs && month === currentMonth && limitView(costs),
      hasShopServers && quiet("For servers that you ordered in ", shopLink(), ", the invoices there apply instead."),
    ),
    costs && (costs.items.length ? whenLoaded(readTitles(), (titles) => breakdown(costs, titles)) : panel(
      "",
      {},
      emptyState("document", "No charges in this month", "What you order appears here as soon as it runs."),
    )),
  ];
}

/** @param {Costs} costs */
const summary = ({ amount, currency, closed, traffic_pool }) =>
  h(
    "div",
    { class: "month-cost" },
    h(
      "div",
      null,
      h("p", { class: "sum" }, h("b", null, money(amount, currency)), closed ? badge("good", "Final") : " so far"),
      quiet("Excluding taxes. Months are counted in UTC."),
    ),
    traffic_pool && poolView(traffic_pool),
  );

/** @param {Record<string, number>} pool */
function poolView({ sent_bytes, allowance_bytes, earned_bytes }) {
  return h(
    "div",
    { class: "part" },
    usageBar(
      "Included traffic",
      sent_bytes && sent_bytes / allowance_bytes,
      `${gigabytes(sent_bytes)} of ${gigabytes(allowance_bytes)}`,
    ),
    earned_bytes < allowance_bytes &&
      quiet(
        `Your servers share this allowance. It is prorated: if you deleted them all now, it would be ${
          gigabytes(earned_bytes)
        }.`,
      ),
  );
}

/** Infer the type of a resource, and its page in the portal, from the kinds of its charges.
 * @param {Item[]} items @returns {{type: string, path?: string, title?: string}} */
function resourceOf(items) {
  const [{ resource_id: id, name }] = items;
  const only = (/** @type {string[]} */ ...kinds) => items.every(({ kind }) => kinds.includes(kind));
  if (only("booking")) return { type: "GPU booking", path: `gpus/${id}` };
  if (only("machine")) return { type: "Dedicated server", path: `dedicated/${id}` };
  if (only("network")) return { type: "Private network", path: "networks" };
  if (only("address") && EXTRA_ADDRESS.test(name)) {
    return { type: "Part of a server's order", title: "Extra IP address" };
  }
  if (only("address", "prefix")) return { type: "Floating IP", path: "networks/floating-ips" };
  if (only("volume") && id.startsWith("vol-")) return { type: "Volume", path: "volumes" };
  if (only("credit")) return { type: "Adjustment" };
  if (only("backup")) return { type: "Backups", path: "account/backups" };
  return name ? { type: "Server", path: `servers/${id}` } : { type: "Shared by your servers" };
}

/** What a line is for. Its field `item` names the plan, the licence and so on, or for a volume the kind of storage.
 * @param {Item} line */
function chargeOf({ kind, item }) {
  if (kind === "volume" && item) return CHARGES[item];
  const isNamed = !["traffic", "backup-plan"].includes(kind);
  return [CHARGES[kind] ?? kind, isNamed && item].filter(Boolean).join(" ");
}

/** @param {Costs} costs */
const byResource = ({ items }) => [...Map.groupBy(items, (item) => item.resource_id).values()];

/** @param {Costs} costs @param {Titles} titles */
function breakdown(costs, titles) {
  const resources = byResource(costs), hiddenCount = resources.length - RESOURCES_MAX;
  const onclick = () => download(costs, titles);
  return panel(
    "By resource",
    {
      lead: "Open a row for its details. The CSV file has every amount in full.",
      actions: h("button", { type: "button", onclick }, "Download CSV"),
    },
    h("ul", { class: "opening-rows" }, resources.slice(0, RESOURCES_MAX).map((items) => resourceView(items, titles))),
    hiddenCount > 0 && quiet(`The CSV file has ${number(hiddenCount)} more.`),
  );
}

/** @param {Item[]} items @param {Titles} titles */
function resourceView(items, titles) {
  const [first] = items, { resource_id, name, currency } = first;
  const { type, path, title } = resourceOf(items);
  const isDeleted = LISTED_TYPES.includes(type) && !titles.has(resource_id);
  const line = [
    h("b", null, title || titles.get(resource_id) || name || chargeOf(first)),
    h("span", { class: "quiet" }, isDeleted ? `${type}, deleted` : type),
    h("span", { class: "amount" }, money(sum(items.map(({ amount }) => amount)), currency)),
  ];
  const details = () => [
    table(items.map((item, key) => ({ ...item, key })), "key", {
      For: (item) => [
        chargeOf(item.kind === "instance" ? { ...item, item: planTitle(item.item) } : item),
        item.vcpus > 0 && quiet(sizeOf(item)),
      ],
      Used: ({ quantity, unit }) => unit && quantityOf(quantity, unit),
      Price: priceText,
      Amount: ({ amount }) => money(amount, currency),
    }),
    path && !isDeleted &&
    h("p", null, h("a", { href: base + path }, `Go to ${titles.get(resource_id) || name || "the booking"}`)),
  ];
  return h("li", { key: resource_id }, expandable(`cost ${resource_id}`, line, details));
}

/** @param {Item} item */
function priceText({ kind, price, currency, unit, per, cap }) {
  if (!price) return kind !== "credit" && "No charge";
  const each = { "GiB-hours": "GiB per ", "GPU-hours": "GPU per " }[String(unit)] ?? "";
  return `${unitPrice(price, currency)} per ${each}${per}${cap ? `, at most ${money(cap, currency)} a month` : ""}`;
}

/** @param {Costs} costs @param {Titles} titles */
function download(costs, titles) {
  const figures = ["quantity", "unit", "price", "per", "cap", "amount", "currency"];
  const rows = byResource(costs).flatMap((items) =>
    items.map((item) => [
      costs.month,
      ...[resourceOf(items).type, item.name, titles.get(item.resource_id) ?? "", chargeOf(item)].map(textCell),
      ...figures.map((name) => item[name] ?? ""),
    ])
  );
  const text = csv([["month", "type", "name", "title", "for", ...figures], ...rows]);
  saveFile(`cost-${costs.month}.csv`, text, "text/csv");
}
