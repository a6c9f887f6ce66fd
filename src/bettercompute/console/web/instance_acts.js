// @ts-check
/** What is done to an instance that exists. Each dialog says what the guest and its disks will go through. */
import { ask } from "./api.js";
import { readPlans } from "./backups_page.js";
import { attempt, checkbox, choice, field, fields } from "./dialog.js";
import { h } from "./dom.js";
import { offer, refusal } from "./frame.js";
import { whole } from "./inputs.js";
import {
  actDialog,
  canBoot,
  canRebuild,
  CUT,
  filled,
  isBusy,
  isGone,
  isMoving,
  isOn,
  OPERATOR,
  pathOf,
  protection,
  shutdownFields,
} from "./instance_dialog.js";
import { denyField, keysField, limitFields, sizeFields, userDataField } from "./instance_fields.js";
import { labelsDialog } from "./instance_labels.js";
import { insertDialog, isosOf } from "./instance_media.js";
import { passwordDialog, showBootPassword } from "./instance_password.js";
import { platformDialog } from "./instance_platform.js";
import { changeBody, typedOf } from "./instance_request.js";
import {
  forSystem,
  hasCloudInit,
  imageChoice,
  isChosen,
  licencesOf,
  platformFold,
  systemFields,
} from "./instance_system.js";
import { resetTrafficDialog, trafficFact } from "./instance_traffic.js";
import { licenceNote } from "./licences.js";
import { facts, quiet, withCode } from "./lists.js";
import { planChoice, readSalesPlans } from "./orders.js";
import { dryRun, losses, Preview } from "./preview.js";
import { systemBody } from "./system_request.js";
import { clock, counted, size } from "./words.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */

/** The buttons that fit the instance's state and the token's rights. @param {Detail} instance */
export function instanceActs(instance) {
  const { state, suspended, rescue_image } = instance;
  if (isGone(instance)) return null;
  if (state === "importing") return offer("Delete…", OPERATOR, () => deleteDialog(instance));
  const isWanted = state !== "stopped" && state !== "stopping";
  /** @param {string} name @param {import("./frame.js").Right} right @param {(instance: Detail) => unknown} open */
  const button = (name, right, open) => offer(name, right, () => open(instance));
  const more = [
    !isMoving(instance) && button("Change…", OPERATOR, changeDialog),
    !isMoving(instance) && button("Title and labels…", OPERATOR, labelsDialog),
    !isMoving(instance) && state !== "lost" && !refusal(OPERATOR) && readSalesPlans().value?.items.length > 0 &&
    button("Change the plan…", OPERATOR, planDialog),
    instance.plan && trafficFact(instance) &&
    button("Reset the traffic…", { ...OPERATOR, whole: true }, resetTrafficDialog),
    canBoot(instance) && button("Firmware and devices…", OPERATOR, platformDialog),
    canBoot(instance) && !instance.isos.length && !refusal(OPERATOR) && isosOf(instance.owner).length > 0 &&
    button("Insert an ISO…", OPERATOR, insertDialog),
    !suspended && button("Suspend…", OPERATOR, suspendDialog),
    canRebuild(instance) && button("Rebuild…", OPERATOR, rebuildDialog),
    canBoot(instance) && button("Password…", OPERATOR, passwordDialog),
    canRebuild(instance) &&
    (rescue_image ? button("End rescue…", OPERATOR, endRescueDialog) : button("Rescue…", OPERATOR, rescueDialog)),
    !isBusy(instance) && state !== "lost" &&
    [button("Back up…", OPERATOR, backupDialog), button("Migrate…", OPERATOR, moveDialog)],
    !isBusy(instance) && button("Transfer…", { needs: "admin", whole: true }, transferDialog),
    button("Recover…", OPERATOR, repairDialog),
    button("Delete…", OPERATOR, deleteDialog),
  ].flat().filter(Boolean);
  return [
    suspended && !isMoving(instance) && button("Lift the suspension…", OPERATOR, liftDialog),
    canBoot(instance) && !isOn(instance) && state !== "starting" &&
    button("Start", OPERATOR, () => attempt(() => ask(`${pathOf(instance)}/start`, { method: "POST" }))),
    (canBoot(instance) || isMoving(instance)) && isWanted && button("Stop…", OPERATOR, stopDialog),
    state === "stopping" && button("Cut the power…", OPERATOR, cutDialog),
    canBoot(instance) && isOn(instance) && button("Restart…", OPERATOR, restartDialog),
    more.length > 0 && [h("button", { popovertarget: "more" }, "More"), h("div", { id: "more", popover: true }, more)],
  ];
}

