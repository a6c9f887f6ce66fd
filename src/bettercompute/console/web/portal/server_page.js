// @ts-check
/** One server: its head with the power buttons, what needs attention, and its tabs. */
import { ask, read } from "../api.js";
import { attempt } from "../dialog.js";
import { h } from "../dom.js";
import { base } from "../frame.js";
import {
  actDialog,
  canBoot,
  CUT,
  filled,
  isGone,
  isMoving,
  isOn,
  OPERATOR,
  pathOf,
  shutdownFields,
} from "../instance_dialog.js";
import { emptyState, inlineCopy, loaded, pageHead, tabBar } from "../parts.js";
import { lazy } from "./lazy.js";
import { activityTab } from "./server_activity.js";
import { deleteTab } from "./server_delete.js";
import { action, denial, imageTitle, nameOf, planTitle, tabAddress } from "./server_facts.js";
import { renameDialog } from "./server_labels.js";
import { mainAddress } from "./server_login.js";
import { notices } from "./server_notices.js";
import { overviewTab } from "./server_overview.js";
import { rescueTab } from "./server_rescue.js";
import { stateBadges } from "./server_state.js";

/** @typedef {import("./server_facts.js").Server} Server */

const EVERY_MS = 1_000;
const BACK = { name: "Servers", href: base };

/** By the part of the address. `outlives`: a deleted server has it too.
 * @type {[string, {name: string, view: (server: Server, part?: string) => any, outlives?: boolean}][]} */
const TABS = [
  ["", { name: "Overview", view: overviewTab, outlives: true }],
  ["console", { name: "Console", view: lazy(async () => (await import("./server_console.js")).consoleTab) }],
  ["networking", {
    name: "Networking",
    view: lazy(async () => (await import("./server_networking.js")).networkingTab),
  }],
  ["backups", {
    name: "Backups",
    view: lazy(async () => (await import("./server_backups.js")).backupsTab),
    outlives: true,
  }],
  ["resize", { name: "Resize", view: lazy(async () => (await import("./server_resize.js")).resizeTab) }],
  ["reinstall", { name: "Reinstall", view: lazy(async () => (await import("./server_reinstall.js")).reinstallTab) }],
  ["rescue", { name: "Rescue and ISO", view: rescueTab }],
  ["activity", { name: "Activity", view: activityTab, outlives: true }],
  ["delete", { name: "Delete", view: deleteTab }],
];

/** The parts of the address, as they stand in it. @param {string} [part] */
export function serverPage(id = "", tab = "", part) {
  if (!id) return notFound();
  const reading = read(`/v1/instances/${id}`, EVERY_MS), server = reading.value;
  if (!server) {
    return reading.failure?.isRefusal ? notFound() : [pageHead("Server", { back: BACK }), loaded(reading, () => null)];
  }
  const tabs = TABS.filter(([, { outlives }]) => outlives || !isGone(server));
  const [current, { view }] = tabs.find(([path]) => path === tab) ?? tabs[0];
  return [
    pageHead(nameOf(server), { back: BACK, beside: beside(server), lead: summary(server), actions: power(server) }),
    notices(server),
    tabBar(tabs.map(([path, { name }]) => ({ name, href: tabAddress(server, path), isCurrent: path === current }))),
    h("div", { key: `tab ${current}`, class: "tab" }, view(server, part)),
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
    action("Rename…", denial(server, OPERATOR), () => renameDialog(server), "slight"),
  ];
}

/** @param {Server} server */
const summary = (server) =>
  [
    !isGone(server) && mainAddress(server) && inlineCopy(mainAddress(server)),
    server.system_image && imageTitle(server.system_image),
    server.location,
    server.plan && `Plan ${planTitle(server.plan)}`,
  ].filter(Boolean).map((one) => h("span", null, one));

/** @param {Server} server */
function power(server) {
  if (denial(server, OPERATOR)) return null;
  const { state } = server, isWanted = !["stopped", "stopping", "off"].includes(state);
  const start = () => attempt(() => ask(`${pathOf(server)}/start`, { method: "POST" }));
  const stop = () =>
    shutdownDialog(server, "stop", "Shut down", "It keeps its disks and IP addresses, and is still billed.");
  const restart = () => shutdownDialog(server, "restart", "Restart", "Then it starts again.");
  return [
    canBoot(server) && !isOn(server) && !["starting", "stopping"].includes(state) && action("Start", "", start, "main"),
    canBoot(server) && isOn(server) && action("Restart…", "", restart),
    (canBoot(server) || isMoving(server)) && isWanted && action("Shut down…", "", stop),
    state === "stopping" && action("Power off…", "", () => cutDialog(server)),
  ];
}

/** @param {Server} server @param {string} route @param {string} button @param {string} afterwards */
function shutdownDialog(server, route, button, afterwards) {
  const values = { force: false };
  actDialog(server, route, {
    button,
    content: () => shutdownFields(server, values, afterwards),
    body: () => filled(values),
  });
}

/** @param {Server} server */
const cutDialog = (server) =>
  actDialog(server, "stop", {
    title: `Power off ${nameOf(server)}`,
    button: "Power off",
    content: () => h("p", null, `${CUT} It stays off.`),
    body: () => ({ force: true }),
  });
