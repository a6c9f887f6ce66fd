// @ts-check
/** Amounts and prices for people. The API sends them as texts, and no arithmetic of floats touches them here. */
import { counted, exactRate, gigabytes, size } from "./words.js";

/** `1.234567` as `1.23 EUR`. What would round to nothing keeps all its decimals.
 * @param {string} amount @param {string} currency */
export function money(amount, currency) {
  const [whole, decimals] = amount.replace("-", "").split("."), sign = amount.startsWith("-") ? "-" : "";
  const cents = (BigInt(whole + decimals.padEnd(6, "0")) + 5_000n) / 10_000n;
  return `${cents ? `${sign}${cents / 100n}.${String(cents % 100n).padStart(2, "0")}` : amount} ${currency}`;
}

/** The exact sum of amounts, written as the API writes one. @param {string[]} amounts */
export function sum(amounts) {
  const millionths = amounts.map((one) => one.split(".")).map(([whole, decimals]) => whole + decimals.padEnd(6, "0"));
  const total = millionths.reduce((so_far, one) => so_far + BigInt(one), 0n);
  const digits = String(total < 0n ? -total : total).padStart(7, "0");
  return `${total < 0n ? "-" : ""}${digits.slice(0, -6)}.${digits.slice(-6).replace(/0{1,4}$/, "")}`;
}

/** @param {Record<string, any>} plan */
export function priceOf({ hourly, monthly, currency }) {
  if (hourly) return `${hourly} ${currency} an hour${monthly ? `, at most ${monthly} a month` : ""}`;
  return monthly ? `${monthly} ${currency} a month` : "no price";
}

/** @param {Record<string, any>} plan or a line of the ledger */
export const sizeOf = ({ vcpus, memory_bytes, disk_bytes, gpus, gpu_model }) =>
  `${counted(vcpus, "vCPU")}, ${size(memory_bytes)}, ${size(disk_bytes)} disk` +
  (gpus ? `, ${gpus} ${gpu_model || (gpus === 1 ? "GPU" : "GPUs")}` : "");

/** @param {Record<string, any>} plan */
export const trafficOf = ({ traffic_bytes }) => traffic_bytes === null ? "unlimited" : `${traffic_bytes / 1e12} TB`;

/** @param {Record<string, any>} plan */
export const throttleOf = ({ throttle_bits_per_second: bits }) => bits ? `, then ${exactRate(bits)}` : "";

/** @param {Record<string, any>} pool of traffic */
export function poolOf({ sent_bytes, allowance_bytes, earned_bytes }) {
  const earned = ` The instances have earned ${gigabytes(earned_bytes)} of that so far.`;
  return `Traffic: ${gigabytes(sent_bytes)} sent of ${gigabytes(allowance_bytes)} included.` +
    (earned_bytes < allowance_bytes ? earned : "");
}
