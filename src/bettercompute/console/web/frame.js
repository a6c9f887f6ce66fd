// @ts-check
/** What every view needs: who is signed in, the page's URL, and buttons that check the token's rights. */
import { pageEvents } from "./api.js";
import { h } from "./dom.js";

export { base } from "./api.js";

/** @typedef {import("./api.js").Me} Me */

export const ROLES = ["viewer", "operator", "admin"];
export const LOGINS = ["none", "user", "root"];

export const frame = {
  /** @type {Me | null} */ me: null,
};

export const OWNER_LABEL = "bc.dev/owner";

/** The customer who is signed in, or "" for the provider. */
export const signedInCustomer = () => frame.me?.labels?.[OWNER_LABEL] ?? "";

/** Whether that customer may order, and sees its cost. */
export const hasSelfService = () => Boolean(frame.me?.self_service);

export const draw = () => pageEvents.dispatchEvent(new Event("change"));

/** Show another URL of this page. @param {string} path */
export function navigate(path) {
  history.pushState(null, "", path);
  draw();
}

/** @param {string} name */
export const urlParam = (name) => new URLSearchParams(location.search).get(name) ?? "";

/** The page's URL with these query parameters; "" removes one. @param {Record<string, string | number>} params */
export function urlWith(params) {
  const query = new URLSearchParams(location.search);
  for (const [name, value] of Object.entries(params)) {
    if (value === "") query.delete(name);
    else query.set(name, String(value));
  }
  const text = query.toString();
  return location.pathname + (text ? `?${text}` : "");
}

/** Change the URL's query without a new entry in the browser's history. Lists return to their first page.
 * @param {Record<string, string>} params */
export function setUrlParams(params) {
  history.replaceState(null, "", urlWith({ after: "", ...params }));
  draw();
}

/** What an action requires of a token. `needs`: the lowest role. `login`: the lowest login on nodes.
 * `unscoped`: no label scope, so no customer either. `selfService`: a customer needs self-service.
 * `evenIfSuspended`: a suspended customer may do it too.
 * `evenAtLimit`: a customer may do it if only its spending limit has suspended it.
 * @typedef {{needs?: string, login?: string, unscoped?: boolean, selfService?: boolean, evenIfSuspended?: boolean, evenAtLimit?: boolean}} Right */

/** Why the token may not do this, or "". @param {Right} right */
export function whyForbidden(
  { needs = "viewer", login = "none", unscoped, selfService, evenIfSuspended, evenAtLimit },
) {
  const me = /** @type {Me} */ (frame.me);
  const isSuspendedOnlyByLimit = me.may_delete;
  const ignoresSuspension = evenIfSuspended || evenAtLimit && isSuspendedOnlyByLimit;
  if (me.suspended && !ignoresSuspension && needs !== "viewer") return "Your account is suspended.";
  if (selfService && hasSelfService()) {
    // Where staff need an admin or an unscoped token, a customer with self-service needs only the role operator.
    return whyForbidden({ needs: needs === "admin" ? "operator" : needs, evenIfSuspended, evenAtLimit });
  }
  if ((selfService || unscoped) && signedInCustomer()) {
    return `This is the provider's. Your token is for the instances of ${signedInCustomer()}.`;
  }
  if (ROLES.indexOf(me.role) < ROLES.indexOf(needs)) return `This needs the role ${needs}. Your token is ${me.role}.`;
  if (LOGINS.indexOf(me.login) < LOGINS.indexOf(login)) {
    return `This needs the login ${login}. Your token has ${me.login}.`;
  }
  return unscoped && me.labels ? "This needs a token for all nodes. Yours has a label scope." : "";
}

/** @param {Right} right */
export const isAllowed = (right) => whyForbidden(right) === "";

/** A button for a change. Without the right to it, it is disabled and says why.
 * @param {string} name @param {Right} right @param {() => unknown} onclick */
export function guardedButton(name, right, onclick) {
  const why = whyForbidden(right);
  return h("button", { type: "button", onclick, disabled: why !== "", title: why || null }, name);
}

/** A button for a change. Without the right to it, it is left out.
 * @param {string} name @param {Right} right @param {() => unknown} onclick */
export const buttonIfAllowed = (name, right, onclick) => isAllowed(right) && guardedButton(name, right, onclick);

/** The same for the main action of a page. @param {string} name @param {Right} right @param {() => unknown} onclick */
export const mainButtonIfAllowed = (name, right, onclick) =>
  isAllowed(right) && h("button", { type: "button", class: "main", onclick }, name);
