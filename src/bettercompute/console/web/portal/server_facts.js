// @ts-check
/** What the tabs of a server's page share: its addresses in the portal, its images, and why it cannot be changed. */
import { h } from "../dom.js";
import { base, frame, hasSelfService, refusal } from "../frame.js";
import { BUYER, isBusy, isGone, isMoving, OPERATOR, wording } from "../instance_dialog.js";
import { readAll } from "../lists.js";
import { brand } from "./brand.js";
import { notice } from "../parts.js";
import { titleOf } from "./systems.js";

/** @typedef {import("../instance_dialog.js").Detail} Server */
/** @typedef {import("../instance_media.js").Image} Image */

export const { nameOf } = wording;
export const RARELY_MS = 30_000;

/** @param {Server} server */
export const tabAddress = ({ instance_id }, tab = "") => `${base}servers/${instance_id}${tab && `/${tab}`}`;

/** @param {Server} server @param {string} tab @param {string} text */
export const tabLink = (server, tab, text) => h("a", { href: tabAddress(server, tab) }, text);

export const supportLink = (text = "contact support") =>
  brand.support_url ? h("a", { href: brand.support_url, target: "_blank" }, text) : text;

export const shopLink = (text = "the client area") => brand.shop_url ? h("a", { href: brand.shop_url }, text) : text;

/** What a suspended customer can do. @param {boolean} isShopBilled */
export const suspensionHelp = (isShopBilled) =>
  isShopBilled
    ? ["Check for an unpaid invoice in ", shopLink(), ", or ", supportLink(), "."]
    : ["Please ", supportLink(), "."];

/** Where a customer without self-service turns, as the end of a sentence. */
export const whereToTurn = () => [
  brand.shop_url && ["go to ", shopLink(), " or "],
  supportLink(),
];

const NOT_HERE = "This cannot be done here.";

/** The right to change what a server costs. No customer has it for a server that a shop bills. */
export const PAYER = { ...BUYER, pays: true };

export const readPlans = () => readAll("/v1/plans", RARELY_MS);

/** A plan that the customer cannot order is known only by its name. @param {string} name */
export const planTitle = (name) =>
  hasSelfService() && readPlans().value?.find((plan) => plan.name === name)?.title || name;

/** The account's operating systems and ISO files. */
export const readImages = () => readAll("/v1/images?kind=all&backups=false", RARELY_MS);

export const readImagesAndBackups = () => readAll("/v1/images?kind=all", RARELY_MS);

/** It may have been removed since a server was made from it. @param {string} name @returns {Image | undefined} */
export const imageNamed = (name) => readImages().value?.find((image) => image.name === name);

/** @param {string} name */
export const imageTitle = (name) => titleOf({ name, title: imageNamed(name)?.title });

/** A button that opens a dialog, unless `why` says that it cannot be used.
 * @param {string} name @param {string} why @param {() => unknown} onclick */
export const action = (name, why, onclick, style = "") =>
  !why && h("button", { type: "button", class: style || null, onclick }, name);

/** Why this person may not change this server, as a sentence, or "".
 * @param {Server} server @param {import("../frame.js").Right & {pays?: boolean}} right */
export function denial(server, right) {
  if (isGone(server)) return "This server is deleted.";
  const { deletes } = right, isOpen = deletes && frame.me?.may_delete;
  if ((server.suspended || frame.me?.suspended) && !isOpen) return "A suspended server cannot be changed.";
  if (server.state === "importing") return "This is available when the import has finished.";
  if (refusal({ ...OPERATOR, deletes })) return "You are signed in with read-only access.";
  return refusal(right) || right.pays && server.shop_billed ? NOT_HERE : "";
}

/** As `denial`, for a change that needs the server's disks. Some can be made `duringBackup`.
 * @param {Server} server @param {import("../frame.js").Right & {pays?: boolean}} right */
export function hindrance(server, right, { duringBackup = false } = {}) {
  if (denial(server, right)) return denial(server, right);
  if (server.state === "lost") return "This is unavailable while the server's disks are lost.";
  if (isMoving(server)) return "This is unavailable during a migration.";
  return isBusy(server) && !duringBackup ? "This is unavailable during a backup." : "";
}

/** @param {string} why */
export const whyNot = (why, purpose = "For this") =>
  why && notice("plain", h("p", null, why === NOT_HERE ? [`${purpose}, `, whereToTurn(), "."] : why));
