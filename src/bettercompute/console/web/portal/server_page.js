// @ts-check
/** One server: its head with the power buttons, what needs attention, and its tabs. */
import { callApi, read } from "../api.js";
import { runAction } from "../dialog.js";
import { h } from "../dom.js";
import { base } from "../frame.js";
import {
  actionDialog,
  canBoot,
  instancePath,
  isGone,
  isMigrating,
  isOn,
  nonEmpty,
  OPERATOR,
  POWER_CUT_WARNING,
  shutdownFields,
} from "../instance_dialog.js";
import { emptyState, inlineCopy, pageHead, tabBar, whenLoaded } from "../parts.js";
import { lazy } from "./lazy.js";
import { activityTab } from "./server_activity.js";
import { deleteTab } from "./server_delete.js";
import { buttonUnless, imageTitle, nameOf, planTitle, tabUrl, whyUnchangeable } from "./server_facts.js";
import { renameDialog } from "./server_labels.js";
import { mainAddress } from "./server_login.js";
import { notices } from "./server_notices.js";
import { overviewTab } from "./server_overview.js";
import { rescueTab } from "./server_rescue.js";
import { stateBadges } from "./server_state.js";

/** @typedef {import("./server_facts.js").Server} Server */

const EVERY_MS = 1_000;
const BACK = { name: "Servers", href: base };

/** By the part of the URL. `isShownIfDeleted`: a deleted server has it too.
 * @type {[string, {name: string, view: (server: Server, part?: string) => any, isShownIfDeleted?: boolean}][]} */
const TABS = [
  ["", { name: "Overview", view: overviewTab, isShownIfDeleted: true }],
  ["console", { name: "Console", view: lazy(async () => (await import("./server_console.js")).consoleTab) }],
  ["networking", {
    name: "Networking",
    view: lazy(async () => (await import("./server_networking.js")).networkingTab),
  }],
  ["backups", {
    name: "Backups",
    view: lazy(async () => (await import("./server_backups.js")).backupsTab),
    isShownIfDeleted: true,
  }],
  ["resize", { name: "Resize", view: lazy(async () => (await import("./server_resize.js")).resizeTab) }],
  ["reinstall", { name: "Reinstall", view: lazy(async () => (await import("./server_reinstall.js")).reinstallTab) }],
  ["rescue", { name: "Rescue and ISO", view: rescueTab }],
  ["activity", { name: "Activity", view: activityTab, isShownIfDeleted: true }],
  ["delete", { name: "Delete", view: deleteTab }],
];

/** The arguments are the parts of the path `servers/ID/TAB/PART`. @param {string} [part] */
export function serverPage(id = "", tab = "", part) {
  if (!id) return notFound();
  const reading = read(`/v1/instances/${id}`, EVERY_MS), server = reading.value;
  if (!server) {
    return reading.failure?.isRefusal
      ? notFound()
      : [pageHead("Server", { back: BACK }), whenLoaded(reading, () => null)];
  }
  const tabs = TABS.filter(([, { isShownIfDeleted }]) => isShownIfDeleted || !isGone(server));
  const [currentPath, { view }] = tabs.find(([path]) => path === tab) ?? tabs[0];
  return [
    pageHead(nameOf(server), {
      back: BACK,
      beside: beside(server),
      lead: summary(server),
      actions: powerButtons(server),
    }),
    notices(server),
    tabBar(tabs.map(([path, { name }]) => ({ name, href: tabUrl(server, path), isCurrent: path === currentPath }))),
    h("div", { key: `tab ${currentPath}`, class: "tab" }, view(server, part)),
  ];
}

const notFound = () => [
  pageHead("Server not found", { back: BACK }),
  emptyState(
    "search",
    "This server does not exist in your account",
    "",
    h("a", { class: "button", href: base }, "Show your servers"),
  ),
];

/** @param {Server} server */
function beside(server) {
  return [
    h("span", { "aria-live": "polite" }, stateBadges(server)),
    buttonUnless("Rename…", whyUnchangeable(server, OPERATOR), () => renameDialog(server), "slight"),
  ];
}

/** @param {Server} server */
const summary = (server) =>
  [
    !isGone(server) && mainAddress(server) && inlineCopy(mainAddress(server)),
    server.system_image && imageTitle(server.system_image),
    server.location,
    server.plan && `Plan ${planTitle(server.plan)}`,
  ].filter(Boolean).map((part) => h("span", null, part));

/** @param {Server} server */
function powerButtons(server) {
  if (whyUnchangeable(server, OPERATOR)) return null;
  const { state } = server, isMeantToRun = !["stopped", "stopping", "off"].includes(state);
  const start = () => runAction(() => callApi(`${instancePath(server)}/start`, { method: "POST" }));
  const stop = () =>
    shutdownDialog(server, "stop", "Shut down", "It keeps its disks and IP addresses, and is still billed.");
  const restart = () => shutdownDialog(server, "restart", "Restart", "Then it starts again.");
  return [
    canBoot(server) && !isOn(server) && !["starting", "stopping"].includes(state) &&
    buttonUnless("Start", "", start, "main"),
    canBoot(server) && isOn(server) && buttonUnless("Restart…", "", restart),
    (canBoot(server) || isMigrating(server)) && isMeantToRun && buttonUnless("Shut down…", "", stop),
    state === "stopping" && buttonUnless("Power off…", "", () => powerOffDialog(server)),
  ];
}

/** @param {Server} server @param {string} route @param {string} button @param {string} afterwards */
function shutdownDialog(server, route, button, afterwards) {
  const values = { force: false };
  actionDialog(server, route, {
    button,
    content: () => shutdownFields(server, values, afterwards),
    body: () => nonEmpty(values),
  });
}

/** @param {Server} server */
const powerOffDialog = (server) =>
  actionDialog(server, "stop", {
    title: `Power off ${nameOf(server)}`,
    button: "Power off",
    content: () => h("p", null, `${POWER_CUT_WARNING} It stays off.`),
    body: () => ({ force: true }),
  });
