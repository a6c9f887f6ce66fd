// @ts-check
/** How much the account may hold, and how much it does. */
import { h } from "../dom.js";
import { facts } from "../lists.js";
import { counted, number, size } from "../words.js";
import { readAccount } from "./account.js";
import { panel, usageBar, whenLoaded } from "../parts.js";
import { planTitle, supportLink } from "./server_facts.js";

const EVERY_MS = 10_000, HOUR_MS = 3_600_000, DAY_MS = 24 * HOUR_MS;
const QUOTAS = {
  instances: "Servers",
  vcpus: "vCPUs",
  memory_bytes: "Memory",
  disk_bytes: "Disk space",
  gpus: "GPUs",
  backups: "Backups",
  snapshots: "Snapshots",
  addresses: "Public IP addresses",
  floating: "Floating IPs",
  networks: "Private networks",
  ports: "Forwarded ports",
};

export const quotasTab = () =>
  whenLoaded(readAccount(EVERY_MS), ({ quotas, held, plans, booking_limits }) => {
    const all = Object.entries(QUOTAS).map(([name, label]) => ({ name, label, used: held[name], limit: quotas[name] }));
    const notIncluded = all.filter(({ used, limit }) => limit === 0 && used === 0);
    return [
      panel(
        "Quotas",
        { lead: ["The limits of your account. To raise a limit, ", supportLink(), "."] },
        h("div", { class: "quotas" }, all.filter((quota) => !notIncluded.includes(quota)).map(meter)),
      ),
      panel(
        "What you can order",
        {},
        facts({
          Plans: plans.map(planTitle).join(", ") || "None",
          "GPU bookings": quotas.gpus !== 0 && bookingLimits(booking_limits),
          "Not included": notIncluded.map(({ label }) => label).join(", "),
        }),
      ),
    ];
  });

/** @param {{name: string, label: string, used: number, limit: number | null}} quota */
function meter({ name, label, used, limit }) {
  const show = (/** @type {number} */ value) => value && name.endsWith("_bytes") ? size(value) : number(value);
  if (limit === null) return usageBar(label, 0, `${show(used)}, no limit`);
  return usageBar(label, used / limit, `${show(used)} of ${show(limit)}`);
}

/** @param {{ahead_ms: number | null, length_ms: number | null}} limits */
function bookingLimits({ ahead_ms, length_ms }) {
  const span = (/** @type {number} */ ms) => ms % DAY_MS ? counted(ms / HOUR_MS, "hour") : counted(ms / DAY_MS, "day");
  const start = ahead_ms === null ? "at any time" : ahead_ms ? `up to ${span(ahead_ms)} ahead` : "at once";
  return `They start ${start}, and last ${length_ms === null ? "as long as you like" : `up to ${span(length_ms)}`}.`;
}
