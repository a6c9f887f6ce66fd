// @ts-check
/** An instance's snapshots. */
import { ask } from "./api.js";
import { field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { offer } from "./frame.js";
import { canRebuild, isBusy, isGone, OPERATOR, pathOf, protection } from "./instance_dialog.js";
import { quiet, stateBadge, table, time } from "./lists.js";
import { shellLine } from "./run_request.js";
import { clock, size } from "./words.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */

const SNAPSHOTS_MAX = 3;

/** @param {Detail} instance @param {string} verb @param {...string} words */
const line = ({ instance_id }, verb, ...words) =>
  shellLine(["better-compute", "instances", verb, instance_id, ...words]);

/** @param {Detail} instance */
export function snapshotsView(instance) {
  const { snapshots } = instance, isFree = !isGone(instance) && !isBusy(instance);
  return [
    snapshots.length === 0 ? quiet("There is no snapshot.") : table(snapshots, "name", {
      name: ({ name }) => name,
      state: ({ state }) => stateBadge(state),
      taken: ({ taken_at }) => time(taken_at),
      reserves: ({ size_bytes }) => size(size_bytes),
      "": (one) =>
        h(
          "div",
          { class: "acts" },
          one.state === "taken" && canRebuild(instance) &&
            offer("Revert…", OPERATOR, () => revertDialog(instance, one)),
          one.state !== "removing" && isFree && offer("Remove…", OPERATOR, () => removeDialog(instance, one.name)),
        ),
    }),
    h(
      "div",
      null,
      isFree && snapshots.length < SNAPSHOTS_MAX && offer("Take a snapshot…", OPERATOR, () => takeDialog(instance)),
    ),
  ];
}

/** @param {Detail} instance */
function takeDialog(instance) {
  const values = { name: "" }, name = () => values.name.trim() || undefined;
  formDialog(`Take a snapshot of ${instance.name}`, {
    button: "Take",
    content: () => [
      h("p", null, "It has all disks as they are now, and no memory. It stays on the host, so it is no backup."),
      field("Name of the snapshot", values, "name", { placeholder: "DATE-TIME" }),
    ],
    command: () => line(instance, "snapshot", ...name() ? ["--name", values.name.trim()] : []),
    submit: (key) => ask(`${pathOf(instance)}/snapshots`, { method: "POST", body: { name: name() }, key }),
  });
}

/** @param {Detail} instance @param {{name: string, taken_at: string}} snapshot */
function revertDialog(instance, { name, taken_at }) {
  const values = { typed: "" };
  formDialog(`Revert ${instance.name} to ${name}`, {
    button: "Revert",
    content: () => [
      h(
        "p",
        null,
        h("b", null, `What was written to its disks since ${clock(taken_at)} is lost.`),
        " A running VM is restarted.",
      ),
      protection(instance) || field(`Type ${instance.name} to confirm`, values, "typed"),
    ],
    isReady: () => values.typed.trim().toLowerCase() === instance.name,
    command: () => line(instance, "revert", name),
    submit: (key) => ask(`${pathOf(instance)}/revert`, { method: "POST", body: { snapshot: name }, key }),
  });
}

/** @param {Detail} instance @param {string} name */
const removeDialog = (instance, name) =>
  formDialog(`Remove the snapshot ${name}`, {
    button: "Remove",
    content: () => h("p", null, "The disks stay as they are now, and cannot return to it afterwards."),
    command: () => line(instance, "snapshot", "--remove", name),
    submit: () => ask(`${pathOf(instance)}/snapshots/${name}`, { method: "DELETE" }),
  });
