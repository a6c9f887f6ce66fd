// @ts-check
/** What the fields of an operating system mean in the body of a create or a rebuild. */
import { base64 } from "./inputs.js";

/** @typedef {Record<string, any>} Values */

export const PLATFORM_TEXTS = ["os", "devices", "timezone"], PLATFORM_SWITCHES = ["secure_boot", "tpm", "nested"];

/** The pairs that have a value. @param {[string, any][]} pairs @returns {Values} */
export const objectOfGiven = (pairs) =>
  Object.fromEntries(pairs.filter(([, value]) => value !== undefined && value !== false && value.length !== 0));

/** The profile, the devices, the clock, and the switches. What is empty is left out. @param {Values} typed */
export const platformBody = (typed) => /** @type {Values} */ ({
  ...objectOfGiven(PLATFORM_TEXTS.map((name) => [name, typed[name]?.trim()])),
  ...Object.fromEntries(PLATFORM_SWITCHES.filter((name) => typed[name]).map((name) => [name, typed[name] === "on"])),
});

/** The body of a rebuild, which is also part of a create. @param {Values} typed */
export const systemBody = (typed) => ({
  ...objectOfGiven([["image", typed.image?.trim()], ["isos", typed.isos]]),
  ...platformBody(typed),
  ...seedOf(typed),
});

/** The fields of the cloud-init seed: SSH keys and user data. @param {Values} typed */
export const seedOf = ({ ssh_keys = "", user_data = "" }) =>
  objectOfGiven([
    ["ssh_keys", ssh_keys.split(/\r?\n/).map((/** @type {string} */ line) => line.trim()).filter(Boolean)],
    ["user_data", user_data.trim() && base64(user_data.trimStart())],
  ]);
