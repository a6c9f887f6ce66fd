// @ts-check
/** The parts that the pages of the console and the portal are built from. */
import { copy, isCopied } from "./copy.js";
import { h } from "./dom.js";
import { draw } from "./frame.js";
import { icon } from "./icons.js";

/** @typedef {"good" | "busy" | "warn" | "bad" | "plain"} Tone */

let title = "";

/** The title of the page that was drawn last. */
export const lastTitle = () => title;

/** The head of a page, whose title also names the browser's tab. `beside` follows the title, such as a badge.
 * @param {any} text
 * @param {{back?: {name: string, href: string}, beside?: any, lead?: any, actions?: any}} [options] */
export function pageHead(text, { back, beside, lead, actions } = {}) {
  title = typeof text === "string" ? text : "";
  return h(
    "div",
    { key: "head", class: "page-head" },
    back && h("a", { class: "back", href: back.href }, icon("back"), back.name),
    h(
      "div",
      { class: "titles" },
      h("div", null, h("h1", null, text), beside),
      lead && h("div", { class: "lead" }, lead),
    ),
    actions && h("div", { class: "actions" }, actions),
  );
}

/** A button that opens a list of rarer actions. A page has one. @param {...any} buttons */
export const moreMenu = (...buttons) =>
  buttons.flat().some(Boolean) &&
  [h("button", { popovertarget: "more" }, "More"), h("div", { id: "more", popover: true }, buttons)];

/** A box with a title. A table in it runs from edge to edge.
 * @param {string} text @param {{lead?: any, actions?: any}} options @param {...any} content */
export const panel = (text, { lead, actions }, ...content) =>
  h(
    "section",
    { key: text || undefined, class: "panel" },
    text && h(
      "div",
      { class: "panel-head" },
      h("div", { class: "titles" }, h("h2", null, text), lead && h("p", { class: "lead" }, lead)),
      actions && h("div", { class: "actions" }, actions),
    ),
    content,
  );

/** Panels side by side, and below each other on a narrow screen. @param {...any} panels */
export const columns = (...panels) => h("div", { class: "columns" }, panels);

/** What a page or a panel shows while it has nothing, with the way to the first thing.
 * @param {import("./icons.js").IconName} picture @param {string} headline @param {any} text @param {any} [action] */
export const emptyState = (picture, headline, text, action) =>
  h("div", { class: "empty" }, icon(picture), h("h2", null, headline), text && h("p", null, text), action);

/** Draw an answer of `read`, or say that it has not come.
 * @param {{value: any, failure: Error | null}} reading @param {(value: any) => any} view */
export function whenLoaded({ value, failure }, view) {
  if (value !== undefined) return view(value);
  if (failure) return notice("bad", failure.message);
  return h("div", { class: "loading", "aria-busy": "true" }, h("span", { class: "unseen" }, "Loading"));
}

/** @param {Tone} tone @param {string} text */
export const badge = (tone, text) => h("span", { class: `badge ${tone}` }, text);

/** Something that must be read. @param {Tone} tone @param {...any} content */
export const notice = (tone, ...content) => h("div", { class: `notice ${tone}` }, content);

/** Links to the parts of a page. @param {{name: string, href: string, isCurrent: boolean}[]} tabs */
export const tabBar = (tabs) =>
  h(
    "nav",
    { key: "tabs", class: "tab-bar", "aria-label": "tabs" },
    tabs.map(({ name, href, isCurrent }) => h("a", { key: name, href, "aria-current": isCurrent && "page" }, name)),
  );

/** Links that change how one thing is shown, such as the period of a graph.
 * @param {string} label @param {{name: string, href: string, isCurrent: boolean}[]} options */
export const switcher = (label, options) =>
  h(
    "nav",
    { class: "switcher", "aria-label": label },
    options.map(({ name, href, isCurrent }) => h("a", { key: name, href, "aria-current": isCurrent && "true" }, name)),
  );

/** `whyDisabled` says why it cannot be chosen.
 * @typedef {{value: string, name: any, about?: string, detail?: any, price?: any, whyDisabled?: string}} Tile */

/** One choice among tiles, kept in `values[name]`. They are radio buttons, so the arrow keys work.
 * @param {string} label @param {Record<string, any>} values @param {string} name @param {Tile[]} options
 * @param {(value: string) => unknown} [onChosen] */
export function tiles(label, values, name, options, onChosen) {
  /** @param {Tile} tile */
  const view = ({ value, name: text, about, detail, price, whyDisabled }) =>
    h(
      "label",
      { key: value, class: "tile" },
      h("input", {
        type: "radio",
        name,
        // Tab stops only at a group's checked button, and at none if that is disabled.
        checked: values[name] === value && !whyDisabled,
        disabled: Boolean(whyDisabled),
        onchange: () => {
          values[name] = value;
          onChosen?.(value);
          draw();
        },
      }),
      h("b", null, text),
      about && h("small", { class: "quiet" }, about),
      detail && h("span", { class: "detail" }, detail),
      price && h("span", { class: "price" }, price),
      whyDisabled && h("span", { class: "refusal" }, whyDisabled),
    );
  return h("div", { class: "tiles", role: "radiogroup", "aria-label": label }, options.map(view));
}

/** A short text, such as an IP address, with a button that copies it. @param {string} text */
export const inlineCopy = (text) =>
  h(
    "span",
    { class: "inline-copy" },
    h("span", null, text),
    h(
      "button",
      {
        type: "button",
        "aria-label": isCopied(text) ? "Copied" : `Copy ${text}`,
        onclick: (/** @type {any} */ event) => copy(event.currentTarget.previousSibling),
      },
      icon(isCopied(text) ? "check" : "copy"),
    ),
  );

/** How much of a limit is used. @param {string} label @param {number} share from 0 to 1 @param {string} words */
export const usageBar = (label, share, words, warningShare = 0.85) =>
  h(
    "div",
    { class: "usage" },
    h("p", null, h("span", null, label), h("span", { class: "quiet" }, words)),
    bar(share, share >= 1 ? "bad" : share >= warningShare ? "warn" : ""),
  );

/** Work that goes on. @param {string} words @param {number} [share] from 0 to 1, if it is known */
export const progress = (words, share) =>
  h("div", { class: "notice busy", role: "status" }, h("p", null, words), bar(share, ""));

/** A bar that is filled to `share`, or endless if that is unknown. Screen readers skip it, as its text says the same.
 * @param {number | undefined} share @param {string} tone */
const bar = (share, tone) =>
  h(
    "div",
    { class: `gauge ${share === undefined ? "endless" : tone}`, "aria-hidden": "true" },
    h("span", { style: { width: `${100 * Math.min(1, share ?? 0.3)}%` } }),
  );

/** One setting of a list: what it is, what it means, and its button.
 * @param {string} name @param {any} explanation @param {...any} controls */
export const settingRow = (name, explanation, ...controls) =>
  h(
    "div",
    { key: name, class: "setting" },
    h("div", { class: "titles" }, h("h3", null, name), h("p", { class: "lead" }, explanation)),
    h("div", { class: "actions" }, controls),
  );
