// @ts-check
/** The account's monthly spending limit. */
import { h } from "../dom.js";
import { base, frame, hasSelfService } from "../frame.js";
import { quiet } from "../lists.js";
import { money } from "../money.js";
import { account } from "./account.js";
import { usageBar } from "../parts.js";
import { supportLink } from "./server_facts.js";

const WARNING_SHARE = 0.8;

/** Whether the account can order nothing more in this month. */
export const isAtLimit = () => account()?.spending_percent >= 100;

/** How much of the limit is used, if there is one. @param {{amount: string, currency: string}} costs of this month */
export function limitView({ amount, currency }) {
  const { spending_limit: limit, suspend_at_limit } = account() ?? {};
  const stops = suspend_at_limit ? "your servers are stopped and " : "";
  return limit && h(
    "div",
    { class: "part" },
    usageBar(
      "Spending limit",
      Number(limit) ? Math.max(Number(amount), 0) / Number(limit) : 1,
      `${money(amount, currency)} of ${money(limit, currency)}`,
      WARNING_SHARE,
    ),
    quiet([`At the limit, ${stops}you cannot order more until next month. To raise it, `, supportLink(), "."]),
  );
}

/** What every page says once 80 % of the limit is used. */
export function limitBanner() {
  const costs = hasSelfService() && h("a", { href: `${base}account/cost` }, "View your costs");
  const banner = (/** @type {string} */ text, tone = "") => h("p", { class: tone || null }, text, " ", costs);
  const reached = "You have reached this month's spending limit, so";
  if (frame.me?.may_delete) {
    return banner(`${reached} your account is suspended. You can still delete what you no longer want to pay for.`);
  }
  if (isAtLimit()) return banner(`${reached} you cannot order more.`);
  const { spending_percent: percent, suspend_at_limit } = account() ?? {};
  const stops = suspend_at_limit ? " At the limit, your servers are stopped." : "";
  return percent > 0 && banner(`You have used over ${percent} % of this month's spending limit.${stops}`, "warn");
}
