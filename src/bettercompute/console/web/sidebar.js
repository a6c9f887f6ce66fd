// @ts-check
/** The sidebar of the console and the portal. On a narrow screen it folds into a menu. */
import { h } from "./dom.js";
import { base, draw } from "./frame.js";
import { icon } from "./icons.js";

/** @typedef {{name: string, href?: string, onclick?: () => unknown, icon?: import("./icons.js").IconName, isCurrent?: boolean}} Item */

/** The URL at which the menu was opened, so that it closes on leaving. */
let openAt = "";

/** A link of the sidebar, or a button if it has no URL. @param {Item} item */
export const sidebarItem = ({ name, href, onclick, icon: iconName, isCurrent }) =>
  h(
    href ? "a" : "button",
    { class: "item", href, onclick, "aria-current": isCurrent && "page" },
    iconName && icon(iconName),
    name,
  );

/** `groups`: items by the title of their group, which may be "". `above` stands between the brand and the links.
 * @param {{brand: any, groups: Record<string, Item[]>, foot: any, above?: any}} parts */
export function sidebar({ brand, groups, foot, above }) {
  if (openAt !== location.href) openAt = "";
  const isOpen = openAt !== "";
  const toggle = () => {
    openAt = isOpen ? "" : location.href;
    draw();
  };
  const skip = () => document.querySelector("main")?.focus();
  return h(
    "header",
    { key: "sidebar", class: isOpen ? "sidebar open" : "sidebar" },
    h("button", { class: "skip", onclick: skip }, "Skip to the content"),
    h("a", { class: "brand", href: base }, brand),
    h("button", { class: "menu", "aria-expanded": String(isOpen), onclick: toggle }, icon("menu"), "Menu"),
    above,
    h(
      "nav",
      { "aria-label": "views" },
      Object.entries(groups).filter(([, items]) => items.length).map(([title, items]) =>
        h("div", { key: title }, title && h("p", null, title), items.map(sidebarItem))
      ),
    ),
    h("div", { class: "foot" }, foot),
  );
}
