// @ts-check
/** An instance's status for the staff. It is green only if nothing keeps its customer from using what it has bought. */
import { h } from "./dom.js";
import { isGone, isMigrating } from "./instance_dialog.js";
import { offlineSince } from "./instances.js";
import { toneOf } from "./lists.js";
import { badge } from "./parts.js";
import { capitalized } from "./words.js";

/** A row of the table (instances.js), or an instance as the API answers it. @typedef {Record<string, any>} AnyInstance */
/** `name` is what `status=` finds. @typedef {{name: string, tone: import("./parts.js").Tone, text: string}} Status */

/** What a state leaves out, the worst first. @type {(Status & {applies: (one: AnyInstance) => unknown})[]} */
export const CONDITIONS = [
  {
    name: "host-offline",
    tone: "bad",
    text: "Host offline",
    applies: (vm) => vm.state !== "lost" && ("host_away_since" in vm ? vm.host_away_since : offlineSince(vm.node_id)),
  },
  { name: "frozen", tone: "bad", text: "Frozen", applies: (vm) => vm.reason === "guest-frozen" },
  { name: "null-routed", tone: "bad", text: "Null-routed", applies: (vm) => vm.blocks.length },
  {
    name: "change-blocked",
    tone: "bad",
    text: "Change blocked",
    applies: (vm) => vm.pending_change?.state === "blocked",
  },
  { name: "suspended", tone: "warn", text: "Suspended", applies: (vm) => vm.suspended },
  {
    name: "freeze-failed",
    tone: "warn",
    text: "Freeze failed",
    applies: (vm) => vm.freeze_failed && vm.reason !== "guest-frozen",
  },
  {
    name: "change-pending",
    tone: "busy",
    text: "Change pending",
    applies: (vm) => vm.pending_change?.state === "waiting",
  },
];

/** The conditions that an instance is in. @param {AnyInstance} vm @returns {Status[]} */
export const conditionsOf = (vm) => isGone(vm) ? [] : CONDITIONS.filter(({ applies }) => applies(vm));

/** @param {AnyInstance} vm @returns {Status} */
function stateOf(vm) {
  const { state: name, reason } = vm;
  if (name !== "running") return { name, tone: toneOf(name), text: capitalized(name) };
  if (isMigrating(vm)) return { name, tone: "busy", text: "Migrating" };
  if (vm.rescue_image) return { name, tone: "warn", text: "Rescue mode" };
  return { name, tone: reason ? "warn" : "good", text: "Running" };
}

/** Its state and its conditions. A condition replaces a plain "Running". @param {AnyInstance} vm @returns {Status[]} */
export function statusesOf(vm) {
  const state = stateOf(vm), conditions = conditionsOf(vm);
  return conditions.length && state.text === "Running" ? conditions : [state, ...conditions];
}

/** @param {AnyInstance} instance */
export const statusBadge = (instance) =>
  h(
    "span",
    { class: "statuses" },
    statusesOf(instance).map(({ tone, text }, at) => [at > 0 && " ", badge(tone, text)]),
  );
