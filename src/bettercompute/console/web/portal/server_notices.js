// @ts-check
/** The work that goes on at a server, and what is wrong with it. All of it comes from the API, so a reload loses
 * none. */
import { read } from "../api.js";
import { h } from "../dom.js";
import { base, frame, hasSelfService } from "../frame.js";
import { actionDialog, hasOpenWorkflow, instancePath, isGone, OPERATOR, SELF_SERVICE } from "../instance_dialog.js";
import { platformFixButton } from "../instance_platform.js";
import { clock, speed } from "../words.js";
import { notice, progress } from "../parts.js";
import {
  buttonUnless,
  imageTitle,
  nameOf,
  supportLink,
  suspensionHelp,
  tabLink,
  whyUnchangeable,
} from "./server_facts.js";
import { endRescueDialog } from "./server_rescue.js";
import { sentence } from "./sentence.js";

/** @typedef {import("./server_facts.js").Server} Server */
/** @typedef {import("../parts.js").Tone} Tone */

/** The steps of a migration with a restart, in their order. @type {Record<string, string>} */
const STEPS = {
  stopping: "It is shutting down.",
  copying: "Its disks are being copied.",
  arriving: "Its disks are arriving.",
  starting: "It is starting.",
  cleaning: "The migration is almost done.",
};
const RETRIED = "It is retried automatically.";
/** What the customer reads for a failed server's `reason`. Only the provider can fix the reasons that are not listed.
 * @type {[string[], string][]} */
const CAUSES = [
  [["download-failed", "store-unauthorized"], `Its image could not be downloaded. ${RETRIED}`],
  [["image-hash", "image-unreadable", "image-not-standalone"], "Its image is damaged. Reinstall it from another one."],
  [["image-too-large"], "Its image is larger than its disk. Choose a larger plan, or reinstall it from another image."],
  [["restore-failed"], `The restore has failed after the old disks were erased. ${RETRIED}`],
  [["snapshot-failed"], "A snapshot could not be taken or restored."],
  [["crashed"], "Its operating system has crashed, and is started again. The serial console may show why."],
  [["tpm-gone"], "The state of its TPM is lost. Restore a backup, or give it a new TPM."],
  [["variables-unfit"], "Its UEFI variables are damaged. Restore a backup, or reset them."],
  [
    ["secret-not-found", "secret-not-bound"],
    "Its password or user data has expired. Reset the password, or reinstall.",
  ],
];

/** @param {Server} server */
export function notices(server) {
  const all = isGone(server)
    ? [deletionNotice(server)]
    : [workNotice(server), troubleNotice(server), ...conditionNotices(server)];
  return all.some(Boolean) && h("div", { key: "notices", class: "part" }, all);
}

/** @param {Tone} tone @param {string} headline @param {any} text @param {...any} buttons */
const noticeWith = (tone, headline, text, ...buttons) =>
  notice(
    tone,
    h("p", null, h("b", null, headline), " ", text),
    buttons.some(Boolean) && h("div", { class: "actions" }, buttons),
  );

/** @param {Server} server */
const deletionNotice = (server) =>
  server.state === "deleting"
    ? progress("The server is being deleted.")
    : noticeWith("plain", "This server is deleted.", [
      "What is still under Volumes or Floating IPs is still billed. Any ",
      tabLink(server, "backups", "backups"),
      server.shop_billed
        ? " may expire. "
        : hasSelfService()
        ? " stay, and are billed, until you delete them. "
        : " stay. ",
      h("a", { href: base }, "Show your servers"),
    ]);

/** @param {Server} server */
function workNotice(server) {
  const { state, workflow, confirmed, host_away_since } = server;
  if (state === "importing") {
    return progress("We are importing this server. Billing begins at its first start.");
  }
  if (hasOpenWorkflow(server)) return workflow.type === "move" ? migrationProgress(workflow) : backupProgress(server);
  if (["failed", "lost"].includes(state) || host_away_since) return null;
  if (server.rebuilding) {
    // After a restore, `image` names the backup, and `system_image` the system that is in it.
    const isRestore = server.image !== server.system_image;
    return progress(isRestore ? "The backup is being restored." : `${imageTitle(server.image)} is being installed.`);
  }
  if (server.snapshots.some((/** @type {any} */ snapshot) => snapshot.state === "reverting")) {
    return progress("The snapshot is being restored.");
  }
  if (state === "stopping") return progress("The server is shutting down.");
  if (state === "starting") return progress(startText(server));
  return !confirmed && progress("Your change is being applied.");
}

