// @ts-check
/** How busy an instance was in the last hour, day or month: CPU, network and disks. */
import { read } from "./api.js";
import { h } from "./dom.js";
import { urlParam, urlWith } from "./frame.js";
import { decimalFormat, graph } from "./graph.js";
import { instancePath } from "./instance_dialog.js";
import { quiet, withQuery } from "./lists.js";
import { switcher, whenLoaded } from "./parts.js";
import { clock, day, number, timeOfDay } from "./words.js";
import { fromWallClock, wallClock } from "./zone.js";

const EVERY_MS = 60_000, HOUR_MS = 3_600_000;
/** How long each period is, and how far apart its time labels are. @type {Record<string, number[]>} */
const PERIODS_MS = {
  hour: [HOUR_MS, HOUR_MS / 4],
  day: [24 * HOUR_MS, 6 * HOUR_MS],
  month: [720 * HOUR_MS, 168 * HOUR_MS],
};
const CPU = { format: (/** @type {number} */ share) => `${number(Math.round(10 * share) / 10)} %`, lowestTop: 20 };
const NETWORK = { format: decimalFormat("bit/s"), lowestTop: 1e6 },
  DISK = { format: decimalFormat("B/s"), lowestTop: 1e6 };

/** @param {string} period */
function timeAxis(period) {
  const [span_ms, tick_ms] = PERIODS_MS[period], until = Date.now(), from = until - span_ms, ticks = [];
  for (let at = Math.ceil(+wallClock(from) / tick_ms) * tick_ms; at <= +wallClock(until); at += tick_ms) {
    ticks.push(fromWallClock(at));
  }
  return { from, until, ticks: ticks.map((at) => ({ at, text: period === "month" ? day(at) : timeOfDay(at) })) };
}

/** @param {import("./instance_dialog.js").Detail} instance */
export function graphsView(instance) {
  const period = Object.hasOwn(PERIODS_MS, urlParam("period")) ? urlParam("period") : "hour", axis = timeAxis(period);
  /** @param {{items: any[]}} answer */
  function graphs({ items }) {
    const steps = items.filter((step) => Date.parse(step.until) > axis.from);
    if (!steps.length) return quiet("No data for this period. Graphs begin about 10 minutes after the first start.");
    /** Each value is the rate while the guest ran, times `factor`.
     * @param {string} title @param {string} name @param {number} factor @param {typeof CPU} unit */
    function rateGraph(title, name, factor, { format, lowestTop }) {
      const rates = steps.map((step) => step.running_ms ? factor * 1_000 * step[name] / step.running_ms : 0);
      const points = steps.map(({ since, until }, index) => ({
        from: Date.parse(since),
        until: Date.parse(until),
        value: rates[index],
        when: () => `${clock(since)} to ${timeOfDay(until)}`,
      }));
      const latest = `${instance.state === "running" ? "Current" : "Last"} ${format(rates.at(-1) ?? 0)}`;
      const summary = `${latest}, peak ${format(Math.max(...rates))}`;
      return graph(title, points, { summary, format, lowestTop, axis });
    }
    return h(
      "div",
      { class: "graphs" },
      // 1,000 ms a second are 100 % of one vCPU.
      h("div", { class: "wide" }, rateGraph("CPU", "cpu_ms", .1 / instance.vcpus, CPU)),
      rateGraph("Network in", "received_bytes", 8, NETWORK),
      rateGraph("Network out", "sent_bytes", 8, NETWORK),
      rateGraph("Disk reads", "read_bytes", 1, DISK),
      rateGraph("Disk writes", "written_bytes", 1, DISK),
    );
  }
  return [
    switcher(
      "periods",
      Object.keys(PERIODS_MS).map((name) => ({
        name: `Last ${name}`,
        href: urlWith({ period: name }),
        isCurrent: name === period,
      })),
    ),
    whenLoaded(read(withQuery(`${instancePath(instance)}/metrics`, { period }), EVERY_MS), graphs),
  ];
}
