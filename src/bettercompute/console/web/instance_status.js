// @ts-check
/** An instance's status for the staff. It is green only if nothing keeps its customer from using what it has bought. */
import { h } from "./dom.js";
import { isGone, isMoving } from "./instance_dialog.js";
import { awaySince } from "./instances.js";
import { toneOf } from "./lists.js";
import { badge } from "./parts.js";
import { capitalized } from "./words.js";

/** A row of the table (instances.js), or an instance as the API answers it. @typedef {Record<string, any>} Shown */
/** `name` is what `status=` finds. @typedef {{name: string, tone: import("./parts.js").Tone, text: string}} Status */

/** What a state leaves out, the worst first. @type {(Status & {applies: (one: Shown) => unknown})[]} */
export const CONDITIONS = [
  {
    name: "host-offline",
    tone: "bad",
    text: "Host offline",
    applies: (one) => one.state !== "lost" && ("host_away_since" in one ? one.host_away_since : awaySince(one.node_id)),
  },
  { name: "frozen", tone: "bad", text: "Frozen", applies: (one) => one.reason === "guest-frozen" },
  { name: "null-routed", tone: "bad", text: "Null-routed", applies: (one) => one.blocks.length },
  {
    name: "change-blocked",
    tone: "bad",
    text: "Change blocked",
    applies: (one) => one.pending_change?.state === "blocked",
  },
  { name: "suspended", tone: "warn", text: "Suspended", applies: (one) => one.suspended },
  {
    name: "freeze-failed",
    tone: "warn",
    text: "Freeze failed",
    applies: (one) => one.freeze_failed && one.reason !== "guest-frozen",
  },
  {
    name: "change-pending",
    tone: "busy",
    text: "Change pending",
    applies: (one) => one.pending_change?.state === "waiting",
  },
];

/** The conditions that an instance is in. @param {Shown} one @returns {Status[]} */
export const conditionsOf = (one) => isGone(one) ? [] : CONDITIONS.filter(({ applies }) => applies(one));

/** @param {Shown} one @returns {Status} */
function stateOf(one) {
  const { state: name, reason } = one;
  if (name !== "running") return { name, tone: toneOf(name), text: capitalized(name) };
  if (isMoving(one)) return { name, tone: "busy", text: "Migrating" };
  if (one.rescue_image) return { name, tone: "warn", text: "Rescue mode" };
  return { name, tone: reason ? "warn" : "good", text: "Running" };
}

/** Its state and its conditions. A condition replaces a plain "Running". @param {Shown} one @returns {Status[]} */
export function statusesOf(one) {
  const state = stateOf(one), conditions = conditionsOf(one);
  return conditions.length && state.text === "Running" ? conditions : [state, ...conditions];
}

/** @param {Shown} instance */
export const statusBadge = (instance) =>
  h(
    "span",
    { class: "statuses" },
    statusesOf(instance).map(({ tone, text }, at) => [at > 0 && " ", badge(tone, text)]),
  );