/** @param {string} text */
const says = (text) => () => h("p", null, text);

/** @param {Detail} instance */
function suspendDialog(instance) {
  const values = { why: "" }, goesOn = isBusy(instance) ? ` The ${workflowNoun(instance.workflow.type)} goes on.` : "";
  actDialog(instance, "set", {
    button: "Suspend",
    content: () => [
      h("p", null, `It stops, and becomes read-only for the customer.${goesOn}`),
      field("Why", values, "why", { placeholder: "for the audit log; the customer does not see it" }),
    ],
    body: () => ({ suspended: true }),
    why: () => values.why.trim(),
  });
}

/** @param {Detail} instance */
function liftDialog(instance) {
  const values = { start: false };
  actDialog(instance, "set", {
    title: `Lift the suspension of ${instance.name}`,
    button: "Lift",
    content: () => [h("p", null, "The customer can use it again."), checkbox("Start it", values, "start")],
    body: () => ({ suspended: false, ...filled(values) }),
  });
}

/** @param {Detail} instance */
function transferDialog(instance) {
  const values = { owner: "", reference: "", with_backups: false, keep_keys: false, over_quota: false };
  const audit = { why: "" }, isOwner = () => Boolean(instance.owner) && values.owner.trim() === instance.owner;
  actDialog(instance, "transfer", {
    button: "Transfer",
    content: () => [
      h(
        "p",
        null,
        "The new customer gets it with its volumes and snapshots, and pays from now on. It keeps running. ",
        h("b", null, "SSH keys and passwords inside the guest still work."),
      ),
      fields(
        field("To the customer", values, "owner", { placeholder: "e.g. whmcs-7" }),
        field("Order reference", values, "reference", { placeholder: "none; or e.g. vps-1042" }),
      ),
      isOwner()
        ? h("p", null, h("b", null, "This customer has it already, so it keeps its keys and settings."))
        : quiet("A shop adopts the VM that has the customer and the reference of one of its services."),
      h(
        "div",
        null,
        checkbox("Transfer its backups too", values, "with_backups"),
        checkbox("Keep its SSH keys, user data, host name, title and labels", values, "keep_keys"),
        checkbox("Even beyond the new customer's quotas", values, "over_quota"),
      ),
      field("Why", audit, "why", { placeholder: "for the audit log; the customer does not see it" }),
    ],
    body: () => filled(values),
    why: () => audit.why.trim(),
    isReady: () => values.owner.trim() !== "" && (!isOwner() || values.with_backups || values.reference.trim() !== ""),
    needsHost: false,
  });
}

/** @param {Detail} instance */
function planDialog(instance) {
  const values = { plan: instance.plan }, { network, disk_bytes, dedicated } = instance;
  actDialog(instance, "set", {
    title: `Change the plan of ${instance.name}`,
    button: "Change",
    content: () => [
      planChoice(
        values,
        (plan) => plan.network === network && plan.disk_bytes >= disk_bytes && plan.dedicated === dedicated,
      ),
      h(
        "p",
        null,
        instance.state === "running" &&
          h("b", null, "The VM restarts if its vCPUs or memory change, or if its disk cannot grow while it runs. "),
        "A disk only grows, so there is no way back to a plan with a smaller one.",
      ),
    ],
    body: () => ({ plan: values.plan, restart_if_needed: true }),
    isReady: () => Boolean(values.plan),
  });
}

