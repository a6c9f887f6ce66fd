// @ts-check
/** An instance's traffic allowance: how much of it is used, when it resets, and a reset before that day. */
import { callApi, read } from "./api.js";
import { field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { instancePath, wording } from "./instance_dialog.js";
import { withQuery } from "./lists.js";
import { calendarDay, traffic } from "./words.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */

const EVERY_MS = 30_000;

/** @param {Detail} instance */
export const readTraffic = (instance) => read(`${instancePath(instance)}/traffic`, EVERY_MS);

/** Nothing for an instance without an allowance. @param {Detail} instance */
export function trafficFact(instance) {
  const found = readTraffic(instance).value;
  if (!found || found.allowance_bytes === null) return null;
  const notes = [
    found.shared && "in its customer's pool",
    found.overage_bytes > 0 && `${traffic(found.overage_bytes)} billed`,
    `resets on ${calendarDay(found.resets_on)}`,
  ];
  return [
    `${traffic(found.sent_bytes)} of ${traffic(found.allowance_bytes)}`,
    h("span", { class: "quiet" }, ` ${notes.filter(Boolean).join(", ")}`),
  ];
}

/** @param {Detail} instance */
export function resetTrafficDialog(instance) {
  const values = { why: "" };
  formDialog(`Reset the traffic of ${wording.nameOf(instance)}`, {
    button: "Reset",
    content: () => [
      h(
        "p",
        null,
        "Its included traffic starts from zero, and a speed limit ends within a minute. Billed overage stays.",
      ),
      field("Reason", values, "why", { placeholder: "For the audit log; the customer does not see it" }),
    ],
    submit: (key) =>
      callApi(withQuery(`${instancePath(instance)}/traffic/reset`, { why: values.why.trim() }), {
        method: "POST",
        body: {},
        key,
      }),
  });
}
