// @ts-check
/** What an instance has used in a month, day by day. Days are UTC, as they are billed. */
import { h } from "./dom.js";
import { address, asked } from "./frame.js";
import { decimal, graph } from "./graph.js";
import { query, quiet, readAll } from "./lists.js";
import { loaded } from "./parts.js";
import { calendarDay, monthAfter, monthName, number } from "./words.js";

const EVERY_MS = 30_000, HOUR_MS = 3_600_000, DAY_MS = 24 * HOUR_MS;

/** @param {number} count */
const hours = (count) =>
  count > 0 && count < 1 ? `${Math.round(60 * count)} min` : `${number(Math.round(10 * count) / 10)} h`;

/** Each with its field, and how many of that make one unit of the graph. */
const GRAPHS = [
  { title: "Running time", name: "running_ms", each: HOUR_MS, words: hours, least: 24 },
  { title: "CPU time", name: "cpu_ms", each: HOUR_MS, words: hours, least: 4 },
  { title: "Traffic in", name: "received_bytes", each: 1, words: decimal("B"), least: 1e9 },
  { title: "Traffic out", name: "sent_bytes", each: 1, words: decimal("B"), least: 1e9 },
];

/** The month that the address names, or else this one. */
export const askedMonth = () => /^2\d{3}-(0[1-9]|1[0-2])$/.test(asked("month")) ? asked("month") : thisMonth();

const thisMonth = () => new Date().toISOString().slice(0, 7);

/** Links to the months around the one that is shown. @param {import("./instance_dialog.js").Detail} instance */
export function monthLinks({ created_at }) {
  const month = askedMonth();
  const step = (/** @type {string} */ name, /** @type {number} */ by) =>
    h("a", { class: "button", href: address({ month: monthAfter(month, by) }) }, name);
  return [month > created_at.slice(0, 7) && step("Previous month", -1), month < thisMonth() && step("Next month", 1)];
}

/** @param {import("./instance_dialog.js").Detail} instance */
export function usageView(instance) {
  const month = askedMonth(), from = `${month}-01`, until = `${monthAfter(month, 1)}-01`;
  const reading = readAll(query("/v1/usage", { instance_id: instance.instance_id, from, until }), EVERY_MS);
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
      GRAPHS.map(({ title, name, each, words, least }) => {
        const points = days.map(([day, parts]) => ({
          from: Date.parse(day),
          until: Date.parse(day) + DAY_MS,
          value: parts.reduce((sum, row) => sum + row[name], 0) / each,
          when: () => `on ${calendarDay(day)}`,
        }));
        const values = points.map(({ value }) => value), total = values.reduce((sum, value) => sum + value, 0);
        const summary = `Total ${words(total)}, peak ${words(Math.max(...values))} a day`;
        return graph(title, points, { summary, words, least, axis, bars: true });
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
    loaded(reading, graphs),
  ];
}
