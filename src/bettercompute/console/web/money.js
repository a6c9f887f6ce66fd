// @ts-check
/** Amounts and prices for people. The API sends them as texts, and no arithmetic of floats touches them here. */
import { counted, exactRate, gigabytes, LOCALE, number, size } from "./words.js";

/** Making a format takes far longer than using one. @type {Map<string, Intl.NumberFormat>} */
const formats = new Map();

/** @param {string} amount @param {string} currency @param {Intl.NumberFormatOptions} digits */
function formatted(amount, currency, digits) {
  const key = currency + JSON.stringify(digits), style = currency ? { style: "currency", currency } : {};
  const format = formats.get(key) ?? new Intl.NumberFormat(LOCALE, /** @type {{}} */ ({ ...style, ...digits }));
  formats.set(key, format);
  return format.format(/** @type {`${number}`} */ (amount));
}

/** An amount to the cent: `1.234567` as "€1.23", and `0.000039` as "< €0.01".
 * @param {string} amount @param {string} currency
 * @returns {string} */
export function money(amount, currency) {
  if (/^0\.00\d*[1-9]/.test(amount)) return `<\u00a0${money("0.01", currency)}`;
  const cents = { minimumFractionDigits: 2, maximumFractionDigits: 2 };
  return formatted(amount, currency, { ...cents, signDisplay: "negative" });
}

/** The price of a unit, which has all its digits, so that a bill can be checked: "€0.0075".
 * @param {string} amount @param {string} currency */
export const unitPrice = (amount, currency) =>
  formatted(amount, currency, { minimumFractionDigits: 2, maximumFractionDigits: 6 });

/** A calculated price of an hour: `0.010016` as "€0.01", and `0.000548` as "€0.00055".
 * @param {string} amount @param {string} currency */
export const hourlyPrice = (amount, currency) =>
  formatted(amount, currency, { minimumFractionDigits: 2, maximumFractionDigits: /^0\.000/.test(amount) ? 5 : 4 });

/** What a line of a bill counts: "12.50 hours". @param {string} quantity @param {string} unit */
export const quantityOf = (quantity, unit) => `${money(quantity, "")} ${unit}`;

/** The exact sum of amounts, written as the API writes one. @param {string[]} amounts */
export function sum(amounts) {
  // The API always writes a decimal point, and at most six decimals.
  const millionths = amounts.map((amount) => amount.split(".")).map(([whole, decimals]) =>
    whole + decimals.padEnd(6, "0")
  );
  const total = millionths.reduce((so_far, amount) => so_far + BigInt(amount), 0n);
  const digits = String(total < 0n ? -total : total).padStart(7, "0");
  return `${total < 0n ? "-" : ""}${digits.slice(0, -6)}.${digits.slice(-6).replace(/0{1,4}$/, "")}`;
}

/** @param {Record<string, any>} plan */
export function priceOf({ hourly, monthly, currency }) {
  const month = monthly && `${money(monthly, currency)} a month`;
  if (hourly) return `${unitPrice(hourly, currency)} an hour${month ? `, at most ${month}` : ""}`;
  return month || "No price";
}

/** @param {Record<string, any>} plan or a line of the ledger */
export const sizeOf = ({ vcpus, memory_bytes, disk_bytes, gpus, gpu_model }) =>
  `${counted(vcpus, "vCPU")}, ${size(memory_bytes)}` + (disk_bytes ? `, ${size(disk_bytes)} disk` : "") +
  (gpus ? `, ${gpus} ${gpu_model || (gpus === 1 ? "GPU" : "GPUs")}` : "");

/** @param {Record<string, any>} plan */
export const trafficOf = ({ traffic_bytes }) =>
  traffic_bytes === null ? "unlimited" : `${number(traffic_bytes / 1e12)} TB`;

/** @param {Record<string, any>} plan */
export const throttleOf = ({ throttle_bits_per_second: bits }) => bits ? `, then ${exactRate(bits)}` : "";

/** @param {Record<string, any>} pool of traffic */
export function poolOf({ sent_bytes, allowance_bytes, earned_bytes }) {
  const earned = ` The instances have earned ${gigabytes(earned_bytes)} of that so far.`;
  return `Traffic: ${gigabytes(sent_bytes)} sent of ${gigabytes(allowance_bytes)} included.` +
    (earned_bytes < allowance_bytes ? earned : "");
}