/** @param {Detail} instance @param {string} button @param {string} afterwards */
function shutdownDialog(instance, button, afterwards) {
  const values = { force: false };
  actDialog(instance, button.toLowerCase(), {
    button,
    content: () => shutdownFields(instance, values, afterwards),
    body: () => filled(values),
  });
}

/** @param {Detail} instance */
const stopDialog = (instance) =>
  shutdownDialog(instance, "Stop", "It keeps its disks, IP addresses and reserved capacity.");

/** @param {Detail} instance */
const restartDialog = (instance) => shutdownDialog(instance, "Restart", "Then it starts again.");

/** @param {Detail} instance */
const cutDialog = (instance) =>
  actDialog(instance, "stop", {
    title: `Cut the power of ${instance.name}`,
    button: "Cut the power",
    content: says(`${CUT} It stays stopped.`),
    body: () => ({ force: true }),
  });

/** @param {Detail} instance */
function rescueDialog(instance) {
  const values = { image: "" };
  actDialog(instance, "rescue", {
    button: "Rescue",
    content: () => [
      h(
        "p",
        null,
        "The VM restarts from a fresh copy of another image, with its keys and a new password. Its own disks are attached unchanged.",
      ),
      imageChoice(values, instance.owner, { except: instance.image }),
      licenceNote(licencesOf(values).filter((name) => !instance.licences.includes(name))),
    ],
    body: () => values,
    isReady: () => isChosen(values),
    done: showBootPassword,
  });
}

/** @param {Detail} instance */
const endRescueDialog = (instance) =>
  actDialog(instance, "rescue", {
    title: `End the rescue of ${instance.name}`,
    button: "End rescue",
    content: says("The VM restarts from its own disk. The rescue system is discarded."),
    body: () => ({ off: true }),
  });

/** @param {Detail} instance */
function rebuildDialog(instance) {
  const values = { image: instance.image };
  actDialog(instance, "rebuild", {
    button: "Rebuild",
    content: () => [
      h(
        "p",
        null,
        h("b", null, "Everything on its root disk is lost."),
        " It keeps its addresses and volumes.",
        instance.snapshots.length > 0 && " Its snapshots are removed.",
      ),
      protection(instance) ||
      [
        imageChoice(values, instance.owner, { installers: true }),
        systemFields(values, instance.owner),
        hasCloudInit(values) && [keysField(values, "empty: as before"), userDataField(values, "empty: as before")],
        platformFold(values),
      ],
    ],
    body: () => systemBody(forSystem(values)),
    isReady: () => !instance.protected && isChosen(values),
    destroys: () => !instance.protected,
  });
}

/** @param {Detail} instance */
function deleteDialog(instance) {
  if (instance.state === "importing") {
    return actDialog(instance, "delete", {
      button: "Delete",
      content: () =>
        h(
          "p",
          null,
          h("b", null, "What was copied so far is lost."),
          " The VM on the old host is not touched. Unless its IP addresses are reserved, they are given to others.",
        ),
      destroys: () => true,
    });
  }
  const { volumes, owner } = instance,
    disks = `root disk${volumes.length ? ` and ${counted(volumes.length, "volume")}` : ""}`;
  actDialog(instance, "delete", {
    button: "Delete",
    content: () => [
      h(
        "p",
        null,
        h("b", null, `Everything on its ${disks} is lost.`),
        " Its addresses are given to others.",
        owner && ` It belongs to ${owner}.`,
      ),
      protection(instance),
    ],
    isReady: () => !instance.protected,
    destroys: () => !instance.protected,
  });
}

