// @ts-check
/** Spread groups in the account, in an order, and in a server's settings. */
import { customer, offer } from "../frame.js";
import {
  addGroupDialog,
  groupChoice,
  groupTable,
  joinGroupDialog,
  PURPOSE,
  readGroups,
  spreadText,
} from "../spread_groups.js";
import { BUYER } from "./networking.js";
import { loaded, panel, setting } from "../parts.js";
import { action, denial } from "./server_facts.js";

/** @param {(group: any) => unknown} [onAdded] */
const addButton = (onAdded) => offer("Add a spread group…", BUYER, () => addGroupDialog(customer(), onAdded));

export const spreadTab = () =>
  loaded(
    readGroups(customer()),
    (groups) =>
      panel("Spread groups", { lead: PURPOSE, actions: addButton() }, groups.length > 0 && groupTable(groups, BUYER)),
  );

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
