// @ts-check
/** One node: what it is, what is wrong with it, and what happened to it. */
import { read } from "./api.js";
import { commandLog } from "./commands.js";
import { outageNotice, outagePanels, readVms } from "./dead_host.js";
import { h } from "./dom.js";
import { fleet, OFFLINE_STATES } from "./fleet.js";
import { frame, guardedButton, navigate, urlWith } from "./frame.js";
import { ADMIN, failoverDialog, hostActions } from "./host_acts.js";
import { recoverDialog } from "./host_recovery.js";
import { OPERATOR } from "./instance_dialog.js";
import { instances, instancesOn, isHost } from "./instances.js";
import {
  facts,
  loadingOrError,
  nodeLinks,
  pagedList,
  quiet,
  table,
  tabs,
  time,
  timelineLog,
  withCode,
  withQuery,
} from "./lists.js";
import { forgetDialog, labelDialog, lockDialog, revokeDialog, terminalLink, unlockDialog } from "./node_acts.js";
import { checkNotices, checksView } from "./node_checks.js";
import { gpusView } from "./node_gpus.js";
import { bookingsView, capacityView, closedNotice, drainDialog, hostOf, instancesPanel } from "./node_guests.js";
import { nodeBadges } from "./node_status.js";
import { columns, inlineCopy, moreMenu, notice, pageHead, panel } from "./parts.js";
import { recordView, titleOf } from "./records.js";
import { runDialog } from "./run_dialog.js";
import { specEditor } from "./spec_editor.js";
import { capitalized, clock, counted, size, withLocalTimes } from "./words.js";

/** The fixes for the conditions whose message names none; docs/reference/failures.md lists them. */
const FIXES = new Map(Object.entries({
  JournalFull: "Free space on its disk.",
  JournalDiskFull: "Free space on its disk.",
  JournalReplaced: "Check its disk.",
  StateInMemory: "Move its state folder to a disk, or set `volatile_state = true`.",
  HostClockOff: "Set its clock.",
  ClockUnconfirmed: "Set its clock, or run `bcd clock reset`.",
  NeedsRejoin: "Run `bcd rejoin` on it with a new join token.",
  IdentityRevoked: "Run `bcd rejoin` on it with a new join token.",
  DeviceFault: "Fix the GPU, then return it to service.",
  DeviceDisabled: "Once the GPU is fixed, return it to service.",
  DeviceSetup: "Fix that, then run the quick check.",
}));

const BACK = { name: "Fleet", href: "/console/nodes" };

/** @param {string} id */
export function nodePage(id) {
  // `node` is the fleet's short record, `detail` the full one, and `host` its capacity if it runs or ran VMs.
  const node = fleet.nodes.get(id);
  const reading = read(`/v1/nodes/${id}`), detail = reading.value;
  if (!node || !detail) return [pageHead(id, { back: BACK }), loadingOrError(reading)];
  const host = hostOf(id), isDown = host && (host.lost || OFFLINE_STATES.has(node.state));
  return [
    pageHead(id, {
      back: BACK,
      beside: nodeBadges(node, host),
      lead: `${OFFLINE_STATES.has(node.state) ? "Offline" : capitalized(node.state)} since ${clock(node.since_ms)}`,
      actions: nodeActions(node, detail, host),
    }),
    notices(id, detail),
    isDown ? outageNotice(host) : host && [closedNotice(host), missingDisks(host)],
    node.role === "node" && checkNotices(id, host),
    tabs({
      Overview: () => [
        isDown && outagePanels(host),
        overview(detail, host && capacityView(host)),
        host && isHost(host) && instancesPanel(host),
      ],
      ...(host?.gpus.length && { Bookings: () => bookingsView(host), GPUs: () => panel("", {}, gpusView(host)) }),
      ...(node.role === "node" && { Checks: () => checksView(id) }),
      Timeline: () => panel("", {}, timeline(id)),
      Commands: () => panel("", {}, commands(id)),
      Inventory: () => inventory(detail),
      Spec: () => specEditor(id),
      Certificates: () => panel("", {}, certificates(id)),
    }),
  ];
}

/** @param {import("./fleet.js").FleetNode} node @param {any} detail
 * @param {import("./instances.js").Host | undefined} host */
function nodeActions(node, detail, host) {
  const { id } = node, dashboard = frame.me?.node_link.replaceAll("{node}", id);
  return [
    dashboard && h("a", { class: "button", href: dashboard, target: "_blank" }, "Dashboard"),
    terminalLink(node, "Terminal"),
    terminalLink(node, "Logs"),
    guardedButton("Run…", OPERATOR, () => runDialog([id])),
    guardedButton("Reboot…", OPERATOR, () => runDialog([id], { kind: "node.reboot" })),
    !detail.lock && guardedButton("Lock…", OPERATOR, () => lockDialog([id])),
    moreMenu(
      guardedButton("Label…", { ...OPERATOR, unscoped: true }, () => labelDialog([id])),
      node.role === "node" && hostActions(id, host),
      host && guardedButton("Drain…", OPERATOR, () => drainDialog(id)),
      guardedButton("Revoke…", ADMIN, () => revokeDialog(id)),
      guardedButton("Forget…", ADMIN, () => forgetDialog(id)),
    ),
  ];
}

