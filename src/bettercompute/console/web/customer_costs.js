// @ts-check
/** A customer's month: its bill, line by line, and its outages. */
import { read } from "./api.js";
import { ADMIN, creditDialog, titleOf } from "./customer_dialogs.js";
import { h } from "./dom.js";
import { buttonIfAllowed, urlParam, urlWith } from "./frame.js";
import { facts, nodeLink, pagedList, quiet, readAllPages, table, time, withQuery } from "./lists.js";
import { money, quantityOf, sizeOf, sum, unitPrice } from "./money.js";
import { badge, emptyState, panel, usageBar, whenLoaded } from "./parts.js";
import { gigabytes, monthAfter, monthName, number } from "./words.js";

/** @typedef {Record<string, any>} Values */

// The API adds up a whole month for each answer, so costs are read less often than other data.
const EVERY_MS = 10_000, TITLES_EVERY_MS = 60_000;
const RESOURCES_MAX = 500;
/** The generated name of an extra IP address that was ordered with a VM. */
const EXTRA_ADDRESS = /^order-[0-9a-f]{12}$/;
/** What a line is for, by its kind. @type {Record<string, string>} */
const KINDS = {
  instance: "Plan",
  volume: "Volume",
  snapshot: "Snapshots",
  address: "Public IPv4 address",
  prefix: "Floating IPv6 prefix",
  port: "Forwarded port",
  network: "Private network",
  gpu: "GPU",
  backup: "Stored backups",
  "backup-plan": "Automatic backups",
  traffic: "Traffic beyond the allowance",
  booking: "Booked GPUs",
  machine: "Dedicated server",
  licence: "Licence",
};
/** The API's lists in which the titles of billed resources are looked up, each with the name of its id field. */
const ID_FIELDS_BY_LIST = {
  instances: "instance_id",
  volumes: "volume_id",
  "private-networks": "network_id",
  addresses: "address_id",
};
/** @type {Record<string, string>} */
const CAUSES = {
  "host-reboot": "Host crashed or rebooted",
  "host-lost": "Host lost",
  failover: "Failover to another host",
  "cold-migration": "Cold migration",
  "migration-pause": "Paused by a live migration",
  "disk-full": "Host's disk full",
  "disk-lost": "Disk lost",
  "pool-unreachable": "Storage pool unreachable",
  frozen: "File systems frozen",
  crashed: "Guest crashed",
  "snapshot-removal": "Paused to delete a snapshot",
  "host-offline": "Host offline",
};
/** Why an outage may be no reason for a credit. @type {Record<string, string>} */
const CAVEATS = {
  frozen: "The guest may have kept working.",
  crashed: "The customer may have caused it.",
  "snapshot-removal": "The customer may have caused it.",
  "host-offline": "The VM may still be running.",
};

/** @param {string} owner @param {string} month empty for this one */
export const readCosts = (owner, month) => read(withQuery("/v1/ledger/costs", { owner, month }), EVERY_MS);

const thisMonth = () => new Date().toISOString().slice(0, 7);
const shownMonth = () => /^2\d{3}-(0[1-9]|1[0-2])$/.test(urlParam("month")) ? urlParam("month") : thisMonth();

/** @param {string} owner */
const readShownCosts = (owner) => readCosts(owner, shownMonth() === thisMonth() ? "" : shownMonth());

/** @param {string} tab */
function monthLinks(tab) {
  /** @param {string} name @param {number} by */
  const step = (name, by) =>
    h("a", { class: "button", href: urlWith({ tab, month: monthAfter(shownMonth(), by), after: "" }) }, name);
  return [step("Previous month", -1), shownMonth() < thisMonth() && step("Next month", 1)];
}

/** @param {Values[]} lines @param {string} currency */
const totalOf = (lines, currency) => money(sum(lines.map(({ amount }) => amount)), currency);

/** @param {Values} account */
export function costView(account) {
  const reading = readShownCosts(account.name), costs = reading.value, titles = readTitles(account.name);
  const actions = [monthLinks("cost"), buttonIfAllowed("Credit…", ADMIN, () => creditDialog(account))];
  return [
    panel(monthName(shownMonth()), { actions }, whenLoaded(reading, summary)),
    costs && panel(
      "Charges",
      {},
      costs.items.length ? charges(account, costs, titles) : emptyState("document", "No charges in this month", null),
    ),
    uninvoicedPanel(account.name, titles),
  ];
}

