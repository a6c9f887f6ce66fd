// @ts-check
/** What a node's page shows of a host: its column, its capacity, its VMs and its bookings, and how it is drained. */
import { callApi, read } from "./api.js";
import { bookingUrl, troubleOf } from "./bookings.js";
import { faultText, notCleanText } from "./calendar.js";
import { customerLink, customerName } from "./customer_names.js";
import { checkbox, field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed, navigate } from "./frame.js";
import { ADMIN, enableDialog } from "./host_acts.js";
import { freeText, hostColumn } from "./host_fill.js";
import { openCreate } from "./instance_create.js";
import { OPERATOR } from "./instance_dialog.js";
import { closedState, hosts, instances, instancesOn, isHost } from "./instances.js";
import { instanceTable } from "./instances_page.js";
import {
  facts,
  loadingOrError,
  pagedList,
  quiet,
  stateBadge,
  stateDot,
  table,
  toneOf,
  withCode,
  withQuery,
} from "./lists.js";
import { badge, notice, panel } from "./parts.js";
import { dryRun } from "./preview.js";
import { shellLine } from "./run_request.js";
import { capitalized, counted, during, listed, number, size } from "./words.js";

const STUCK_VMS_SHOWN_MAX = 5;

/** The host that a node is or was, or undefined. @param {string} id */
export const hostOf = (id) => hosts.watch().items.get(id);

/** @param {import("./instances.js").Host} host */
function realMemory({ memory_unused_bytes, swap_bytes, memory_factor }) {
  if (memory_unused_bytes === null || swap_bytes === null) return `Not measured, ratio ${memory_factor}`;
  return `${size(memory_unused_bytes)} really free, ${size(swap_bytes)} of swap, ratio ${memory_factor}`;
}

/** @param {import("./instances.js").Host} host */
export function capacityView(host) {
  if (!isHost(host)) return null;
  instances.watch(); // `hostColumn` draws the host's VMs from this feed.
  const free = (/** @type {import("./host_columns.js").Measure} */ measure) =>
    freeText(host.free[measure], host.total[measure], measure);
  return h(
    "div",
    { class: "room" },
    hostColumn(host),
    facts({
      Instances: number(host.instances) + (host.reason && `; takes no more: ${host.reason}`),
      Memory: free("memory_bytes"),
      "Physical RAM": host.memory_factor > 1 && realMemory(host),
      Disk: free("disk_bytes"),
      "Physical disk": host.disk_factor > 1 && host.disk_free_bytes !== null &&
        `${size(host.disk_free_bytes)} of ${size(host.disk_size_bytes)} really free, ratio ${host.disk_factor}`,
      vCPUs: free("vcpus"),
      "CPU overcommit": host.vcpu_factor > 1 && `Up to ${host.vcpu_factor} vCPUs for each CPU`,
    }),
  );
}

/** @param {import("./instances.js").Host} host */
export function instancesPanel({ node_id, enabled }) {
  if (!instances.watch().isRead) return loadingOrError(instances);
  const vms = instancesOn(node_id);
  const create = () => {
    navigate("/console/instances");
    openCreate(node_id);
  };
  return panel(
    "Instances",
    { actions: enabled && buttonIfAllowed("Create here…", OPERATOR, create) },
    vms.length ? instanceTable(vms, `instances on ${node_id}`, ["host"]) : quiet("This host has no instances."),
  );
}

/** @param {import("./instances.js").Host} host */
export function bookingsView(host) {
  const { node_id } = host;
  const dirty = host.gpus.filter((gpu) => gpu.not_clean);
  const faulty = host.gpus.filter((gpu) => gpu.fault);
  /** @param {any[]} bookings */
  const list = (bookings) =>
    table(bookings.toSorted((a, b) => Date.parse(a.starts_at) - Date.parse(b.starts_at)), "booking_id", {
      Period: (booking) =>
        h(
          "a",
          { class: "link", href: `${bookingUrl(booking)}&node=${node_id}` },
          during(booking.starts_at, booking.ends_at),
        ),
      Customer: (booking) => customerLink(booking.owner),
      GPUs: ({ gpus, node_ids }) => gpus + (node_ids.length > 1 ? `, on each of ${number(node_ids.length)} nodes` : ""),
      Status: (booking) =>
        booking.at_risk
          ? badge("warn", `${capitalized(booking.state)}, ${troubleOf(booking)}`)
          : stateBadge(booking.state),
    });
  return panel(
    "Bookings",
    { actions: h("a", { class: "button", href: withQuery("/console/gpus", { find: `host=${node_id}` }) }, "Calendar") },
    faulty.length > 0 && notice("bad", h("p", null, faultText(faulty))),
    dirty.length > 0 && notice("bad", h("p", null, notCleanText(host, dirty))),
    pagedList(withQuery("/v1/bookings", { node_id }), "This node has no bookings.", list),
  );
}

