// @ts-check
/** Images as customers choose among them: by kind, by family and by version. */
import { dayAndTime } from "../words.js";

/** An image as `GET /v1/images` lists it. @typedef {Record<string, any>} Image */
/** @typedef {{name: string, versions: {text: string, image: Image}[]}} Family */

export const KINDS = { system: "Images", template: "Your templates", backup: "Your backups", iso: "ISO files" };
const FIRST_FAMILIES = ["debian", "ubuntu"];
const { compare } = new Intl.Collator("en", { numeric: true, sensitivity: "base" });

/** @param {Image} image @returns {keyof KINDS} */
export const kindOf = ({ format, backup_of, owner }) =>
  format === "iso" ? "iso" : backup_of ? "backup" : owner ? "template" : "system";

/** `debian-13` as "Debian 13". Any other kind of name stays. @param {string} name */
const spelledOut = (name) =>
  /^[a-z]+(-\d[\d.]*)?$/.test(name) ? name[0].toUpperCase() + name.slice(1).replace("-", " ") : name;

/** @param {Image} image */
export function titleOf({ name, title, backup_of, backup_of_name, backup_of_title, created_at }) {
  if (!backup_of) return title || spelledOut(name);
  return [backup_of_title || backup_of_name || "A deleted server", title, dayAndTime(created_at)].filter(Boolean).join(
    ", ",
  );
}

/** The version is what follows the first space or hyphen before a digit. The newest comes first.
 * @param {Image[]} images @returns {Family[]} */
export function familiesOf(images) {
  /** @type {Map<string, Family>} */ const families = new Map();
  for (const image of images) {
    const title = titleOf(image), [, name = title, text = ""] = /^(.+?)[ -](\d.*)$/.exec(title) ?? [];
    /** @type {Family} */
    const family = families.get(name.toLowerCase()) ?? { name: name[0].toUpperCase() + name.slice(1), versions: [] };
    const isTaken = family.versions.some((other) => other.text === text);
    family.versions.push({ text: isTaken ? `${text} (${image.name})` : text, image });
    families.set(name.toLowerCase(), family);
  }
  for (const { versions } of families.values()) versions.sort((a, b) => compare(b.text, a.text));
  const rank = (/** @type {Family} */ { name }) => FIRST_FAMILIES.includes(name.toLowerCase()) ? 0 : 1;
  return [...families.values()].sort((a, b) => rank(a) - rank(b) || compare(a.name, b.name));
}

/** Whether an image has a licence that the server's shop has not sold with it.
 * @param {Record<string, any>} server @param {Image} image */
export const needsUnsoldLicence = ({ shop_billed, sold_licences, licences: held }, { licences }) =>
  shop_billed && licences.some((/** @type {string} */ name) => ![...sold_licences, ...held].includes(name));
