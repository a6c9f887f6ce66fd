// @ts-check
/** What the tabs of a server's page share: its URLs in the portal, its images, and why it cannot be changed. */
import { h } from "../dom.js";
import { base, frame, hasSelfService, whyForbidden } from "../frame.js";
import { hasOpenWorkflow, isGone, isMigrating, OPERATOR, SELF_SERVICE, wording } from "../instance_dialog.js";
import { readAllPages } from "../lists.js";
import { brand } from "./brand.js";
import { notice } from "../parts.js";
import { titleOf } from "./systems.js";

/** @typedef {import("../instance_dialog.js").Detail} Server */
/** @typedef {import("../instance_media.js").Image} Image */

export const { nameOf } = wording;
export const RARELY_MS = 30_000;

/** @param {Server} server */
export const tabUrl = ({ instance_id }, tab = "") => `${base}servers/${instance_id}${tab && `/${tab}`}`;

/** @param {Server} server @param {string} tab @param {string} text */
export const tabLink = (server, tab, text) => h("a", { href: tabUrl(server, tab) }, text);

export const supportLink = (text = "contact support") =>
  brand.support_url ? h("a", { href: brand.support_url, target: "_blank" }, text) : text;

export const shopLink = (text = "the client area") => brand.shop_url ? h("a", { href: brand.shop_url }, text) : text;

/** What a suspended customer can do. @param {boolean} isShopBilled */
export const suspensionHelp = (isShopBilled) =>
  isShopBilled
    ? ["Check for an unpaid invoice in ", shopLink(), ", or ", supportLink(), "."]
    : ["Please ", supportLink(), "."];

/** Where a customer without self-service turns, as the end of a sentence. */
export const whereToTurn = () => [brand.shop_url && ["go to ", shopLink(), " or "], supportLink()];

const NOT_HERE = "This cannot be done here.";

/** The right to change what a server costs. No customer has it for a server that a shop bills. */
export const RIGHT_TO_CHANGE_PRICE = { ...SELF_SERVICE, changesPrice: true };

export const readPlans = () => readAllPages("/v1/plans", RARELY_MS);

/** A plan that the customer cannot order is known only by its name. @param {string} name */
export const planTitle = (name) =>
  hasSelfService() && readPlans().value?.find((plan) => plan.name === name)?.title || name;

/** The account's operating systems and ISO files. */
export const readImages = () => readAllPages("/v1/images?kind=all&backups=false", RARELY_MS);

export const readImagesAndBackups = () => readAllPages("/v1/images?kind=all", RARELY_MS);

/** Undefined while loading, or if the image was removed after a server was created from it.
 * @param {string} name @returns {Image | undefined} */
export const imageNamed = (name) => readImages().value?.find((image) => image.name === name);

/** @param {string} name */
export const imageTitle = (name) => titleOf({ name, title: imageNamed(name)?.title });

/** A button, or nothing if `why` holds a reason why it cannot be used.
 * @param {string} name @param {string} why @param {() => unknown} onclick */
export const buttonUnless = (name, why, onclick, style = "") =>
  !why && h("button", { type: "button", class: style || null, onclick }, name);

/** Why this person may not change this server, as a sentence, or "".
 * @param {Server} server @param {import("../frame.js").Right & {changesPrice?: boolean}} right */
export function whyUnchangeable(server, right) {
  if (isGone(server)) return "This server is deleted.";
  // A customer whom only its spending limit has suspended (`may_delete`) keeps the rights that are `evenAtLimit`.
  const { evenAtLimit } = right;
  const ignoresSuspension = evenAtLimit && frame.me?.may_delete;
  if ((server.suspended || frame.me?.suspended) && !ignoresSuspension) return "A suspended server cannot be changed.";
  if (server.state === "importing") return "This is available when the import has finished.";
  if (whyForbidden({ ...OPERATOR, evenAtLimit })) return "You are signed in with read-only access.";
  const isPricedByShop = right.changesPrice && server.shop_billed;
  return whyForbidden(right) || isPricedByShop ? NOT_HERE : "";
}

/** As `whyUnchangeable`, for a change that needs the server's disks. Some can be made `duringBackup`.
 * @param {Server} server @param {import("../frame.js").Right & {changesPrice?: boolean}} right */
export function whyDisksUnchangeable(server, right, { duringBackup = false } = {}) {
  if (whyUnchangeable(server, right)) return whyUnchangeable(server, right);
  if (server.state === "lost") return "This is unavailable while the server's disks are lost.";
  if (isMigrating(server)) return "This is unavailable during a migration.";
  return hasOpenWorkflow(server) && !duringBackup ? "This is unavailable during a backup." : "";
}

/** Show why an action is not offered, if there is a reason. For `NOT_HERE`, say where to turn. @param {string} why */
export const unavailableNotice = (why, purpose = "For this") =>
  why && notice("plain", h("p", null, why === NOT_HERE ? [`${purpose}, `, whereToTurn(), "."] : why));
