// @ts-check
/** All backups of the account. Those of a deleted server still cost money, and no list of servers leads to them. */
import { h } from "../dom.js";
import { base, refusal } from "../frame.js";
import { BUYER, DELETER } from "../instance_dialog.js";
import { opened, query, readAll, table } from "../lists.js";
import { counted, dayAndTime, size } from "../words.js";
import { emptyState, loaded, panel } from "../parts.js";
import { deleteDialog } from "./server_backups.js";

/** @typedef {import("./server_facts.js").Image} Backup */

const EVERY_MS = 15_000;

export const backupsTab = () =>
  loaded(readAll("/v1/images?backups=true", EVERY_MS), (/** @type {Backup[]} */ backups) => {
    const byServer = [...Map.groupBy(backups, (one) => one.backup_of).values()];
    if (!byServer.length) {
      return panel("", {}, emptyState("backup", "No backups yet", "Create one in the Backups tab of a server."));
    }
    return panel(
      "Backups",
      { lead: "Backups and images stay after their server is deleted, until you delete them." },
      h("ul", { class: "opening-rows" }, byServer.map(serverView)),
    );
  });

/** @param {Backup[]} backups of one server */
function serverView(backups) {
  const [{ backup_of, backup_of_name, backup_of_title }] = backups;
  const line = [
    h("b", null, backup_of_title || backup_of_name || "A deleted server"),
    h("span", { class: "quiet" }, counted(backups.length, "backup")),
    h("span", { class: "amount" }, size(backups.reduce((sum, one) => sum + one.size_bytes, 0))),
  ];
  return h("li", { key: backup_of }, opened(`backups ${backup_of}`, line, () => backupsTable(backups)));
}

/** @param {Backup[]} backups */
const backupsTable = (backups) =>
  table(backups.toSorted((a, b) => Date.parse(b.created_at) - Date.parse(a.created_at)), "name", {
    Created: ({ created_at }) => dayAndTime(created_at),
    Description: ({ title }) => h("span", { class: "anywhere" }, title),
    Size: ({ size_bytes }) => size(size_bytes),
    "": (backup) =>
      !refusal(DELETER) && h(
        "div",
        { class: "acts" },
        !refusal(BUYER) &&
          h("a", { class: "button", href: query(`${base}create`, { backup: backup.name }) }, "New server"),
        h("button", { type: "button", onclick: () => deleteDialog(backup) }, "Delete…"),
      ),
  });
