// @ts-check
/** Runs: open rollouts first, then the newest. */
import { read } from "./api.js";
import { h } from "./dom.js";
import { asked, frame } from "./frame.js";
import { missing, pageLinks, query, table, time } from "./lists.js";
import { badge, emptyState, pageHead, panel } from "./parts.js";
import { bar, ofBatch, ofRollout, OPEN, runBadge, tally, what } from "./runs.js";
import { are } from "./words.js";

/** @typedef {import("./runs.js").Run} Run */

// The largest page of `/v1/batches`.
const ROWS = 50;
/** What stands in the place of "running", by what a rollout waits for. @type {Record<string, string>} */
const HELD = {
  approval: "Awaiting approval",
  "not-before": "Scheduled",
  "dispatch-paused": "Dispatch paused",
  recovery: "Awaiting recovery",
  matches: "Following",
};

export function runsPage() {
  const after = asked("after"), page = { after, limit: String(ROWS) };
  const rollouts = read(query("/v1/rollouts", page));
  // A follower stays open for longer than it stays among the newest runs.
  const followers = after ? [] : read(query("/v1/rollouts", { following: "true" })).value?.items ?? [];
  // Batches are closed to a token with a label scope.
  const batches = frame.me?.labels ? null : read(query("/v1/batches", { ...page, steps: "false" }));
  for (const reading of [rollouts, batches]) if (reading && !reading.value) return [pageHead("Runs"), missing(reading)];
  /** @type {Run[]} */ const both = [
    ...(batches?.value.items ?? []).map(ofBatch),
    ...[...followers, ...rollouts.value.items].map(ofRollout),
  ];
  // Ids sort by time, and a rollout replaces the batch of its id. The page ends where the first of the two lists does.
  const next = [rollouts.value.next ?? "", batches?.value.next ?? ""].sort()[1];
  const all = [...new Map(both.map((run) => [run.id, run])).values()].sort((a, b) => a.id < b.id ? 1 : -1);
  const open = all.filter(({ state }) => OPEN.has(state));
  const runs = [...open, ...all.filter(({ id, state }) => !OPEN.has(state) && id >= next)];
  return [
    pageHead("Runs", {
      lead: after ? "Earlier runs" : open.length ? `${are(open.length, "run")} open` : "Nothing is running",
    }),
    panel("", {}, runs.length ? runsTable(runs) : noRuns(), pageLinks(next)),
  ];
}

/** @param {Run[]} runs */
const runsTable = (runs) =>
  table(runs, "id", {
    Run: (run) => h("a", { class: "link wraps", href: `/console/runs/${run.id}` }, what(run)),
    Status: ({ state, waits_for = "" }) =>
      state === "running" && waits_for in HELD ? badge("warn", HELD[waits_for]) : runBadge(state),
    Progress: (run) => h("div", null, tally(run), bar(run)),
    "Started by": ({ by }) => by,
    Started: ({ at }) => time(at),
    Reason: ({ why }) => why,
  });

const noRuns = () =>
  emptyState(
    "run",
    "No runs yet",
    "A run is a script, a reboot or an upgrade on many nodes. Select nodes in the fleet, and press Run…",
    h("a", { class: "button main", href: "/console/nodes" }, "Open the fleet"),
  );
