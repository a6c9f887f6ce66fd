// @ts-check
/** What an instance has used in a month, day by day. Days are UTC, as they are billed. */
import { h } from "./dom.js";
import { urlParam, urlWith } from "./frame.js";
import { decimalFormat, graph } from "./graph.js";
import { quiet, readAllPages, withQuery } from "./lists.js";
import { whenLoaded } from "./parts.js";
import { calendarDay, monthAfter, monthName, number } from "./words.js";

const EVERY_MS = 30_000, HOUR_MS = 3_600_000, DAY_MS = 24 * HOUR_MS;

/** @param {number} count */
const hours = (count) =>
  count > 0 && count < 1 ? `${Math.round(60 * count)} min` : `${number(Math.round(10 * count) / 10)} h`;

/** Each with its field, and how many of that make one unit of the graph. */
const GRAPHS = [
  { title: "Running time", name: "running_ms", perUnit: HOUR_MS, format: hours, lowestTop: 24 },
  { title: "CPU time", name: "cpu_ms", perUnit: HOUR_MS, format: hours, lowestTop: 4 },
  { title: "Traffic in", name: "received_bytes", perUnit: 1, format: decimalFormat("B"), lowestTop: 1e9 },
  { title: "Traffic out", name: "sent_bytes", perUnit: 1, format: decimalFormat("B"), lowestTop: 1e9 },
];

/** The month that the URL names, or else this one. */
export const shownMonth = () => /^2\d{3}-(0[1-9]|1[0-2])$/.test(urlParam("month")) ? urlParam("month") : thisMonth();

const thisMonth = () => new Date().toISOString().slice(0, 7);

/** Links to the months around the one that is shown. @param {import("./instance_dialog.js").Detail} instance */
export function monthLinks({ created_at }) {
  const month = shownMonth();
  const step = (/** @type {string} */ name, /** @type {number} */ by) =>
    h("a", { class: "button", href: urlWith({ month: monthAfter(month, by) }) }, name);
  return [month > created_at.slice(0, 7) && step("Previous month", -1), month < thisMonth() && step("Next month", 1)];
}

/** @param {import("./instance_dialog.js").Detail} instance */
export function usageView(instance) {
  const month = shownMonth(), from = `${month}-01`, until = `${monthAfter(month, 1)}-01`;
  const reading = readAllPages(withQuery("/v1/usage", { instance_id: instance.instance_id, from, until }), EVERY_MS);
  const ticks = ["01", "08", "15", "22"].map((date) => `${month}-${date}`)
    .map((day) => ({ at: Date.parse(day) + DAY_MS / 2, text: calendarDay(day) }));
  const axis = { from: Date.parse(from), until: Date.parse(until), ticks };
  /** @param {any[]} rows a day has several if the instance has changed on it */
  function graphs(rows) {
    if (!rows.length) return quiet("No usage is recorded for this month. It is counted every 5 minutes.");
    const days = [...Map.groupBy(rows, (row) => row.day)].sort(([a], [b]) => a.localeCompare(b));
    return h(
      "div",
      { class: "graphs" },
      GRAPHS.map(({ title, name, perUnit, format, lowestTop }) => {
        const points = days.map(([day, parts]) => ({
          from: Date.parse(day),
          until: Date.parse(day) + DAY_MS,
          value: parts.reduce((sum, row) => sum + row[name], 0) / perUnit,
          when: () => `on ${calendarDay(day)}`,
        }));
        const values = points.map(({ value }) => value), total = values.reduce((sum, value) => sum + value, 0);
        const summary = `Total ${format(total)}, peak ${format(Math.max(...values))} a day`;
        return graph(title, points, { summary, format, lowestTop, axis, bars: true });
      }),
    );
  }
  return [
    h(
      "div",
      { class: "apart" },
      h("p", null, h("b", null, monthName(from)), h("span", { class: "quiet" }, ", by day (UTC)")),
      h("div", { class: "actions" }, monthLinks(instance)),
    ),
    whenLoaded(reading, graphs),
  ];
}
