// @ts-check
/** What something will cost, from the API's quotes. Every action that starts a charge states it with these parts. */
import { callApi, read } from "../api.js";
import { formDialog } from "../dialog.js";
import { h } from "../dom.js";
import { hourlyPrice, money, unitPrice } from "../money.js";
import { number, speed } from "../words.js";
import { planTitle } from "./server_facts.js";
import { sentence } from "./sentence.js";

/** @typedef {{kind: string, item: string, quantity: string, unit: string, price: string | null, monthly: string}} Line */
/** @typedef {{kind: string, price: string | null, included_bytes: number, throttle_bits_per_second: number}} Rate */
/** @typedef {{currency: string, hourly: string, monthly: string, monthly_change: string, lines: Line[], usage: Rate[], complete: boolean, grows_without_restart: boolean | null}} Quote */
/** With neither a quote nor a failure, the answer is awaited.
 * @typedef {{quote: Quote | null, failure: import("../api.js").Failure | null}} Quoted */

const EVERY_MS = 30_000, VALID_MS = 45_000;
/** @type {Record<string, string>} */
export const KINDS = {
  instance: "Plan",
  gpu: "GPU",
  address: "Public IPv4 address",
  prefix: "Floating IPv6 prefix",
  volume: "Volumes and extra disks",
  "root-disk": "Disk beyond the plan",
  snapshot: "Snapshots",
  port: "Forwarded port",
  network: "Private network",
  licence: "Licence",
  "backup-plan": "Automatic backups",
};

/** The URL of a quote. A list repeats its parameter, and what is empty is left out.
 * @param {string} route @param {Record<string, any>} [parameters] */
export function quotePath(route, parameters = {}) {
  const query = new URLSearchParams();
  for (const [name, given] of Object.entries(parameters)) {
    for (const value of [given].flat()) if ((value ?? "") !== "") query.append(name, value);
  }
  return query.size ? `${route}?${query}` : route;
}

/** The quote of exactly this path. An old answer, or one that could not be renewed, counts as none.
 * @param {string} path @returns {Quoted} */
export function readQuote(path) {
  const { value, failure, freshness } = read(path, EVERY_MS);
  return { quote: value && !failure && freshness.age_ms < VALID_MS ? value : null, failure };
}

/** Throw unless the price is still the one that was shown. @param {string} path @param {Quote | null} shown */
export async function confirmQuote(path, shown) {
  const { monthly, hourly, currency } = await callApi(path);
  if (monthly === shown?.monthly && hourly === shown?.hourly && currency === shown?.currency) return;
  throw new Error("The price has just changed, so nothing was ordered. Check the new price, and try again.");
}

/** @param {string} amount */
const isZero = (amount) => !/[1-9]/.test(amount);

/** A line's label. `item` names the plan, the licence and so on, or for a volume the kind of storage.
 * @param {Line} line */
function nameOf({ kind, item, quantity, unit }) {
  if (kind === "volume" && item) return `${KINDS[item]}, ${number(Number(quantity))} ${unit}`;
  const count = Number(quantity);
  const itemName = kind === "instance" ? planTitle(item) : kind !== "backup-plan" && item;
  const name = [KINDS[kind] ?? kind, itemName].filter(Boolean).join(" ");
  return unit ? `${name}, ${number(count)} ${unit}` : count === 1 ? name : `${name} × ${count}`;
}

/** @param {Rate} rate @param {string} currency */
function rateText({ kind, price, included_bytes, throttle_bits_per_second: bits }, currency) {
  if (kind === "backup") return price ? `Stored backups cost ${unitPrice(price, currency)} per GiB a month.` : "";
  const included = `${number(included_bytes / 1e12)} TB of outgoing traffic a month`;
  if (bits) return `After ${included}, the speed is limited to ${speed(bits)}.`;
  if (!price) return "";
  const subject = included_bytes ? `After ${included}, each TB` : "Each TB of outgoing traffic";
  return `${subject} costs ${unitPrice(price, currency)}.`;
}

/** Each line of a quote, with what it costs in a month. @param {Quote} quote */
export const quoteLines = ({ lines, currency }) =>
  lines.length > 0 && h(
    "dl",
    { class: "charges" },
    lines.map((line) =>
      h(
        "div",
        null,
        h("dt", null, nameOf(line)),
        h("dd", null, line.price ? money(line.monthly, currency) : line.kind === "gpu" ? "in the plan" : "no charge"),
      )
    ),
  );

