// @ts-check
/** One instance: its head, what needs attention, and its tabs. */
import { read } from "./api.js";
import { customerLink } from "./customer_names.js";
import { h } from "./dom.js";
import { isAllowed, urlParam } from "./frame.js";
import { activityView } from "./instance_activity.js";
import { instanceActions } from "./instance_acts.js";
import { backupsView } from "./instance_backups.js";
import { isGone } from "./instance_dialog.js";
import { disksView } from "./instance_disks.js";
import { networkingView } from "./instance_networking.js";
import { notices } from "./instance_notices.js";
import { overview } from "./instance_overview.js";
import { snapshotsView } from "./instance_snapshots.js";
import { statusBadge } from "./instance_status.js";
import { usageView } from "./instance_usage.js";
import "./instance_wording.js";
import { loadingOrError, tabs } from "./lists.js";
import { inlineCopy, pageHead, panel } from "./parts.js";
import { serialConsole } from "./serial_console.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */

const EVERY_MS = 1_000;
const BACK = { name: "Instances", href: "/console/instances" };
/** The values of `?tab=` that name a part of a tab, with that tab. */
const TAB_OF_PART = new Map([["firewall", "Networking"], ["timeline", "Activity"]]);

/** @param {string} id */
export const readInstance = (id) => read(`/v1/instances/${id}`, EVERY_MS);

/** @param {string} id */
export function instancePage(id) {
  const reading = readInstance(id), instance = reading.value;
  if (!instance) return [pageHead(id, { back: BACK }), loadingOrError(reading)];
  const isImporting = instance.state === "importing", exists = !isGone(instance) && !isImporting;
  const hasConsole = exists && isAllowed({ needs: "operator", login: "user" });
  const views = {
    Overview: () => overview(instance),
    // A guest serves one console, so this connects only when its tab is chosen.
    ...hasConsole && { Console: () => consoleView(instance) },
    ...exists && { Networking: () => networkingView(instance), Volumes: () => disksView(instance) },
    ...!isImporting && { Backups: () => backupsView(instance) },
    ...exists && { Snapshots: () => snapshotsView(instance) },
    Activity: () => activityView(instance),
    ...!isImporting && { Usage: () => panel("Usage", {}, usageView(instance)) },
  };
  return [
    pageHead(instance.title || instance.name, {
      back: BACK,
      beside: statusBadge(instance),
      lead: summary(instance),
      actions: [hasConsole && screenLink(instance), instanceActions(instance)],
    }),
    notices(instance),
    tabs(views, Object.keys(views).find((name) => name === TAB_OF_PART.get(urlParam("tab")))),
  ];
}

/** @param {Detail} instance */
const summary = (instance) =>
  [
    instance.title && instance.name,
    customerLink(instance.owner),
    !isGone(instance) && instance.addresses.length > 0 && inlineCopy(instance.addresses[0]),
    instance.shop_billed && "Billed by a shop",
  ].filter(Boolean).map((part) => h("span", null, part));

/** @param {Detail} instance */
const screenLink = ({ instance_id }) =>
  h("a", { class: "button", href: `/console/screen?instance=${instance_id}`, target: "_blank" }, "Screen");

/** @param {Detail} instance */
const consoleView = (instance) =>
  panel(
    "Serial console",
    { lead: "Only one person can be connected at a time. For the graphical console (VNC), press Screen." },
    serialConsole(instance),
  );
