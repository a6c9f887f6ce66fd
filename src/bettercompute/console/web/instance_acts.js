// @ts-check
/** The actions on an existing instance. Each dialog says what the guest and its disks will go through. */
import { callApi } from "./api.js";
import { readBackupPlans } from "./backups_page.js";
import { customerName, customerUrl } from "./customer_names.js";
import { checkbox, choice, closeDialog, field, fieldRow, runAction } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed, guardedButton, isAllowed, mainButtonIfAllowed, navigate } from "./frame.js";
import { parseInteger } from "./inputs.js";
import {
  actionDialog,
  canBoot,
  canRebuild,
  hasOpenWorkflow,
  instancePath,
  isGone,
  isMigrating,
  isOn,
  nonEmpty,
  OPERATOR,
  POWER_CUT_WARNING,
  protectionAlert,
  shutdownFields,
  snapshotLoss,
  wording,
} from "./instance_dialog.js";
import { denyField, keysField, limitFields, reasonField, sizeFields, userDataField } from "./instance_fields.js";
import { labelsDialog } from "./instance_labels.js";
import { insertDialog, isosOf } from "./instance_media.js";
import { passwordDialog, showBootPassword } from "./instance_password.js";
import { platformDialog } from "./instance_platform.js";
import { changeBody, formValuesOf } from "./instance_request.js";
import {
  hasCloudInit,
  imageChoice,
  isSystemChosen,
  licencesOf,
  platformFold,
  systemFields,
  valuesForSystem,
} from "./instance_system.js";
import { resetTrafficDialog, trafficFact } from "./instance_traffic.js";
import { unprotectDialog } from "./instance_wording.js";
import { hosts } from "./instances.js";
import { licenceNote } from "./licences.js";
import { facts, quiet, withCode } from "./lists.js";
import { planChoice, readSalesPlans } from "./orders.js";
import { pendingOrder, planNamed, planTitle } from "./paid_changes.js";
import { moreMenu, notice } from "./parts.js";
import { dryRun, lossList, Preview } from "./preview.js";
import { systemBody } from "./system_request.js";
import { clock, counted, size } from "./words.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */

const SUGGESTED_HOSTS = 20;
const AFTER_RESTART = "Then it starts again.";

/** @param {Detail} instance */
const canCopyDisks = (instance) => !hasOpenWorkflow(instance) && instance.state !== "lost";

/** Each action as [button text, what opens it, whether it is possible now, rights besides the role operator].
 * @satisfies {Record<string, [string, (instance: Detail) => unknown, (instance: Detail) => unknown, {}?]>} */
