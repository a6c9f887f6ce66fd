// @ts-check
/** All backups of the account. Those of a deleted server still cost money, and no list of servers leads to them. */
import { h } from "../dom.js";
import { base, isAllowed } from "../frame.js";
import { RIGHT_TO_DELETE, SELF_SERVICE } from "../instance_dialog.js";
import { expandable, readAllPages, table, withQuery } from "../lists.js";
import { counted, dayAndTime, size } from "../words.js";
import { emptyState, panel, whenLoaded } from "../parts.js";
import { deleteDialog } from "./server_backups.js";

/** @typedef {import("./server_facts.js").Image} Backup */

const EVERY_MS = 15_000;

export const backupsTab = () =>
  whenLoaded(readAllPages("/v1/images?backups=true", EVERY_MS), (/** @type {Backup[]} */ backups) => {
    const byServer = [...Map.groupBy(backups, (backup) => backup.backup_of).values()];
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
    h("span", { class: "amount" }, size(backups.reduce((sum, backup) => sum + backup.size_bytes, 0))),
  ];
  return h("li", { key: backup_of }, expandable(`backups ${backup_of}`, line, () => backupsTable(backups)));
}

/** @param {Backup[]} backups */
const backupsTable = (backups) =>
  table(backups.toSorted((a, b) => Date.parse(b.created_at) - Date.parse(a.created_at)), "name", {
    Created: ({ created_at }) => dayAndTime(created_at),
    Description: ({ title }) => h("span", { class: "anywhere" }, title),
    Size: ({ size_bytes }) => size(size_bytes),
    "": (backup) =>
      isAllowed(RIGHT_TO_DELETE) && h(
        "div",
        { class: "acts" },
        isAllowed(SELF_SERVICE) &&
          h("a", { class: "button", href: withQuery(`${base}create`, { backup: backup.name }) }, "New server"),
        h("button", { type: "button", onclick: () => deleteDialog(backup) }, "Delete…"),
      ),
  });
