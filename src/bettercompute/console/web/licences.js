// @ts-check
/** What the licences of images and ISO files cost. A form says that before it adds one to the bill. */
import { read } from "./api.js";
import { h } from "./dom.js";
import { instancePath, wording } from "./instance_dialog.js";
import { loadingOrError, withQuery } from "./lists.js";
import { money, unitPrice } from "./money.js";

const EVERY_MS = 30_000;

export const readPrices = () => read("/v1/prices", EVERY_MS);

/** Such as "20 EUR a month". Empty: it has none, or it is not known. @param {string} name */
function priceOf(name) {
  const { licences = {}, currency } = readPrices().value ?? {};
  return Object.hasOwn(licences, name) ? `${unitPrice(licences[name], currency)} a month` : "";
}

/** @param {string[]} names */
export const licenceList = (names) =>
  names.map((name) => priceOf(name) ? `${name} (${priceOf(name)})` : name).join(", ");

/** Whether `licenceNote` is complete, so that a form may be sent. @param {string[]} names */
export const arePricesKnown = (names) => !names.length || Boolean(readPrices().value);

/** @param {string[]} names the licences that a form would add */
export function licenceNote(names) {
  if (!arePricesKnown(names)) return h("p", { class: "quiet", "aria-busy": "true" }, "Reading its licence's price…");
  return costNote([...new Set(names)].map((name) => [name, priceOf(name)]));
}

/** What inserting an ISO would add to an instance's bill. It comes from a quote, which every token may read.
 * @param {import("./instance_dialog.js").Detail} instance @param {import("./instance_media.js").Image} [iso] */
export function isoChargeOf(instance, iso) {
  const names = iso?.licences.filter((/** @type {string} */ name) => !instance.licences.includes(name)) ?? [];
  if (!iso || !names.length) return { isKnown: true, note: false };
  const reading = read(withQuery(`${instancePath(instance)}/quote`, { isos: iso.name }), EVERY_MS);
  if (!reading.value) return { isKnown: false, note: loadingOrError(reading) };
  const lines = /** @type {any[]} */ (reading.value.lines)
    .filter(({ kind, item, price }) => kind === "licence" && names.includes(item) && price);
  const monthly = (/** @type {any} */ line) => `${money(line.monthly, reading.value.currency)} a month`;
  return { isKnown: true, note: costNote(lines.map((line) => [line.item, monthly(line)])) };
}

/** @param {string[][]} prices each licence's name and price, which is empty if it is free */
function costNote(prices) {
  const billed = prices.filter(([, price]) => price);
  return billed.length > 0 && h(
    "p",
    { "aria-live": "polite" },
    billed.map(([name, price]) => h("b", null, `The licence ${name} costs ${price}. `)),
    `That ends only when the ${wording.noun} is deleted, or reinstalled without it.`,
  );
}
