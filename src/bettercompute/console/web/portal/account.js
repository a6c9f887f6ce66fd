// @ts-check
/** The customer's account. */
import { read } from "../api.js";
import { h } from "../dom.js";
import { hasSelfService } from "../frame.js";
import { SELF_SERVICE } from "../instance_dialog.js";
import { readAllPages } from "../lists.js";
import { brand } from "./brand.js";
import { supportLink, whereToTurn } from "./server_facts.js";

/** The right to end access or a charge, which a suspended customer keeps. */
export const SELF_SERVICE_EVEN_IF_SUSPENDED = { ...SELF_SERVICE, evenIfSuspended: true };

const EVERY_MS = 30_000;

/** Its quotas, and what it holds. Only a customer with self-service may read it. */
export const readAccount = (every_ms = EVERY_MS) => read("/v1/account", every_ms);

/** The account, once it is read. Without self-service, there is none. */
export const account = () => hasSelfService() ? readAccount().value : undefined;

/** Whether the account's quota of something is 0. @param {string} quota */
export const hasZeroQuota = (quota) => account()?.quotas[quota] === 0;

/** Why this customer cannot get more of something itself, and where to turn. Otherwise false.
 * @param {string} quota @param {string} things such as "floating IPs" */
export const notIncludedHint = (quota, things) =>
  hasSelfService()
    ? hasZeroQuota(quota) &&
      h("p", { class: "quiet" }, `Your account does not include ${things}. To get them, `, supportLink(), ".")
    : h("p", { class: "quiet" }, `To get ${things}, `, whereToTurn(), ".");

/** Whether to show the page Volumes. Without self-service, that is only if the provider has created one. */
export const hasVolumes = () =>
  Boolean(hasSelfService() ? account()?.volumes_offered : readAllPages("/v1/volumes", 2 * EVERY_MS).value?.length);

export const mayBook = () => (account()?.quotas ?? { gpus: 0 }).gpus !== 0;

export const hasGpus = () => mayBook() || read("/v1/bookings?all=true&limit=1", EVERY_MS).value?.items.length > 0;

export const hasDedicated = () => account()?.machines > 0;

/** Whether this customer has no plan to order here, and there is a shop to send it to. */
export const ordersInShop = () => Boolean(brand.shop_url) && account()?.plans.length === 0;