const ACTIONS = {
  change: ["Edit settings…", changeDialog, (vm) => !isMigrating(vm)],
  label: ["Title and labels…", labelsDialog, (vm) => !isMigrating(vm)],
  changePlan: [
    "Change plan…",
    planDialog,
    (vm) => !isMigrating(vm) && vm.state !== "lost" && readSalesPlans().value?.items.length > 0,
  ],
  resetTraffic: ["Reset traffic…", resetTrafficDialog, (vm) => vm.plan && trafficFact(vm), { unscoped: true }],
  platform: ["Firmware and devices…", platformDialog, canBoot],
  insert: ["Insert an ISO…", insertDialog, (vm) => canBoot(vm) && !vm.isos.length && isosOf(vm.owner).length > 0],
  password: ["Reset password…", passwordDialog, canBoot],
  rescue: ["Rescue…", rescueDialog, (vm) => canRebuild(vm) && !vm.rescue_image],
  endRescue: ["End rescue…", endRescueDialog, (vm) => canRebuild(vm) && vm.rescue_image],
  backUp: ["Back up…", backupDialog, canCopyDisks],
  restore: ["Restore a backup", (vm) => navigate(`/console/instances/${vm.instance_id}?tab=backups`), canRebuild],
  rebuild: ["Rebuild…", rebuildDialog, canRebuild],
  migrate: ["Migrate…", migrateDialog, canCopyDisks],
  recover: ["Recover…", recoverDialog, () => true],
  transfer: ["Transfer…", transferDialog, (vm) => !hasOpenWorkflow(vm), { needs: "admin", unscoped: true }],
  suspend: ["Suspend…", suspendDialog, (vm) => !vm.suspended],
  unsuspend: ["Unsuspend…", unsuspendDialog, (vm) => vm.suspended && !isMigrating(vm)],
  unprotect: ["Remove protection…", unprotectDialog, (vm) => vm.protected],
  freeze: ["Try freezing again…", freezeDialog, (vm) => !isMigrating(vm)],
  cancelWork: ["Cancel…", cancelDialog, hasOpenWorkflow],
  stop: [
    "Stop…",
    (vm) => shutdownDialog(vm, "Stop", "It keeps its disks, IP addresses and reserved capacity."),
    (vm) => (canBoot(vm) || isMigrating(vm)) && !["stopped", "stopping"].includes(vm.state),
  ],
  cut: ["Cut the power…", cutPowerDialog, (vm) => vm.state === "stopping"],
  restart: ["Restart…", (vm) => shutdownDialog(vm, "Restart", AFTER_RESTART), (vm) => canBoot(vm) && isOn(vm)],
  forceRestart: ["Force a restart…", (vm) => shutdownDialog(vm, "Restart", AFTER_RESTART, true), canBoot],
  delete: ["Delete…", deleteDialog, () => true],
};
/** The actions under "More". @type {(keyof typeof ACTIONS)[]} */
const MENU_ACTIONS = [
  "change",
  "label",
  "changePlan",
  "resetTraffic",
  "platform",
  "insert",
  "password",
  "rescue",
  "backUp",
  "restore",
  "rebuild",
  "migrate",
  "recover",
  "transfer",
  "suspend",
  "delete",
];

/** The button of an action, if the instance's state and the token's rights allow it.
 * @param {Detail} instance @param {keyof typeof ACTIONS} name */
export function actionButton(instance, name) {
  const [text, open, isPossible, extraRight] = ACTIONS[name], right = { ...OPERATOR, ...extraRight };
  return isAllowed(right) && !isGone(instance) && Boolean(isPossible(instance)) &&
    guardedButton(text, right, () => open(instance));
}

/** The buttons in the head of its page. @param {Detail} instance */
export function instanceActions(instance) {
  if (instance.state === "importing") return actionButton(instance, "delete");
  const start = () => runAction(() => callApi(`${instancePath(instance)}/start`, { method: "POST" }));
  return [
    canBoot(instance) && !isOn(instance) && instance.state !== "starting" &&
    mainButtonIfAllowed("Start", OPERATOR, start),
    actionButton(instance, "restart"),
    actionButton(instance, "stop"),
    actionButton(instance, "cut"),
    moreMenu(MENU_ACTIONS.map((name) => actionButton(instance, name))),
  ];
}

/** The button that cancels a failed rebuild or revert, which has left the old disks as they were.
 * @param {Detail} instance */
export function keepDiskButton(instance) {
  const isReverting = instance.snapshots.some((/** @type {any} */ snapshot) => snapshot.state === "reverting");
  const canCancelRebuild = instance.rebuilding && instance.reason !== "restore-failed";
  const route = isReverting ? "revert" : canCancelRebuild && "rebuild";
  return route && buttonIfAllowed("Keep the old disk…", OPERATOR, () =>
    actionDialog(instance, `${route}/cancel`, {
      title: `Keep the old disk of ${wording.nameOf(instance)}`,
      button: "Keep the old disk",
      content: paragraph("The failed change is cancelled, and the VM starts from its disk as it was before."),
    }));
}

/** A warning for a VM that a shop bills. @param {Detail} instance @param {string} headline @param {...any} text */
const shopWarning = (instance, headline, ...text) =>
  instance.shop_billed && notice("warn", h("p", null, h("b", null, headline), " ", text));

/** @param {string} text */
const paragraph = (text) => () => h("p", null, text);

