// @ts-check
/** An instance's backups, and the restore from one. */
import { callApi } from "./api.js";
import { checkbox, closeDialog, field, fold, formDialog, runAction } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed, isAllowed, navigate } from "./frame.js";
import { templateButton } from "./image_offers.js";
import { actionButton, backupPlanDialog } from "./instance_acts.js";
import { openClone } from "./instance_create.js";
import {
  actionDialog,
  canRebuild,
  hasOpenWorkflow,
  isGone,
  nonEmpty,
  OPERATOR,
  protectionAlert,
  snapshotLoss,
  wording,
} from "./instance_dialog.js";
import { quiet, readAllPages, stateBadge, table, withCode } from "./lists.js";
import { emptyState, notice, panel, whenLoaded } from "./parts.js";
import { shellLine } from "./run_request.js";
import { clock, counted, dayAndTime, size } from "./words.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */
/** An image as `GET /v1/images` lists it. Its field `backup`, which may be null, has the backup's plan and state.
 * @typedef {Record<string, any> & {name: string, volumes: {size_bytes: number}[]}} Backup */

/** @param {Detail} instance */
export function backupsView(instance) {
  const { instance_id, backup_plan, backup_due_at } = instance, exists = !isGone(instance);
  const lead = exists &&
    (backup_plan
      ? `Backed up automatically by the plan ${backup_plan}. The next backup is due at ${clock(backup_due_at)}.`
      : "Automatic backups are disabled.");
  const actions = exists && [
    buttonIfAllowed("Choose a backup plan…", { ...OPERATOR, unscoped: true }, () => backupPlanDialog(instance)),
    actionButton(instance, "backUp"),
  ];
  /** @param {Backup[]} backups */
  const list = (backups) =>
    backups.length
      ? [isAllowed(OPERATOR) && restoreHint(instance), backupTable(instance, backups)]
      : emptyState("backup", "No backups", "This VM has nothing to restore.");
  return panel("Backups", { lead, actions }, whenLoaded(readAllPages(`/v1/images?backup_of=${instance_id}`), list));
}

/** What the buttons do, or why there is no Restore. @param {Detail} instance */
function restoreHint(instance) {
  const aboutClone = "Clone creates a new VM from a backup";
  if (canRebuild(instance)) {
    return quiet(`Restore overwrites this VM. ${aboutClone}, for example to fetch single files.`);
  }
  if (isGone(instance)) return notice("plain", `This VM is deleted. ${aboutClone}.`);
  if (hasOpenWorkflow(instance)) {
    return notice("plain", "You can restore when the running backup or migration has finished.");
  }
  const first = instance.state === "lost" ? "Recover the VM to restore it" : "Unsuspend the VM before you restore it";
  return notice("plain", `${first}. ${aboutClone}.`);
}

/** @param {Detail} instance @param {Backup} backup */
function clone(instance, backup) {
  navigate("/console/instances");
  openClone(instance, backup);
}

/** @param {Detail} instance @param {Backup[]} backups */
const backupTable = (instance, backups) =>
  table(backups.toSorted((a, b) => Date.parse(b.created_at) - Date.parse(a.created_at)), "name", {
    Created: ({ created_at, name, title }) => [h("b", null, dayAndTime(created_at)), quiet(title || name)],
    Type: ({ backup, by_customer }) => backup?.plan ? "Automatic" : `Manual${by_customer ? ", by the customer" : ""}`,
    Contents: ({ volumes, backup }) => [
      `Root disk${volumes.length ? ` and ${counted(volumes.length, "volume")}` : ""}`,
      backup?.consistency === "crash-consistent" && quiet("Crash-consistent"),
    ],
    Size: ({ size_bytes, backup }) => [size(size_bytes), backup?.incremental && quiet("Incremental")],
    Status: ({ backup }) => backup && [stateBadge(backup.state), backup.message && quiet(withCode(backup.message))],
    "": (backup) =>
      h(
        "div",
        { class: "acts wraps" },
        canRebuild(instance) && buttonIfAllowed("Restore…", OPERATOR, () => restoreDialog(instance, backup)),
        buttonIfAllowed("Clone…", OPERATOR, () => clone(instance, backup)),
        backup.backup && backup.backup.state !== "verifying" && !isGone(instance) &&
          buttonIfAllowed("Verify", OPERATOR, () =>
            runAction(() =>
              callApi(`/v1/images/${backup.name}/verify`, { method: "POST" })
            )),
        templateButton(backup),
        buttonIfAllowed("Delete…", { ...OPERATOR, unscoped: true }, () => deleteDialog(backup.name)),
      ),
  });

/** @param {Detail} instance @param {Backup} backup */
function restoreDialog(instance, backup) {
  const values = { volumes: false, erase_first: false }, taken = dayAndTime(backup.created_at);
  actionDialog(instance, "rebuild", {
    title: `Restore ${wording.nameOf(instance)} to ${taken}`,
    button: "Restore",
    content: () => [
      h(
        "p",
        null,
        h(
          "b",
          null,
          `Everything written to its root disk${values.volumes ? " and volumes" : ""} since ${taken} is lost.`,
        ),
        " The VM restarts, and keeps its IP addresses.",
        snapshotLoss(instance),
      ),
      backup.backup?.state === "damaged" && notice("bad", "This backup is damaged. Choose another one if you can."),
      h(
        "div",
        { class: "apart" },
        quiet("To keep the present data, restore to a new VM."),
        buttonIfAllowed("Clone instead…", OPERATOR, () => [closeDialog(), clone(instance, backup)]),
      ),
      protectionAlert(instance) || [
        backup.volumes.length > 0 && checkbox("Restore its volumes too", values, "volumes"),
        backup.backup && fold(
          "If the host has too little free space",
          checkbox(
            "Erase the old disks first; a failed restore then leaves the VM without data",
            values,
            "erase_first",
          ),
        ),
      ],
    ],
    body: () => nonEmpty({ image: backup.name, ...values }),
    isReady: () => !instance.protected,
    destroys: () => !instance.protected,
  });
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
        ", as soon as no later backup needs them. VMs that were created from it keep their disks.",
      ),
      field(`Type ${name} to confirm`, values, "typed"),
    ],
    isReady: () => values.typed.trim().toLowerCase() === name,
    destroys: () => true,
    command: () => shellLine(["better-compute", "images", "remove", name]),
    submit: () => callApi(`/v1/images/${encodeURIComponent(name)}`, { method: "DELETE" }),
  });
}
