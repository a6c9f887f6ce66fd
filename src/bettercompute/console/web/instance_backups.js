// @ts-check
/** An instance's backups, and its backup or move that runs or has failed. */
import { ask } from "./api.js";
import { attempt, field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { go, offer } from "./frame.js";
import { templateButton } from "./image_offers.js";
import { backupDialog, cancelDialog, planChoiceDialog, restoreDialog, workflowNoun } from "./instance_acts.js";
import { canRebuild, isBusy, isGone, OPERATOR } from "./instance_dialog.js";
import { openClone } from "./instance_create.js";
import { mark, pages, quiet, stateBadge, table, time, withCode } from "./lists.js";
import { shellLine } from "./run_request.js";
import { clock, counted, size } from "./words.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */

/** @type {Record<string, string>} */
const STEPS = {
  preparing: "the new host gets its keys to the storage pool",
  stopping: "the VM stops",
  copying: "its disks are copied to the backup storage",
  arriving: "the new host fetches its disks",
  starting: "the VM starts on the new host",
  cleaning: "the old host deletes its disks",
  returning: "it returns to its old host",
};

/** A line about the workflow that runs, or about the last one if it failed. @param {Detail} instance */
export function workflowNote(instance) {
  if (!instance.workflow || isGone(instance)) return false;
  const { type, state, step, reason, message, started_at, ended_at, disks, disks_copied } = instance.workflow;
  const { live, percent, pause_ms } = instance.workflow, noun = workflowNoun(type);
  if (!isBusy(instance)) {
    if (state === "succeeded" && pause_ms) {
      return `It was migrated live at ${clock(ended_at)}, with a pause of ${pause_ms} ms`;
    }
    if (state === "succeeded" && message) return [`The ${noun} ended at ${clock(ended_at)}`, quiet(withCode(message))];
    return state === "failed" &&
      [mark("failed"), `The ${noun} failed at ${clock(ended_at)}${reason && `: ${reason}`}`, quiet(withCode(message))];
  }
  const copied = step === "copying" && disks > 1 ? ` (${disks_copied} of ${disks} done)` : "";
  const steps = live ? { ...STEPS, copying: `${percent} % is copied`, starting: "the new host takes it over" } : STEPS;
  const what = `${live ? "live " : ""}${noun}`;
  return [
    h(
      "div",
      { class: "acts" },
      `A ${what} runs since ${clock(started_at)}: ${Object.hasOwn(steps, step) ? steps[step] : step}${copied}`,
      offer("Cancel…", OPERATOR, () => cancelDialog(instance)),
    ),
    message && quiet(withCode(message)),
  ];
}

/** @param {Detail} instance */
export function backupsView(instance) {
  /** @param {any} backup */
  const clone = (backup) => () => {
    go("/console/instances");
    openClone(instance, backup);
  };
  /** @param {any[]} backups */
  const list = (backups) =>
    table(backups.toSorted((a, b) => Date.parse(b.created_at) - Date.parse(a.created_at)), "name", {
      name: ({ name }) => name,
      made: ({ created_at }) => time(created_at),
      holds: ({ volumes }) => `root disk${volumes.length ? ` and ${counted(volumes.length, "volume")}` : ""}`,
      stored: ({ size_bytes, backup }) => size(size_bytes) + (backup?.incremental ? " of changes" : ""),
      consistency: ({ backup }) => backup?.consistency,
      state: ({ backup }) => backup && [stateBadge(backup.state), backup.message && quiet(backup.message)],
      "": (backup) =>
        h(
          "div",
          { class: "acts" },
          canRebuild(instance) && offer("Restore…", OPERATOR, () => restoreDialog(instance, backup)),
          backup.backup && backup.backup.state !== "verifying" && !isGone(instance) &&
            offer("Verify", OPERATOR, () => attempt(() => ask(`/v1/images/${backup.name}/verify`, { method: "POST" }))),
          offer("Clone…", OPERATOR, clone(backup)),
          templateButton(backup),
          offer("Delete…", { ...OPERATOR, whole: true }, () => deleteDialog(backup.name)),
        ),
    });
  const { backup_plan, backup_due_at } = instance;
  return [
    backup_plan && !isGone(instance) &&
    h("p", null, `The plan ${backup_plan} backs it up. The next backup is due at ${clock(backup_due_at)}.`),
    pages(
      `/v1/images?backup_of=${instance.instance_id}&limit=500`,
      "There is no backup.",
      list,
    ),
    h(
      "div",
      { class: "acts" },
      !isGone(instance) && !isBusy(instance) && offer("Back up now…", OPERATOR, () => backupDialog(instance)),
      !isGone(instance) && offer("Choose a plan…", { ...OPERATOR, whole: true }, () => planChoiceDialog(instance)),
    ),
  ];
}

/** @param {string} name */
function deleteDialog(name) {
  const values = { typed: "" };
  formDialog(`Delete the backup ${name}`, {
    button: "Delete",
    content: () => [
      h(
        "p",
        null,
        h("b", null, "Its files are deleted from the backup storage"),
        ", as soon as no later backup needs them. Instances that were made from it keep their disks.",
      ),
      field(`Type ${name} to confirm`, values, "typed"),
    ],
    isReady: () => values.typed.trim().toLowerCase() === name,
    command: () => shellLine(["better-compute", "images", "remove", name]),
    submit: () => ask(`/v1/images/${encodeURIComponent(name)}`, { method: "DELETE" }),
  });
}
