// @ts-check
/** Create a server: the sections of the order, and beside them its summary and its price. */
import { rereadAll } from "../api.js";
import { h } from "../dom.js";
import { base, draw, frame, hasSelfService, navigate, whyForbidden } from "../frame.js";
import { quiet } from "../lists.js";
import { sizeOf } from "../money.js";
import { counted, listed } from "../words.js";
import { ordersInShop } from "./account.js";
import { brand } from "./brand.js";
import { confirmQuote, quoteLines, quotePath, quoteRates, quoteTotal, readQuote } from "./charges.js";
import { SELF_SERVICE } from "./networking.js";
import { firstValues, orderOf, pricedPart, problemsOf, requestOf, sectionOf } from "./order_draft.js";
import { quotaLeft, readOffer } from "./order_offer.js";
import { forgetUnanswered, orderOnce, readOrdered, unanswered } from "./order_once.js";
import { isLockedOut, SECTIONS } from "./order_sections.js";
import { emptyState, notice, pageHead, panel, whenLoaded } from "../parts.js";
import { isAtLimit } from "./spending_limit.js";
import { titleOf } from "./systems.js";
import { sentence } from "./sentence.js";

/** @typedef {import("./order_draft.js").Order} Order */
/** @typedef {import("./order_draft.js").Section} Section */
/** @typedef {import("./charges.js").Quoted} Quoted */
/** `query`: the URL's query when the form was begun. `wasTried`: what is missing now counts as an error.
 * @typedef {{query: string, values: Record<string, any>, wasTried?: boolean, isBusy?: boolean, failure?: Error}} Form */

/** The draft order. It is kept here, so that it survives a visit to another page. @type {Form | null} */
let form = null;

export const createPage = () => [pageHead("Create a server", { back: { name: "Servers", href: base } }), content()];

function content() {
  if (!hasSelfService() || ordersInShop()) {
    const shop = brand.shop_url && h("a", { class: "button main", href: brand.shop_url }, "Go to the client area");
    const text = shop ? "Servers that you order there appear here." : "Contact support for a new server.";
    return panel(
      "",
      {},
      emptyState("shop", shop ? "Order servers in the client area" : "You cannot order here", text, shop),
    );
  }
  const ordered = !form?.isBusy && readOrdered();
  if (ordered) return orderedView(ordered);
  return whenLoaded(readOffer(), (offer) => {
    if (!offer.plans.length) {
      return panel("", {}, emptyState("server", "No plans are available to you yet", "Contact support for one."));
    }
    if (form?.query !== location.search) {
      form = { query: location.search, values: { ...firstValues(offer), title: unanswered()?.title } };
      // The URL may name a backup that is newer than the cached list of images.
      if (!orderOf(offer, form.values).image) rereadAll();
    }
    return formView(form, orderOf(offer, form.values));
  });
}

/** An order whose answer was lost has made this server. @param {Record<string, any>} server */
function orderedView({ instance_id, name, title }) {
  function close() {
    forgetUnanswered();
    form = null;
    rereadAll();
  }
  const actions = h(
    "div",
    { class: "actions" },
    h("a", { class: "button main", href: `${base}servers/${instance_id}`, onclick: close }, "Open the server"),
    h("button", { type: "button", onclick: close }, "Create another"),
  );
  return panel("", {}, emptyState("check", "Your order went through", `${title || name} has been created.`, actions));
}

/** @param {Form} shown @param {Order} order */
function formView(shown, order) {
  const problems = problemsOf(order), priced = !problems.has("plan") && pricedPart(order);
  const path = priced ? quotePath("/v1/quotes/order", priced) : "", quoted = path ? readQuote(path) : null;
  // A problem with something chosen is shown at once. A missing choice is shown only after a try to order.
  const isChosen = (/** @type {Section} */ section) =>
    (section === "plan" && order.plan) || (section === "system" && order.values.image);
  const errors = new Map([...problems].filter(([section]) => shown.wasTried || isChosen(section)));
  const failure = shown.failure ?? quoted?.failure, failedSection = failure && sectionOf(failure);
  if (failedSection) errors.set(failedSection, sentence(failure.message));
  const views = /** @type {Section[]} */ (Object.keys(SECTIONS)).map((name) =>
    sectionView(name, order, errors.get(name))
  );
  const isShownInSection = failedSection && views.some((view) => view && view.props.key === failedSection);
  const isAwaitingQuote = Boolean(quoted && !quoted.quote && !quoted.failure);
  function oninput() {
    delete shown.failure;
    // A choice stores its value on `change`, which fires after `input`. Drawing now would put the old value back.
    setTimeout(draw);
  }
  return h(
    "form",
    // It has no submit button, so that Enter in a field orders nothing.
    { class: "order", onsubmit: () => false, oninput, "data-draft": order.values.user_data.trim() !== "" },
    h("div", { class: "sections" }, cannotOrderNotice(order), views),
    h(
      "section",
      { class: "order-summary", "aria-label": "Summary" },
      summaryView(order, quoted),
      h(
        "div",
        { class: "checkout" },
        !shown.isBusy && generalError(isShownInSection ? null : failure),
        quoted ? quoteTotal(quoted) : h("p", { class: "quiet" }, [...problems.values()][0]),
        h("button", {
          type: "button",
          class: "main",
          disabled: Boolean(whyForbidden(SELF_SERVICE)) || isAtLimit() || isAwaitingQuote,
          "aria-busy": String(Boolean(shown.isBusy)),
          onclick: () => submit(shown, order, () => confirmQuote(path, quoted?.quote ?? null)),
        }, shown.isBusy ? "Creating…" : "Create server"),
      ),
    ),
  );
}

