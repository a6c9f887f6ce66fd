// @ts-check
/** Spread groups, for the console and the portal: their table, and the dialogs that add, remove and join one. */
import { callApi } from "./api.js";
import { checkbox, choice, field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed } from "./frame.js";
import { instancePath } from "./instance_dialog.js";
import { quiet, readAllPages, table, withQuery } from "./lists.js";

/** @typedef {{name: string, shares_host: boolean, node_id: string | null}} Member */
/** @typedef {Record<string, any>} Values */

const PATH = "/v1/spread-groups", EVERY_MS = 30_000;
export const PURPOSE = "The members of a spread group run on different hosts, so a host's failure stops only one.";

/** @param {string} owner */
export const readGroups = (owner) => readAllPages(withQuery(PATH, { owner }), EVERY_MS);

/** @param {Member[]} members */
const names = (members) => members.map(({ name, node_id }) => node_id ? `${name} (${node_id})` : name).join(", ");

/** @param {Values} group */
export const spreadText = ({ spread, members }) =>
  spread
    ? "No host is shared"
    : `${names(members.filter((/** @type {Member} */ member) => member.shares_host))} share a host`;

/** @param {Values[]} groups @param {Parameters<typeof buttonIfAllowed>[1]} right to remove one */
export const groupTable = (groups, right) =>
  table(groups, "group_id", {
    Name: ({ name, title }) => h("b", { class: "anywhere" }, title || name),
    Policy: ({ soft }) => soft ? "Soft" : "Strict",
    Members: ({ members }) => names(members) || "None",
    Status: (group) => h(group.spread ? "span" : "b", null, spreadText(group)),
    "": (group) => !group.members.length && buttonIfAllowed("Remove…", right, () => removeGroupDialog(group)),
  });

/** @param {Values} values @param {Values[]} groups */
export const groupChoice = (values, groups) =>
  choice("Spread group", values, "spread_group", [
    { value: "", text: "None" },
    ...groups.map(({ name, title }) => ({ value: name, text: title || name })),
  ]);

/** @param {string} owner @param {(group: Values) => unknown} [onAdded] */
export function addGroupDialog(owner, onAdded) {
  const values = { name: "", soft: false };
  formDialog("Add a spread group", {
    button: "Add group",
    content: () => [
      field("Group name", values, "name", { maxlength: 64, placeholder: "e.g. database" }),
      checkbox("Soft: share a host if no other has capacity", values, "soft"),
      quiet(
        "A strict group refuses such an order. After a host's failure, members share a host rather than stay down.",
      ),
    ],
    isReady: () => values.name.trim() !== "",
    async submit(key) {
      const added = await callApi(PATH, { method: "POST", body: { ...values, name: values.name.trim(), owner }, key });
      onAdded?.(added);
    },
  });
}

/** @param {Values} group */
const removeGroupDialog = ({ group_id, name, title }) =>
  formDialog(`Remove the group ${title || name}`, {
    button: "Remove group",
    content: () => h("p", null, "It has no members."),
    submit: () => callApi(`${PATH}/${group_id}`, { method: "DELETE" }),
  });

/** @param {any} instance @param {Values[]} groups */
export function joinGroupDialog(instance, groups) {
  const values = { spread_group: instance.spread_group ?? "" };
  formDialog("Change the spread group", {
    button: "Save",
    content: () => [groupChoice(values, groups), quiet("Nothing restarts or migrates.")],
    submit: (key) => callApi(instancePath(instance), { method: "PATCH", body: values, key }),
  });
}