/** @param {Detail} instance */
function changeDialog(instance) {
  const values = typedOf(instance), isStopped = instance.state === "stopped";
  const ids = instance.volumes.map((/** @type {any} */ one) => one.volume_id);
  const before = JSON.stringify(values);
  actDialog(instance, "set", {
    title: `Change ${instance.name}`,
    button: "Save",
    content: () => [
      quiet(
        isStopped ? "Disks only grow." : "Stop it to change its sizes and volumes here. The rest takes effect at once.",
      ),
      sizeFields(values, { disabled: !isStopped || Boolean(instance.plan) }),
      isStopped && [
        ids.map((/** @type {string} */ id) =>
          fields(
            field(`Volume ${id}`, values, `size of ${id}`),
            instance.protected
              ? quiet("Protected from removal.")
              : checkbox(`Remove ${id} with its data`, values, `remove ${id}`),
          )
        ),
        field("Add volumes", values, "volumes", { placeholder: "e.g. 100GiB, 1TiB" }),
      ],
      limitFields(values),
      denyField(values),
      quiet("What may come in is in the tab Firewall."),
      h(
        "div",
        null,
        checkbox("Protected from delete and rebuild", values, "protected"),
        checkbox("Suspended: it stops, and is read-only for the customer", values, "suspended"),
      ),
    ],
    body: () => changeBody(instance, values),
    isReady: () => JSON.stringify(values) !== before,
    destroys: () => ids.some((/** @type {string} */ id) => values[`remove ${id}`]),
  });
}

/** @param {Detail} instance */
export function backupDialog(instance) {
  const values = { name: "", keep: "", whole: false };
  actDialog(instance, "backup", {
    button: "Back up",
    content: () => [
      h(
        "p",
        null,
        "The backup is incremental where possible. A running VM keeps running.",
        instance.owner && " It does not count against the customer's quota, but its size is billed.",
      ),
      fields(
        field("Name of the backup", values, "name", { placeholder: `${instance.name}-DATE-TIME` }),
        field("Keep only the newest", values, "keep", { placeholder: "all; or e.g. 7", inputmode: "numeric" }),
      ),
      checkbox("Make a full backup, and begin a new chain", values, "whole"),
      values.keep.trim() && h("p", null, h("b", null, "Older backups that no plan has made are deleted.")),
    ],
    body: () => ({
      ...filled({ name: values.name, whole: values.whole, over_quota: Boolean(instance.owner) }),
      keep: whole(values.keep),
    }),
    destroys: () => values.keep.trim() !== "",
    needsHost: false,
  });
}

/** @param {Detail} instance */
export function planChoiceDialog(instance) {
  const values = { backup_plan: instance.backup_plan ?? "" };
  actDialog(instance, "set", {
    title: `The backup plan of ${instance.name}`,
    button: "Save",
    content: () => [
      choice("Plan", values, "backup_plan", [
        { value: "", text: "none" },
        ...(readPlans().value?.items ?? []).map((/** @type {any} */ one) => one.name),
      ]),
      quiet("The backups that it has stay until you delete them, or until their own plan does."),
    ],
    body: () => values,
    needsHost: false,
  });
}

/** "disk of 10 GiB is copied". @param {Detail} instance */
function disksOf({ disk_bytes, volumes }) {
  const bytes = volumes.reduce((/** @type {number} */ sum, /** @type {any} */ one) => sum + one.size_bytes, disk_bytes);
  return volumes.length
    ? `${volumes.length + 1} disks, together ${size(bytes)}, are copied`
    : `disk of ${size(bytes)} is copied`;
}

/** @param {Detail} instance @param {Record<string, any>} backup an image */
export function restoreDialog(instance, backup) {
  const values = { volumes: false, erase_first: false };
  actDialog(instance, "rebuild", {
    title: `Restore ${instance.name} from ${backup.name}`,
    button: "Restore",
    content: () => [
      h(
        "p",
        null,
        h(
          "b",
          null,
          `What was written to its root disk${values.volumes ? " and volumes" : ""} since ${
            clock(backup.created_at)
          } is lost.`,
        ),
        " The VM restarts and keeps its addresses.",
        instance.snapshots.length > 0 && " Its snapshots are removed.",
      ),
      protection(instance) || [
        backup.volumes.length > 0 && checkbox("Restore its volumes too", values, "volumes"),
        backup.backup &&
        checkbox("If the host has too little free space, erase the old disks first", values, "erase_first"),
      ],
    ],
    body: () => filled({ image: backup.name, ...values }),
    isReady: () => !instance.protected,
    destroys: () => !instance.protected,
  });
}

