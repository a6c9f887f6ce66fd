// @ts-check
/** One run: how far it is, what it waits for, which nodes failed and why, and what they wrote. */
import { callApi, read } from "./api.js";
import { commandLog, firstCommand, payloadView } from "./commands.js";
import { checkbox, field, fieldRow, formDialog, runAction } from "./dialog.js";
import { h } from "./dom.js";
import { showSelection } from "./fleet_table.js";
import { guardedButton, urlParam, urlWith } from "./frame.js";
import {
  facts,
  loadingOrError,
  nodeLinks,
  pagedList,
  quiet,
  stateDot,
  table,
  time,
  withCode,
  withQuery,
} from "./lists.js";
import { ACTIONS, machineLink, machines } from "./machines.js";
import { pageHead, panel } from "./parts.js";
import { rackProgress } from "./rack_fill.js";
import { runDialog } from "./run_dialog.js";
import { scriptOutput } from "./run_output.js";
import { paceOf } from "./run_request.js";
import {
  countsText,
  nodeCount,
  OPEN_STATES,
  paceText,
  progressBar,
  runBadge,
  runOfBatch,
  runOfRollout,
  runTitle,
} from "./runs.js";
import { clock, counted, number } from "./words.js";

/** @typedef {import("./runs.js").Run} Run */
/** @typedef {{group: string, state: string, count: number, first_nodes: string[], command_id?: string}} Group */

const EVERY_MS = 2_000, NODES_PER_STATE_MAX = "500", OUTPUTS_MAX = 500;
// A large run is read less often: one of 20,000 nodes every 5 s.
const NODES_PER_MS = 4;
const BACK = { name: "Runs", href: "/console/runs" };
const BY_URGENCY = ["failed", "running", "waiting", "cancelled", "skipped", "succeeded"];

/** @param {string} id */
export function runPage(id) {
  const reading = read(`/v1/rollouts/${id}`, EVERY_MS);
  if (reading.value) return rolloutView(reading.value);
  // A run that is no rollout is a plain batch.
  return reading.failure?.status === 404 ? batchView(id) : [pageHead("Run", { back: BACK }), loadingOrError(reading)];
}

/** All nodes of a run, counted by reason and by output. The API serves a rollout under `/v1/batches` too.
 * @param {Run} run */
function groupsOf(run) {
  const path = withQuery(`/v1/batches/${run.id}/groups`, { limit: urlParam("outputs") });
  return read(path, Math.max(EVERY_MS, nodeCount(run) / NODES_PER_MS)).value;
}

/** @param {any} rollout */
function rolloutView(rollout) {
  const run = runOfRollout(rollout), path = `/v1/rollouts/${run.id}`;
  const isOpen = OPEN_STATES.has(run.state), groups = groupsOf(run);
  const command = rollout.type === "command" && firstCommand(run.id);
  const right = rightFor(rollout.kind);
  const canResume = isOpen || (run.state === "failed" && !command);
  const isMachineRollout = Object.hasOwn(ACTIONS, rollout.type);
  const pause = () => runAction(() => callApi(`${path}/pause`, { method: "POST" }));
  return [
    head(
      run,
      groups,
      timingText(rollout),
      run.state === "running"
        ? guardedButton("Pause", { needs: "operator" }, pause)
        : canResume && guardedButton("Resume…", right, () => resumeDialog(rollout)),
      run.state === "running" && waitsForCeph(rollout) && ignoreCephButton(run.id, right),
      isOpen && cancelButton(path, "No more nodes start, and it cannot be resumed. Running commands continue."),
      againButtons(run, command),
    ),
    progress(
      run,
      run.state === "running" ? ["Next step: ", nextStep(rollout, groups?.reasons ?? [])] : withCode(rollout.message),
      facts({
        Pace: run.counts.total > 1 && paceText(rollout),
        Window: rollout.window,
        "Offline after the change": rollout.offline_after_change?.length > 0 && nodeLinks(rollout.offline_after_change),
        "Next step keeps failing": rollout.step_error,
        Reason: rollout.why,
        "Offline nodes": isOpen && !rollout.approvals_required && run.counts.away && rollout.not_after &&
          ["Awaited until ", time(rollout.not_after)],
        ID: h("code", null, run.id),
      }),
      payloadView(command),
    ),
    isMachineRollout && racksView(rollout),
    reasonsPanel(run, groups?.reasons ?? [], isMachineRollout ? machineLink : undefined),
    rollout.type !== "spec" && !isMachineRollout && resultsPanel(run, groups),
  ];
}

/** @param {any} rollout */
function racksView({ rollout_id, type, nodes: counts }) {
  machines.watch();
  const nodes = BY_URGENCY.filter((state) => counts[state]).flatMap((state) =>
    read(withQuery(`/v1/rollouts/${rollout_id}/nodes`, { state, limit: NODES_PER_STATE_MAX }), EVERY_MS)
      .value?.items ?? []
  );
  return rackProgress(nodes.map((node) => {
    const workflow = machines.items.get(node.node_id)?.workflow;
    return {
      ...node,
      type,
      name: node.node_id,
      step_started_at: workflow?.step === node.step ? workflow?.step_started_at : null,
    };
  }));
}

