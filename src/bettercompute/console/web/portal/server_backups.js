// @ts-check
/** A server's backups: the automatic ones of its plan, making one, and restoring one. */
import { callApi } from "../api.js";
import { checkbox, field, fold, formDialog } from "../dialog.js";
import { h } from "../dom.js";
import { base, hasSelfService, isAllowed } from "../frame.js";
import { parseInteger } from "../inputs.js";
import {
  actionDialog,
  hasOpenWorkflow,
  instancePath,
  isGone,
  nonEmpty,
  OPERATOR,
  RIGHT_TO_DELETE,
  SELF_SERVICE,
} from "../instance_dialog.js";
import { quiet, readAllPages, table, withQuery } from "../lists.js";
import { money, unitPrice } from "../money.js";
import { counted, dayAndTime, size, when } from "../words.js";
import { account, hasZeroQuota, notIncludedHint } from "./account.js";
import { chargeDialog, quotePath, readQuote } from "./charges.js";
import { badge, panel, whenLoaded } from "../parts.js";
import {
  buttonUnless,
  nameOf,
  readPlans,
  RIGHT_TO_CHANGE_PRICE,
  whereToTurn,
  whyDisksUnchangeable,
  whyUnchangeable,
} from "./server_facts.js";
import { rebuildDialog } from "./server_reinstall.js";
import { snapshotsPanel } from "./server_snapshots.js";

/** @typedef {import("./server_facts.js").Server} Server */
/** @typedef {import("./server_facts.js").Image} Backup */

const EVERY_MS = 3_000;

/** @param {Server} server */
export function backupsTab(server) {
  const reading = readAllPages(withQuery("/v1/images", { backup_of: server.instance_id }), EVERY_MS);
  const included = server.included_backups;
  const isRunning = hasOpenWorkflow(server) && server.workflow.type === "backup";
  return [
    !isGone(server) && automaticBackupsPanel(server),
    panel(
      "Backups",
      {
        lead: [
          "Copies of all disks in separate storage.",
          !server.shop_billed && " They stay when the server is deleted.",
        ],
        actions: isRunning
          ? buttonUnless("Cancel the backup…", whyUnchangeable(server, SELF_SERVICE), () => cancelDialog(server))
          : (included > 0 || !hasZeroQuota("backups")) &&
            buttonUnless(
              "Back up now…",
              whyDisksUnchangeable(server, SELF_SERVICE),
              () => backupDialog(server),
              "main",
            ),
      },
      whenLoaded(reading, (backups) => backups.length ? backupsTable(server, backups) : quiet("No backups yet.")),
      !isGone(server) &&
        (included
          ? quiet(`Your order includes ${counted(included, "manual backup")}.`)
          : notIncludedHint("backups", "manual backups")),
    ),
    !isGone(server) && snapshotsPanel(server),
  ];
}

/** `server.backups`: the customer has bought them as an option. A `backup_plan` without that is included.
 * @param {Server} server */
function automaticBackupsPanel(server) {
  const { backups: isBought, backup_plan, backup_due_at } = server;
  const why = whyUnchangeable(server, RIGHT_TO_CHANGE_PRICE);
  const buysInPortal = hasSelfService() && !server.shop_billed;
  // `plan` is the server's price plan, while `backup_plan` is a schedule of backups.
  const plan = buysInPortal && readPlans().value?.find(({ name }) => name === server.plan);
  if (!isBought && !backup_plan && !plan?.optional_backup_plan) {
    const lead = ["Backups are disabled. To enable them, ", whereToTurn(), "."];
    return !buysInPortal && panel("Automatic backups", { lead });
  }
  const fee = plan?.backups_monthly ? `${money(plan.backups_monthly, plan.currency)} a month` : "no monthly fee";
  const due_ms = Date.parse(backup_due_at);
  const next = due_ms ? ` The next one is due ${due_ms > Date.now() ? when(due_ms) : "now"}.` : "";
  if (isBought) {
    return panel("Automatic backups", {
      lead: `Enabled${plan ? `, for ${fee}` : ""}.${next}`,
      actions: buttonUnless("Turn off…", why, () => offDialog(server)),
    });
  }
  return panel("Automatic backups", {
    lead: backup_plan ? `Included.${next}` : `Disabled. Daily backups for ${fee}, plus their storage.`,
    actions: plan?.optional_backup_plan &&
      buttonUnless(backup_plan ? "Upgrade…" : "Turn on…", why, () => onDialog(server)),
  });
}

/** @param {Server} server */
const onDialog = (server) =>
  chargeDialog(`Turn on automatic backups of ${nameOf(server)}`, {
    button: "Turn on",
    content: () => h("p", null, "The server is backed up every day while it keeps running. Old backups are replaced."),
    quote: () => quotePath(`${instancePath(server)}/quote`, { backups: true }),
    submit: (key) => callApi(instancePath(server), { method: "PATCH", body: { backups: true }, key }),
  });