/** The state does not say why a server starts, but its last request does. @param {Server} server */
function startText(server) {
  /** @type {{by: string, type: string, text: string}[]} */
  const items = read(`${instancePath(server)}/activity?limit=10`).value?.items ?? [];
  // The newest item comes first. Opening a tunnel or changing labels starts no server.
  const request = items.find(({ by, type }) => by !== "system" && !/^tunnel|label$/.test(type));
  // If the plan includes backups, other requests follow the creation. The server is new until its state first changes.
  const isNew = items.at(-1)?.type === "instance.create" && items.every(({ type }) => type !== "instance.changed");
  if (isNew || request?.type === "instance.create") return "The server is being created, and starts in a moment.";
  if (request?.type === "instance.restart") return "The server is restarting.";
  return `${request?.type === "instance.set" ? `${sentence(request.text)} ` : ""}The server is starting.`;
}

/** @param {Record<string, any>} workflow */
function migrationProgress({ live, step, percent }) {
  const what = "We are migrating this server to other hardware.";
  if (step === "returning") return progress("The migration was stopped, and the server is returning.");
  if (live) return progress(`${what} It keeps running.`, ["preparing", "copying"].includes(step) ? percent / 100 : 1);
  const steps = Object.keys(STEPS), index = steps.indexOf(step);
  return index < 0 ? progress(what) : progress(`${what} ${STEPS[step]}`, (index + 0.5) / steps.length);
}

/** @param {Server} server */
function backupProgress(server) {
  const { state, started_at, disks, disks_copied } = server.workflow;
  const words = state === "waiting"
    ? "A backup is about to begin."
    : `A backup has been running since ${clock(started_at)}.`;
  return disks > 1
    ? progress(`${words} ${disks_copied} of ${disks} disks are done.`, disks_copied / disks)
    : progress(words);
}

/** What keeps it from running as it should, and what the customer can do. @param {Server} server */
function troubleNotice(server) {
  const { state, reason, message } = server;
  if (state === "lost") {
    return noticeWith("bad", "This server's disks cannot be found.", [
      "Please ",
      supportLink(),
      ": we may be able to recover it. You can also create a new server from one of its ",
      tabLink(server, "backups", "backups"),
      ".",
    ]);
  }
  if (reason.startsWith("iso-")) {
    if (reason === "iso-pending") return progress("The ISO is being downloaded, and is inserted when it has arrived.");
    return noticeWith("bad", reason === "iso-hash" ? "An ISO is damaged." : "An ISO could not be downloaded.", [
      state === "failed" ? "The server starts when you eject it under " : "Eject it under ",
      tabLink(server, "rescue", "Rescue and ISO"),
      ".",
    ]);
  }
  if (reason === "pool-unreachable") {
    return noticeWith("bad", "This server's storage is offline.", [
      "The cause is on our side. If this lasts, ",
      supportLink(),
      ".",
    ]);
  }
  if (state !== "failed") return message && notice("warn", sentence(message));
  if (["disk-full", "disk-full-pending"].includes(reason)) {
    return noticeWith(
      "warn",
      "This server is paused.",
      "It resumes without losing data as soon as we have freed disk space.",
    );
  }
  const cause = CAUSES.find(([reasons]) => reasons.includes(reason))?.[1] ?? `The cause is on our side. ${RETRIED}`;
  return noticeWith(
    "bad",
    "This server could not start.",
    [cause, " If this lasts, ", supportLink(), reason && [" and mention the code ", h("code", null, reason)], "."],
    platformFixButton(server),
    keepDiskButton(server),
  );
}

