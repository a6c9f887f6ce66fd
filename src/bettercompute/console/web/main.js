// @ts-check
/** The frame around the views: where we are, whether the connection is good, and who is signed in. */
import { continueSignedIn, rememberScroll, runApp, signedIn } from "./app.js";
import { approvalsPage } from "./approvals_page.js";
import { backupsPage } from "./backups_page.js";
import { calendarKeys } from "./calendar.js";
import { plansPage } from "./catalog.js";
import { customersPage } from "./customers_page.js";
import { dialogView, openDialog } from "./dialog.js";
import { h, render } from "./dom.js";
import { fleet } from "./fleet.js";
import { fleetPage } from "./fleet_page.js";
import { draw, frame, whyForbidden } from "./frame.js";
import { takeFreshness } from "./freshness.js";
import { gpusPage } from "./gpus_page.js";
import { healthPage } from "./health_page.js";
import { auditPage, eventsPage } from "./history_pages.js";
import { imagesPage } from "./images_page.js";
import { instancePage, readInstance } from "./instance_page.js";
import { openSearch, searchButton } from "./instance_search.js";
import { instancesPage } from "./instances_page.js";
import { joinPage } from "./join_page.js";
import { facts, quiet } from "./lists.js";
import { tableKeys } from "./long_table.js";
import { machinePage } from "./machine_page.js";
import { hasSiteAgent } from "./machines.js";
import { machinesPage } from "./machines_page.js";
import { networksPage } from "./networks_page.js";
import { nodePage } from "./node_page.js";
import { overviewPage } from "./overview_page.js";
import { emptyState, notice, pageHead, panel } from "./parts.js";
import { pauseBar } from "./pause_bar.js";
import { runPage } from "./run_page.js";
import { runsPage } from "./runs_page.js";
import { settingsPage } from "./settings_page.js";
import { sidebar, sidebarItem } from "./sidebar.js";
import { signInView, signOut } from "./sign_in.js";
import { storagePage } from "./storage_page.js";
import { clock, labelsText, timeZone } from "./words.js";
import { zone } from "./zone.js";

/** `unscoped`: `whyForbidden` closes the view to a token with a label scope.
 * `group` and `icon`: its place in the sidebar.
 * `below`: it is not in the sidebar, but belongs to this view.
 * @typedef {{name: string, page: (id: string) => any, unscoped?: boolean, group?: string, icon?: import("./icons.js").IconName, below?: string}} View */

/** By the URL below /console/. @type {Map<string, View>} */
const VIEWS = new Map(Object.entries({
  "": { name: "Overview", page: overviewPage, unscoped: true, icon: "overview" },
  instances: { name: "Instances", page: instancesPage, group: "Products", icon: "server" },
  "instances/ID": { name: "", page: instancePage, below: "instances" },
  gpus: { name: "GPUs", page: gpusPage, group: "Products", icon: "gpu" },
  machines: { name: "Machines", page: machinesPage, unscoped: true, group: "Products", icon: "dedicated" },
  "machines/ID": { name: "", page: machinePage, unscoped: true, below: "machines" },
  images: { name: "Images", page: imagesPage, unscoped: true, group: "Products", icon: "disc" },
  backups: { name: "Backups", page: backupsPage, unscoped: true, group: "Products", icon: "backup" },
  customers: { name: "Customers", page: customersPage, unscoped: true, group: "Customers", icon: "account" },
  plans: { name: "Plans", page: plansPage, unscoped: true, group: "Customers", icon: "shop" },
  nodes: { name: "Fleet", page: fleetPage, group: "Infrastructure", icon: "fleet" },
  "nodes/ID": { name: "", page: nodePage, below: "nodes" },
  join: { name: "Add a node", page: joinPage, unscoped: true, below: "nodes" },
  networks: { name: "Networks", page: networksPage, unscoped: true, group: "Infrastructure", icon: "network" },
  storage: { name: "Storage", page: storagePage, unscoped: true, group: "Infrastructure", icon: "disc" },
  runs: { name: "Runs", page: runsPage, group: "Operations", icon: "run" },
  "runs/ID": { name: "Run", page: runPage, below: "runs" },
  approvals: { name: "Approvals", page: approvalsPage, unscoped: true, group: "Operations", icon: "check" },
  events: { name: "Events", page: eventsPage, group: "Operations", icon: "list" },
  health: { name: "Health", page: healthPage, unscoped: true, group: "Operations", icon: "pulse" },
  audit: { name: "Audit", page: auditPage, unscoped: true, group: "Operations", icon: "document" },
  settings: { name: "Settings", page: settingsPage, unscoped: true, group: "Operations", icon: "settings" },
}));
/** @type {View} */
const UNKNOWN = {
  name: "Not found",
  page: () => [
    pageHead("Page not found"),
    panel("", {}, emptyState("search", "There is no such page", "Check the address, or choose a page from the menu.")),
  ],
};

