// @ts-check
/** The first tab of a server: how to log in, what it has, its traffic and cost, its graphs, and its settings. */
import { read } from "../api.js";
import { h } from "../dom.js";
import { base, hasSelfService } from "../frame.js";
import { instancePath, isGone } from "../instance_dialog.js";
import { graphsView } from "../instance_graphs.js";
import { readTraffic } from "../instance_traffic.js";
import { usageView } from "../instance_usage.js";
import { expandable, facts, quiet, readAllPages, withQuery } from "../lists.js";
import { money, sum } from "../money.js";
import { calendarDay, counted, dayAndTime, number, size, speed, traffic } from "../words.js";
import { quoteRates, readQuote } from "./charges.js";
import { columns, panel, usageBar, whenLoaded } from "../parts.js";
import { protectionSetting } from "./server_delete.js";
import { imageTitle, RARELY_MS } from "./server_facts.js";
import { labelsSetting } from "./server_labels.js";
import { loginPanel } from "./server_login.js";
import { spreadSetting } from "./spread_views.js";

/** @typedef {import("./server_facts.js").Server} Server */

/** @param {Server} server */
export function overviewTab(server) {
  const days = expandable("days", "Usage by day", () => usageView(server));
  if (isGone(server)) return [columns(details(server), thisMonth(server)), panel("", {}, days)];
  return [
    loginPanel(server),
    columns(details(server), thisMonth(server)),
    panel("Graphs", {}, graphsView(server), days),
    panel("Settings", {}, labelsSetting(server), protectionSetting(server), spreadSetting(server)),
  ];
}

/** @param {...any} parts */
const joined = (...parts) => parts.filter(Boolean).join(", ");

/** @param {Server} server */
const details = (server) =>
  panel(
    "Details",
    {},
    facts({
      CPU: joined(
        counted(server.vcpus, server.dedicated ? "dedicated vCPU" : "vCPU"),
        server.cpu_percent > 0 && `limited to ${server.cpu_percent} % of one CPU`,
      ),
      Memory: size(server.memory_bytes),
      Disk: joined(
        size(server.disk_bytes),
        server.disk_iops > 0 && `${number(server.disk_iops)} IOPS`,
        server.disk_bytes_per_second > 0 && `${size(server.disk_bytes_per_second)}/s`,
      ),
      "Extra disks": joined(...server.volumes.map((/** @type {any} */ volume) => size(volume.size_bytes))),
      GPUs: server.device_ids.length > 0 && `${server.device_ids.length} ${server.gpu_model}`,
      Booking: server.booking_id &&
        h("a", { href: `${base}gpus/${server.booking_id}` }, "Show its GPUs"),
      Network: joined(
        server.bandwidth_bits_per_second > 0 && speed(server.bandwidth_bits_per_second),
        server.connections > 0 && counted(server.connections, "connection"),
      ),
      System: joined(
        server.system_image && imageTitle(server.system_image),
        server.system_image !== server.image && "restored from a backup",
        server.from_iso && "installed from an ISO",
      ),
      Licences: joined(...server.licences),
      "Hostname": server.hostname || server.name,
      Order: server.reference,
      Created: dayAndTime(server.created_at),
    }),
  );

/** Only customers with self-service see allowances and prices. A shop has its own.
 * @param {Server} server */
function thisMonth(server) {
  const { instance_id } = server, monthStart = `${new Date().toISOString().slice(0, 7)}-01`;
  const costs = hasSelfService() ? read("/v1/ledger/costs", RARELY_MS) : null;
  const quote = costs && !isGone(server) ? readQuote(`${instancePath(server)}/quote`).quote : null;
  /** @param {any} answer */
  const cost = ({ items, currency }) => {
    const own = /** @type {any[]} */ (items).filter(({ resource_id }) => resource_id === instance_id);
    const amount = sum(own.map((item) => item.amount));
    return h(
      "p",
      { class: "figure" },
      h("b", null, money(amount, currency)),
      h("span", { class: "quiet" }, " so far", quote && `, ${money(quote.monthly, currency)} for a whole month`),
    );
  };
  /** @param {any[]} days */
  const trafficTotals = (days) => {
    const total = (/** @type {string} */ field) => traffic(days.reduce((bytes, day) => bytes + day[field], 0));
    const since = `since ${calendarDay(monthStart)}`;
    return facts({ Sent: `${total("sent_bytes")} ${since}`, Received: `${total("received_bytes")} ${since}` });
  };
  return panel(
    "This month",
    {},
    costs && !server.shop_billed && whenLoaded(costs, cost),
    quote && whenLoaded(readTraffic(server), (found) => allowance(found, quote)),
    whenLoaded(readAllPages(withQuery("/v1/usage", { instance_id, from: monthStart }), RARELY_MS), trafficTotals),
    quote && !server.shop_billed && quoteRates(quote),
  );
}

/** @param {Record<string, any>} found its allowance @param {import("./charges.js").Quote} quote */
function allowance({ allowance_bytes, sent_bytes, overage_bytes, shared, resets_on }, quote) {
  const rate = quote.usage.find(({ kind }) => kind === "traffic");
  // Without an allowance, traffic may still have a price, which `quoteRates` states.
  if (allowance_bytes === null) return rate ? null : quiet("Traffic is unlimited.");
  const included_bytes = rate?.included_bytes ?? 0;
  return [
    usageBar(
      shared ? "Shared traffic of your servers" : "Traffic",
      sent_bytes / (allowance_bytes || 1),
      `${traffic(sent_bytes)} of ${traffic(allowance_bytes)} included`,
    ),
    quiet(
      `It resets on ${calendarDay(resets_on)} (UTC).` +
        (overage_bytes ? ` ${traffic(overage_bytes)} over the limit are billed.` : ""),
    ),
    shared && allowance_bytes < included_bytes &&
    quiet(`Included traffic is prorated. For a full month, the plan includes ${traffic(included_bytes)}.`),
  ];
}