/** What needs attention: locks, revocations, conditions. @param {string} id @param {any} detail */
function notices(id, { lock, revoked, quarantined, conditions }) {
  /** @param {import("./parts.js").Tone} tone @param {string} headline @param {any} text @param {any} [action] */
  const noticeWith = (tone, headline, text, action) =>
    notice(tone, h("p", null, h("b", null, withLocalTimes(headline))), text && h("p", null, withCode(text)), action);
  return [
    lock && noticeWith(
      "warn",
      `Locked by ${lock.by}${lock.until ? ` until ${clock(lock.until)}` : ""}${reasonSuffix(lock)}`,
      "A locked node cannot connect, and runs no commands.",
      guardedButton("Unlock…", OPERATOR, () => unlockDialog([id])),
    ),
    revoked && noticeWith(
      "bad",
      `Revoked by ${revoked.by ?? "the control plane"}${reasonSuffix(revoked)}`,
      "It can connect again only with a new join token for its name.",
      guardedButton("Create a join token", { ...ADMIN, unscoped: true }, () => navigate("/console/join")),
    ),
    quarantined && noticeWith("bad", `Quarantined${reasonSuffix(quarantined)}`, ""),
    /** @type {any[]} */ (conditions).filter(({ status }) => status === "true").map(({ type, message, reason }) =>
      noticeWith("warn", type + reasonSuffix({ reason: message || reason }), FIXES.get(type), conditionButton(id, type))
    ),
  ];
}

/** @param {string} id @param {string} type */
function conditionButton(id, type) {
  if (type === "DeviceSetup") {
    return guardedButton("Run quick check…", OPERATOR, () => runDialog([id], { kind: "capacity.check" }));
  }
  if (type === "PoolUnreachable") return guardedButton("Fail over its VMs…", ADMIN, () => failoverDialog(id));
  return ["DeviceFault", "DeviceDisabled"].includes(type) &&
    h("a", { class: "button", href: urlWith({ tab: "gpus", after: "" }) }, "Show its GPUs");
}

/** A host that was reinstalled is connected, but lacks the disks of its VMs.
 * @param {import("./instances.js").Host} host */
function missingDisks(host) {
  instances.watch();
  // The feed is in memory, so a healthy host costs no request for the full records.
  if (!instancesOn(host.node_id).some(({ state }) => state === "lost")) return null;
  const vms = (readVms(host.node_id).value ?? []).filter(({ state, left_over }) => state === "lost" && !left_over);
  return vms.length > 0 && notice(
    "bad",
    h(
      "p",
      null,
      h("b", null, `The disks of ${counted(vms.length, "VM")} are missing.`),
      " If their file system is only not mounted, mount it. Otherwise recover them from their backups.",
    ),
    guardedButton("Recover VMs…", OPERATOR, () => recoverDialog(host, vms)),
  );
}

const reasonSuffix = (/** @type {{reason: string}} */ { reason }) => reason ? `: ${reason}` : "";

/** @param {any} detail @param {any} capacity */
function overview({ host: system, session, load, inventory, site, role, labels }, capacity) {
  const { cpu, memory } = inventory, gpus = inventory.gpus?.gpus ?? [];
  const joined = (/** @type {string[]} */ ...parts) => parts.filter(Boolean).join(", ");
  const operatorLabels = /** @type {any[]} */ (labels)
    .filter(({ source }) => source === "operator")
    .map(({ key, value }) => `${key}=${value}`);
  /** @param {string} text */
  const labelLink = (text) => h("a", { class: "link wraps", href: withQuery("/console/nodes", { find: text }) }, text);
  return columns(
    panel(
      "Details",
      {},
      facts({
        Site: site,
        Role: role,
        Labels: operatorLabels.length && nodeLinks(operatorLabels, labelLink, operatorLabels.length),
        Hostname: system?.hostname,
        "IP address": system?.address && inlineCopy(system.address),
        Daemon: session.daemon_version &&
          session.daemon_version + (session.gateway_id ? `, connected to ${session.gateway_id}` : ""),
        "Last seen": time(session.last_seen_at),
        System: system && joined(system.os_name, system.kernel),
        CPU: cpu && joined(cpu.sockets?.[0]?.model_name, counted(cpu.online ?? 0, "CPU")),
        Memory: memory && size(Number(memory.total_bytes ?? 0)),
        GPUs: gpus.length && `${gpus.length} × ${gpus[0].name || gpus[0].vendor || "unknown"}`,
        Load: load && `${load.load1.toFixed(2)}, ${size(load.available_memory_bytes)} of memory free`,
      }),
    ),
    capacity && panel("Capacity", {}, capacity),
  );
}

/** @param {string} id */
const timeline = (id) => pagedList(`/v1/nodes/${id}/timeline?limit=100`, "Nothing has happened yet.", timelineLog);

/** @param {string} id */
const commands = (id) =>
  pagedList(
    `/v1/commands?node_id=${id}`,
    "No command has been run on it.",
    (all) => commandLog(all, ({ kind, created_by }) => `${kind} by ${created_by}`),
  );

/** @param {string} id */
const certificates = (id) =>
  pagedList(`/v1/nodes/${id}/certificates`, "It has no certificate.", (all) =>
    table(all, "serial", {
      "Serial number": ({ serial }) => h("code", null, serial),
      Status: ({ state, reason }) => capitalized(state) + reasonSuffix({ reason }),
      Issued: ({ issued_at }) => time(issued_at),
      Expires: ({ not_after }) => time(not_after),
    }));

/** @param {any} detail */
function inventory(detail) {
  const parts = Object.entries(detail.inventory).map(([name, part]) => panel(titleOf(name), {}, recordView(part)));
  return parts.length ? parts : panel("", {}, quiet("The node has not sent its inventory yet."));
}
