// @ts-check
/** Runs that wait for approvers. They sign on the command line, so their keys stay on their own machines. */
import { callApi, read } from "./api.js";
import { firstCommand, payloadView } from "./commands.js";
import { copyable } from "./copy.js";
import { field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { guardedButton } from "./frame.js";
import { facts, loadingOrError, nodeLinks, pagedList, quiet, table, time } from "./lists.js";
import { emptyState, pageHead, panel } from "./parts.js";
import { paceText } from "./runs.js";
import { counted, countWithVerb, number, size } from "./words.js";

export function approvalsPage() {
  const waiting = read("/v1/approvals").value;
  return [
    pageHead("Approvals", {
      lead: waiting?.length > 0 && `${countWithVerb(waiting.length, "run")} waiting for approval`,
    }),
    waiting?.length === 0
      ? panel("", {}, emptyState("check", "Nothing waits for approval", "A run that needs approvers appears here."))
      : pagedList("/v1/approvals", "", (all) => all.map(approvalPanel), { isUnpaged: true }),
    panel("Approvers", {}, approversView()),
  ];
}

/** The API calls a run a batch, and `scope_size` is the number of its commands. @param {any} batch */
function approvalPanel(batch) {
  const { batch_id: id, kind, scope_size, approved_by } = batch;
  const writesDisks = /disk\.wipe|deploy\.image/.test(kind);
  /** @type {any[]} */
  const commands = read(`/v1/commands?batch_id=${id}&limit=${writesDisks ? 120 : 20}`, 60_000).value?.items ?? [];
  const unlistedCount = scope_size - commands.length;
  const what = writesDisks
    ? `${kind.includes("deploy.image") ? "a deployment" : "a wipe"} of machines`
    : `${kind} on ${counted(scope_size, "node")}`;
  const actions = [
    h("a", { class: "button", href: `/console/runs/${id}` }, "Open the run"),
    guardedButton("Refuse…", { needs: "operator" }, () => refuseDialog(batch)),
  ];
  const view = panel(
    `${batch.asked_by} requests ${what}`,
    { actions },
    facts({
      Nodes: !writesDisks && commands.length &&
        [
          nodeLinks(commands.map(({ node_id }) => node_id).sort()),
          unlistedCount > 0 && ` and ${number(unlistedCount)} more`,
        ],
      Affects: read(`/v1/approvals/${id}`, 60_000).value?.affects,
      Signatures: `${approved_by.length} of ${batch.approvals_required}${
        approved_by.length ? `: ${approved_by.join(", ")}` : ""
      }`,
      Pace: paceOf(batch),
      Window: batch.pace?.window,
      Reason: batch.pace && read(`/v1/rollouts/${id}`, 60_000).value?.why,
      Requested: time(batch.asked_at),
      Expires: time(batch.expires_at),
    }),
    writesDisks ? machinesTable(id, commands, unlistedCount) : payloadView(firstCommand(id)),
    quiet("Approvers sign on their own computers, where their keys are:"),
    copyable(`better-compute approve ${id}`),
  );
  // Two runs can have the same title.
  return h("div", { key: id }, view);
}

/** How fast a run's commands are sent once it is approved. False: it has only one. @param {any} batch */
function paceOf({ pace, stepwise, asked_by, scope_size }) {
  if (pace) return paceText(pace);
  // The caller of a stepwise run releases each command itself.
  if (stepwise) return `set by ${asked_by} without limits: possibly all at once, and after failures`;
  return scope_size > 1 && "all at once";
}

/** A table with a row for each machine, which holds the payloads of its commands by their kinds.
 * @param {string} id @param {any[]} commands @param {number} unlistedCount */
function machinesTable(id, commands, unlistedCount) {
  /** @type {any[]} */ const scope = read(`/v1/approvals/${id}/scope?limit=500`, 60_000).value?.items ?? [];
  const machineByCommand = new Map(scope.map(({ command_id, machine }) => [command_id, machine]));
  /** @type {Map<string, any>} */ const machines = new Map();
  const switchRequests = commands.filter(({ kind }) => kind === "site.httpProxy").length;
  for (const { id: commandId, node_id, kind, payload } of commands) {
    if (kind === "site.httpProxy") continue;
    const name = machineByCommand.get(commandId) || node_id;
    machines.set(name, { ...machines.get(name), name, [kind]: payload });
  }
  const rows = [...machines.values()].sort((a, b) => a.name.localeCompare(b.name));
  return [
    table(rows, "name", {
      Machine: (row) => row.name,
      Restart: (row) => (row["node.reboot"] || row["bmc.power"]) && "Yes",
      Wipe: ({ "disk.wipe": wipe }) =>
        wipe && `${disksText(wipe)}: ${wipe.level.replace("WIPE_LEVEL_", "").toLowerCase()}`,
      "Image target": ({ "deploy.image": image }) => image && disksText(image),
    }),
    switchRequests > 0 &&
    quiet(`With ${counted(switchRequests, "request")} to switches, which the command below shows.`),
    commands.length > 0 && unlistedCount > 0 &&
    quiet(`And ${counted(unlistedCount, "more command")}. The command below shows them all.`),
  ];
}

/** @param {{disks: any[]}} payload */
const disksText = (payload) =>
  payload.disks.map(({ serial, wwn, size_bytes }) => `${serial || wwn} (${size(Number(size_bytes))})`).join(", ");

/** @param {any} batch */
function refuseDialog({ batch_id, kind }) {
  const body = { reason: "" };
  formDialog(`Refuse ${kind}`, {
    button: "Refuse",
    content:
      () => [h("p", null, "None of its commands will run."), field("Reason", body, "reason", { required: true })],
    submit: () => callApi(`/v1/approvals/${batch_id}/refusal`, { method: "POST", body }),
  });
}

function approversView() {
  const reading = read("/v1/approvers");
  if (!reading.value) return loadingOrError(reading);
  const { current, proposed } = reading.value;
  if (!current && !proposed) {
    return quiet(
      "None are set, so one operator can run destructive commands. ",
      h("code", null, "better-compute pki approvers propose"),
      " names them.",
    );
  }
  return [
    facts({
      "In force": current && quorum(current),
      Proposed: proposed &&
        `${quorum(proposed)}, by ${proposed.proposed_by}; it still needs ${
          counted(proposed.signatures_missing, "signature")
        }`,
    }),
    proposed && copyable("better-compute pki approvers sign"),
  ];
}

/** @param {{threshold: number, approvers: {name: string}[]}} set */
const quorum = ({ threshold, approvers }) => `${threshold} of ${approvers.map(({ name }) => name).join(", ")}`;
