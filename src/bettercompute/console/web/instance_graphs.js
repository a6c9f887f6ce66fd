// @ts-check
/** How busy an instance was in the last hour, day or month: CPU, network and disks. */
import { read } from "./api.js";
import { h } from "./dom.js";
import { address, asked } from "./frame.js";
import { decimal, graph } from "./graph.js";
import { pathOf } from "./instance_dialog.js";
import { query, quiet } from "./lists.js";
import { loaded, switcher } from "./parts.js";
import { clock, day, number, timeOfDay } from "./words.js";
import { fromWall, wall } from "./zone.js";

const EVERY_MS = 60_000, HOUR_MS = 3_600_000;
/** How long each period is, and how far apart its time labels are. @type {Record<string, number[]>} */
const PERIODS_MS = {
  hour: [HOUR_MS, HOUR_MS / 4],
  day: [24 * HOUR_MS, 6 * HOUR_MS],
  month: [720 * HOUR_MS, 168 * HOUR_MS],
};
const CPU = { words: (/** @type {number} */ share) => `${number(Math.round(10 * share) / 10)} %`, least: 20 };
const NETWORK = { words: decimal("bit/s"), least: 1e6 }, DISK = { words: decimal("B/s"), least: 1e6 };

/** @param {string} period */
function timeAxis(period) {
  const [span_ms, tick_ms] = PERIODS_MS[period], until = Date.now(), from = until - span_ms, ticks = [];
  for (let at = Math.ceil(+wall(from) / tick_ms) * tick_ms; at <= +wall(until); at += tick_ms) ticks.push(fromWall(at));
  return { from, until, ticks: ticks.map((at) => ({ at, text: period === "month" ? day(at) : timeOfDay(at) })) };
}

/** @param {import("./instance_dialog.js").Detail} instance */
export function graphsView(instance) {
  const period = Object.hasOwn(PERIODS_MS, asked("period")) ? asked("period") : "hour", axis = timeAxis(period);
  /** @param {{items: any[]}} answer */
  function graphs({ items }) {
    const steps = items.filter((step) => Date.parse(step.until) > axis.from);
    if (!steps.length) return quiet("No data for this period. Graphs begin about 10 minutes after the first start.");
    /** Each value is the rate while the guest ran, times `factor`.
     * @param {string} title @param {string} name @param {number} factor @param {typeof CPU} unit */
    function of(title, name, factor, { words, least }) {
      const rates = steps.map((step) => step.running_ms ? factor * 1_000 * step[name] / step.running_ms : 0);
      const points = steps.map(({ since, until }, index) => ({
        from: Date.parse(since),
        until: Date.parse(until),
        value: rates[index],
        when: () => `${clock(since)} to ${timeOfDay(until)}`,
      }));
      const latest = `${instance.state === "running" ? "Current" : "Last"} ${words(rates.at(-1) ?? 0)}`;
      return graph(title, points, { summary: `${latest}, peak ${words(Math.max(...rates))}`, words, least, axis });
    }
    return h(
      "div",
      { class: "graphs" },
      h("div", { class: "wide" }, of("CPU", "cpu_ms", .1 / instance.vcpus, CPU)),
      of("Network in", "received_bytes", 8, NETWORK),
      of("Network out", "sent_bytes", 8, NETWORK),
      of("Disk reads", "read_bytes", 1, DISK),
      of("Disk writes", "written_bytes", 1, DISK),
    );
  }
  return [
    switcher(
      "periods",
      Object.keys(PERIODS_MS).map((one) => ({
        name: `Last ${one}`,
        href: address({ period: one }),
        isCurrent: one === period,
      })),
    ),
    loaded(read(query(`${pathOf(instance)}/metrics`, { period }), EVERY_MS), graphs),
  ];
}
