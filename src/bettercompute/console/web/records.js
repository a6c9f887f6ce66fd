// @ts-check
/** Any record of the protocol, such as an inventory or a result, as facts and tables. New fields need no change here. */
import { h } from "./dom.js";
import { facts, quiet, table } from "./lists.js";
import { capitalized, number, size } from "./words.js";

const ROWS_MAX = 200;

/** @param {string} name */
const title = (name) => name.replace(/_bytes$/, "").replaceAll("_", " ");

/** A field's name as a label. @param {string} name */
export const titleOf = (name) =>
  capitalized(
    title(name).replace(/\b(cpu|gpu|nic|pci|numa|bios|bmc|mac|uuid|id|os)(?=s?\b)/g, (word) => word.toUpperCase()),
  );

/** @param {Record<string, any>} record @returns {any} */
export const recordView = (record) =>
  facts(Object.fromEntries(Object.entries(record).map(([name, value]) => [titleOf(name), block(name, value)])));

/** @param {string} name @param {any} value */
function block(name, value) {
  if (!Array.isArray(value)) return value instanceof Object ? recordView(value) : line(name, value);
  if (!value.length || !value.every((entry) => entry instanceof Object)) return line(name, value);
  const rows = value.slice(0, ROWS_MAX), names = [...new Set(rows.flatMap(Object.keys))];
  const columns = Object.fromEntries(
    names.map((one) => [titleOf(one), (/** @type {any} */ row) => line(one, row[one])]),
  );
  return h(
    "div",
    { class: "rows", tabindex: 0 },
    table(rows, "", columns),
    value.length > ROWS_MAX && quiet(`and ${number(value.length - ROWS_MAX)} more`),
  );
}

/** @param {string} name @param {any} value @returns {string} */
function line(name, value) {
  if (Array.isArray(value)) return value.map((entry) => line(name, entry)).join("; ");
  if (value instanceof Object) {
    return Object.entries(value).map(([one, inner]) => `${title(one)} ${line(one, inner)}`).join(", ");
  }
  return name.endsWith("_bytes") && value > 0 ? size(Number(value)) : String(value ?? "");
}
