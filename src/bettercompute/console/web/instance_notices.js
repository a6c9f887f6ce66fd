// @ts-check
/** What needs attention on an instance's page, each with the buttons that resolve it. */
import { addressName, liftButton } from "./address_acts.js";
import { read } from "./api.js";
import { customerUrl } from "./customer_names.js";
import { h } from "./dom.js";
import { buttonIfAllowed, isAllowed } from "./frame.js";
import { actionButton, keepDiskButton, workflowNoun } from "./instance_acts.js";
import { hasOpenWorkflow, isGone, OPERATOR } from "./instance_dialog.js";
import { downloadNote } from "./instance_media.js";
import { platformFixButton } from "./instance_platform.js";
import { withCode, withQuery } from "./lists.js";
import { macAddressesOf } from "./mac_addresses.js";
import { cancelChangeDialog, pendingList, pendingOrder } from "./paid_changes.js";
import { notice } from "./parts.js";
import { capitalized, clock, speed } from "./words.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */

/** @type {Record<string, string>} */
const STEPS = {
  preparing: "The new host is getting access to the storage pool.",
  stopping: "The VM is shutting down.",
  copying: "Its disks are being copied to the backup storage.",
  arriving: "The new host is downloading its disks.",
  starting: "The VM is starting on the new host.",
  cleaning: "The old host is deleting its disks.",
  returning: "The VM is returning to its old host.",
};

/** @param {Detail} instance */
export function notices(instance) {
  const all = isGone(instance) ? [instance.state === "deleting" && hostOfflineNotice(instance)] : [
    hostOfflineNotice(instance),
    troubleNotice(instance),
    paidChangeNotice(instance),
    workNotice(instance),
    ...conditionNotices(instance),
  ];
  return all.some(Boolean) && h("div", { key: "notices", class: "part" }, all);
}

/** @param {import("./parts.js").Tone} tone @param {string} headline @param {any} text @param {...any} buttons */
const noticeWith = (tone, headline, text, ...buttons) =>
  notice(tone, h("div", { class: "apart" }, h("p", null, h("b", null, headline), " ", text), actions(buttons)));

/** @param {any[]} buttons */
const actions = (buttons) => buttons.some(Boolean) && h("div", { class: "actions" }, buttons);

/** A message of the API, which begins in lower case and has no full stop. @param {string} text */
const sentence = (text) => text && withCode(`${capitalized(text).replace(/\.$/, "")}. `);

/** @param {string} name @param {string} href */
const linkTo = (name, href) => h("a", { class: "button", href }, name);

/** @param {Detail} instance */
const hostLink = ({ node_id }) => linkTo(`Open the host ${node_id}`, `/console/nodes/${node_id}`);

/** @param {Detail} instance */
const accountLink = ({ owner }) => linkTo("Open the customer", customerUrl(owner));

/** @param {Detail} instance */
const hostOfflineNotice = (instance) =>
  instance.host_away_since && instance.state !== "lost" && noticeWith(
    "bad",
    `Its host has been offline since ${clock(instance.host_away_since)}.`,
    "The VM may still be running, and changes wait for the host. If the host is dead, recover the VM on another one.",
    actionButton(instance, "recover"),
    hostLink(instance),
  );

/** What its host reports. @param {Detail} instance */
function troubleNotice(instance) {
  const { state, reason, message } = instance, download = downloadNote(instance);
  if (state === "importing") return importing(instance);
  if (download) return notice(reason === "iso-pending" ? "busy" : "bad", h("div", null, download));
  if (state === "lost") {
    const text = [
      sentence(message),
      "Recovery creates it again on another host, from its newest backup if it has one.",
    ];
    return noticeWith("bad", "This VM is lost.", text, actionButton(instance, "recover"), hostLink(instance));
  }
  if (reason === "guest-frozen") {
    const text = "A backup or snapshot may have left its file systems frozen, so that it cannot write. " +
      "If it hangs, force a restart.";
    return noticeWith("bad", "The guest may be frozen.", text, actionButton(instance, "forceRestart"));
  }
  // `conditionNotices` reports a failed freeze from the flag `freeze_failed`, which stays after `reason` has changed.
  if (reason === "freeze-failed" || !reason && !message) return null;
  const text = [sentence(message), reason && ["Code: ", h("code", null, reason)]];
  if (reason.startsWith("disk-full")) {
    return noticeWith("bad", "The VM is paused until its storage has free space.", text, hostLink(instance));
  }
  if (state !== "failed") return noticeWith("warn", "Its host reports:", text);
  const fix = platformFixButton(instance) || keepDiskButton(instance);
  return noticeWith("bad", "The VM has failed.", text, fix, hostLink(instance));
}

