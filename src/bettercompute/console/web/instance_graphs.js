// @ts-check
/** How busy an instance was in the last hour, day or month: processor, network and disks. */
import { read } from "./api.js";
import { h } from "./dom.js";
import { address, asked } from "./frame.js";
import { pathOf } from "./instance_dialog.js";
import { missing, query, quiet } from "./lists.js";
import { clock, number, size } from "./words.js";

const EVERY_MS = 60_000, HOUR_MS = 3_600_000;
/** @type {Record<string, number>} */
const PERIODS_MS = { hour: HOUR_MS, day: 24 * HOUR_MS, month: 720 * HOUR_MS };

/** @param {number} bytes a second */
function bits(bytes) {
  const power = Math.max(0, Math.min(3, Math.floor(Math.log10(8 * bytes) / 3)));
  return `${number(Math.round(80 * bytes / 1000 ** power) / 10)} ${["", "k", "M", "G"][power]}bit/s`;
}

/** @param {import("./instance_dialog.js").Detail} instance */
export function graphsView(instance) {
  const period = Object.hasOwn(PERIODS_MS, asked("period")) ? asked("period") : "hour";
  const reading = read(query(`${pathOf(instance)}/metrics`, { period }), EVERY_MS);
  const since_ms = Date.now() - PERIODS_MS[period];
  /** @type {any[]} */ const steps = reading.value?.items.filter((/** @type {any} */ one) =>
    Date.parse(one.until) > since_ms
  );
  const share = (/** @type {number} */ ms) => `${number(Math.round(ms / instance.vcpus) / 10)} %`;
  const speed = (/** @type {number} */ bytes) => `${size(Math.round(bytes))}/s`;
  /** @param {string} title @param {string} name @param {(value: number) => string} words */
  const of = (title, name, words, top = 0) => graph(title, steps, { name, words, top, since_ms });
  return [
    h(
      "nav",
      { class: "switcher", "aria-label": "periods" },
      Object.keys(PERIODS_MS).map((one) =>
        h("a", { href: address({ period: one }), "aria-current": one === period && "true" }, `Last ${one}`)
      ),
    ),
    !steps
      ? missing(reading)
      : !steps.length
      ? quiet("Nothing is recorded yet. The first graphs appear about 10 minutes after the start.")
      : h(
        "div",
        { class: "graphs" },
        h("div", { class: "wide" }, of("CPU", "cpu_ms", share, 1_000 * instance.vcpus)),
        of("Network in", "received_bytes", bits),
        of("Network out", "sent_bytes", bits),
        of("Disk reads", "read_bytes", speed),
        of("Disk writes", "written_bytes", speed),
      ),
  ];
}

/** One bar for each step, as high as its rate while the guest ran. `top`: the least rate that fills the height.
 * @param {string} title @param {any[]} steps
 * @param {{name: string, words: (value: number) => string, top: number, since_ms: number}} options */
function graph(title, steps, { name, words, top, since_ms }) {
  const rates = steps.map((step) => step.running_ms ? 1_000 * step[name] / step.running_ms : 0);
  const most = Math.max(...rates), span_ms = Date.now() - since_ms;
  const across = (/** @type {string} */ at) => 100 * Math.max(0, Date.parse(at) - since_ms) / span_ms;
  const summary = `latest ${words(rates.at(-1) ?? 0)}, at most ${words(most)}`;
  return h(
    "figure",
    null,
    h("figcaption", { class: "apart" }, h("b", null, title), h("span", null, summary)),
    h(
      "div",
      { class: "rates", role: "img", "aria-label": `${title}: ${summary}` },
      steps.map(({ since, until }, index) => {
        const height = rates[index] ? `max(2px, ${100 * rates[index] / Math.max(most, top)}%)` : "0";
        const style = { left: `${across(since)}%`, width: `${across(until) - across(since)}%` };
        return h(
          "div",
          { style, title: `${clock(since)} to ${clock(until)}: ${words(rates[index])}` },
          h("span", { style: { height } }),
        );
      }),
    ),
    h("p", { class: "apart quiet axis-ends" }, h("span", null, clock(since_ms)), h("span", null, "now")),
  );
}
