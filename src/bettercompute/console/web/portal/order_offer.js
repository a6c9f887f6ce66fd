// @ts-check
/** What the account can order now, and why it cannot order the rest. */
import { read } from "../api.js";
import { readAllPages } from "../lists.js";
import { number, size } from "../words.js";
import { readKeys } from "./ssh_keys.js";

/** @typedef {Record<string, any>} Values */
/** @typedef {{value: any, failure: Error | null}} Answer */
/** All that the order form chooses from, with the account's quotas and the prices.
 * @typedef {Record<"plans" | "locations" | "images" | "keys" | "firewalls" | "networks" | "groups" | "servers", Values[]> & Record<"account" | "prices", Values>} Offer */

const EVERY_MS = 30_000;
// These lists can be long, and the servers only give defaults.
const RARELY_MS = 300_000;

/** Its value is an `Offer`, once every part has come. @returns {Answer} */
export function readOffer() {
  const keys = readKeys();
  /** @type {Record<keyof Offer, Answer>} */
  const parts = {
    plans: readAllPages("/v1/plans", EVERY_MS),
    locations: readAllPages("/v1/locations", EVERY_MS),
    images: readAllPages("/v1/images?kind=all", RARELY_MS),
    keys: { value: keys.value?.items, failure: keys.failure },
    firewalls: readAllPages("/v1/firewalls", EVERY_MS),
    networks: readAllPages("/v1/private-networks", EVERY_MS),
    groups: readAllPages("/v1/spread-groups", EVERY_MS),
    servers: readAllPages("/v1/instances", RARELY_MS),
    account: read("/v1/account", EVERY_MS),
    prices: read("/v1/prices", EVERY_MS),
  };
  const missing = Object.values(parts).filter(({ value }) => value === undefined);
  if (missing.length) return missing.find(({ failure }) => failure) ?? missing[0];
  const offer =
    /** @type {Offer} */ (Object.fromEntries(Object.entries(parts).map(([name, part]) => [name, part.value])));
  offer.plans.sort((a, b) => a.gpus - b.gpus || a.memory_bytes - b.memory_bytes || a.vcpus - b.vcpus);
  offer.images = offer.images.filter(({ format }) => format !== "ramdisk");
  offer.networks = offer.networks.filter(({ range }) => range);
  return { value: offer, failure: null };
}

/** How much of a quota is free. @param {Offer} offer @param {string} quota */
export const quotaLeft = ({ account: { quotas, held } }, quota) =>
  Math.max(0, (quotas[quota] ?? Infinity) - (held[quota] ?? 0));

/** @param {Values} location */
export const isSoldOut = ({ plans, sold_out }) => sold_out.length === plans.length;

/** Why a plan cannot be ordered, or "". @param {Offer} offer @param {Values} plan
 * @param {{location?: Values, image?: Values}} chosen */
export function whyNotOrderable(offer, plan, { location, image }) {
  if (location && !location.plans.includes(plan.name)) return `Not offered in ${location.title}`;
  if (location?.sold_out.includes(plan.name)) return `Sold out in ${location.title}`;
  if (image && image.disk_bytes > plan.disk_bytes) {
    return `Too small: this system needs ${size(image.disk_bytes)} of disk`;
  }
  /** @type {[string, number, string][]} */
  const needs = [
    ["instances", 1, "servers"],
    ["vcpus", plan.vcpus, "vCPUs"],
    ["memory_bytes", plan.memory_bytes, "memory"],
    ["disk_bytes", plan.disk_bytes, "disk"],
    ["gpus", plan.gpus, "GPUs"],
    ["addresses", plan.public_ip_versions.includes(4) ? 1 : 0, "IPv4 addresses"],
  ];
  const [quota, , words] = needs.find(([quota, needed]) => needed > quotaLeft(offer, quota)) ?? [];
  if (!quota) return "";
  const left = quotaLeft(offer, quota);
  return `Over your quota of ${words}: ${left ? (quota.endsWith("_bytes") ? size : number)(left) : "none"} left`;
}
