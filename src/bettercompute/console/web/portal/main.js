// @ts-check
/** The customers' portal: which page a URL shows, and the frame around it. */
import { phrasing } from "../api.js";
import { continueSignedIn, rememberScroll, runApp, signedIn } from "../app.js";
import { dialogView } from "../dialog.js";
import { h, render } from "../dom.js";
import { base, frame } from "../frame.js";
import { takeFreshness } from "../freshness.js";
import { emptyState, lastTitle, pageHead } from "../parts.js";
import { sidebar, sidebarItem } from "../sidebar.js";
import { hasDedicated, hasGpus, hasVolumes } from "./account.js";
import { brand, brandMark } from "./brand.js";
import { lazy } from "./lazy.js";
import { sentence } from "./sentence.js";
import { suspensionHelp } from "./server_facts.js";
import { serverPage } from "./server_page.js";
import { serversPage } from "./servers_page.js";
import { leave, signInPage } from "./sign_in_page.js";
import { limitBanner } from "./spending_limit.js";

const accountPage = lazy(async () => (await import("./account_page.js")).accountPage);
const createPage = lazy(async () => (await import("./create_page.js")).createPage);
const dedicatedPage = lazy(async () => (await import("./dedicated_page.js")).dedicatedPage);
const firewallsPage = lazy(async () => (await import("./firewalls_page.js")).firewallsPage);
const gpusPage = lazy(async () => (await import("./gpus_page.js")).gpusPage);
const networksPage = lazy(async () => (await import("./networks_page.js")).networksPage);
const volumesPage = lazy(async () => (await import("./volumes_page.js")).volumesPage);

/** `page` gets the further parts of the URL. `below`: it is not in the sidebar, but belongs to this view.
 * @typedef {{page: (...parts: string[]) => any, name?: string, icon?: import("../icons.js").IconName, isOffered?: () => boolean, below?: string}} View */

/** By the first part of the URL below /portal/. @type {Map<string, View>} */
const VIEWS = new Map(Object.entries({
  "": { name: "Servers", icon: "server", page: serversPage },
  create: { page: createPage, below: "" },
  servers: { page: serverPage, below: "" },
  gpus: { name: "GPUs", icon: "gpu", page: gpusPage, isOffered: hasGpus },
  dedicated: { name: "Dedicated servers", icon: "dedicated", page: dedicatedPage, isOffered: hasDedicated },
  volumes: { name: "Volumes", icon: "disc", page: volumesPage, isOffered: hasVolumes },
  firewalls: { name: "Firewalls", icon: "firewall", page: firewallsPage },
  networks: { name: "Networks", icon: "network", page: networksPage },
  account: { name: "Account", icon: "account", page: accountPage },
}));
/** @type {View} */
const UNKNOWN = {
  page: () => [
    pageHead("Not found"),
    emptyState("search", "There is no such page", "", h("a", { class: "button", href: base }, "Show your servers")),
  ],
};

function paint() {
  const { me } = frame;
  if (!me) {
    document.title = `Sign in · ${brand.name}`;
    return render(document.body, h("main", { class: "outside" }, signInPage(continueSignedIn)));
  }
  const [here = "", ...parts] = location.pathname.slice(base.length).split("/");
  const view = VIEWS.get(here) ?? UNKNOWN, content = view.page(...parts), side = sidebarFor(view.below ?? here);
  const overlay = signedIn.hasEnded
    ? h("div", { class: "over", role: "dialog", "aria-label": "Sign in" }, signInPage(continueSignedIn))
    : dialogView();
  // This comes last, because it sums up what the lines above have read.
  const { isLate } = takeFreshness();
  document.title = `${lastTitle()} · ${brand.name}`;
  // A page's tabs share one element, so that the focus stays on the tab that was chosen.
  const key = here === "account" ? here : `${here}/${parts[0]}`;
  render(
    document.body,
    side,
    h(
      "section",
      { key: "banners", class: "banners", role: "status" },
      me.suspended && !me.may_delete &&
        h(
          "p",
          null,
          `Your account is ${me.terminated ? "terminated" : "suspended"}, so you cannot order or change anything. `,
          suspensionHelp(Boolean(brand.shop_url) && !me.terminated),
        ),
      limitBanner(),
      isLate && !signedIn.hasEnded && h("p", null, "There is no connection, so this page may be out of date."),
    ),
    h(
      "main",
      { key, class: isLate && "old", tabindex: -1, inert: signedIn.hasEnded, onscroll: rememberScroll },
      h("div", { class: "page" }, content),
    ),
    overlay,
  );
}

/** @param {string} current */
function sidebarFor(current) {
  const items = [...VIEWS]
    .filter(([path, { name, isOffered }]) => name && (path === current || (isOffered?.() ?? true)))
    .map(([path, { name = "", icon }]) => ({ name, icon, href: base + path, isCurrent: path === current }));
  return sidebar({
    brand: brandMark(),
    groups: { "": items },
    foot: [
      h(
        "p",
        { class: "quiet anywhere" },
        frame.me?.person && [h("b", null, frame.me.person), h("br", null)],
        frame.me?.owner_title && frame.me.owner_title !== frame.me.person ? frame.me.owner_title : frame.me?.owner,
      ),
      brand.shop_url && sidebarItem({ name: "Client area", icon: "shop", href: brand.shop_url }),
      brand.support_url && sidebarItem({ name: "Support", icon: "support", href: brand.support_url }),
      sidebarItem({ name: "Sign out", icon: "signOut", onclick: leave }),
    ],
  });
}

phrasing.ofFailure = sentence;
await runApp({ paint });
