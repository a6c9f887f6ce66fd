// @ts-check
/** What the checks of a host and of a machine have found. */
import { h } from "./dom.js";
import { table, withCode } from "./lists.js";
import { badge } from "./parts.js";
import { capitalized } from "./words.js";

/** @typedef {{name: string, outcome: string, message: string, subject?: string, runtime?: string}} Finding */

/** @type {Record<string, [import("./parts.js").Tone, string]>} */
const OUTCOMES = {
  ok: ["good", "Passed"],
  passed: ["good", "Passed"],
  failed: ["bad", "Failed"],
  warning: ["warn", "Warning"],
  incomplete: ["warn", "Incomplete"],
  cleared: ["warn", "Failure accepted"],
  skipped: ["plain", "Skipped"],
};

/** @param {string} outcome */
export const outcomeBadge = (outcome) =>
  Object.hasOwn(OUTCOMES, outcome) ? badge(...OUTCOMES[outcome]) : badge("plain", outcome);

export const failedBadge = () => badge("bad", "Check failed");

/** @param {Finding} finding */
const findingName = ({ name, subject, runtime }) => subject || runtime ? `${name}, ${subject || runtime}` : name;

/** @param {Finding[]} findings */
export const findingsTable = (findings) =>
  table(findings.map((finding, index) => ({ ...finding, index })), "index", {
    Test: findingName,
    Result: ({ outcome }) => outcomeBadge(outcome),
    Details: ({ message }) => h("span", { class: "anywhere" }, withCode(message ?? "")),
  });

/** A line for each failure, whose message has the fix. @param {Finding[]} findings */
export const failureLines = (findings) =>
  findings.filter(({ outcome }) => outcome === "failed")
    .map((finding) => h("p", null, `${capitalized(findingName(finding))}: `, withCode(finding.message ?? "")));
