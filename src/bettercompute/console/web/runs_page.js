// @ts-check
/** Runs: open rollouts first, then the newest. */
import { read } from "./api.js";
import { h } from "./dom.js";
import { asked, frame } from "./frame.js";
import { mark, missing, pageLinks, query, quiet, stateBadge, table, time, top } from "./lists.js";
import { bar, ofBatch, ofRollout, OPEN, tally, what } from "./runs.js";
import { are } from "./words.js";

/** @typedef {import("./runs.js").Run} Run */

// The largest page of `/v1/batches`.
const ROWS = 50;
/** What stands in the place of "running", by what a rollout waits for. @type {Record<string, string>} */
const HELD = {
  approval: "waits for approval",
  "not-before": "scheduled",
  "dispatch-paused": "dispatch is paused",
  recovery: "waits for recovery",
  matches: "following",
};

export function runsPage() {
  const after = asked("after"), page = { after, limit: String(ROWS) };
  const rollouts = read(query("/v1/rollouts", page));
  // A follower stays open for longer than it stays among the newest runs.
  const followers = after ? [] : read(query("/v1/rollouts", { following: "true" })).value?.items ?? [];
  // Batches are closed to a token with a label scope.
  const batches = frame.me?.labels ? null : read(query("/v1/batches", { ...page, steps: "false" }));
  for (const reading of [rollouts, batches]) if (reading && !reading.value) return [top("Runs"), missing(reading)];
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
    top(after ? "Earlier runs" : open.length ? `${are(open.length, "run")} open` : "Nothing is running"),
    runs.length
      ? table(runs, "id", {
        run: (run) => h("a", { class: "link wraps", href: `/console/runs/${run.id}` }, what(run)),
        state: ({ state, waits_for = "" }) =>
          state === "running" && waits_for in HELD ? [mark("paused"), HELD[waits_for]] : stateBadge(state),
        progress: bar,
        nodes: tally,
        by: ({ by }) => by,
        begun: ({ at }) => time(at),
        why: ({ why }) => why,
      })
      : quiet("Select nodes in the ", h("a", { class: "link", href: "/console/nodes" }, "fleet"), " and press Run…"),
    pageLinks(next),
  ];
}