/** @param {Section} name @param {Order} order @param {string} [error] */
function sectionView(name, order, error) {
  const view = SECTIONS[name](order);
  return view && h(
    "div",
    { key: name, id: `order-${name}`, class: error && "faulty" },
    panel(
      view.title,
      view,
      error ? h("p", { key: "error", role: "alert", tabindex: -1 }, error) : null,
      h("div", { key: "content", class: "part" }, view.content),
    ),
  );
}

/** Why no order is possible, whatever is chosen. A suspension and the spending limit have banners on every page.
 * @param {Order} order */
function cannotOrderNotice({ offer }) {
  if (frame.me?.role === "viewer") return notice("plain", "You can look at plans and prices, but you may not order.");
  return quotaLeft(offer, "instances") === 0 &&
    notice("warn", "You have as many servers as your quota allows. Delete one, or contact support to raise the quota.");
}

/** What went wrong that concerns no section. @param {Error | null | undefined} failure */
function generalError(failure) {
  const title = unanswered()?.title;
  const isAnswerLost = /** @type {any} */ (failure)?.isRefusal === false;
  const text = title && (!failure || isAnswerLost)
    ? `Your order of ${title} got no answer, and the server does not exist so far. Try again: it will not be created twice.`
    : failure && sentence(failure.message);
  return text && h("p", { role: "alert" }, text);
}

/** @param {Order} order @param {Quoted | null} quoted */
function summaryView(order, quoted) {
  const { values, title, location, image, plan, login } = order;
  /** @type {Record<string, string>} */
  const logins = {
    keys: values.keys.length ? counted(values.keys.length, "SSH key") : "Needs a key or a password",
    password: "Password",
    kept: "As in the backup",
    later: "Password set later",
  };
  const facts = {
    Name: title,
    Location: values.booking_id ? "That of your booking" : location?.title,
    System: image && titleOf(image),
    Size: plan && sizeOf(plan),
    Login: login && logins[login],
    Firewall: listed(values.firewalls, 2) || (plan?.public_ip_versions.length ? "None: all ports open" : "None"),
    Network: listed(values.networks, 2),
  };
  const quote = quoted?.quote;
  return h(
    "div",
    { class: "recap" },
    h("h2", null, "Summary"),
    h("dl", null, Object.entries(facts).map(([name, text]) => text && [h("dt", null, name), h("dd", null, text)])),
    isLockedOut(order) && notice("warn", "With this firewall, you can log in only on the console."),
    h("div", { class: "quote" }, quote && quoteLines(quote)),
    h(
      "div",
      { class: "terms" },
      quote && quoteRates(quote),
      quiet("You pay from its first start until you delete it, also while it is stopped. Prices exclude taxes."),
    ),
  );
}

/** @param {Form} shown @param {Order} order @param {() => Promise<unknown>} checkPrice */
async function submit(shown, order, checkPrice) {
  if (shown.isBusy) return;
  shown.wasTried = true;
  delete shown.failure;
  if (!problemsOf(order).size) {
    shown.isBusy = true;
    draw();
    try {
      const { instance_id } = await orderOnce(requestOf(order), checkPrice);
      form = null;
      if (location.pathname === `${base}create`) navigate(`${base}servers/${instance_id}`);
    } catch (failure) {
      shown.failure = /** @type {Error} */ (failure);
    }
    shown.isBusy = false;
    rereadAll();
  }
  draw();
  // `draw` renders in a microtask, so this one runs when the errors are on the page.
  queueMicrotask(() => {
    /** @type {HTMLElement | null} */ const error = document.querySelector(".faulty [role=alert]");
    error?.focus({ preventScroll: true });
    error?.closest(".faulty")?.scrollIntoView();
  });
}