/** @param {Detail} instance */
function suspendDialog(instance) {
  const values = { why: "" };
  const workflowNote = hasOpenWorkflow(instance) ? ` The ${workflowNoun(instance.workflow.type)} goes on.` : "";
  actionDialog(instance, "set", {
    button: "Suspend",
    content: () => [
      h("p", null, `The VM stops, and the customer cannot start or change it.${workflowNote}`),
      reasonField(values),
      shopWarning(
        instance,
        "The shop's next Unsuspend lifts this suspension,",
        "for example when an overdue invoice is paid. For abuse, ",
        h("a", { class: "link", href: customerUrl(instance.owner), onclick: closeDialog }, "suspend the customer"),
        ", which no shop can lift.",
      ),
    ],
    body: () => ({ suspended: true }),
    why: () => values.why.trim(),
  });
}

/** @param {Detail} instance */
function unsuspendDialog(instance) {
  const values = { start: false };
  actionDialog(instance, "set", {
    button: "Unsuspend",
    content: () => [
      h("p", null, "The customer can use the VM again."),
      shopWarning(instance, "The shop is not told.", "If it has suspended the service, unsuspend it there instead."),
      checkbox("Start it", values, "start"),
    ],
    body: () => ({ suspended: false, ...nonEmpty(values) }),
  });
}

/** @param {Detail} instance */
function freezeDialog(instance) {
  actionDialog(instance, "set", {
    title: `Freeze the file systems of ${wording.nameOf(instance)} for backups`,
    button: "Turn on",
    content: paragraph(
      "The next backup or snapshot freezes them again. Fix the guest agent first, or the guest may hang.",
    ),
    body: () => ({ freeze: true }),
  });
}

/** @param {Detail} instance */
function transferDialog(instance) {
  const values = { owner: "", reference: "", with_backups: false, keep_keys: false, over_quota: false };
  const audit = { why: "" }, isSameOwner = () => Boolean(instance.owner) && values.owner.trim() === instance.owner;
  actionDialog(instance, "transfer", {
    button: "Transfer",
    content: () => [
      h(
        "p",
        null,
        "The new customer gets it with its volumes and snapshots, and pays from now on. It keeps running. ",
        h("b", null, "SSH keys and passwords inside the guest still work."),
      ),
      fieldRow(
        field("To the customer", values, "owner", { placeholder: "e.g. whmcs-7" }),
        field("Order reference", values, "reference", { placeholder: "none; or e.g. vps-1042" }),
      ),
      isSameOwner()
        ? h("p", null, h("b", null, "This customer has it already, so it keeps its keys and settings."))
        : quiet("A shop adopts the VM that has the customer and the reference of one of its services."),
      h(
        "div",
        null,
        checkbox("Transfer its backups too", values, "with_backups"),
        checkbox("Keep its SSH keys, user data, host name, title and labels", values, "keep_keys"),
        checkbox("Even beyond the new customer's quotas", values, "over_quota"),
      ),
      reasonField(audit),
    ],
    body: () => nonEmpty(values),
    why: () => audit.why.trim(),
    isReady: () =>
      values.owner.trim() !== "" && (!isSameOwner() || values.with_backups || values.reference.trim() !== ""),
    needsHost: false,
  });
}

