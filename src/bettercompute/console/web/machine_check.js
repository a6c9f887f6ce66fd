// @ts-check
/** The result of a machine's hardware check, and the two ways out of a failure. */
import { callApi } from "./api.js";
import { failureLines, findingsTable, outcomeBadge } from "./checks.js";
import { field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed } from "./frame.js";
import { time } from "./lists.js";
import { checkButton } from "./machine_acts.js";
import { ADMIN, isBusy } from "./machines.js";
import { notice, panel } from "./parts.js";
import { shellLine } from "./run_request.js";
import { durationText } from "./words.js";

/** @typedef {import("./machines.js").Machine & Record<string, any>} Detail */

/** @param {Detail} machine */
export const checkNotice = (machine) =>
  machine.check?.outcome === "failed" && notice(
    "bad",
    h("p", null, h("b", null, "The hardware check has failed."), " It is not rented out until a check passes."),
    failureLines(machine.check.checks),
    h("p", null, "If you replace a part, inspect the machine before you check it again."),
    !isBusy(machine) && h(
      "div",
      { class: "actions" },
      checkButton("Check again…", [machine], machine.check.burn_in_ms),
      buttonIfAllowed("Clear the failure…", ADMIN, () => clearDialog(machine.name)),
    ),
  );

/** @param {any} check */
export const checkPanel = ({ outcome, checked_at, cleared_by, burn_in_ms, checks }) =>
  panel(
    "Hardware check",
    {},
    h(
      "p",
      null,
      outcomeBadge(outcome),
      " Checked ",
      time(checked_at),
      burn_in_ms > 0 && ` with a burn-in of ${durationText(burn_in_ms)}`,
      cleared_by && `, and cleared by ${cleared_by}`,
    ),
    findingsTable(checks),
  );

/** @param {string} name */
function clearDialog(name) {
  const values = { why: "" };
  formDialog(`Clear the failure of ${name}`, {
    button: "Clear the failure",
    content: () => [
      h("p", null, "The machine can then be rented out as it is. The audit log records this."),
      field("Reason", values, "why", { required: true, placeholder: "e.g. sold without a console" }),
    ],
    command: () => shellLine(["better-compute", "machines", "check", name, "--clear-failure", "--why", values.why]),
    submit: (key) => callApi(`/v1/machines/${name}/clear-failure`, { method: "POST", body: values, key }),
  });
}
