// @ts-check
/** An instance's snapshots. */
import { callApi } from "./api.js";
import { field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed } from "./frame.js";
import {
  canRebuild,
  hasOpenWorkflow,
  instancePath,
  isGone,
  OPERATOR,
  protectionAlert,
  wording,
} from "./instance_dialog.js";
import { stateBadge, table, time } from "./lists.js";
import { emptyState, panel } from "./parts.js";
import { shellLine } from "./run_request.js";
import { clock, size } from "./words.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */

const SNAPSHOTS_MAX = 3;

/** @param {Detail} instance @param {string} verb @param {...string} words */
const commandOf = ({ instance_id }, verb, ...words) =>
  shellLine(["better-compute", "instances", verb, instance_id, ...words]);

/** @param {Detail} instance */
export function snapshotsView(instance) {
  const { snapshots } = instance, canChange = !isGone(instance) && !hasOpenWorkflow(instance);
  const isFull = snapshots.length >= SNAPSHOTS_MAX;
  return panel(
    "Snapshots",
    {
      lead: `A snapshot stays on the VM's host, so it is not a backup. A VM can have ${SNAPSHOTS_MAX}.`,
      actions: canChange && !isFull && buttonIfAllowed("Take a snapshot…", OPERATOR, () => takeDialog(instance)),
    },
    snapshots.length === 0
      ? emptyState("backup", "No snapshots", "Take one before a risky change, and revert to it if that goes wrong.")
      : table(snapshots, "name", {
        Name: ({ name }) => name,
        Status: ({ state }) => stateBadge(state),
        Created: ({ taken_at }) => time(taken_at),
        "Reserved space": ({ size_bytes }) => size(size_bytes),
        "": (snapshot) =>
          h(
            "div",
            { class: "acts" },
            snapshot.state === "taken" && canRebuild(instance) &&
              buttonIfAllowed("Revert…", OPERATOR, () => revertDialog(instance, snapshot)),
            snapshot.state !== "removing" && canChange &&
              buttonIfAllowed("Delete…", OPERATOR, () => deleteDialog(instance, snapshot.name)),
          ),
      }),
  );
}

/** @param {Detail} instance */
function takeDialog(instance) {
  const values = { name: "" }, name = () => values.name.trim() || undefined;
  formDialog(`Take a snapshot of ${wording.nameOf(instance)}`, {
    button: "Take",
    content: () => [
      h("p", null, "It holds all disks as they are now, but not the memory."),
      field("Name of the snapshot", values, "name", { placeholder: "DATE-TIME" }),
    ],
    command: () => commandOf(instance, "snapshot", ...name() ? ["--name", values.name.trim()] : []),
    submit: (key) => callApi(`${instancePath(instance)}/snapshots`, { method: "POST", body: { name: name() }, key }),
  });
}

/** @param {Detail} instance @param {{name: string, taken_at: string}} snapshot */
function revertDialog(instance, { name, taken_at }) {
  const values = { typed: "" };
  formDialog(`Revert ${wording.nameOf(instance)} to ${name}`, {
    button: "Revert",
    content: () => [
      h(
        "p",
        null,
        h("b", null, `What was written to its disks since ${clock(taken_at)} is lost.`),
        " A running VM is restarted.",
      ),
      protectionAlert(instance) || field(`Type ${instance.name} to confirm`, values, "typed"),
    ],
    isReady: () => values.typed.trim().toLowerCase() === instance.name,
    destroys: () => true,
    command: () => commandOf(instance, "revert", name),
    submit: (key) => callApi(`${instancePath(instance)}/revert`, { method: "POST", body: { snapshot: name }, key }),
  });
}

/** @param {Detail} instance @param {string} name */
const deleteDialog = (instance, name) =>
  formDialog(`Delete the snapshot ${name}`, {
    button: "Delete",
    content: () => h("p", null, "The VM's disks do not change, but you can no longer revert to this snapshot."),
    command: () => commandOf(instance, "snapshot", "--remove", name),
    submit: () => callApi(`${instancePath(instance)}/snapshots/${name}`, { method: "DELETE" }),
  });