/** The total of a month and of an hour. Without a quote, it has no amount. @param {Quoted} quoted */
export const quoteTotal = ({ quote, failure }, label = "Total") =>
  h(
    "p",
    { class: "total", "aria-live": "polite", "aria-atomic": "true", "aria-busy": String(!quote && !failure) },
    h("span", null, label),
    quote
      ? [
        h("span", null, " ", h("b", null, money(quote.monthly, quote.currency)), " a month"),
        h("small", null, ` ${hourlyPrice(quote.hourly, quote.currency)} an hour`),
      ]
      : [h("span", null, " ", h("b", null, "–")), h("small", null, failure ? " No price" : " Getting the price…")],
  );

/** What depends on use, and so is not in the total. @param {Quote} quote */
export function quoteRates({ usage, currency }) {
  const texts = usage.map((rate) => rateText(rate, currency)).filter(Boolean);
  return texts.length > 0 && h("p", { class: "quiet" }, texts.join(" "));
}

/** @param {Quote} quote */
function changeText({ monthly_change: change, currency }) {
  if (isZero(change)) return "The monthly price stays the same.";
  const amount = h("b", null, money(change.replace("-", ""), currency));
  return ["That is ", amount, ` a month ${change.startsWith("-") ? "less" : "more"} than now.`];
}

/** @param {Quote} quote */
const partialTotalLabel = ({ lines }) => lines.every(({ kind }) => kind === "licence") ? "Licences" : "Extras";

/** A whole quote. For a change of a server, it also says how much more or less that is than now.
 * @param {Quoted} quoted */
export function quoteView({ quote, failure }) {
  if (failure) return h("p", { role: "alert" }, sentence(failure.message));
  // Without self-service, or with a shop's order, a quote has only a part of the server's total.
  if (quote?.complete === false && isZero(quote.monthly) && isZero(quote.monthly_change)) return null;
  // For a new order, the change is the whole price.
  const isChange = quote && quote.monthly_change !== quote.monthly;
  const label = quote?.complete === false ? partialTotalLabel(quote) : isChange ? "New total" : "Total";
  return h(
    "div",
    { class: "quote" },
    quote && quoteLines(quote),
    quoteTotal({ quote, failure }, label),
    isChange && h("p", null, changeText(quote)),
    quote && quoteRates(quote),
  );
}

/** A `formDialog` that states a charge below its content, and cannot be sent without the current price.
 * `quote` returns the quote's path, or "" while the form lacks something. It may throw if a field cannot be read.
 * With `isUsuallyFree`, a price that does not change takes one sentence.
 * @param {string} title
 * @param {Omit<import("../dialog.js").Form, "content"> & {content?: () => any, quote: () => string, isUsuallyFree?: boolean}} form */
export function chargeDialog(
  title,
  { quote, content = () => null, isReady = () => true, submit, isUsuallyFree, ...form },
) {
  /** @type {Quote | null} */ let shown = null;
  let mayHaveSucceeded = false;
  /** Draw the quote, and remember it in `shown` for the check at submission. */
  function charge() {
    shown = null;
    try {
      const path = quote(), quoted = path && readQuote(path);
      if (quoted) shown = quoted.quote;
      if (isUsuallyFree && shown?.complete && isZero(shown.monthly_change)) return h("p", null, changeText(shown));
      return quoted && quoteView(quoted);
    } catch (error) {
      return h("p", { class: "quiet" }, /** @type {Error} */ (error).message);
    }
  }
  formDialog(title, {
    ...form,
    content: () => [h("div", { class: "part" }, content()), charge()],
    isReady: () => shown !== null && isReady(),
    async submit(key) {
      // A request that got no answer may have been applied. The quote would then differ, and block the retry.
      if (!mayHaveSucceeded) await confirmQuote(quote(), shown);
      try {
        await submit(key);
      } catch (failure) {
        mayHaveSucceeded = /** @type {import("../api.js").Failure} */ (failure).isRefusal === false;
        throw failure;
      }
    },
  });
}