/** A run that asked all its nodes at once. @param {string} id */
function batchView(id) {
  const reading = read(`/v1/batches/${id}`), command = reading.value && firstCommand(reading.value.batch_id);
  if (!command) return [pageHead("Run", { back: BACK }), loadingOrError(reading)];
  /** @type {{state: string}[]} */ const items = reading.value.items;
  const states = Map.groupBy(items, ({ state }) => state);
  const run = runOfBatch({
    ...command,
    counts: Object.fromEntries([...states].map(([state, { length }]) => [state, length])),
  });
  const groups = groupsOf(run);
  return [
    head(
      run,
      groups,
      `at ${clock(run.at)}`,
      OPEN_STATES.has(run.state) &&
        cancelButton(`/v1/batches/${run.id}`, "Waiting commands are cancelled, and running ones are asked to stop."),
      againButtons(run, command),
    ),
    progress(run, "", facts({ ID: h("code", null, run.id) }), payloadView(command)),
    reasonsPanel(run, groups?.reasons ?? []),
    resultsPanel(run, groups),
  ];
}

/** @param {Run} run @param {any} groups @param {string} timing @param {...any} actions */
const head = (run, groups, timing, ...actions) =>
  pageHead(runTitle({ ...run, program: groups?.program, first_nodes: groups?.first_nodes }), {
    back: BACK,
    beside: runBadge(run.state),
    lead: `Started by ${run.by}, ${timing}`,
    actions,
  });

/** @param {any} rollout */
function timingText({ state, not_before, waits_for, created_at, changed_at, ended_at }) {
  if (state !== "running") {
    return `${state} ${OPEN_STATES.has(state) ? "since" : "at"} ${clock(ended_at ?? changed_at)}`;
  }
  const isEarly = waits_for === "not-before" || !waits_for && Date.parse(not_before) > Date.now();
  return isEarly ? `begins at ${clock(not_before)}` : `running since ${clock(not_before ?? created_at)}`;
}

/** @param {Run} run @param {any} note @param {...any} details */
const progress = (run, note, ...details) =>
  panel(
    "Progress",
    {},
    progressBar(run),
    h("div", { class: "apart" }, h("b", null, countsText(run)), quiet(note)),
    details,
  );

/** @param {any} rollout @param {Group[]} reasons */
function nextStep({ waits_for, waits_until, approvals_required, nodes, message }, reasons) {
  const running = reasons.filter(({ state }) => state === "running").flatMap(({ first_nodes }) => first_nodes);
  if (approvals_required) {
    return h(
      "a",
      { class: "link", href: "/console/approvals" },
      `${counted(approvals_required, "approver")} must agree`,
    );
  }
  if (["not-before", "window", "soak", "pause"].includes(waits_for) && waits_until) return ["at ", time(waits_until)];
  if (waits_for === "dispatch-paused") return "when dispatch is resumed";
  if (waits_for === "recovery") return "when you resume it, or the database turns out to have lost nothing";
  if (waits_for === "ceph") return `when Ceph can spare a server (${message})`;
  if (waits_for === "failover") return `when the failover has finished (${message})`;
  if (waits_for === "matches") return "when another node matches";
  if (waits_for === "changed-nodes") return "when the changed nodes and their VMs are back";
  if (waits_for === "canaries") return "when the canaries have succeeded and are connected";
  if (nodes.running > 2) return `when one of ${counted(nodes.running, "running node")} has ended`;
  if (running.length) return `when ${running.slice(0, 2).join(" or ")} has ended`;
  return waits_for === "nodes" ? "when a waiting node can be asked" : "in a moment";
}

/** @param {Run} run @param {Record<string, string>} which @returns {Promise<string[]>} */
const nodesOf = async ({ id }, which) => (await callApi(withQuery(`/v1/batches/${id}/nodes`, which))).nodes;

/** @param {Group} group @param {typeof machineLink} [link] */
const members = ({ first_nodes, count }, link) => [
  nodeLinks(first_nodes, link),
  count > first_nodes.length && ` and ${number(count - first_nodes.length)} more`,
];

/** @param {Run} run @param {Group} group */
const selectButton = (run, { group }) =>
  h("button", {
    type: "button",
    onclick: () =>
      runAction(async () => {
        const ids = await nodesOf(run, { group });
        if (!ids.length) throw new Error("No node is in this group any more.");
        showSelection(ids);
      }),
  }, "Select in Fleet");

/** The nodes, grouped by state and reason. @param {Run} run @param {Group[]} groups
 * @param {typeof machineLink} [link] given only if the run is of machines, which the fleet's table cannot select */
const reasonsPanel = (run, groups, link) =>
  groups.length > 0 && panel(
    link ? "Machines" : "Nodes",
    {},
    table(groups, "group", {
      Status: ({ state }) => runBadge(state),
      Count: ({ count }) => number(count),
      Reason: ({ state, reason, message }) => {
        const text = [reason, message].filter((part) => part && part !== state).join(": ");
        return text && h("div", { class: "outcome" }, withCode(text));
      },
      Names: (group) => members(group, link),
      "": (group) => !link && selectButton(run, group),
    }),
  );