/** @param {Values} costs */
function summary({ amount, currency, closed, items, traffic_pool: pool }) {
  // A line's `service` names the shop's order that it belongs to. `covered` means that the order's price includes it.
  /** @param {(line: Values) => unknown} belongs @param {string} meaning */
  const part = (belongs, meaning) => items.some(belongs) && [totalOf(items.filter(belongs), currency), quiet(meaning)];
  return [
    h(
      "p",
      { class: "bill-total" },
      h("b", null, money(amount, currency)),
      closed ? badge("good", "Final") : h("span", { class: "quiet" }, "so far"),
    ),
    items.some((/** @type {Values} */ line) => line.service) && facts({
      "Covered by orders": part((line) => line.covered, "The shop invoices the price of its product instead."),
      "Extras and usage": part((line) => line.service && !line.covered, "The shop invoices these, if it bills usage."),
      "Not invoiced": part((line) => !line.service, "No shop invoices these. Enter them there by hand."),
    }),
    pool && usageBar(
      "Included traffic",
      pool.sent_bytes && pool.sent_bytes / pool.allowance_bytes,
      `${gigabytes(pool.sent_bytes)} of ${gigabytes(pool.allowance_bytes)}`,
    ),
    pool?.earned_bytes < pool?.allowance_bytes &&
    quiet(`The allowance is prorated. If all VMs were deleted now, it would be ${gigabytes(pool.earned_bytes)}.`),
  ];
}

/** @param {string} owner @returns {Map<string, string>} by id */
const readTitles = (owner) =>
  new Map(
    Object.entries(ID_FIELDS_BY_LIST).flatMap(([noun, id]) =>
      (readAllPages(withQuery(`/v1/${noun}`, { owner }), TITLES_EVERY_MS).value ?? []).map((
        resource,
      ) => /** @type {[string, string]} */ ([resource[id], resource.title]))
    ),
  );

/** The thing that some lines are for, linked to where it is managed. @param {Values[]} lines @param {string} [title] */
function resourceOf(lines, title) {
  const [{ resource_id: id, name, kind }] = lines;
  /** @param {string} text @param {string} href */
  const link = (text, href) => h("a", { class: "link wraps", href }, text);
  // The kind `credit` also has the charges that staff enter by hand, with a positive amount.
  if (kind === "credit") return lines[0].amount.startsWith("-") ? "Credit" : "Charge";
  if (kind === "booking") return link("GPU booking", withQuery("/console/gpus", { booking: id }));
  if (kind === "machine") return link(name, `/console/machines/${id}`);
  if (!name) return "All instances";
  if (id.startsWith("vol-")) return link(title || name, urlWith({ tab: "overview" }));
  if (lines.every((line) => ["network", "address", "prefix"].includes(line.kind))) {
    return link(title || (EXTRA_ADDRESS.test(name) ? "Extra IP address" : name), urlWith({ tab: "networks" }));
  }
  return link(title || name, `/console/instances/${id}`);
}

/** @param {Values} line */
function purposeOf({ kind, item }) {
  if (kind === "credit") return item;
  if (item === "root-disk") return "Root disk beyond the plan";
  if (kind === "instance" && !item) return "Instance without a plan";
  return [KINDS[kind] ?? kind, kind !== "traffic" && item].filter(Boolean).join(" ");
}

/** @param {Values} line */
function priceOf({ kind, price, currency, unit, per, cap }) {
  if (!price) return kind !== "credit" && "No charge";
  const each = { "GiB-hours": "GiB per ", "GPU-hours": "GPU per " }[String(unit)] ?? "";
  return [`${unitPrice(price, currency)} per ${each}${per}`, cap && quiet(`at most ${money(cap, currency)} a month`)];
}

/** @param {Values} line @param {Values} account */
function invoiceOf({ service, covered }, { reference }) {
  if (!service) return "Not invoiced";
  if (covered) return `Covered by ${service}`;
  return service === reference ? `Usage of ${service}` : `Extra on ${service}`;
}

/** Each thing has a row with its sum, and below it a row for each price.
 * @param {Values} account @param {Values} costs @param {Map<string, string>} titles */
function charges(account, { items, currency }, titles) {
  const lines = /** @type {Values[]} */ (items);
  /** All credits form one group, and all charges that staff have entered form another. @param {Values} line */
  const groupKey = ({ resource_id, kind, amount }) =>
    kind === "credit" ? `credit ${amount.startsWith("-")}` : resource_id;
  const groups = [...Map.groupBy(lines, groupKey)];
  const rows = groups.slice(0, RESOURCES_MAX).flatMap(([id, group]) => [
    { key: `of ${id}`, group },
    ...group.map((line, index) => ({ ...line, key: `${index} ${id}` })),
  ]);
  const hasShop = lines.some(({ service }) => service);
  return [
    table(rows, "key", {
      Item: (row) =>
        row.group
          ? h("b", { class: "bill-group" }, resourceOf(row.group, titles.get(row.group[0].resource_id)))
          : h("div", { class: "bill-line" }, purposeOf(row), row.vcpus > 0 && quiet(sizeOf(row))),
      ...hasShop && { Shop: (/** @type {Values} */ row) => !row.group && invoiceOf(row, account) },
      Quantity: ({ quantity, unit }) => unit && quantityOf(quantity, unit),
      "Unit price": (row) => !row.group && priceOf(row),
      Amount: ({ group, amount }) =>
        group ? h("b", null, totalOf(group, currency)) : h("span", { title: amount }, money(amount, currency)),
    }, { numbers: ["Quantity", "Unit price", "Amount"] }),
    groups.length > RESOURCES_MAX && quiet(`${number(groups.length - RESOURCES_MAX)} more are in the total.`),
    quiet(
      "A monthly price is prorated by the hours of the calendar month, in UTC. A stopped or suspended VM costs the same as a running one. ",
      "Amounts are without taxes. Sums are rounded once, so they can differ from their lines by a cent.",
    ),
  ];
}

