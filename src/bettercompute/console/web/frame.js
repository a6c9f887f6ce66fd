// @ts-check
/** What every view needs: who looks, where they are, and buttons that know who may press them. */
import { news } from "./api.js";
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
export const customer = () => frame.me?.labels?.[OWNER_LABEL] ?? "";

/** Whether that customer may order, and sees its cost. */
export const hasSelfService = () => Boolean(frame.me?.self_service);

export const draw = () => news.dispatchEvent(new Event("change"));

/** Show another address of this page. @param {string} path */
export function go(path) {
  history.pushState(null, "", path);
  draw();
}

/** @param {string} name */
export const asked = (name) => new URLSearchParams(location.search).get(name) ?? "";

/** This address with other questions. @param {Record<string, string | number>} wanted */
export function address(wanted) {
  const query = new URLSearchParams(location.search);
  for (const [name, value] of Object.entries(wanted)) {
    if (value === "") query.delete(name);
    else query.set(name, String(value));
  }
  const text = query.toString();
  return location.pathname + (text ? `?${text}` : "");
}

/** Change what the address asks, without a new entry in the browser's history. @param {Record<string, string>} wanted */
export function want(wanted) {
  history.replaceState(null, "", address({ after: "", ...wanted }));
  draw();
}

/** `needs`: a role. `login`: as whom programs run. `whole`: closed to a token with a label scope.
 * `buyer`: closed to a customer's token without self-service.
 * `suspended`: open to a suspended customer. `deletes`: open to one that only its spending limit has suspended.
 * @typedef {{needs?: string, login?: string, whole?: boolean, buyer?: boolean, suspended?: boolean, deletes?: boolean}} Right */

/** Why the token may not do this, or "". @param {Right} right */
export function refusal({ needs = "viewer", login = "none", whole = false, buyer = false, suspended, deletes }) {
  const me = /** @type {Me} */ (frame.me);
  const isOpen = suspended || deletes && me.may_delete;
  if (me.suspended && !isOpen && needs !== "viewer") return "Your account is suspended.";
  if (buyer && hasSelfService()) return refusal({ needs: needs === "admin" ? "operator" : needs, suspended, deletes });
  if ((buyer || whole) && customer()) {
    return `This is the provider's. Your token is for the instances of ${customer()}.`;
  }
  if (ROLES.indexOf(me.role) < ROLES.indexOf(needs)) return `This needs the role ${needs}. Your token is ${me.role}.`;
  if (LOGINS.indexOf(me.login) < LOGINS.indexOf(login)) {
    return `This needs the login ${login}. Your token has ${me.login}.`;
  }
  return whole && me.labels ? "This needs a token for all nodes. Yours has a label scope." : "";
}

/** A button for a change. Without the right to it, it is disabled and says why.
 * @param {string} name @param {Right} right @param {() => unknown} onclick */
export function act(name, right, onclick) {
  const why = refusal(right);
  return h("button", { type: "button", onclick, disabled: why !== "", title: why || null }, name);
}

/** A button for a change, which only those see who may press it.
 * @param {string} name @param {Right} right @param {() => unknown} onclick */
export const offer = (name, right, onclick) => !refusal(right) && act(name, right, onclick);

/** The same for the main action of a page. @param {string} name @param {Right} right @param {() => unknown} onclick */
export const mainOffer = (name, right, onclick) =>
  !refusal(right) && h("button", { type: "button", class: "main", onclick }, name);
