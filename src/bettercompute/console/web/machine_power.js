// @ts-check
/** A machine's power, as its BMC told it last, and the dialog that switches it. */
import { callApi, read } from "./api.js";
import { checkbox, choice, closeButton, field, formDialog, openDialog } from "./dialog.js";
import { h } from "./dom.js";
import { navigate } from "./frame.js";
import { loadingOrError, quiet, stateDot, time, withCode } from "./lists.js";
import { shellLine } from "./run_request.js";
import { nodeState } from "./runs.js";
import { capitalized } from "./words.js";

/** @typedef {import("./machines.js").Machine} Machine */

const EVERY_MS = 1_000;
const ACTIONS = {
  status: "Read the power state",
  on: "Power on",
  "soft-off": "Shut down (power button)",
  off: "Power off",
  cycle: "Power cycle",
};

/** @param {Machine} machine */
export const powerView = ({ power, power_at }) => power && [capitalized(power), " at ", time(power_at)];

/** @param {Machine} machine */
export function powerDialog({ name }) {
  const values = { action: "status", typed: "", interrupt: false };
  const occupancy = () => read(`/v1/machines/${name}/occupancy`, 60_000);
  const interrupts = () => !["status", "on"].includes(values.action);
  formDialog(`Power of ${name}`, {
    button: "Send",
    content: () => [
      choice("Action", values, "action", Object.entries(ACTIONS).map(([value, text]) => ({ value, text }))),
      interrupts() && h("div", { key: "occupancy", class: "part" }, occupancyView(occupancy(), values)),
      interrupts() && field(`Type ${name} to confirm`, values, "typed"),
    ],
    isReady: () => !interrupts() || Boolean(occupancy().value) && values.typed.trim().toLowerCase() === name,
    command: () =>
      shellLine([
        "better-compute",
        "machines",
        "power",
        name,
        values.action,
        ...values.interrupt ? ["--interrupt"] : [],
      ]),
    async submit(key) {
      const body = { action: values.action, interrupt: values.interrupt };
      const sent = await callApi(`/v1/machines/${name}/power`, { method: "POST", body, key });
      openDialog(`Power of ${name}`, () => [outcome(sent), h("div", { class: "buttons" }, closeButton())]);
    },
  });
}

/** @param {Machine} machine */
export const rotateDialog = ({ name }) =>
  bmcDialog(name, "rotate", {
    title: `New BMC password for ${name}`,
    button: "Change the password",
    text: "The account on its BMC gets a new password. It is stored, and never shown.",
  });

/** @param {Machine} machine */
export const consoleDialog = ({ name }) =>
  bmcDialog(name, "console", {
    title: `Serial console of ${name}`,
    button: "Watch",
    text: "Its output appears as a run, for 10 minutes or until you cancel that. It takes no input.",
  });

/** @param {string} name @param {string} verb @param {{title: string, button: string, text: string}} words */
const bmcDialog = (name, verb, { title, button, text }) =>
  formDialog(title, {
    button,
    content: () => h("p", null, text),
    command: () => shellLine(["better-compute", "machines", verb, name]),
    async submit(key) {
      const { batch_id } = await callApi(`/v1/machines/${name}/${verb}`, { method: "POST", key });
      navigate(`/console/runs/${batch_id}`);
    },
  });

/** @param {ReturnType<typeof read>} reading @param {{interrupt: boolean}} values */
function occupancyView(reading, values) {
  if (!reading.value) return loadingOrError(reading);
  const { message, instances, bookings, unconfirmed } = reading.value;
  return [
    message ? h("p", null, h("b", null, `In use: ${message}.`)) : quiet("Nothing is known to depend on it."),
    (instances + bookings > 0 || unconfirmed) && checkbox("Interrupt its customers", values, "interrupt"),
  ];
}

/** @param {{command_id: string, approvals_required: number}} sent */
function outcome({ command_id, approvals_required }) {
  const reading = read(`/v1/commands/${command_id}`, EVERY_MS), command = reading.value;
  if (!command) return loadingOrError(reading);
  const state = nodeState(command.state);
  const contact = command.result?.contact;
  if (state === "succeeded") return h("p", null, `The machine is ${contact?.power_detail || contact?.power}.`);
  if (state === "waiting" && approvals_required) return quiet("Waiting for approval.");
  if (state === "waiting" || state === "running") return quiet("Waiting for the BMC…");
  return h("p", null, stateDot("failed"), withCode([command.reason, command.message].filter(Boolean).join(": ")));
}
