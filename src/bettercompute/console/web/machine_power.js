// @ts-check
/** A machine's power, as its BMC told it last, and the dialog that switches it. */
import { ask, read } from "./api.js";
import { choice, closeButton, field, formDialog, openDialog } from "./dialog.js";
import { h } from "./dom.js";
import { mark, missing, quiet, time, withCode } from "./lists.js";
import { shellLine } from "./run_request.js";
import { nodeState } from "./runs.js";

/** @typedef {import("./machines.js").Machine} Machine */

const EVERY_MS = 1_000;
const ACTIONS = {
  status: "Ask whether it is on",
  on: "Switch it on",
  "soft-off": "Press its power button",
  off: "Cut its power",
  cycle: "Cut its power, and switch it on",
};

/** @param {Machine} machine */
export const powerView = ({ power, power_at }) => power && [power, " at ", time(power_at)];

/** @param {Machine} machine */
export function powerDialog({ name, tenant }) {
  const values = { action: "status", typed: "" };
  const interrupts = () => !["status", "on"].includes(values.action);
  formDialog(`Power of ${name}`, {
    button: "Send",
    content: () => [
      choice("What to do", values, "action", Object.entries(ACTIONS).map(([value, text]) => ({ value, text }))),
      interrupts() && tenant && h("p", null, `This interrupts the system of ${tenant}.`),
      interrupts() && field(`Type ${name} to confirm`, values, "typed"),
    ],
    isReady: () => !interrupts() || values.typed.trim().toLowerCase() === name,
    command: () => shellLine(["better-compute", "machines", "power", name, values.action]),
    async submit(key) {
      const sent = await ask(`/v1/machines/${name}/power`, { method: "POST", body: { action: values.action }, key });
      openDialog(`Power of ${name}`, () => [outcome(sent), h("div", { class: "buttons" }, closeButton())]);
    },
  });
}

/** @param {{command_id: string, approvals_required: number}} sent */
function outcome({ command_id, approvals_required }) {
  const reading = read(`/v1/commands/${command_id}`, EVERY_MS), command = reading.value;
  if (!command) return missing(reading);
  const state = nodeState(command.state);
  if (state === "succeeded") return h("p", null, `The machine is ${command.result?.contact?.power}.`);
  if (state === "waiting" && approvals_required) return quiet("It waits for approvers.");
  if (state === "waiting" || state === "running") return quiet("The site agent asks the BMC…");
  return h("p", null, mark("failed"), withCode([command.reason, command.message].filter(Boolean).join(": ")));
}