/** @param {Detail} instance */
function moveDialog(instance) {
  const values = { node_id: "", selector: "", drop_snapshots: false, new_ports: false, live: true };
  const runs = isOn(instance);
  const asked = () => ({ ...filled(values), live: runs && !values.live ? false : undefined });
  const plan = new Preview(asked, (body) => ask(`${pathOf(instance)}/move/preview`, { method: "POST", body }));
  /** @param {any} one */
  const manner = ({ node_id, reason, live, why_not_live }) => [
    h(
      "p",
      null,
      !node_id ? ["It cannot be migrated: ", withCode(reason)] : [
        live ? `The VM keeps running, and is paused only for a moment on its way to ${node_id}.` : [
          instance.state !== "stopped" && h("b", null, "The VM is off until it has arrived. "),
          `Its ${disksOf(instance)} from ${instance.node_id} through the backup storage.`,
        ],
        " It keeps its name and addresses. If the migration fails, it stays where it is.",
      ],
    ),
    runs && node_id && why_not_live && h("p", null, "Live migration is not possible: ", withCode(why_not_live)),
  ];
  actDialog(instance, "move", {
    button: "Migrate",
    content: () => [
      runs && checkbox("Live, without a restart, if possible", values, "live"),
      plan.view(manner),
      fields(
        field("To the host", values, "node_id", { placeholder: "any with free capacity" }),
        field("Only hosts with", values, "selector", { placeholder: "e.g. rack=7,site!=ams1" }),
      ),
      instance.snapshots.length > 0 &&
      checkbox("Migrate it cold, and remove its local snapshots", values, "drop_snapshots"),
      instance.ports.length > 0 && checkbox("Give it other public ports there", values, "new_ports"),
    ],
    // What was shown as live is never done with a restart.
    body: () => JSON.parse(JSON.stringify({ ...asked(), ...plan.current?.live && { live: true } })),
    isReady: () => plan.current !== null,
    needsHost: false,
  });
}

/** The API calls a migration `move`. @param {string} type */
export const workflowNoun = (type) => type === "move" ? "migration" : type;

/** @param {Detail} instance */
export function cancelDialog(instance) {
  const { type } = instance.workflow, noun = workflowNoun(type), values = { host_is_off: false };
  actDialog(instance, `${type}/cancel`, {
    title: `Cancel the ${noun} of ${instance.name}`,
    button: `Cancel the ${noun}`,
    content: () =>
      type === "move"
        ? [
          h("p", null, "It stays on its old host, and starts there again if it was running."),
          checkbox("The new host is offline, and I know that it is switched off", values, "host_is_off"),
        ]
        : h("p", null, "What was copied so far is deleted from the backup storage."),
    body: () => type === "move" ? filled(values) : undefined,
    needsHost: false,
  });
}

/** @param {Detail} instance */
function repairDialog(instance) {
  const values = { node_id: "", image: "", host_is_off: false }, body = () => filled(values);
  const plan = dryRun(`${pathOf(instance)}/repair`, body);
  actDialog(instance, "repair", {
    button: "Recover",
    content: () => [
      h(
        "p",
        null,
        `Recovery gives up ${instance.node_id} and creates the instance again on another host. Nothing is copied from there.`,
      ),
      fields(
        field("On the host", values, "node_id", { placeholder: "any with free capacity" }),
        field("From the backup or image", values, "image", { placeholder: "its newest backup" }),
      ),
      checkbox(
        `I know that ${instance.node_id} is switched off, so the instance can keep its address`,
        values,
        "host_is_off",
      ),
      plan.view(({ node_id, image, backup_at, keeps_address, loses, warnings }) => [
        facts({
          "goes to": node_id,
          from: backup_at ? `${image}, the backup of ${clock(backup_at)}` : `the image ${image}`,
          address: keeps_address ? "stays" : "changes",
          warning: warnings.length > 0 && warnings.join("; "),
        }),
        losses(loses),
      ]),
    ],
    body,
    isReady: () => plan.current !== null,
    destroys: () => plan.value !== null,
    needsHost: false,
  });
}