const KEYS = {
  "Ctrl K": "Search from any page",
  "/": "Go to the page's search box; Enter goes on to the first row",
  "↑ ↓ Page Home End": "Move in the table or the calendar",
  "← →": "Move in the picture of the hosts, or among a node's bookings",
  Enter: "Open the node, the instance, the booking or the machine",
  x: "Select the node; Shift and a click select a range",
  Esc: "Leave the search box, or close a dialog",
};
const EXPIRY_WARNING_MS = 600_000;
// Data that are older are not called live, even if every request is answered.
const LIVE_S = 10;
const UTC_KEY = "better-compute.utc";

/** The control plane's version when this page was loaded. After an upgrade, a banner offers to reload. */
let releaseAtLoad = "";

function paint() {
  const { me } = frame, { resuming, hasEnded } = signedIn;
  if (!me) {
    document.title = "better-compute";
    const content = resuming === null ? signInView(continueSignedIn) : resumingView(resuming);
    return render(document.body, banners(), h("main", null, content));
  }
  if (location.pathname === "/console/") redirectToFleetIfNeeded();
  const [section = "", id = ""] = location.pathname.toLowerCase().split("/").slice(2);
  const view = VIEWS.get(id ? `${section}/ID` : section) ?? UNKNOWN;
  releaseAtLoad ||= fleet.release;
  const content = whyForbidden(view) ? [pageHead(view.name || id), notice("plain", whyForbidden(view))] : view.page(id);
  const instance = view.page === instancePage ? readInstance(id) : null;
  const groups = links(view.below ?? section);
  const warnings = banners(expiryWarning(me), pauseBar());
  const overlay = hasEnded ? h("div", { class: "over" }, signInView(continueSignedIn)) : dialogView();
  fleet.freshness.markUsed();
  // This comes last: it reports the age of the oldest data that the views above have used (see freshness.js).
  const freshness = takeFreshness();
  document.title = `${view.name || instance?.value?.name || id} · better-compute`;
  render(
    document.body,
    sidebar({
      brand: "better-compute",
      above: h("div", { class: "above" }, searchButton(), connectionStatus(freshness)),
      groups,
      foot: [
        h("p", { class: "apart" }, tokenName(me), zoneSwitch()),
        sidebarItem({ name: "Sign out", icon: "signOut", onclick: signOut }),
      ],
    }),
    warnings,
    h(
      "main",
      {
        key: `${section}/${id}`,
        class: freshness.isLate && "old",
        tabindex: -1,
        inert: hasEnded,
        onscroll: rememberScroll,
      },
      content,
    ),
    overlay,
  );
}

/** Go to the fleet if the token has a label scope, which cannot see the overview, or if the URL has a query: earlier
 * releases had the fleet here, and bookmarks keep its searches. */
function redirectToFleetIfNeeded() {
  if (frame.me?.labels || location.search) history.replaceState(null, "", `/console/nodes${location.search}`);
}

/** What must be seen in every view. @param {...any} more */
const banners = (...more) =>
  h(
    "section",
    { key: "banners", class: "banners", "aria-label": "warnings" },
    !isSecureContext && h("p", null, "This connection is not encrypted."),
    fleet.release !== releaseAtLoad &&
      h("p", null, h("button", { onclick: () => location.reload() }, `Reload for version ${fleet.release}`)),
    more,
  );

