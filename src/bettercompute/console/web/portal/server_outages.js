// @ts-check
/** When a server should have run, and did not. */
import { readAllPages, table, time, withQuery } from "../lists.js";
import { badge, panel } from "../parts.js";
import { counted, monthAfter } from "../words.js";
import { RARELY_MS } from "./server_facts.js";

/** @type {Record<string, string>} */
const CAUSES = {
  "host-reboot": "Its host restarted.",
  "host-lost": "Its host failed.",
  failover: "Its host failed.",
  "cold-migration": "We migrated it to another host, with a restart.",
  "migration-pause": "It was paused during a migration.",
  "disk-full": "It was paused, because its host had no free disk space.",
  "disk-lost": "Its disks could not be found.",
  "pool-unreachable": "Its storage was offline.",
  frozen: "A backup or snapshot may have left its file systems frozen.",
  crashed: "It crashed.",
  "snapshot-removal": "It was paused while a snapshot was deleted.",
  "host-offline": "Its host is offline. The server may still be running.",
};

/** @param {number} ms */
function duration(ms) {
  const seconds = Math.round(ms / 1_000), minutes = Math.round(seconds / 60);
  if (seconds < 60) return counted(seconds, "second");
  return minutes < 120 ? counted(minutes, "minute") : counted(Math.round(minutes / 6) / 10, "hour");
}

/** Nothing, unless it has had an outage in this month or the last.
 * @param {import("./server_facts.js").Server} server */
export function outagesPanel({ instance_id }) {
  const month = new Date().toISOString().slice(0, 7);
  const listed = [monthAfter(month, -1), month]
    .flatMap((month) => readAllPages(withQuery("/v1/outages", { instance_id, month }), RARELY_MS).value ?? []);
  // One that reaches into both months is in both lists.
  const outages = [...new Map(listed.map((outage) => [outage.outage_id, outage])).values()]
    .sort((a, b) => Date.parse(b.since) - Date.parse(a.since));
  return outages.length > 0 && panel(
    "Outages",
    { lead: "In this month and the last." },
    table(outages, "outage_id", {
      Began: ({ since }) => time(since),
      Duration: ({ since, until }) => until ? duration(Date.parse(until) - Date.parse(since)) : badge("bad", "Ongoing"),
      Cause: ({ cause }) => CAUSES[cause] ?? "It did not run.",
    }),
  );
}
