// @ts-check
/** What the pages of firewalls and networks share: who may change them, and the servers that they connect. */
import { h } from "../dom.js";
import { isAllowed } from "../frame.js";
import { readAllPages } from "../lists.js";
import { tabUrl } from "./server_facts.js";
import { unusualBadges } from "./server_state.js";

/** @typedef {Record<string, any>} Values */
/** @typedef {import("../frame.js").Right} Right */

export { OPERATOR, RIGHT_TO_DELETE, SELF_SERVICE } from "../instance_dialog.js";

/** @param {Values} named a server or a private network @returns {string} */
export const titleOf = ({ title, name }) => title || name;

/** The customer's servers by name, without those that are being deleted. */
export function readServers() {
  const { value, failure } = readAllPages("/v1/instances");
  const kept = value?.filter(({ state }) => state !== "deleting");
  return { value: kept?.sort((a, b) => titleOf(a).localeCompare(titleOf(b), "en", { numeric: true })), failure };
}

/** @param {Values} server */
export const isChangeable = ({ state, suspended }) =>
  !suspended && !["importing", "deleting", "deleted"].includes(state);

/** @param {Values} server */
export const serverLink = (server, tab = "networking") =>
  h("a", { class: "link name", href: tabUrl(server, tab) }, titleOf(server));

/** A server in a list of something else. @param {Values} server @param {string} [tab] */
export const serverCell = (server, tab) =>
  h("span", { class: "server-cell" }, serverLink(server, tab), unusualBadges(server));

/** As `buttonIfAllowed`, with options. `subject` tells screen readers what it acts on.
 * @param {string} name @param {Right} right @param {() => unknown} onclick
 * @param {{kind?: "main" | "danger", subject?: string, server?: Values}} [options]
 * `server`: the button is hidden while that server cannot be changed. */
export const actionButton = (name, right, onclick, { kind, subject, server } = {}) =>
  isAllowed(right) && (!server || isChangeable(server)) &&
  h("button", { type: "button", class: kind, "aria-description": subject, onclick }, name);

/** @param {...any} buttons */
export const rowButtons = (...buttons) => h("div", { class: "acts wrapping" }, buttons);