/** @param {Server} server */
const offDialog = (server) =>
  formDialog(`Turn off automatic backups of ${nameOf(server)}`, {
    button: "Turn off",
    content: () =>
      h(
        "p",
        null,
        h("b", null, "Its automatic backups are deleted."),
        " Those that you made yourself stay. The fee ends.",
      ),
    destroys: () => true,
    submit: (key) =>
      callApi(instancePath(server), { method: "PATCH", body: { backups: false, delete_backups: true }, key }),
  });

/** @param {Server} server @param {Backup[]} backups */
const backupsTable = (server, backups) =>
  table(backups.toSorted((a, b) => Date.parse(b.created_at) - Date.parse(a.created_at)), "name", {
    Created: ({ created_at, title, backup }) => [
      dayAndTime(created_at),
      backup?.state === "damaged" && [" ", badge("bad", "Damaged")],
      h("div", { class: "quiet anywhere" }, title || (backup?.plan ? "Automatic" : "Manual")),
    ],
    Contents: ({ volumes, backup }) => [
      `Disk${volumes.length ? ` and ${counted(volumes.length, "volume")}` : ""}`,
      backup?.consistency === "crash-consistent" && h("div", { class: "quiet" }, "Crash-consistent"),
    ],
    Size: ({ size_bytes, backup }) => size(size_bytes) + (backup?.incremental ? " of changes" : ""),
    "": (backup) =>
      h(
        "div",
        { class: "acts" },
        buttonUnless("Restore…", whyDisksUnchangeable(server, OPERATOR), () => restoreDialog(server, backup)),
        isAllowed(RIGHT_TO_DELETE) && [
          isAllowed(SELF_SERVICE) && account()?.plans.length !== 0 && h(
            "a",
            { class: "button", href: withQuery(`${base}create`, { backup: backup.name, plan: server.plan }) },
            "New server",
          ),
          buttonUnless("Delete…", "", () => deleteDialog(backup)),
        ],
      ),
  });

/** @param {Server} server */
function backupDialog(server) {
  const values = { title: "", keep: "" };
  const quoted = () => readQuote(quotePath(`${instancePath(server)}/quote`));
  function charge() {
    if (server.included_backups) return null;
    const { quote, failure } = quoted();
    if (!quote) return failure ? h("p", { role: "alert" }, failure.message) : quiet("Getting the price…");
    const price = quote.usage.find(({ kind }) => kind === "backup")?.price;
    const text = price
      ? `It costs ${unitPrice(price, quote.currency)} per GiB a month, until you delete it.`
      : "It is free.";
    return h("p", null, h("b", null, text));
  }
  actionDialog(server, "backup", {
    button: "Back up",
    content: () => [
      h("p", null, "The server keeps running. Where possible, only the changes since the last backup are stored."),
      field("Description", values, "title", { maxlength: 255, placeholder: "e.g. Before the upgrade" }),
      fold(
        "Delete older backups",
        field("Keep only the newest", values, "keep", { placeholder: "all", inputmode: "numeric" }),
      ),
      values.keep.trim() && h("p", null, h("b", null, "Older manual backups are deleted when this one has succeeded.")),
      charge(),
    ],
    body: () => ({ title: values.title.trim(), keep: parseInteger(values.keep) }),
    isReady: () => quoted().quote !== null,
    destroys: () => values.keep.trim() !== "",
    needsHost: false,
  });
}

/** @param {Server} server */
const cancelDialog = (server) =>
  actionDialog(server, "backup/cancel", {
    title: `Cancel the backup of ${nameOf(server)}`,
    button: "Cancel the backup",
    content: () => h("p", null, "What was copied so far is deleted. The server is not affected."),
    needsHost: false,
  });

/** @param {Server} server @param {Backup} backup */
function restoreDialog(server, backup) {
  const values = { volumes: false, erase_first: false };
  rebuildDialog(server, {
    verb: "Restore",
    loss() {
      const disks = values.volumes ? "disk and volumes" : "disk";
      return `What was written to its ${disks} since ${dayAndTime(backup.created_at)} is lost.`;
    },
    content: () => [
      backup.volumes.length > 0 && checkbox("Restore its volumes too", values, "volumes"),
      backup.backup && fold(
        "If a restore has failed for lack of space",
        checkbox("Erase the current disks first. If the restore then fails, they are gone.", values, "erase_first"),
      ),
    ],
    body: () => nonEmpty({ image: backup.name, ...values }),
  });
}

/** @param {Backup} backup */
export const deleteDialog = ({ name, created_at }) =>
  formDialog(`Delete the backup of ${dayAndTime(created_at)}`, {
    button: "Delete",
    content: () =>
      h(
        "p",
        null,
        h("b", null, "It cannot be restored afterwards."),
        " Servers that were created from it keep their disks.",
      ),
    destroys: () => true,
    submit: () => callApi(`/v1/images/${encodeURIComponent(name)}`, { method: "DELETE" }),
  });
