// @ts-check
/** Any record of the protocol, such as an inventory or a result, as facts and tables. New fields need no change
 * here. */
import { h } from "./dom.js";
import { facts, quiet, table } from "./lists.js";
import { capitalized, number, size } from "./words.js";

const ROWS_MAX = 200;

/** @param {string} name */
const fieldInWords = (name) => name.replace(/_bytes$/, "").replaceAll("_", " ");

/** A field's name as a label. @param {string} name */
export const titleOf = (name) =>
  capitalized(
    fieldInWords(name).replace(
      /\b(cpu|gpu|nic|pci|numa|bios|bmc|mac|uuid|id|os)(?=s?\b)/g,
      (word) => word.toUpperCase(),
    ),
  );

/** @param {Record<string, any>} record @returns {any} */
export const recordView = (record) =>
  facts(Object.fromEntries(Object.entries(record).map(([name, value]) => [titleOf(name), valueView(name, value)])));

/** @param {string} name @param {any} value */
function valueView(name, value) {
  if (!Array.isArray(value)) return value instanceof Object ? recordView(value) : valueText(name, value);
  if (!value.length || !value.every((entry) => entry instanceof Object)) return valueText(name, value);
  const rows = value.slice(0, ROWS_MAX), names = [...new Set(rows.flatMap(Object.keys))];
  const columns = Object.fromEntries(
    names.map((fieldName) => [titleOf(fieldName), (/** @type {any} */ row) => valueText(fieldName, row[fieldName])]),
  );
  return h(
    "div",
    { class: "rows", tabindex: 0 },
    table(rows, "", columns),
    value.length > ROWS_MAX && quiet(`and ${number(value.length - ROWS_MAX)} more`),
  );
}

/** @param {string} name @param {any} value @returns {string} */
function valueText(name, value) {
  if (Array.isArray(value)) return value.map((entry) => valueText(name, entry)).join("; ");
  if (value instanceof Object) {
    return Object.entries(value).map(([fieldName, inner]) =>
      `${fieldInWords(fieldName)} ${valueText(fieldName, inner)}`
    ).join(", ");
  }
  return name.endsWith("_bytes") && value > 0 ? size(Number(value)) : String(value ?? "");
}
