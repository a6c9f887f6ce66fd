// @ts-check
/** Spread groups in the account, in an order, and in a server's settings. */
import { callApi } from "../api.js";
import { formDialog } from "../dialog.js";
import { h } from "../dom.js";
import { buttonIfAllowed, signedInCustomer } from "../frame.js";
import { readAllPages, table } from "../lists.js";
import { addGroupDialog, groupChoice, joinGroupDialog, PURPOSE, readGroups, spreadText } from "../spread_groups.js";
import { actionButton, rowButtons, SELF_SERVICE, titleOf } from "./networking.js";
import { deleteWhenUnused, findWhenLoaded, serverObstacle } from "./obstacles.js";
import { emptyState, panel, settingRow, whenLoaded } from "../parts.js";
import { buttonUnless, whyUnchangeable } from "./server_facts.js";

/** @typedef {Record<string, any>} Values */

/** @param {(group: any) => unknown} [onAdded] */
const addButton = (onAdded) =>
  buttonIfAllowed("Add a spread group…", SELF_SERVICE, () => addGroupDialog(signedInCustomer(), onAdded));

export const spreadTab = () =>
  whenLoaded(
    readGroups(signedInCustomer()),
    (/** @type {Values[]} */ groups) =>
      groups.length
        ? panel(
          "Spread groups",
          { lead: PURPOSE, actions: addButton() },
          whenLoaded(readAllPages("/v1/instances"), (servers) => groupTable(groups, servers)),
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
    "": (group) =>
      rowButtons(actionButton("Delete…", SELF_SERVICE, () => deleteGroup(group, groups), { subject: titleOf(group) })),
  });

/** @param {Values} group @param {Values[]} groups */
function deleteGroup(group, groups) {
  /** @param {Values} server */
  const obstacle = (server) =>
    serverObstacle(
      server,
      "is in it",
      actionButton("Change group…", SELF_SERVICE, () => joinGroupDialog(server, groups), {
        subject: titleOf(server),
        server,
      }),
    );
  deleteWhenUnused(
    titleOf(group),
    () => findWhenLoaded([readAllPages("/v1/instances")], (servers) => membersOf(group, servers).map(obstacle)),
    () =>
      formDialog(`Delete ${titleOf(group)}`, {
        button: "Delete group",
        content: () => h("p", null, "No server is in this spread group."),
        submit: () => callApi(`/v1/spread-groups/${group.group_id}`, { method: "DELETE" }),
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
  /** @type {Record<string, any>[]} */ const groups = readGroups(signedInCustomer()).value ?? [];
  const own = groups.find(({ name }) => name === server.spread_group);
  return groups.length > 0 && settingRow(
    "Spread group",
    own ? `${own.title || own.name}. ${spreadText(own)}.` : PURPOSE,
    buttonUnless("Change group…", whyUnchangeable(server, SELF_SERVICE), () => joinGroupDialog(server, groups)),
  );
}