/** What a shop's customer holds outside its services. @param {string} owner @param {Map<string, string>} titles */
function uninvoicedPanel(owner, titles) {
  const things = readAllPages(withQuery("/v1/ledger/uninvoiced", { owner }), EVERY_MS).value
    ?.filter(({ priced, expires_at }) => priced && !expires_at);
  /** @type {Record<string, string>} */
  const fixes = { instance: "Delete it, or transfer it to a new order.", backup: "Delete them." };
  for (const kind of ["address", "prefix", "volume"]) fixes[kind] = "Attach it to the VM of an order, or delete it.";
  return Boolean(things?.length) && panel(
    "Not invoiced by the shop",
    { lead: "The customer has these now. They have a price, but belong to none of its orders." },
    table(things ?? [], "resource_id", {
      Name: (thing) => resourceOf([thing], titles.get(thing.resource_id)),
      Type: ({ kind }) => kind === "instance" ? "Instance" : KINDS[kind],
      "What to do": ({ kind }) => fixes[kind] ?? "Invoice it by hand, or delete it.",
    }),
  );
}

/** @param {number} ms */
function downtime(ms) {
  const minutes = Math.round(ms / 60_000), hours = Math.floor(minutes / 60);
  if (ms < 60_000) return `${Math.round(ms / 1_000)} s`;
  return hours ? `${number(hours)} h ${minutes % 60} min` : `${minutes} min`;
}

/** @param {Values} account */
export function outagesView(account) {
  const { name: owner, currency } = account, month = shownMonth(), titles = readTitles(owner);
  /** @type {Values[]} */ const lines = readShownCosts(owner).value?.items ?? [];
  /** @param {Values} outage */
  const nameOf = ({ instance_id, name }) => titleOf({ title: titles.get(instance_id), name });
  /** @param {Values} outage */
  function credit(outage) {
    const cost = totalOf(lines.filter(({ resource_id }) => resource_id === outage.instance_id), currency);
    const about = `${nameOf(outage)} was down for ${downtime(outage.duration_ms)}. It has cost ${cost} in ${
      monthName(month)
    }.`;
    creditDialog(account, `Outage of ${outage.name} on ${outage.since.slice(0, 10)}`, h("p", null, about));
  }
  /** @param {Values[]} outages */
  const view = (outages) =>
    table(outages, "outage_id", {
      VM: (outage) => h("a", { class: "link wraps", href: `/console/instances/${outage.instance_id}` }, nameOf(outage)),
      Cause: ({ cause }) => [CAUSES[cause] ?? cause, CAVEATS[cause] && quiet(CAVEATS[cause])],
      Host: ({ node_id }) => node_id && nodeLink(node_id),
      Began: ({ since }) => time(since),
      Ended: ({ until }) => time(until) ?? badge("bad", "Ongoing"),
      Downtime: ({ duration_ms }) => downtime(duration_ms),
      "": (outage) => buttonIfAllowed("Credit…", ADMIN, () => credit(outage)),
    }, { numbers: ["Downtime"] });
  return [
    panel(
      `Outages in ${monthName(month)}`,
      { lead: "An outage does not lower the bill. You decide on a credit.", actions: monthLinks("outages") },
      pagedList(withQuery("/v1/outages", { owner, month, limit: "100" }), "No outages in this month.", view),
    ),
    creditsPanel(owner, month),
  ];
}

/** List the credits, so that nobody credits an outage twice. A credit goes into the month in which it is entered, so
 * the following month and the present one are read too.
 * @param {string} owner @param {string} month */
function creditsPanel(owner, month) {
  const months = new Set([month, monthAfter(month, 1), thisMonth()].filter((billed) => billed <= thisMonth()));
  const credits = [...months].flatMap((billed) =>
    /** @type {Values[]} */ (readCosts(owner, billed === thisMonth() ? "" : billed).value?.items ?? [])
      .filter(({ kind }) => kind === "credit").map((line, index) => ({
        ...line,
        month: billed,
        key: `${billed} ${index}`,
      }))
  );
  return credits.length > 0 && panel(
    "Credits and charges already entered",
    {},
    table(credits, "key", {
      Reason: ({ item }) => h("span", { class: "anywhere" }, item),
      Month: ({ month }) => monthName(month),
      Amount: ({ amount, currency }) => money(amount, currency),
    }, { numbers: ["Amount"] }),
  );
}
