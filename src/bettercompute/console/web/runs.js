// @ts-check
/** Rollouts and plain batches of commands in one shape, which the list and the page of a run show. */
import { h } from "./dom.js";
import { stateBadge } from "./lists.js";
import { badge } from "./parts.js";
import { nodesInBrief } from "./run_names.js";
import { counted, durationText, number } from "./words.js";

/** @typedef {{id: string, title: string, by: string, at: string, state: string, counts: Record<string, number>, why?: string, waits_for?: string, noun?: string, program?: string, first_nodes?: string[]}} Run */

export const OPEN_STATES = new Set(["running", "paused", "halted"]);
/** The states of a node in a run, in the order of the bar. @type {Record<string, string>} */
export const STATES = {
  succeeded: "succeeded",
  skipped: "skipped",
  running: "running",
  failed: "failed",
  cancelled: "cancelled",
  waiting: "waiting",
};
/** @type {Record<string, string>} */
const NODE_STATES_BY_COMMAND_STATE = {
  pending: "waiting",
  dispatched: "running",
  acked: "running",
  expired: "failed",
  rejected: "failed",
};

/** One of `STATES`. @param {string} state of a command */
export const nodeState = (state) => NODE_STATES_BY_COMMAND_STATE[state] ?? state;

/** `stateBadge` shows "running" in green, as for a VM. A running run has not succeeded yet. @param {string} state */
export const runBadge = (state) => state === "running" ? badge("busy", "Running") : stateBadge(state);

/** @param {any} rollout @returns {string} */
function rolloutTitle({ type, kind, sections, version, image, follows }) {
  if (type === "command") return kind;
  if (type === "upgrade") return `upgrade to ${version}`;
  if (type === "spec") {
    // `follows` is a selector whose future matches get the spec too. An empty one matches every node.
    const following = typeof follows === "string" ? ` following ${follows || "all nodes"}` : "";
    return `spec of ${sections.join(", ")}${following}`;
  }
  return `${type} ${image || "machines"}`;
}

/** @param {any} rollout @returns {Run} */
export function runOfRollout(rollout) {
  const { rollout_id, type, created_by, created_at, state, nodes, why, waits_for, program, first_nodes } = rollout;
  const noun = ["upgrade", "spec", "command"].includes(type) ? "node" : "machine";
  return {
    id: rollout_id,
    noun,
    title: rolloutTitle(rollout),
    by: created_by,
    at: created_at,
    state,
    counts: nodes,
    why,
    waits_for,
    program,
    first_nodes,
  };
}

/** @param {any} batch @returns {Run} */
export function runOfBatch(batch) {
  const counts = Object.fromEntries(Object.keys(STATES).map((state) => [state, 0]));
  for (const [state, count] of Object.entries(batch.counts)) counts[nodeState(state)] += count;
  const isOpen = counts.waiting || counts.running;
  const state = isOpen ? "running" : ["failed", "cancelled"].find((candidate) => counts[candidate]) ?? "succeeded";
  const { program, first_nodes } = batch;
  return {
    id: batch.batch_id,
    title: batch.purpose || batch.kind,
    by: batch.created_by,
    at: batch.created_at,
    state,
    counts,
    program,
    first_nodes: batch.purpose ? [] : first_nodes,
  };
}

/** @param {Run} run */
export const nodeCount = ({ counts }) => Object.keys(STATES).reduce((sum, state) => sum + (counts[state] ?? 0), 0);

/** "`uname -r` on node-[1-3]". @param {Run} run */
export const runTitle = (run) => [
  run.program ? h("code", null, run.program) : run.title,
  run.program && run.title === "script.root" && " as root",
  !!run.first_nodes?.length && ` on ${nodesInBrief(run.first_nodes, nodeCount(run), run.noun)}`,
];

/** @param {Run} run */
export const countsText = ({ counts }) =>
  Object.entries(STATES).filter(([state]) => counts[state]).map(([state, words]) => `${number(counts[state])} ${words}`)
    .join(" · ");

/** @param {any} limits of a rollout */
export function paceText({ max_concurrency, max_failures, canaries, soak_ms, pause_ms, watch_ms }) {
  const soak = soak_ms ? `, then wait ${durationText(soak_ms)}` : "";
  return [
    `${number(max_concurrency)} at once`,
    max_failures ? `halts after more than ${counted(max_failures, "failure")}` : "halts at the first failure",
    canaries && `${number(canaries)} ${canaries === 1 ? "canary" : "canaries"} first${soak}`,
    pause_ms && `${durationText(pause_ms)} between nodes`,
    watch_ms && `each node is watched for ${durationText(watch_ms)}`,
  ].filter(Boolean).join(" · ");
}

/** @param {Run} run */
export const progressBar = ({ counts }) =>
  h(
    "div",
    { class: "bar" },
    Object.keys(STATES).map((state) =>
      counts[state] > 0 && h("span", { class: state, style: { flexGrow: counts[state] } })
    ),
  );