/** Equal outputs are shown once. @param {Run} run @param {any} groups */
function resultsPanel(run, { outputs = [], more_outputs = 0, not_compared = 0 } = {}) {
  const nextLimit = Math.min(OUTPUTS_MAX, 5 * outputs.length);
  return panel(
    "Results",
    {},
    outputs.map((/** @type {Group} */ group) => output(run, group)),
    more_outputs > 0 && quiet(
      `${counted(more_outputs, "further output")} ${more_outputs === 1 ? "is" : "are"} not shown. `,
      nextLimit > outputs.length && h("a", { class: "link", href: urlWith({ outputs: nextLimit }) }, "Show more"),
    ),
    not_compared > 0 && quiet(`Comparing the output of ${counted(not_compared, "further node")}…`),
    pagedList(
      `/v1/commands?batch_id=${run.id}`,
      "No node has started yet.",
      (commands) => commandLog(commands, ({ node_id }) => node_id),
    ),
  );
}

/** @param {Run} run @param {Group} group */
function output(run, group) {
  const reading = read(`/v1/commands/${group.command_id}`, Infinity), code = reading.value?.result?.exit_code;
  return h(
    "div",
    { key: group.group, class: "same" },
    h(
      "div",
      { class: "acts" },
      h("p", null, stateDot(group.state), members(group), code && h("span", { class: "quiet" }, `, exit code ${code}`)),
      selectButton(run, group),
    ),
    reading.value ? scriptOutput(reading.value) ?? quiet("No output.") : loadingOrError(reading),
  );
}

/** @param {string} kind @returns {import("./run_request.js").Kind | undefined} */
const offeredKind = (kind) => read("/v1/kinds", 60_000).value?.find((/** @type {any} */ entry) => entry.kind === kind);

/** @param {string} kind */
const rightFor = (kind) => ({ needs: "operator", login: offeredKind(kind)?.login });

/** @param {string} path @param {string} effect */
const cancelButton = (path, effect) =>
  guardedButton("Cancel…", { needs: "operator" }, () =>
    formDialog("Cancel this run", {
      button: "Cancel the run",
      content: () => h("p", null, effect),
      submit: () => callApi(`${path}/cancel`, { method: "POST", body: {} }),
    }));

/** @param {any} rollout */
function waitsForCeph({ rollout_id, waits_for, drain }) {
  if (waits_for === "ceph") return true;
  // A host that waits for Ceph after its drain counts as running, so only its own message shows the wait.
  return drain && read(`/v1/rollouts/${rollout_id}/nodes?state=running`, EVERY_MS).value?.items
    .some((/** @type {{message: string}} */ { message }) => message.includes("waits for Ceph"));
}

/** @param {string} id @param {ReturnType<typeof rightFor>} right */
const ignoreCephButton = (id, right) =>
  guardedButton("Ignore Ceph…", right, () =>
    formDialog("Stop waiting for Ceph", {
      button: "Ignore Ceph",
      destroys: () => true,
      content: () =>
        h(
          "p",
          null,
          "The rest of this run reboots Ceph servers one at a time, even while Ceph is degraded. VMs may hang.",
        ),
      command: () => `better-compute rollouts resume ${id} --ignore-ceph`,
      submit: () => callApi(`/v1/rollouts/${id}/resume`, { method: "POST", body: { ignore_ceph: true } }),
    }));

/** The buttons that repeat a run. Only kinds that `Run…` offers have them, which excludes upgrades and backups.
 * @param {Run} run @param {any} command */
function againButtons(run, command) {
  if (!command || !offeredKind(command.kind)) return null;
  const again = (/** @type {string} */ name, /** @type {string} */ state) =>
    guardedButton(
      name,
      rightFor(command.kind),
      () => runAction(async () => runDialog(await nodesOf(run, { state }), command)),
    );
  return [
    run.counts.failed > 0 && again("Run on those that failed…", "failed"),
    !OPEN_STATES.has(run.state) && again("Run again…", ""),
  ];
}

/** @param {any} rollout */
function resumeDialog({ rollout_id, state, nodes, max_concurrency, max_failures, pace_binding: needsApproval }) {
  const values = { max_concurrency: `${max_concurrency}`, max_failures: `${max_failures}`, retry: state === "failed" };
  formDialog("Resume this run", {
    button: "Resume",
    content: () => [
      fieldRow(
        field("At once", values, "max_concurrency"),
        field(needsApproval ? "Failures allowed" : "Further failures allowed", values, "max_failures"),
      ),
      needsApproval
        ? h("p", null, "This run needs approval: its limits can only be lowered, and its failures keep counting.")
        : nodes.failed > 0 && checkbox(`Retry the ${counted(nodes.failed, "failed node")}`, values, "retry"),
    ],
    submit: () =>
      callApi(`/v1/rollouts/${rollout_id}/resume`, {
        method: "POST",
        body: { ...paceOf(values), retry_failed: values.retry },
      }),
  });
}
