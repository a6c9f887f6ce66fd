// @ts-check
/** A server's state in a customer's words. It is green only if the server works and can be reached. */
import { h } from "../dom.js";
import { isGone, isMigrating } from "../instance_dialog.js";
import { badge } from "../parts.js";

/** @typedef {import("../instance_dialog.js").Detail} Server */
/** @typedef {[import("../parts.js").Tone, string]} State */

/** @type {Record<string, State>} */
const STATES = {
  importing: ["busy", "Importing"],
  starting: ["busy", "Starting"],
  running: ["good", "Running"],
  stopping: ["busy", "Shutting down"],
  stopped: ["plain", "Off"],
  off: ["plain", "Off"],
  failed: ["bad", "Failed"],
  lost: ["bad", "Lost"],
  deleting: ["busy", "Deleting"],
  deleted: ["plain", "Deleted"],
};

/** The reasons with which a guest does not work, whatever its state. @type {Record<string, State>} */
const HALTS = {
  "disk-full": ["warn", "Paused"],
  "disk-full-pending": ["warn", "Paused"],
  "snapshot-pause": ["warn", "Paused"],
  "guest-frozen": ["bad", "Frozen"],
  "pool-unreachable": ["bad", "Storage offline"],
};

/** @param {Server} server @returns {State} */
function mainState(server) {
  const { state, reason } = server;
  if (!isGone(server) && state !== "lost") {
    if (server.suspended) return ["warn", "Suspended"];
    if (server.host_away_since) return ["warn", "Host offline"];
    if (isMigrating(server)) return ["busy", "Migrating"];
    if (["running", "failed"].includes(state) && HALTS[reason]) return HALTS[reason];
    if (state !== "failed" && server.rebuilding) {
      return ["busy", server.image === server.system_image ? "Reinstalling" : "Restoring"];
    }
    if (state === "running" && server.rescue_image) return ["warn", "Rescue mode"];
  }
  return STATES[state] ?? ["plain", state];
}

/** @type {State} */
export const NULL_ROUTED = ["bad", "Null-routed"];

/** Its state, and what else keeps it from being as it was ordered. @param {Server} server @returns {State[]} */
export function statesOf(server) {
  const main = mainState(server), { blocks, pending_change } = server;
  if (isGone(server)) return [main];
  const isGreen = main[0] === "good";
  const states = !blocks.length ? [main] : isGreen ? [NULL_ROUTED] : [main, NULL_ROUTED];
  if (pending_change) {
    states.push(pending_change.state === "blocked" ? ["warn", "Change delayed"] : ["busy", "Change pending"]);
  }
  return states;
}

/** @param {State[]} states */
const badges = (states) => h("span", { class: "badges" }, states.map((state) => badge(...state)));

/** @param {Server} server */
export const stateBadges = (server) => badges(statesOf(server));

/** For lists that are about something else: nothing while the server simply runs. @param {Server} server */
export const unusualBadges = (server) => badges(statesOf(server).filter(([tone]) => tone !== "good"));