/** @param {Detail} instance */
function planDialog(instance) {
  const values = { plan: instance.plan }, { network, disk_bytes, dedicated } = instance;
  actionDialog(instance, "set", {
    title: `Change the plan of ${wording.nameOf(instance)}`,
    button: "Change",
    content: () => [
      shopWarning(
        instance,
        "The shop's price stays the same.",
        "The shop's next change of this service brings back the plan that was ordered there, so change it in the shop if you can.",
      ),
      pendingOrder(instance)?.pending.plan && notice(
        "warn",
        `This replaces the paid change to the plan ${
          planTitle(pendingOrder(instance).pending.plan)
        }, which is pending.`,
      ),
      planChoice(
        values,
        (plan) => plan.network === network && plan.disk_bytes >= disk_bytes && plan.dedicated === dedicated,
        !instance.shop_billed,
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
function shutdownDialog(instance, button, afterwards, force = false) {
  const values = { force };
  actionDialog(instance, button.toLowerCase(), {
    button,
    content: () => shutdownFields(instance, values, afterwards),
    body: () => nonEmpty(values),
  });
}

/** @param {Detail} instance */
function cutPowerDialog(instance) {
  actionDialog(instance, "stop", {
    title: `Cut the power of ${wording.nameOf(instance)}`,
    button: "Cut the power",
    content: paragraph(`${POWER_CUT_WARNING} The VM stays stopped.`),
    body: () => ({ force: true }),
  });
}

/** @param {Detail} instance */
function rescueDialog(instance) {
  const values = { image: "" };
  actionDialog(instance, "rescue", {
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
    isReady: () => isSystemChosen(values),
    done: showBootPassword,
  });
}

/** @param {Detail} instance */
function endRescueDialog(instance) {
  actionDialog(instance, "rescue", {
    title: `End the rescue of ${wording.nameOf(instance)}`,
    button: "End rescue",
    content: paragraph("The VM restarts from its own disk. The rescue system is discarded."),
    body: () => ({ off: true }),
  });
}

/** @param {Detail} instance */
function rebuildDialog(instance) {
  const values = { image: instance.image };
  actionDialog(instance, "rebuild", {
    button: "Rebuild",
    content: () => [
      h(
        "p",
        null,
        h("b", null, "Everything on its root disk is lost."),
        " It keeps its addresses and volumes.",
        snapshotLoss(instance),
      ),
      protectionAlert(instance) ||
      [
        imageChoice(values, instance.owner, { installers: true }),
        systemFields(values, instance.owner),
        hasCloudInit(values) && [keysField(values, "Empty: as before"), userDataField(values, "Empty: as before")],
        platformFold(values),
      ],
    ],
    body: () => systemBody(valuesForSystem(values)),
    isReady: () => !instance.protected && isSystemChosen(values),
    destroys: () => !instance.protected,
  });
}

/** @param {Detail} instance */
function deleteDialog(instance) {
  if (instance.state === "importing") {
    return actionDialog(instance, "delete", {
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
  actionDialog(instance, "delete", {
    button: "Delete",
    content: () => [
      h(
        "p",
        null,
        h("b", null, `Everything on its ${disks} is lost.`),
        " Its IP addresses are released.",
        owner && ` It belongs to ${customerName(owner)}.`,
      ),
      shopWarning(
        instance,
        "The shop goes on billing it.",
        "Terminate the service there instead, which deletes the VM.",
      ),
      protectionAlert(instance),
    ],
    isReady: () => !instance.protected,
    destroys: () => !instance.protected,
  });
}

/** @param {Detail} instance */
function changeDialog(instance) {
  const values = formValuesOf(instance), isStopped = instance.state === "stopped";
  const before = JSON.stringify(values);
  actionDialog(instance, "set", {
    title: `Settings of ${wording.nameOf(instance)}`,
    button: "Save",
    content: () => [
      quiet(
        instance.plan
          ? "Its plan decides its size. The rest takes effect at once."
          : isStopped
          ? "The disk can only grow."
          : "Stop the VM to change its size. The rest takes effect at once.",
      ),
      sizeFields(values, { disabled: !isStopped || Boolean(instance.plan) }),
      limitFields(values),
      denyField(values),
      checkbox("Protected from delete and rebuild", values, "protected"),
    ],
    body: () => changeBody(instance, values),
    isReady: () => JSON.stringify(values) !== before,
  });
}

/** @param {Detail} instance */
function backupDialog(instance) {
  const values = { name: "", keep: "", whole: false };
  actionDialog(instance, "backup", {
    button: "Back up",
    content: () => [
      h(
        "p",
        null,
        "The backup is incremental where possible. A running VM keeps running.",
        instance.owner && " It does not count against the customer's quota, but its size is billed.",
      ),
      fieldRow(
        field("Name of the backup", values, "name", { placeholder: `${instance.name}-DATE-TIME` }),
        field("Manual backups to keep", values, "keep", { placeholder: "All; or e.g. 7", inputmode: "numeric" }),
      ),
      checkbox("Make a full backup, and begin a new chain", values, "whole"),
      values.keep.trim() && h("p", null, h("b", null, "Older manual backups are deleted.")),
    ],
    body: () => ({
      ...nonEmpty({ name: values.name, whole: values.whole, over_quota: Boolean(instance.owner) }),
      keep: parseInteger(values.keep),
    }),
    destroys: () => values.keep.trim() !== "",
    needsHost: false,
  });
}

/** @param {Detail} instance */
export function backupPlanDialog(instance) {
  const values = { backup_plan: instance.backup_plan ?? "" };
  actionDialog(instance, "set", {
    title: `Backup plan of ${wording.nameOf(instance)}`,
    button: "Save",
    content: () => [
      choice("Plan", values, "backup_plan", [
        { value: "", text: "None" },
        ...(readBackupPlans().value?.items ?? []).map((/** @type {any} */ plan) => plan.name),
      ]),
      quiet("Existing backups stay until you delete them, or until the plan that made them does."),
    ],
    body: () => values,
    needsHost: false,
  });
}

/** "disk of 10 GiB is copied". @param {Detail} instance */
function copiedDisksText({ disk_bytes, volumes }) {
  const bytes = volumes.reduce(
    (/** @type {number} */ sum, /** @type {any} */ volume) => sum + volume.size_bytes,
    disk_bytes,
  );
  return volumes.length
    ? `${volumes.length + 1} disks, together ${size(bytes)}, are copied`
    : `disk of ${size(bytes)} is copied`;
}

/** The hosts that take instances, with the most free memory first. @param {Detail} instance */
const otherHosts = ({ node_id }) =>
  [...hosts.watch().items.values()].filter((host) => host.enabled && !host.away_since && host.node_id !== node_id)
    .sort((a, b) => b.free.memory_bytes - a.free.memory_bytes).slice(0, SUGGESTED_HOSTS);

/** @param {import("./instances.js").Sizes} free */
const freeText = ({ vcpus, memory_bytes, disk_bytes }) =>
  `${counted(vcpus, "vCPU")}, ${size(memory_bytes)} of memory and ${size(disk_bytes)} of disk free`;

/** Whether a paid plan that is pending would fit on the new host. The migration itself checks only the present size.
 * @param {Detail} instance @param {string} node_id */
function upgradeNote(instance, node_id) {
  const name = pendingOrder(instance)?.pending.plan, plan = name && planNamed(name);
  const free = hosts.items.get(node_id)?.free;
  if (!plan || !free) return null;
  const fits = plan.vcpus <= free.vcpus && plan.memory_bytes <= free.memory_bytes &&
    (instance.pool || plan.disk_bytes <= free.disk_bytes);
  const verdict = `The pending plan ${planTitle(name)} ${fits ? "fits" : "does not fit"} on ${node_id}`;
  return h("p", { class: !fits && "alarm" }, `${verdict}, which has ${freeText(free)}.`);
}

/** @param {Detail} instance */
function migrateDialog(instance) {
  const values = { node_id: "", selector: "", drop_snapshots: false, new_ports: false, live: true };
  const isRunning = isOn(instance);
  // Without `live`, the API migrates live if it can, and otherwise cold. False insists on a cold migration.
  const request = () => ({ ...nonEmpty(values), live: isRunning && !values.live ? false : undefined });
  const plan = new Preview(
    request,
    (body) => callApi(`${instancePath(instance)}/move/preview`, { method: "POST", body }),
  );
  /** @param {any} preview */
  const previewView = ({ node_id, reason, live, why_not_live }) => [
    h(
      "p",
      null,
      !node_id ? ["It cannot be migrated: ", withCode(reason)] : [
        live ? `The VM keeps running, and is paused only for a moment on its way to ${node_id}.` : [
          instance.state !== "stopped" && h("b", null, "The VM is off until it has arrived. "),
          `Its ${copiedDisksText(instance)} from ${instance.node_id} through the backup storage.`,
        ],
        " It keeps its name and addresses. If the migration fails, it stays where it is.",
      ],
    ),
    isRunning && node_id && why_not_live && h("p", null, "Live migration is not possible: ", withCode(why_not_live)),
    upgradeNote(instance, node_id),
  ];
  actionDialog(instance, "move", {
    button: "Migrate",
    content: () => [
      isRunning && checkbox("Live, without a restart, if possible", values, "live"),
      plan.view(previewView),
      fieldRow(
        field("To the host", values, "node_id", { placeholder: "Any with free capacity", list: "hosts" }),
        field("Only hosts with these labels", values, "selector", { placeholder: "e.g. rack=7,site!=ams1" }),
      ),
      h(
        "datalist",
        { id: "hosts" },
        otherHosts(instance).map(({ node_id, free }) => h("option", { value: node_id }, freeText(free))),
      ),
      instance.snapshots.length > 0 &&
      checkbox("Migrate it cold, and remove its local snapshots", values, "drop_snapshots"),
      instance.ports.length > 0 && checkbox("Give it other public ports there", values, "new_ports"),
    ],
    // Insist on a live migration if the preview has promised one. The JSON round trip drops undefined fields.
    body: () => JSON.parse(JSON.stringify({ ...request(), ...plan.current?.live && { live: true } })),
    isReady: () => Boolean(plan.current?.node_id),
    needsHost: false,
  });
}

/** The API calls a migration `move`. @param {string} type */
export const workflowNoun = (type) => type === "move" ? "migration" : type;

/** @param {Detail} instance */
function cancelDialog(instance) {
  const { type } = instance.workflow, noun = workflowNoun(type), values = { host_is_off: false };
  actionDialog(instance, `${type}/cancel`, {
    title: `Cancel the ${noun} of ${wording.nameOf(instance)}`,
    button: `Cancel the ${noun}`,
    content: () =>
      type === "move"
        ? [
          h("p", null, "It stays on its old host, and starts there again if it was running."),
          checkbox("The new host is offline, and I know that it is switched off", values, "host_is_off"),
        ]
        : h("p", null, "What was copied so far is deleted from the backup storage."),
    body: () => type === "move" ? nonEmpty(values) : undefined,
    needsHost: false,
  });
}

/** @param {Detail} instance */
function recoverDialog(instance) {
  const values = { node_id: "", image: "", network: "", host_is_off: false }, body = () => nonEmpty(values);
  const plan = dryRun(`${instancePath(instance)}/repair`, body);
  actionDialog(instance, "repair", {
    button: "Recover",
    content: () => [
      h(
        "p",
        null,
        `Use this if ${instance.node_id} is dead. The VM is created again on another host, and nothing is copied from the old one.`,
      ),
      fieldRow(
        field("On the host", values, "node_id", { placeholder: "Any with free capacity" }),
        field("From the backup or image", values, "image", { placeholder: "Its newest backup" }),
        field("In the network", values, "network", { placeholder: "Its own" }),
      ),
      checkbox(
        `I know that ${instance.node_id} is switched off, so the VM can keep its IP addresses`,
        values,
        "host_is_off",
      ),
      plan.view(({ node_id, image, backup_at, keeps_address, loses, warnings }) => [
        facts({
          "New host": node_id,
          "Restored from": backup_at ? `The backup of ${clock(backup_at)} (${image})` : `The image ${image}`,
          "IP address": keeps_address ? "Stays the same" : "Changes",
          Warning: warnings.length > 0 && warnings.join("; "),
        }),
        lossList(loses),
      ]),
    ],
    body,
    isReady: () => plan.current !== null,
    destroys: () => plan.value !== null,
    needsHost: false,
  });
}
