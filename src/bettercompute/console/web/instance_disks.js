// @ts-check
/** An instance's tab Volumes: the disks that are a part of it, and the volumes that outlive it. */
import { checkbox, field } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed } from "./frame.js";
import { actionButton } from "./instance_acts.js";
import { actionDialog, hasOpenWorkflow, nonEmpty, OPERATOR, protectionAlert, wording } from "./instance_dialog.js";
import { changeBody, formValuesOf } from "./instance_request.js";
import { quiet, table } from "./lists.js";
import { panel } from "./parts.js";
import { volumesPanel } from "./volumes.js";
import { size } from "./words.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */
/** The root disk has no `volume_id`. @typedef {{volume_id: string, size_bytes: number}} Disk */

/** @param {Detail} instance */
export function disksView(instance) {
  const { disk_bytes, volumes, boot_volume, pool, node_id, plan } = instance;
  const canChange = !hasOpenWorkflow(instance) && instance.state !== "lost";
  const disks = [
    ...boot_volume ? [] : [{ volume_id: "", size_bytes: disk_bytes }],
    ...volumes.filter((/** @type {any} */ volume) => !volume.standalone),
  ];
  /** @param {Disk} disk */
  const buttons = (disk) =>
    canChange && h(
      "div",
      { class: "acts wraps" },
      plan && !disk.volume_id
        ? actionButton(instance, "changePlan")
        : buttonIfAllowed("Grow…", OPERATOR, () => growDialog(instance, disk)),
      disk.volume_id && buttonIfAllowed("Delete…", OPERATOR, () => deleteDialog(instance, disk)),
    );
  return [
    disks.length > 0 && panel(
      "Disks",
      {
        lead: `They are ${
          pool ? `in the storage pool ${pool}` : `on the host ${node_id}`
        }, and are deleted with the VM.`,
        actions: canChange && !instance.takes_volumes &&
          buttonIfAllowed("Add a disk…", OPERATOR, () => addDialog(instance)),
      },
      table(disks, "volume_id", {
        Disk: ({ volume_id }) => volume_id || "Root disk",
        Size: ({ size_bytes }) => size(size_bytes),
        "": buttons,
      }),
    ),
    volumesPanel({ owner: instance.owner, instance }),
  ];
}

/** @param {Detail} instance */
const needsRestart = ({ state }) => state !== "stopped";

/** @param {Detail} instance */
const restartNote = (instance) => needsRestart(instance) && h("p", null, h("b", null, "The VM restarts."));

/** @param {Detail} instance */
function addDialog(instance) {
  const values = formValuesOf(instance);
  actionDialog(instance, "set", {
    title: `Add a disk to ${wording.nameOf(instance)}`,
    button: "Add",
    content: () => [
      field("Size", values, "volumes", { required: true, placeholder: "e.g. 100GiB" }),
      restartNote(instance),
      quiet("The disk is empty, and must be formatted in the guest."),
    ],
    body: () => ({ ...changeBody(instance, values), ...nonEmpty({ restart: needsRestart(instance) }) }),
  });
}

/** @param {Detail} instance @param {Disk} disk */
function growDialog(instance, { volume_id, size_bytes }) {
  // `changeBody` reads the new size from the field of this name.
  const name = volume_id ? `size of ${volume_id}` : "disk_bytes";
  const values = formValuesOf(instance), before = values[name];
  actionDialog(instance, "set", {
    title: `Grow ${volume_id || "the root disk"} of ${wording.nameOf(instance)}`,
    button: "Grow",
    content: () => [
      h("p", null, `It has ${size(size_bytes)}, and cannot shrink again.`),
      field("New size", values, name, { required: true }),
      needsRestart(instance) && checkbox("Restart the VM for it; most hosts do not need that", values, "restart"),
      quiet("Afterwards, extend its file system in the guest."),
    ],
    body: () => ({ ...changeBody(instance, values), ...nonEmpty({ restart: values.restart }) }),
    isReady: () => values[name].trim() !== before,
  });
}

/** @param {Detail} instance @param {Disk} disk */
const deleteDialog = (instance, { volume_id, size_bytes }) =>
  actionDialog(instance, "set", {
    title: `Delete the disk ${volume_id} of ${wording.nameOf(instance)}`,
    button: "Delete",
    content: () => [
      h("p", null, h("b", null, `Everything on this disk of ${size(size_bytes)} is lost.`)),
      protectionAlert(instance) || restartNote(instance),
    ],
    body: () => ({ remove_volumes: [volume_id], ...nonEmpty({ restart: needsRestart(instance) }) }),
    isReady: () => !instance.protected,
    destroys: () => !instance.protected,
  });
