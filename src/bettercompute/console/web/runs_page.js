// @ts-check
/** Runs: open rollouts first, then the newest. */
import { read } from "./api.js";
import { h } from "./dom.js";
import { frame, urlParam } from "./frame.js";
import { loadingOrError, pageLinks, table, time, withQuery } from "./lists.js";
import { badge, emptyState, pageHead, panel } from "./parts.js";
import { countsText, OPEN_STATES, progressBar, runBadge, runOfBatch, runOfRollout, runTitle } from "./runs.js";
import { countWithVerb } from "./words.js";

/** @typedef {import("./runs.js").Run} Run */

// The largest page of `/v1/batches`.
const ROWS = 50;
/** What stands in the place of "running", by what a rollout waits for. @type {Record<string, string>} */
const WAITING_TEXTS = {
  approval: "Awaiting approval",
  "not-before": "Scheduled",
  "dispatch-paused": "Dispatch paused",
  recovery: "Awaiting recovery",
  matches: "Following",
};

export function runsPage() {
  const after = urlParam("after"), page = { after, limit: String(ROWS) };
  const rollouts = read(withQuery("/v1/rollouts", page));
  // A rollout that follows a selector stays open, also when it is no longer among the newest runs.
  const followers = after ? [] : read(withQuery("/v1/rollouts", { following: "true" })).value?.items ?? [];
  // Batches are closed to a token with a label scope.
  const batches = frame.me?.labels ? null : read(withQuery("/v1/batches", { ...page, steps: "false" }));
  for (const reading of [rollouts, batches]) {
    if (reading && !reading.value) return [pageHead("Runs"), loadingOrError(reading)];
  }
  /** @type {Run[]} */ const both = [
    ...(batches?.value.items ?? []).map(runOfBatch),
    ...[...followers, ...rollouts.value.items].map(runOfRollout),
  ];
  // Ids sort by time. The page ends at the newer of the two cursors, because one list is incomplete beyond it.
  const next = [rollouts.value.next ?? "", batches?.value.next ?? ""].sort()[1];
  // A rollout replaces the batch of the same id.
  const all = [...new Map(both.map((run) => [run.id, run])).values()].sort((a, b) => a.id < b.id ? 1 : -1);
  const open = all.filter(({ state }) => OPEN_STATES.has(state));
  const runs = [...open, ...all.filter(({ id, state }) => !OPEN_STATES.has(state) && id >= next)];
  return [
    pageHead("Runs", {
      lead: after ? "Earlier runs" : open.length ? `${countWithVerb(open.length, "run")} open` : "Nothing is running",
    }),
    panel("", {}, runs.length ? runsTable(runs) : noRuns(), pageLinks(next)),
  ];
}

/** @param {Run[]} runs */
const runsTable = (runs) =>
  table(runs, "id", {
    Run: (run) => h("a", { class: "link wraps", href: `/console/runs/${run.id}` }, runTitle(run)),
    Status: ({ state, waits_for = "" }) =>
      state === "running" && waits_for in WAITING_TEXTS ? badge("warn", WAITING_TEXTS[waits_for]) : runBadge(state),
    Progress: (run) => h("div", null, countsText(run), progressBar(run)),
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