/** Offer to cancel a failed reinstall, restore or revert. The old disks are intact, except after `restore-failed`.
 * @param {Server} server */
function keepDiskButton(server) {
  const isReverting = server.snapshots.some((/** @type {any} */ snapshot) => snapshot.state === "reverting");
  const route = isReverting ? "revert" : server.rebuilding && server.reason !== "restore-failed" && "rebuild";
  return route &&
    buttonUnless(
      "Keep the old disk…",
      whyUnchangeable(server, OPERATOR),
      () =>
        actionDialog(server, `${route}/cancel`, {
          title: `Keep the old disk of ${nameOf(server)}`,
          button: "Keep the old disk",
          content: () => h("p", null, "The failed change is cancelled, and the server starts from its previous disk."),
        }),
    );
}

/** @param {{state: string, may_restart: boolean}} change one that a shop has sold */
function pendingChange({ state, may_restart }) {
  const restart = may_restart ? "The server may restart once for it." : "It does not restart the server.";
  return state === "blocked"
    ? noticeWith("warn", "Your upgrade or order change is delayed.", [
      `We could not apply it yet, and our staff have been notified. ${restart} If it is urgent, `,
      supportLink(),
      ".",
    ])
    : noticeWith(
      "busy",
      "Your upgrade or order change is pending.",
      `We apply it automatically as soon as we can. ${restart}`,
    );
}

/** The notices about lasting states, such as a suspension or a null route. @param {Server} server */
function conditionNotices(server) {
  const { state, workflow, host_away_since, rescue_image, throttle_bits_per_second: bits } = server;
  const seeSupport = ["Please ", supportLink(), "."];
  return [
    server.suspended &&
    noticeWith("warn", "This server is suspended.", [
      "Its disks and IP addresses are kept. ",
      // No shop can lift the suspension of a client's whole account.
      suspensionHelp(server.shop_billed && !frame.me?.suspended),
    ]),
    server.pending_change && pendingChange(server.pending_change),
    host_away_since && noticeWith(
      "warn",
      `This server's host has been offline since ${clock(host_away_since)}.`,
      "The server may still be running. You see its last known state, and changes take effect when the host is back.",
    ),
    state === "off" &&
    noticeWith("plain", "This server has powered itself off.", "It is still billed. Start it to use it."),
    rescue_image && noticeWith(
      "warn",
      "This server is in rescue mode.",
      `It runs ${imageTitle(rescue_image)}, with its own disks attached.`,
      buttonUnless("End rescue mode…", whyUnchangeable(server, OPERATOR), () => endRescueDialog(server)),
    ),
    state === "running" && server.from_iso && server.isos[0] === server.image &&
    noticeWith("busy", "The installer is inserted.", [
      "Install the system on the ",
      tabLink(server, "console", "console"),
      ", and eject the ISO afterwards.",
    ]),
    workflow?.type === "backup" && workflow.state === "failed" &&
    noticeWith("bad", `The last backup failed at ${clock(workflow.ended_at)}.`, [
      "The server is not affected. ",
      whyUnchangeable(server, SELF_SERVICE)
        ? seeSupport
        : ["Try again under ", tabLink(server, "backups", "Backups"), "."],
    ]),
    server.backup_overdue &&
    noticeWith("warn", `The automatic backup of ${clock(server.backup_due_at)} is overdue.`, [
      "If this lasts, ",
      supportLink(),
      ".",
    ]),
    bits > 0 && noticeWith(
      "warn",
      `Its speed is limited to ${speed(bits)}.`,
      "The included traffic is used up. The limit ends when your traffic resets, or when you upgrade to a plan with more.",
    ),
    ...server.blocks.map((/** @type {any} */ { prefix, reason, until }) =>
      noticeWith("bad", `We have blocked ${prefix.replace(/\/32$/, "")} with a null route.`, [
        reason && `${sentence(reason)} `,
        until ? `No traffic passes until ${clock(until)}.` : ["No traffic passes. ", seeSupport],
      ])
    ),
  ];
}
