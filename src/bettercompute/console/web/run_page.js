// @ts-check
/** One run: how far it is, what it waits for, which nodes failed and why, and what they wrote. */
import { ask, read } from "./api.js";
import { commandLog, firstCommand, payloadView, scriptOutput } from "./commands.js";
import { attempt, checkbox, field, fields, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { act } from "./frame.js";
import {
  facts,
  mark,
  missing,
  nodeLinks,
  pages,
  pre,
  query,
  quiet,
  section,
  table,
  time,
  top,
  withCode,
} from "./lists.js";
import { ACTIONS, machineLink, machines } from "./machines.js";
import { rackFill } from "./rack_fill.js";
import { runDialog } from "./run_dialog.js";
import { paceOf } from "./run_request.js";
import { bar, nodeState, ofBatch, ofRollout, OPEN, pace, STATES, tally } from "./runs.js";
import { clock, counted, listed, number } from "./words.js";

/** @typedef {import("./runs.js").Run} Run */
/** @typedef {{node_id: string, state: string, reason: string, message: string}} RunNode */

const EVERY_MS = 2_000, NODES_READ = "500", REASONS_MAX = 10;
const BY_URGENCY = ["failed", "running", "waiting", "cancelled", "skipped", "succeeded"];

/** @param {string} id */
export function runPage(id) {
  const reading = read(`/v1/rollouts/${id}`, EVERY_MS);
  if (reading.value) return rolloutView(reading.value);
  return reading.failure?.status === 404 ? batchView(id) : [top("Run"), missing(reading)];
}

/** @param {any} rollout */
function rolloutView(rollout) {
  const run = ofRollout(rollout), path = `/v1/rollouts/${run.id}`, isOpen = OPEN.has(run.state);
  /** @type {RunNode[]} */
  const nodes = BY_URGENCY.filter((state) => run.counts[state]).flatMap((state) =>
    read(query(`${path}/nodes`, { state, limit: NODES_READ }), EVERY_MS).value?.items ?? []
  );
  const command = rollout.type === "command" && firstCommand(run.id), right = rightFor(rollout.kind);
  const isOfMachines = Object.hasOwn(ACTIONS, rollout.type);
  const pause = () => attempt(() => ask(`${path}/pause`, { method: "POST" }));
  return [
    top(
      headline(run, run.state === "running" ? run.at : rollout.ended_at ?? rollout.changed_at),
      run.state === "running"
        ? act("Pause", { needs: "operator" }, pause)
        : (isOpen || run.state === "failed" && !command) && act("Resume…", right, () => resumeDialog(rollout)),
      isOpen && cancelButton(path, "No more nodes start, and it cannot be resumed. Running commands continue."),
      againButton(run, command, () => failedNodes(path)),
    ),
    progress(run, run.state === "running" ? ["next step: ", nextStep(rollout, nodes)] : withCode(rollout.message)),
    isOfMachines && racks(rollout.type, nodes),
    facts({
      pace: run.counts.total > 1 && pace(rollout),
      window: rollout.window,
      "offline after the change": rollout.offline_after_change?.length > 0 && nodeLinks(rollout.offline_after_change),
      "next step keeps failing": rollout.step_error,
      why: rollout.why,
      "away nodes": isOpen && !rollout.approvals_required && run.counts.away &&
        ["are waited for until ", time(rollout.not_after)],
      id: h("code", null, run.id),
    }),
    payloadView(command),
    reasons(run, nodes, isOfMachines ? machineLink : undefined),
    rollout.type !== "spec" && !isOfMachines && results(run),
  ];
}

/** @param {string} type @param {any[]} nodes */
function racks(type, nodes) {
  machines.watch();
  return rackFill(nodes.map((one) => {
    const workflow = machines.items.get(one.node_id)?.workflow;
    return {
      ...one,
      type,
      name: one.node_id,
      step_started_at: workflow?.step === one.step ? workflow?.step_started_at : null,
    };
  }));
}

/** A run that asked all its nodes at once. @param {string} id */
function batchView(id) {
  const reading = read(`/v1/batches/${id}`), command = reading.value && firstCommand(reading.value.batch_id);
  if (!command) return [top("Run"), missing(reading)];
  /** @type {RunNode[]} */ const items = reading.value.items;
  const nodes = items.map((one) => ({ ...one, state: nodeState(one.state) })),
    states = Map.groupBy(nodes, ({ state }) => state);
  const run = ofBatch({
    ...command,
    counts: Object.fromEntries([...states].map(([state, { length }]) => [state, length])),
  });
  return [
    top(
      headline(run, null),
      OPEN.has(run.state) &&
        cancelButton(`/v1/batches/${run.id}`, "Waiting commands end, and running ones are asked to stop."),
      againButton(run, command, () => states.get("failed") ?? []),
    ),
    progress(run, ""),
    facts({ begun: time(run.at), id: h("code", null, run.id) }),
    payloadView(command),
    reasons(run, nodes),
    results(run),
  ];
}

/** @param {Run} run @param {string | null} moment */
const headline = ({ title, by, state }, moment) => [
  mark(state),
  h("b", null, title),
  ` by ${by}, ${state}`,
  moment && ` ${OPEN.has(state) ? "since" : "at"} ${clock(moment)}`,
];

/** @param {Run} run @param {any} note */
const progress = (run, note) =>
  h("div", { class: "part" }, bar(run), h("div", { class: "apart" }, h("b", null, tally(run)), quiet(note)));

/** @param {any} rollout @param {RunNode[]} nodes */
function nextStep({ waits_for, waits_until, approvals_required }, nodes) {
  const running = nodes.filter(({ state }) => state === "running").map(({ node_id }) => node_id);
  if (approvals_required) {
    return h(
      "a",
      { class: "link", href: "/console/approvals" },
      `${counted(approvals_required, "approver")} must agree`,
    );
  }
  if (["not-before", "window", "soak", "pause"].includes(waits_for) && waits_until) return ["at ", time(waits_until)];
  if (waits_for === "changed-nodes") return "when the nodes that disconnected after their change are back";
  if (waits_for === "canaries") return "when the canaries have succeeded";
  if (running.length) return `when ${running.length > 1 ? "one of " : ""}${listed(running, 2)} has ended`;
  return waits_for === "nodes" ? "when a waiting node can be asked" : "in a moment";
}

/** @param {RunNode} node */
function why({ state, reason, message }) {
  // The message has the length of each absence, which would make a group of every node.
  if (state === "waiting" && reason === "away") return "away: its turn comes when it connects";
  return [reason, message].filter((part) => part && part !== state).join(": ");
}

/** The nodes, grouped by state and reason. @param {Run} run @param {RunNode[]} nodes
 * @param {typeof machineLink} [link] */
function reasons({ counts }, nodes, link) {
  const rows = BY_URGENCY.flatMap((state) => {
    const groups = [...Map.groupBy(nodes.filter((node) => node.state === state), why)]
      .map(([reason, group]) => ({
        key: state + reason,
        state,
        reason,
        count: group.length,
        ids: group.map(({ node_id }) => node_id),
      }))
      .sort((a, b) => b.count - a.count).slice(0, REASONS_MAX);
    const count = groups.reduce((left, group) => left - group.count, counts[state]);
    return count > 0 && groups.length
      ? [...groups, { key: `more ${state}`, state, reason: "more, not listed", count, ids: [] }]
      : groups;
  });
  return table(rows, "key", {
    state: ({ state }) => h("span", { class: "state" }, mark(state), STATES[state]),
    count: ({ count }) => number(count),
    reason: ({ reason }) => h("div", { class: "outcome" }, reason),
    nodes: ({ ids }) => nodeLinks(ids, link),
  });
}

/** Equal outputs of a page's scripts are shown once. @param {Run} run */
const results = ({ id }) =>
  section(
    "Results",
    pages(`/v1/commands?batch_id=${id}`, "No node has started yet.", (commands) => [
      h(
        "div",
        { class: "part" },
        [...Map.groupBy(commands, scriptOutput)].filter(([text]) => text).map(([text, same]) =>
          h("div", { key: text }, nodeLinks(same.map(({ node_id }) => node_id).sort()), pre(text))
        ),
      ),
      commandLog(commands, ({ node_id }) => node_id),
    ]),
  );

/** @param {string} kind */
function rightFor(kind) {
  /** @type {import("./run_request.js").Kind[]} */ const kinds = read("/v1/kinds", 60_000).value ?? [];
  return { needs: "operator", login: kinds.find((one) => one.kind === kind)?.login };
}

/** @param {string} path @param {string} effect */
const cancelButton = (path, effect) =>
  act("Cancel…", { needs: "operator" }, () =>
    formDialog("Cancel this run", {
      button: "Cancel the run",
      content: () => h("p", null, effect),
      submit: () => ask(`${path}/cancel`, { method: "POST", body: {} }),
    }));

/** @param {Run} run @param {any} command @param {() => RunNode[] | Promise<RunNode[]>} failed */
const againButton = ({ counts }, command, failed) =>
  counts.failed > 0 && command &&
  act("Run on those that failed…", rightFor(command.kind), () =>
    attempt(async () =>
      runDialog(
        (await failed()).map(({ node_id }) => node_id),
        command,
      )
    ));

/** @param {string} path of the rollout */
async function failedNodes(path) {
  const nodes = [];
  let after = "";
  do {
    const page = await ask(query(`${path}/nodes`, { state: "failed", limit: NODES_READ, after }));
    nodes.push(...page.items);
    after = page.next;
  } while (after);
  return nodes;
}

/** @param {any} rollout */
function resumeDialog({ rollout_id, state, nodes, max_concurrency, max_failures, pace_binding }) {
  const values = { max_concurrency: `${max_concurrency}`, max_failures: `${max_failures}`, retry: state === "failed" };
  formDialog("Resume this run", {
    button: "Resume",
    content: () => [
      fields(
        field("At once", values, "max_concurrency"),
        field(pace_binding ? "Failures allowed" : "Further failures allowed", values, "max_failures"),
      ),
      pace_binding
        ? h("p", null, "This run needs approval: its limits can only be lowered, and its failures keep counting.")
        : nodes.failed > 0 && checkbox(`Ask the ${counted(nodes.failed, "failed node")} again`, values, "retry"),
    ],
    submit: () =>
      ask(`/v1/rollouts/${rollout_id}/resume`, {
        method: "POST",
        body: { ...paceOf(values), retry_failed: values.retry },
      }),
  });
}