/** @param {string} problem */
const resumingView = (problem) =>
  problem
    ? [
      pageHead("No connection", { lead: "The control plane does not answer." }),
      quiet(problem),
      quiet("This page keeps trying, and you stay signed in."),
    ]
    : pageHead("…");

/** The sidebar's links, by group. @param {string} current */
function links(current) {
  /** @type {Record<string, import("./sidebar.js").Item[]>} */ const groups = {};
  for (const [path, view] of VIEWS) {
    const { name, icon, group = "", below } = view, isCurrent = path === current;
    if (below !== undefined || whyForbidden(view) || !isCurrent && !isInUse(path)) continue;
    (groups[group] ??= []).push({ name, icon, isCurrent, href: `/console/${path}` });
  }
  return groups;
}

/** Instances and GPUs enter the sidebar once there is one, and machines with a site agent. @param {string} path */
function isInUse(path) {
  if (path === "machines") return hasSiteAgent();
  if (path === "instances") return fleet.hasInstances;
  return path !== "gpus" || fleet.hasGpus;
}

/** @param {ReturnType<typeof takeFreshness>} freshness */
function connectionStatus({ isLate, isHeard: hasData, age_s, problem }) {
  const age = hasData ? `this is ${age_s} s old` : `waiting for ${age_s} s`;
  const trouble = signedIn.hasEnded ? "signed out" : isLate && `no connection: ${age}`;
  return h(
    "span",
    { role: "status", class: trouble ? "alarm" : "quiet", title: problem || null },
    trouble || (!fleet.isRead ? "…" : age_s > LIVE_S ? age : "live"),
  );
}

function zoneSwitch() {
  const onclick = () => {
    zone.isUtc = !zone.isUtc;
    localStorage.setItem(UTC_KEY, String(zone.isUtc));
    draw();
  };
  const title = `All times are in this zone. Switch to ${zone.isUtc ? "the browser's" : "UTC"}.`;
  return h("button", { type: "button", class: "head", title, onclick }, timeZone());
}

/** @param {import("./api.js").Me} me */
function expiryWarning(me) {
  const end_ms = me.expires_at ? Date.parse(me.expires_at) : Infinity;
  return end_ms - Date.now() < EXPIRY_WARNING_MS && !signedIn.hasEnded
    ? h("p", null, `You are signed in until ${clock(end_ms)}.`)
    : null;
}

/** @param {import("./api.js").Me} me */
function tokenName(me) {
  const scope = me.labels ? `, nodes with ${labelsText(me.labels)}` : "";
  return h("span", { class: "quiet who", title: `${me.role}${scope}` }, me.name);
}

/** @param {KeyboardEvent} event */
function handleNavigationKey(event) {
  tableKeys(event);
  calendarKeys(event);
}

document.addEventListener("keydown", (event) => {
  const element = /** @type {HTMLElement} */ (event.target);
  if (!frame.me || signedIn.hasEnded || event.altKey || element.closest("dialog, .xterm")) return;
  if (event.ctrlKey || event.metaKey) {
    if (event.key !== "k") return;
    event.preventDefault();
    return openSearch();
  }
  if (event.key === "Escape") element.blur();
  if (element.matches("input:not([type=checkbox]), textarea, select")) {
    // In a field, the only shortcut is Enter in the page's search box, which goes to the first row.
    if (element.id !== "find" || event.key !== "Enter") return;
    event.preventDefault();
    handleNavigationKey(new KeyboardEvent("keydown", { key: "Home" }));
  } else if (event.key === "/") {
    event.preventDefault();
    const box = /** @type {HTMLElement | null} */ (document.querySelector(".page-head input"));
    if (box) box.focus();
    else openSearch();
  } else if (event.key === "?") {
    openDialog("Keyboard shortcuts", () => facts(KEYS));
  } else handleNavigationKey(event);
});
fleet.addEventListener("change", draw);

zone.isUtc = localStorage.getItem(UTC_KEY) === "true";
await runApp({ paint, prepare: () => fleet.read() });
await fleet.follow(() => frame.me !== null && !signedIn.hasEnded);
