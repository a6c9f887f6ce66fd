// @ts-check
/** Spread groups in the account, in an order, and in a server's settings. */
import { ask } from "../api.js";
import { formDialog } from "../dialog.js";
import { h } from "../dom.js";
import { customer, offer } from "../frame.js";
import { readAll, table } from "../lists.js";
import { addGroupDialog, groupChoice, joinGroupDialog, PURPOSE, readGroups, spreadText } from "../spread_groups.js";
import { button, BUYER, rowButtons, titleOf } from "./networking.js";
import { deleteWhenUnused, obstaclesIn, serverObstacle } from "./obstacles.js";
import { emptyState, loaded, panel, setting } from "../parts.js";
import { action, denial } from "./server_facts.js";

/** @typedef {Record<string, any>} Values */

/** @param {(group: any) => unknown} [onAdded] */
const addButton = (onAdded) => offer("Add a spread group…", BUYER, () => addGroupDialog(customer(), onAdded));

export const spreadTab = () =>
  loaded(
    readGroups(customer()),
    (/** @type {Values[]} */ groups) =>
      groups.length
        ? panel(
          "Spread groups",
          { lead: PURPOSE, actions: addButton() },
          loaded(readAll("/v1/instances"), (servers) => groupTable(groups, servers)),
        )
        : panel("", {}, emptyState("server", "No spread groups yet", PURPOSE, addButton())),
  );

/** @param {Values} group @param {Values[]} servers */
const membersOf = (group, servers) => servers.filter(({ spread_group }) => spread_group === group.name);

/** @param {Values[]} groups @param {Values[]} servers */
const groupTable = (groups, servers) =>
  table(groups, "group_id", {
    Name: (group) => h("b", { class: "anywhere" }, titleOf(group)),
    Policy: ({ soft }) => soft ? "Soft" : "Strict",
    Servers: (group) => h("span", { class: "anywhere" }, membersOf(group, servers).map(titleOf).join(", ") || "None"),
    Status: (group) => h(group.spread ? "span" : "b", null, spreadText(group)),
    "": (group) => rowButtons(button("Delete…", BUYER, () => deleteGroup(group, groups), { of: titleOf(group) })),
  });

/** @param {Values} group @param {Values[]} groups */
function deleteGroup(group, groups) {
  /** @param {Values} server */
  const obstacle = (server) =>
    serverObstacle(
      server,
      "is in it",
      button("Change group…", BUYER, () => joinGroupDialog(server, groups), { of: titleOf(server), server }),
    );
  deleteWhenUnused(
    titleOf(group),
    () => obstaclesIn([readAll("/v1/instances")], (servers) => membersOf(group, servers).map(obstacle)),
    () =>
      formDialog(`Delete ${titleOf(group)}`, {
        button: "Delete group",
        content: () => h("p", null, "No server is in this spread group."),
        submit: () => ask(`/v1/spread-groups/${group.group_id}`, { method: "DELETE" }),
      }),
  );
}

/** @param {import("./order_draft.js").Order} order */
export const spreadSection = ({ offer: { groups }, values }) => ({
  title: "Spread group",
  lead: PURPOSE,
  actions: addButton(({ name }) => values.spread_group = name),
  content: groups.length > 0 && groupChoice(values, groups),
});

/** @param {import("./server_facts.js").Server} server */
export function spreadSetting(server) {
  /** @type {Record<string, any>[]} */ const groups = readGroups(customer()).value ?? [];
  const own = groups.find(({ name }) => name === server.spread_group);
  return groups.length > 0 && setting(
    "Spread group",
    own ? `${own.title || own.name}. ${spreadText(own)}.` : PURPOSE,
    action("Change group…", denial(server, BUYER), () => joinGroupDialog(server, groups)),
  );
}
