// @ts-check
/** Runs that wait for approvers. They sign on the command line, so their keys stay on their own machines. */
import { ask, read } from "./api.js";
import { firstCommand, payloadView } from "./commands.js";
import { copyable } from "./copy.js";
import { field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { act } from "./frame.js";
import { facts, missing, nodeLinks, pages, quiet, section, table, time, top } from "./lists.js";
import { pace } from "./runs.js";
import { are, counted, number, size } from "./words.js";

export function approvalsPage() {
  const waiting = read("/v1/approvals").value;
  return [
    top(
      !waiting
        ? "Approvals"
        : waiting.length
        ? `${are(waiting.length, "run")} waiting for approval`
        : "Nothing waits for approval",
    ),
    pages("/v1/approvals", "A run that needs approvers appears here.", (all) => all.map(approval), { whole: true }),
    section("Approvers", approvers()),
  ];
}

/** @param {any} batch */
function approval(batch) {
  const { batch_id: id, kind, scope_size, approved_by } = batch;
  const writesDisks = /disk\.wipe|deploy\.image/.test(kind);
  /** @type {any[]} */
  const commands = read(`/v1/commands?batch_id=${id}&limit=${writesDisks ? 120 : 20}`, 60_000).value?.items ?? [];
  const more = scope_size - commands.length;
  const what = writesDisks
    ? `${kind.includes("deploy.image") ? "a deployment" : "a wipe"} of machines`
    : `${kind} on ${counted(scope_size, "node")}`;
  return h(
    "section",
    { key: id, class: "part narrow" },
    h(
      "div",
      { class: "apart" },
      h(
        "h2",
        null,
        `${batch.asked_by} asks for `,
        h("a", { class: "link", href: `/console/runs/${id}` }, what),
      ),
      act("Refuse…", { needs: "operator" }, () => refuseDialog(batch)),
    ),
    facts({
      nodes: !writesDisks && commands.length &&
        [nodeLinks(commands.map(({ node_id }) => node_id).sort()), more > 0 && ` and ${number(more)} more`],
      affects: read(`/v1/approvals/${id}`, 60_000).value?.affects,
      signed: `${approved_by.length} of ${batch.approvals_required}${
        approved_by.length ? `: ${approved_by.join(", ")}` : ""
      }`,
      pace: batch.pace
        ? pace(batch.pace)
        : batch.stepwise
        ? `set by ${batch.asked_by} without limits: possibly all at once, and after failures`
        : scope_size > 1 && "all at once",
      window: batch.pace?.window,
      why: batch.pace && read(`/v1/rollouts/${id}`, 60_000).value?.why,
      asked: time(batch.asked_at),
      expires: time(batch.expires_at),
    }),
    writesDisks ? byMachine(id, commands, more) : payloadView(firstCommand(id)),
    copyable(`better-compute approve ${id}`),
  );
}

/** What happens to each machine. @param {string} id @param {any[]} commands @param {number} more */
function byMachine(id, commands, more) {
  /** @type {any[]} */ const scope = read(`/v1/approvals/${id}/scope?limit=500`, 60_000).value?.items ?? [];
  const names = new Map(scope.map(({ command_id, machine }) => [command_id, machine]));
  /** @type {Map<string, any>} */ const machines = new Map();
  const requests = commands.filter(({ kind }) => kind === "site.httpProxy").length;
  for (const { id: commandId, node_id, kind, payload } of commands) {
    if (kind === "site.httpProxy") continue;
    const name = names.get(commandId) || node_id;
    machines.set(name, { ...machines.get(name), name, [kind]: payload });
  }
  const rows = [...machines.values()].sort((one, other) => one.name.localeCompare(other.name));
  return [
    table(rows, "name", {
      machine: (row) => row.name,
      restart: (row) => (row["node.reboot"] || row["bmc.power"]) && "yes",
      wipe: ({ "disk.wipe": wipe }) => wipe && `${disks(wipe)}: ${wipe.level.replace("WIPE_LEVEL_", "").toLowerCase()}`,
      "image onto": ({ "deploy.image": image }) => image && disks(image),
    }),
    requests > 0 && quiet(`With ${counted(requests, "request")} to switches, which the command below shows.`),
    commands.length > 0 && more > 0 && quiet(`And ${counted(more, "more command")}. The command below shows them all.`),
  ];
}

/** @param {{disks: any[]}} payload */
const disks = (payload) =>
  payload.disks.map(({ serial, wwn, size_bytes }) => `${serial || wwn} (${size(Number(size_bytes))})`).join(", ");

/** @param {any} batch */
function refuseDialog({ batch_id, kind }) {
  const body = { reason: "" };
  formDialog(`Refuse ${kind}`, {
    button: "Refuse",
    content:
      () => [h("p", null, "None of its commands will run."), field("Reason", body, "reason", { required: true })],
    submit: () => ask(`/v1/approvals/${batch_id}/refusal`, { method: "POST", body }),
  });
}

function approvers() {
  const reading = read("/v1/approvers");
  if (!reading.value) return missing(reading);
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
      "in force": current && quorum(current),
      proposed: proposed &&
        `${quorum(proposed)}, by ${proposed.proposed_by}; it lacks ${
          counted(proposed.signatures_missing, "signature")
        }`,
    }),
    proposed && copyable("better-compute pki approvers sign"),
  ];
}

/** @param {{threshold: number, approvers: {name: string}[]}} set */
const quorum = ({ threshold, approvers }) => `${threshold} of ${approvers.map(({ name }) => name).join(", ")}`;