/** @param {Detail} instance */
function importing({ imported, reason, message }) {
  const next = imported.ready
    ? "On its old host, `better-compute instances import` copies the disks. Add `--finish` to shut the old VM down and start this one."
    : reason
    ? "Its host does not have its disks. Fix that, or delete it and import it again."
    : "Its host is creating the empty disks.";
  return noticeWith(reason ? "bad" : "busy", "The import is not finished.", [sentence(message), withCode(next)]);
}

/** A refusal's last clause, if that names a command. The page has a button for it. */
const COMMAND_ADVICE = /[:;] [^:;]*`better-compute .*$/;

/** What staff can do about a paid change, by what holds it up.
 * @param {Detail} instance @param {Record<string, string>} order @returns {any[]} advice, and then buttons */
function fixFor(instance, { reason, message }) {
  // If a quota keeps the VM from leaving a full host, `reason` still blames the host. Only `message` names the quota.
  const isMigrationOverQuota = message.includes("It cannot migrate: the quota ");
  switch (isMigrationOverQuota ? "over-quota" : reason) {
    case "no-free-capacity":
    case "cannot-migrate":
      return [
        "Migrate the VM to a host with enough free capacity, or free some on its own host.",
        actionButton(instance, "migrate"),
        hostLink(instance),
      ];
    case "no-free-address":
      return ["Add IP addresses to its network.", linkTo("Open the networks", "/console/networks")];
    case "over-quota":
    case "limit-reached":
      return [
        "Raise the customer's quota.",
        linkTo("Open the quotas", `${customerUrl(instance.owner)}&tab=quotas`),
      ];
    case "customer-suspended":
    case "spending-limit-reached":
      return ["The customer's account holds it up.", accountLink(instance)];
    case "not-found":
    case "plan-mismatch":
    case "network-mismatch":
      return ["Check that the shop's product matches a plan.", linkTo("Open the plans", "/console/plans")];
    case "image-unusable":
      return ["Check the image that the shop has sold.", linkTo("Open the images", "/console/images")];
    case "in-use":
      return ["", actionButton(instance, "rebuild")];
    case "instance-protected":
      return ["", actionButton(instance, "unprotect")];
    default:
      return [""];
  }
}

/** @param {Detail} instance */
function paidChangeNotice(instance) {
  const order = pendingOrder(instance);
  if (!order) return null;
  const isBlocked = order.state === "blocked", [advice, ...buttons] = fixFor(instance, order);
  return notice(
    isBlocked ? "bad" : "busy",
    h(
      "p",
      null,
      h("b", null, isBlocked ? "A paid change is blocked." : "A paid change is waiting."),
      ` It was ordered at ${clock(order.since)}, and the VM does not have it yet:`,
    ),
    pendingList(instance, order),
    h(
      "p",
      null,
      h("b", null, "Reason: "),
      sentence(advice ? order.message.replace(COMMAND_ADVICE, "") : order.message),
    ),
    h(
      "p",
      null,
      !isBlocked
        ? "It follows automatically."
        : advice && [h("b", null, "What to do: "), advice, " The change then follows within a minute."],
      (!isBlocked || advice) && instance.pending_change.may_restart && " The VM may restart for it.",
    ),
    actions([...buttons, buttonIfAllowed("Cancel the change…", OPERATOR, () => cancelChangeDialog(instance, order))]),
  );
}

/** The backup, migration or restore that runs, or the last one if it has gone wrong. @param {Detail} instance */
function workNotice(instance) {
  if (instance.rebuilding && instance.state === "starting") {
    const isRestore = instance.image !== instance.system_image;
    return noticeWith("busy", `${isRestore ? "Restoring the backup" : "Installing"} ${instance.image}.`, "");
  }
  if (!instance.workflow) return null;
  const { type, state, step, reason, message, started_at, ended_at, disks, disks_copied } = instance.workflow;
  const { live, percent } = instance.workflow, noun = workflowNoun(type);
  if (state === "failed") {
    const again = actionButton(instance, type === "move" ? "migrate" : "backUp");
    return noticeWith("bad", `The ${noun} failed at ${clock(ended_at)}.`, sentence(message || reason), again);
  }
  if (!hasOpenWorkflow(instance)) {
    return state === "succeeded" && message &&
      noticeWith("plain", `The ${noun} finished at ${clock(ended_at)}.`, sentence(message));
  }
  const copied = step === "copying" && disks > 1 ? ` ${disks_copied} of ${disks} are done.` : "";
  /** @type {Record<string, string>} */
  const steps = {
    ...STEPS,
    ...live && { copying: `${percent} % is copied.`, starting: "The new host is taking over." },
  };
  return noticeWith(
    "busy",
    `A ${live ? "live " : ""}${noun} has been running since ${clock(started_at)}.`,
    [steps[step], copied, " ", sentence(message)],
    actionButton(instance, "cancelWork"),
  );
}

/** A VM that is suspended with its whole account resumes only with it, so that notice leads to the customer.
 * @param {Detail} instance */
function suspension(instance) {
  const { owner, shop_billed } = instance;
  const accounts = owner && isAllowed({ unscoped: true }) && read(withQuery("/v1/customers", { name: owner })).value;
  if (accounts && accounts.items[0]?.state === "suspended") {
    return noticeWith(
      "warn",
      "This VM is suspended.",
      "Its customer's whole account is suspended.",
      accountLink(instance),
    );
  }
  const text = `The customer cannot start or change it.${shop_billed ? " Check the shop for an unpaid invoice." : ""}`;
  return noticeWith("warn", "This VM is suspended.", text, actionButton(instance, "unsuspend"));
}

/** The notices about lasting states, such as a suspension or a null route. @param {Detail} instance */
function conditionNotices(instance) {
  const { state, rescue_image, throttle_bits_per_second: bits } = instance;
  return [
    ...instance.blocks.map((/** @type {any} */ { prefix, reason, until }) =>
      noticeWith(
        "bad",
        `${addressName(prefix)} is null-routed.`,
        [
          `No traffic passes from or to it until ${until ? clock(until) : "an admin lifts the null route"}.`,
          ` Reason: ${reason}`,
        ],
        liftButton(prefix),
      )
    ),
    instance.suspended && suspension(instance),
    instance.backup_overdue && noticeWith(
      "warn",
      `Its backup has been overdue since ${clock(instance.backup_due_at)}.`,
      sentence(instance.backup_problem),
      actionButton(instance, "backUp"),
      isAllowed({ unscoped: true }) && linkTo("Open the backup plans", "/console/backups"),
    ),
    instance.freeze_failed && instance.reason !== "guest-frozen" && noticeWith(
      "warn",
      "Freezing its file systems has failed.",
      "Its backups and snapshots are now taken without that, so they are like a disk after a power cut.",
      actionButton(instance, "freeze"),
    ),
    state === "running" && instance.from_iso && instance.isos[0] === instance.image &&
    noticeWith(
      "busy",
      "The installer is inserted.",
      "Press Screen to install the system, and eject the ISO afterwards.",
    ),
    state === "off" &&
    noticeWith("plain", "The guest has powered itself off.", "It stays off until it is started or its host boots."),
    rescue_image && noticeWith(
      "warn",
      "This VM is in rescue mode.",
      `It boots ${rescue_image}, with its own disks attached.`,
      actionButton(instance, "endRescue"),
    ),
    bits > 0 && noticeWith(
      "warn",
      `Its speed is limited to ${speed(bits)}.`,
      "The included traffic is used up. The limit ends when that resets, or with a plan that includes more.",
      actionButton(instance, "resetTraffic"),
      actionButton(instance, "changePlan"),
    ),
    instance.left_over && noticeWith(
      "plain",
      "A migration or a recovery has left this copy behind.",
      "It costs nothing until it is started. Delete it when nobody needs its data.",
      actionButton(instance, "delete"),
    ),
    ...macAddressesOf(instance.instance_id).map(({ address, problem }) =>
      problem &&
      noticeWith(
        "warn",
        `The upstream may drop the packets of ${address}.`,
        sentence(problem),
        actionButton(instance, "migrate"),
      )
    ),
  ];
}
