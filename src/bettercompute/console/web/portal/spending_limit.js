// @ts-check
/** The account's monthly spending limit. */
import { h } from "../dom.js";
import { base } from "../frame.js";
import { quiet } from "../lists.js";
import { account } from "./account.js";
import { rounded } from "./charges.js";
import { usage } from "./parts.js";
import { supportLink } from "./server_facts.js";

/** How much of the limit is used, if there is one. @param {{amount: string, currency: string}} costs of this month */
export function limitView({ amount, currency }) {
  const { spending_limit: limit, suspend_at_limit } = account() ?? {};
  const stops = suspend_at_limit ? "your servers are stopped and " : "";
  return limit && h(
    "div",
    { class: "part" },
    usage(
      "Spending limit",
      Number(limit) ? Math.max(Number(amount), 0) / Number(limit) : 1,
      `${rounded(amount, currency)} of ${rounded(limit, currency)}`,
    ),
    quiet([`At the limit, ${stops}you cannot order more until next month. To raise it, `, supportLink(), "."]),
  );
}

/** What every page says once 80 % of the limit is used. */
export function limitBanner() {
  const percent = account()?.spending_percent;
  return percent > 0 && h(
    "p",
    null,
    percent < 100
      ? `You have used over ${percent} % of this month's spending limit. `
      : "You have reached this month's spending limit, so you cannot order more. ",
    h("a", { href: `${base}account/cost` }, "View your costs"),
  );
}
