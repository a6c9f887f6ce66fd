// @ts-check
/** An instance's tab Activity: its outages, and what has happened to it. */
import { h } from "./dom.js";
import { urlParam, urlWith } from "./frame.js";
import { instancePath } from "./instance_dialog.js";
import { monthLinks, shownMonth } from "./instance_usage.js";
import { logList, nodeLink, pagedList, quiet, readAllPages, table, time, timelineLog, withQuery } from "./lists.js";
import { badge, panel, switcher, whenLoaded } from "./parts.js";
import { monthName, number, withLocalTimes } from "./words.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */

const OUTAGES_EVERY_MS = 10_000;
const NOTHING = "Nothing has happened lately.";
const CAUSES = new Map(Object.entries({
  "host-reboot": "The host rebooted",
  "host-lost": "The host was lost",
  failover: "Failover to another host",
  "cold-migration": "Cold migration",
  "migration-pause": "Paused by a live migration",
  "disk-full": "The host's disk was full",
  "disk-lost": "Its disks were lost",
  "pool-unreachable": "The storage pool was unreachable",
  frozen: "Its file systems stayed frozen",
  crashed: "The guest crashed",
  "snapshot-removal": "Paused to delete a snapshot",
  "host-offline": "The host is offline; the VM may still be running",
}));

/** "40 s", or "2 h 5 min". @param {number} ms */
function duration(ms) {
  const minutes = Math.round(ms / 60_000);
  if (ms < 60_000) return `${Math.ceil(ms / 1_000)} s`;
  return `${minutes >= 60 ? `${number(Math.floor(minutes / 60))} h ` : ""}${minutes % 60} min`;
}

/** @param {Detail} instance */
export function activityView(instance) {
  const isTimeline = urlParam("tab") === "timeline";
  const choices = switcher("level of detail", [
    { name: "Summary", href: urlWith({ tab: "activity", after: "" }), isCurrent: !isTimeline },
    { name: "Timeline", href: urlWith({ tab: "timeline", after: "" }), isCurrent: isTimeline },
  ]);
  return [
    outages(instance),
    panel(
      "Activity",
      { actions: choices },
      isTimeline
        ? pagedList(`${instancePath(instance)}/timeline?limit=100`, NOTHING, timelineLog)
        : pagedList(`${instancePath(instance)}/activity?limit=100`, NOTHING, (items) => logList(items, entry)),
    ),
  ];
}

/** @param {{id: string, at: string, text: string, by: string, actor: string, failed: boolean}} item */
function entry({ id, at, text, by, actor, failed }) {
  const who = by !== "system" && h("span", { class: "quiet" }, ` by ${actor}${by === "customer" ? " (customer)" : ""}`);
  return { key: id, at, line: h("span", null, withLocalTimes(text), who, failed && [" ", badge("bad", "Failed")]) };
}

/** @param {Detail} instance */
function outages(instance) {
  const month = shownMonth(), name = monthName(`${month}-01`);
  const reading = readAllPages(
    withQuery("/v1/outages", { instance_id: instance.instance_id, month }),
    OUTAGES_EVERY_MS,
  );
  const total_ms = reading.value?.reduce((sum, outage) => sum + outage.duration_ms, 0);
  /** @param {any[]} items */
  const list = (items) =>
    !items.length ? quiet(`No outage in ${name}.`) : table(items, "outage_id", {
      Began: ({ since }) => time(since),
      Ended: ({ until }) => time(until) ?? badge("bad", "Ongoing"),
      Cause: ({ cause }) => CAUSES.get(cause) ?? cause,
      Host: ({ node_id }) => node_id && nodeLink(node_id),
      Duration: ({ duration_ms }) => duration(duration_ms),
    }, { numbers: ["Duration"] });
  return panel(
    "Outages",
    { lead: total_ms > 0 && `${duration(total_ms)} in ${name}.`, actions: monthLinks(instance) },
    whenLoaded(reading, list),
  );
}
