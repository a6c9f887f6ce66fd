// @ts-check
/** What an instance has used in a month, day by day. Days are UTC, as they are billed. */
import { read } from "./api.js";
import { h } from "./dom.js";
import { address, asked } from "./frame.js";
import { missing, query, quiet } from "./lists.js";
import { monthName, number, size } from "./words.js";

const EVERY_MS = 30_000, HOUR_MS = 3_600_000;

/** @param {number} ms */
const hours = (ms) =>
  ms < HOUR_MS ? `${Math.round(ms / 60_000)} min` : `${number(Math.round(10 * ms / HOUR_MS) / 10)} h`;

/** @type {[string, string, (value: number) => string][]} */
const GRAPHS = [
  ["Running", "running_ms", hours],
  ["CPU time", "cpu_ms", hours],
  ["Received", "received_bytes", size],
  ["Sent", "sent_bytes", size],
];

/** @param {import("./instance_dialog.js").Detail} instance */
export function usageView({ instance_id, created_at }) {
  const now = new Date().toISOString().slice(0, 7);
  const month = /^2\d{3}-(0[1-9]|1[0-2])$/.test(asked("month")) ? asked("month") : now;
  const [year, ordinal] = month.split("-").map(Number);
  const day = (/** @type {number} */ months, /** @type {number} */ date) =>
    new Date(Date.UTC(year, ordinal - 1 + months, date)).toISOString().slice(0, 10);
  const days = Array.from({ length: Number(day(1, 0).slice(8)) }, (_, index) => day(0, index + 1));
  const reading = read(query("/v1/usage", { instance_id, from: days[0], until: day(1, 1) }), EVERY_MS);
  const step = (/** @type {string} */ name, /** @type {number} */ months) =>
    h("a", { class: "link", href: address({ month: day(months, 1).slice(0, 7) }) }, name);
  const rows = Map.groupBy(/** @type {any[]} */ (reading.value?.items ?? []), (row) => row.day);
  return [
    h(
      "div",
      { class: "apart" },
      h("p", null, h("b", null, monthName(days[0])), h("span", { class: "quiet" }, ", by days in UTC")),
      h(
        "p",
        { class: "pages" },
        month > created_at.slice(0, 7) && step("Earlier", -1),
        month < now && step("Later", 1),
      ),
    ),
    !reading.value
      ? missing(reading)
      : !days.some((one) => rows.has(one))
      ? quiet("No usage is recorded for this month. It is counted every 5 minutes.")
      : h(
        "div",
        { class: "graphs" },
        GRAPHS.map(([title, name, words]) =>
          graph(title, days, days.map((one) => (rows.get(one) ?? []).reduce((sum, row) => sum + row[name], 0)), words)
        ),
      ),
  ];
}

/** @param {string} title @param {string[]} days @param {number[]} values @param {(value: number) => string} words */
function graph(title, days, values, words) {
  const most = Math.max(...values), sum = values.reduce((sum, value) => sum + value, 0);
  return h(
    "figure",
    null,
    h(
      "figcaption",
      { class: "apart" },
      h("span", null, `${title} `, h("b", null, words(sum))),
      h("span", { class: "quiet" }, `at most ${words(most)} a day`),
    ),
    h(
      "div",
      { class: "days" },
      values.map((value, index) => {
        const text = `${days[index]}: ${words(value)}`;
        const height = value ? `max(2px, ${100 * value / most}%)` : "0";
        const date = index % 7 === 0 && index + 1;
        return h(
          "div",
          { role: "img", title: text, "aria-label": text, "data-date": date },
          h("span", { style: { height } }),
        );
      }),
    ),
  );
}
