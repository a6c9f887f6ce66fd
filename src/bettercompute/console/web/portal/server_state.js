// @ts-check
/** A server's state in a customer's word. */
import { isMoving } from "../instance_dialog.js";

/** @typedef {import("../parts.js").Tone} Tone */

/** @type {Record<string, [Tone, string]>} */
const STATES = {
  importing: ["busy", "Arriving"],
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

/** @param {import("../instance_dialog.js").Detail} server @returns {{tone: Tone, text: string}} */
export function stateOf(server) {
  const { state, reason } = server;
  if (!["deleting", "deleted", "lost"].includes(state)) {
    if (server.suspended) return { tone: "warn", text: "Suspended" };
    if (server.host_away_since) return { tone: "warn", text: "No contact" };
    if (isMoving(server)) return { tone: "busy", text: "Migrating" };
    if (state === "failed" && ["disk-full", "disk-full-pending"].includes(reason)) {
      return { tone: "warn", text: "Paused" };
    }
    if (state !== "failed" && server.rebuilding) {
      return { tone: "busy", text: server.image === server.system_image ? "Reinstalling" : "Restoring" };
    }
    if (state === "running" && server.rescue_image) return { tone: "warn", text: "Rescue mode" };
  }
  const [tone, text] = STATES[state] ?? ["plain", state];
  return { tone, text };
}