/** The notice about a host that takes nothing new, or false. @param {import("./instances.js").Host | undefined} host */
export function closedNotice(host) {
  const state = closedState(host);
  if (!host || !state) return false;
  if (state === "draining") return drainNotice(host.node_id);
  return notice(
    toneOf(state),
    h(
      "p",
      null,
      h("b", null, `This host is ${state}.`),
      " It takes no new instances or bookings until an admin enables it.",
      host.instances + host.bookings > 0 && !host.lost && " Its present ones keep running.",
      host.bookings > 0 && !host.lost && " Its active bookings still get their VMs.",
    ),
    !host.lost && buttonIfAllowed("Enable the host…", ADMIN, () => enableDialog(host.node_id)),
  );
}

/** @param {string} node_id */
function drainNotice(node_id) {
  const drain = read(`/v1/capacity/${node_id}/drain?forecast=false`).value;
  if (!drain?.draining) return false;
  const moving = drain.instances.filter((/** @type {any} */ vm) => vm.moving).map((/** @type {any} */ vm) => vm.name);
  const stuckWithReason = stuck(drain.instances).filter(({ reason }) => reason);
  return notice(
    "warn",
    h(
      "p",
      null,
      h("b", null, `Draining: ${counted(drain.instances.length, "instance")} left.`),
      moving.length > 0 && ` Migrating now: ${listed(moving)}.`,
    ),
    drain.waits_for && h("p", null, "The drain is waiting: ", withCode(drain.waits_for)),
    stuckWithReason.slice(0, STUCK_VMS_SHOWN_MAX).map(({ instance_id, name, reason }) =>
      h(
        "p",
        null,
        h("a", { class: "link", href: `/console/instances/${instance_id}` }, name),
        " stays: ",
        withCode(reason),
      )
    ),
    buttonIfAllowed("End the drain…", ADMIN, () => enableDialog(node_id)),
  );
}

/** The VMs that a drain cannot migrate. In its plan, `node_id` is the destination. @param {any[]} vms */
const stuck = (vms) => vms.filter((vm) => !vm.node_id && !vm.moving);

/** @param {string} node_id */
export function drainDialog(node_id) {
  const values = { selector: "", typed: "", live: false };
  const body = () => ({ node_id, selector: values.selector.trim() || undefined, live: values.live || undefined });
  const plan = dryRun("/v1/capacity/drain", body);
  formDialog(`Drain ${node_id}`, {
    button: "Drain",
    content: () => [
      h(
        "p",
        null,
        "The host is disabled, and its instances are migrated one after another. One that cannot migrate live is shut down for its migration. A booking's VM stays until you repair the booking.",
      ),
      checkbox("Restart no VM: leave those that cannot migrate live", values, "live"),
      field("Only to hosts with the labels", values, "selector", { placeholder: "e.g. rack=7,site!=ams1" }),
      plan.view(drainEffects),
      field(`Type ${node_id} to confirm`, values, "typed", { key: "confirm" }),
    ],
    isReady: () => plan.current !== null && values.typed.trim().toLowerCase() === node_id,
    command: () => {
      const { selector, live } = body(), only = selector ? ["--selector", selector] : [];
      return shellLine(["better-compute", "capacity", "drain", node_id, ...only, ...live ? ["--live"] : []]);
    },
    submit: (key) => callApi("/v1/capacity/drain", { method: "POST", body: body(), key }),
  });
}

/** @param {{instances: any[], bookings: any[]}} drain */
function drainEffects({ instances: vms, bookings }) {
  const staying = stuck(vms), going = vms.filter((vm) => !staying.includes(vm));
  const interrupted = going.filter(({ state, live }) => !live && (state === "running" || state === "starting"));
  const liveCount = going.filter((vm) => vm.live).length;
  const customerCount = new Set(interrupted.map(({ owner }) => owner).filter(Boolean)).size;
  const ofCustomers = customerCount ? ` of ${counted(customerCount, "customer")}` : "";
  const copied = size(going.reduce((sum, vm) => sum + vm.disk_bytes, 0));
  return [
    h(
      "p",
      null,
      h(
        "b",
        null,
        going.length
          ? `This interrupts ${counted(interrupted.length, "instance")}${ofCustomers} and copies up to ${copied}.`
          : "No instance is migrated.",
      ),
      liveCount > 0 && ` ${counted(liveCount, "VM")} will migrate live.`,
      staying.length > 0 && ` ${counted(staying.length, "instance")} cannot be migrated.`,
      bookings.length > 0 && ` ${counted(bookings.length, "booking")} will stay. Move each from its own page.`,
    ),
    vms.length > 0 && h(
      "div",
      { class: "scrolled", tabindex: 0 },
      table([...staying, ...going], "instance_id", {
        Instance: (vm) => vm.name,
        Customer: (vm) => customerName(vm.owner),
        Disks: (vm) => size(vm.disk_bytes),
        Destination: (vm) => staying.includes(vm) ? [stateDot("warning"), withCode(vm.reason)] : vm.node_id,
      }),
    ),
  ];
}
