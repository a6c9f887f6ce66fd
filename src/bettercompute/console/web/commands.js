// @ts-check
/** Commands as nodes, runs and approvals show them: what they ask, why they wait, and what they wrote. */
import { callApi, read } from "./api.js";
import { field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { guardedButton } from "./frame.js";
import { expandable, loadingOrError, logList, pre, quiet, stateBadge, withCode } from "./lists.js";
import { recordView } from "./records.js";
import { liveOutput, scriptOutput } from "./run_output.js";
import { shellLine } from "./run_request.js";
import { nodeState } from "./runs.js";

const PAYLOAD_EVERY_MS = 60_000;
const WITHHELD = "Your token may not run this command, so its input and output are hidden.";

/** The first command of a batch with its whole payload, which lists cut short. @param {string} batch_id */
export function firstCommand(batch_id) {
  const path = `/v1/commands?batch_id=${batch_id}&limit=1`;
  // Poll only until the batch has a command.
  const listed = read(path, Infinity).value?.items[0] ?? read(path, 2_000).value?.items[0];
  return listed && read(`/v1/commands/${listed.id}`, PAYLOAD_EVERY_MS).value;
}

/** @param {any} command */
export function payloadView(command) {
  if (!command) return null;
  if (command.withheld) return quiet(WITHHELD);
  const { script, argv, ...rest } = command.payload;
  const otherFields = Object.keys(rest).length > 0 && JSON.stringify(rest, null, 2);
  const text = [script, argv && shellLine(argv), otherFields].filter(Boolean).join("\n");
  return text && pre(text);
}

/** @param {any[]} commands @param {(command: any) => string} name */
export const commandLog = (commands, name) =>
  logList(commands, (command) => {
    const { id, state, reason, created_at } = command;
    const sentence = [`${name(command)}: `, stateBadge(state), reason && reason !== state && ` (${reason})`];
    return { key: id, at: created_at, line: expandable(id, sentence, () => details(id)) };
  });

/** @param {string} id */
function details(id) {
  const path = `/v1/commands/${id}`, reading = read(path), command = reading.value;
  if (!command) return loadingOrError(reading);
  const state = nodeState(command.state), isUnfinished = state === "waiting" || state === "running";
  /** @type {any[]} */ const reasons = isUnfinished && read(`${path}/why`).value?.reasons || [];
  /** @type {any[]} */ const chunks = !command.withheld && read(`${path}/output`).value?.items || [];
  return [
    h(
      "ul",
      null,
      [command.message, ...reasons.map(({ sentence }) => sentence)].map((line) =>
        line && h("li", null, withCode(line))
      ),
    ),
    payloadView(command),
    scriptOutput(command) ?? liveOutput(chunks),
    command.result && recordView({ ...command.result, stdout: undefined, stderr: undefined }),
    h(
      "p",
      { class: "acts" },
      h("code", { class: "quiet" }, id),
      command.batch_id && h("a", { class: "button", href: `/console/runs/${command.batch_id}` }, "Open its run"),
      isUnfinished &&
        guardedButton(
          "Cancel…",
          { needs: "operator" },
          () => endDialog(command, "Cancel", "If it has begun, the node is asked to stop it."),
        ),
      state === "running" &&
        guardedButton(
          "Abandon…",
          { needs: "admin", unscoped: true },
          () => endDialog(command, "Abandon", "The control plane stops waiting for it. The node may still run it."),
        ),
    ),
  ];
}

/** @param {any} command @param {"Cancel" | "Abandon"} verb @param {string} effect */
function endDialog({ id, kind, node_id }, verb, effect) {
  const body = { reason: "" };
  formDialog(`${verb} ${kind} on ${node_id}`, {
    button: `${verb} the command`,
    content: () => [h("p", null, effect), field("Reason", body, "reason")],
    submit: () => callApi(`/v1/commands/${id}/${verb.toLowerCase()}`, { method: "POST", body }),
  });
}
