// @ts-check
/** One booking beside the calendar: what it holds on each node, how to use it, and what can be done to it. */
import { ask, read } from "./api.js";
import { bookingCommand } from "./booking_request.js";
import { splitWarnings } from "./booking_sites.js";
import { shortModel } from "./bookings.js";
import { seek } from "./calendar.js";
import { DAY_MS, HOUR_MS } from "./calendar_times.js";
import { copyable } from "./copy.js";
import { customerLink, customerName } from "./customer_names.js";
import { field, fields, formDialog, sidePanel } from "./dialog.js";
import { h } from "./dom.js";
import { asked, draw, go, offer, want } from "./frame.js";
import { entries, localMoment, moment } from "./inputs.js";
import { openInBooking } from "./instance_create.js";
import { OPERATOR } from "./instance_dialog.js";
import { facts, mark, missing, nodeLink, opened, quiet, stateBadge, table, time, withCode } from "./lists.js";
import { badge } from "./parts.js";
import { dryRun, losses } from "./preview.js";
import { counted, during, iso, listed, number, size, timeZone, when } from "./words.js";
import { parseWall } from "./zone.js";

/** A booking as `GET /v1/bookings/ID` answers it. @typedef {Record<string, any>} Booking */

const EVERY_MS = 1_000;
const EXTENSIONS = { "+ 1 hour": HOUR_MS, "+ 1 day": DAY_MS, "+ 1 week": 7 * DAY_MS };

/** @type {Element | null} */
let opener = null;

function close() {
  want({ booking: "", node: "" });
  queueMicrotask(() => opener instanceof HTMLElement && opener.focus());
}

/** @param {any} element */
function takeFocus(element) {
  opener = document.activeElement;
  // After the panel is in the page.
  queueMicrotask(() => element.closest("aside").querySelector("h2").focus());
}

/** @param {string} id */
export function bookingPanel(id) {
  const reading = read(`/v1/bookings/${encodeURIComponent(id)}`, EVERY_MS), booking = reading.value;
  const acts = booking && (booking.at_risk || isLive(booking)) && [
    isLive(booking) && offer("Extend…", OPERATOR, () => extendDialog(booking)),
    offer("Repair…", OPERATOR, () => repairDialog(booking)),
    offer("End…", OPERATOR, () => endDialog(booking)),
    takesInstance(booking) && offer("Create instance…", OPERATOR, () => createInstance(booking)),
  ];
  return sidePanel(
    `booking ${id}`,
    booking ? named(booking) : "Booking",
    close,
    h(
      "div",
      { class: "part", mounted: takeFocus },
      h("div", { class: "acts" }, acts, h("button", { type: "button", onclick: close }, "Close")),
      booking ? details(booking) : missing(reading),
    ),
  );
}

/** @param {Booking} booking */
const isLive = ({ state }) => state !== "ending" && state !== "ended";

/** An instance needs whole GPUs, which have PCI addresses where MIG parts have UUIDs. @param {Booking} booking */
const takesInstance = (booking) =>
  isLive(booking) && booking.binding !== "kubernetes" &&
  /** @type {Booking[]} */ (booking.allocations).flatMap((one) => one.device_ids).every((id) => id.includes(":"));

/** @param {Booking} booking */
function createInstance(booking) {
  const node_id = booking.node_ids.includes(asked("node")) ? asked("node") : "";
  go("/console/instances");
  openInBooking(booking, node_id);
}

/** @param {number} seconds */
const hours = (seconds) => number(Math.round(seconds / 36) / 100);

/** @param {Booking} booking */
const named = (booking) => counted(booking.total_gpus, "GPU") + (booking.owner && ` of ${customerName(booking.owner)}`);

/** @param {Booking} booking */
function details(booking) {
  const { state, at_risk, message, vcpus, memory_bytes, binding, created_by } = booking;
  const { starts_at, ends_at, booked_from, booked_until, booked_seconds, delivered_seconds } = booking;
  const parts = /** @type {Booking[]} */ (booking.allocations).filter((one) => !one.replaced_by);
  const first = parts.find((one) => one.node_id === asked("node")) ?? parts[0];
  return [
    facts({
      Status: [
        h(
          "span",
          { class: "badges" },
          stateBadge(booking.reason === "cancelled" && state === "ended" ? "cancelled" : state),
          at_risk && badge("warn", "At risk"),
        ),
        message && quiet(withCode(message)),
      ],
      Customer: customerLink(booking.owner),
      Time: starts_at !== ends_at && during(starts_at, ends_at),
      Booked: booked_until && booked_until !== ends_at && during(booked_from, booked_until),
      Delivered: booked_seconds > 0 &&
        `${hours(delivered_seconds)} of ${hours(booked_seconds)} GPU-hours${isLive(booking) ? " so far" : ""}`,
      Size: `${parts.length > 1 ? `${number(parts.length)} nodes × ` : ""}${booking.gpus} ${shortModel(booking.model)}`,
      Site: booking.sites.join(", "),
      Cluster: parts.length > 1 && cluster(booking),
      Limits: [vcpus && counted(vcpus, "vCPU"), memory_bytes && `${size(memory_bytes)} of memory`].filter(Boolean).join(
        ", ",
      ),
      Binding: binding,
      Created: [time(booking.created_at), created_by && ` by ${created_by}`],
      ID: h("code", null, booking.booking_id),
    }),
    splitWarnings(booking.warnings),
    first &&
    h(
      "div",
      {
        key: "first",
        class: "part",
        mounted: () => seek(first.node_id),
      },
      h(
        "h3",
        null,
        "On ",
        nodeLink(first.node_id),
        standing(first, booking),
      ),
      allocation(first, booking),
    ),
    h(
      "div",
      null,
      parts.filter((one) => one !== first).map((one) =>
        opened(
          one.allocation_id,
          ["On ", one.node_id || "another node", standing(one, booking)],
          () => allocation(one, booking),
        )
      ),
    ),
  ];
}

/** Its cluster's state and instances, if it has one. @param {Booking} booking */
function cluster({ booking_id }) {
  const { value } = read(`/v1/bookings/${booking_id}/cluster`);
  if (!value) return null;
  const { name, state, reason, message, instances } = value;
  const members = /** @type {Booking[]} */ (instances).filter((one) => one.state !== "deleted");
  return [
    mark(state),
    `${name}, ${state}${reason && `: ${reason}`}`,
    message && quiet(withCode(message)),
    h(
      "p",
      null,
      members.map((one) => [h("a", { class: "link", href: `/console/instances/${one.instance_id}` }, one.name), " "]),
    ),
  ];
}

/** @param {Booking} part @param {Booking} booking */
const standing = ({ risk, state }, booking) =>
  (risk || state !== booking.state) && h("span", { class: "note" }, risk && mark("warning"), risk || state);

/** @param {string[]} device_ids */
const ids = (device_ids) => h("code", { class: "ids" }, device_ids.map((id) => [h("span", null, id), " "]));

/** @param {Booking} part @param {Booking} booking */
const allocation = (
  { message, site, device_ids, faulty_device_ids, handed_over_at, slice, docker_run, systemd_run, state },
  booking,
) => [
  message && message !== booking.message && quiet(withCode(message)),
  facts({
    Site: booking.sites.length > 1 && site,
    Handover: time(handed_over_at, { seconds: true }),
    GPUs: ids(device_ids),
    Faulty: faulty_device_ids.length > 0 && [mark("failed"), ids(faulty_device_ids)],
    Slice: slice && h("code", null, slice),
  }),
  docker_run && state !== "ended" && [quiet("A container with these GPUs; add its image:"), copyable(docker_run)],
  systemd_run && state !== "ended" && [quiet("A program with these GPUs; add its command:"), copyable(systemd_run)],
];

/** @param {Booking} booking @param {string} verb @param {any} body @param {string} [key] */
const post = ({ booking_id }, verb, body, key) =>
  ask(`/v1/bookings/${booking_id}/${verb}`, { method: "POST", body, key });

/** @param {Booking} booking */
function extendDialog(booking) {
  const end_ms = Date.parse(booking.ends_at), values = { until: localMoment(end_ms) };
  const body = () => ({ ends_at: iso(moment(values.until) ?? end_ms) });
  /** @param {number} by_ms */
  const add = (by_ms) => () => {
    values.until = localMoment((parseWall(values.until) || end_ms) + by_ms);
    draw();
  };
  formDialog(`Extend ${named(booking)}`, {
    button: "Extend",
    content: () => [
      h("p", null, `It ends ${when(end_ms)}. It can be extended for as long as the same GPUs are free.`),
      field(`Until (${timeZone()})`, values, "until", { type: "datetime-local", required: true }),
      h(
        "div",
        { class: "acts" },
        Object.entries(EXTENSIONS).map(([name, by_ms]) => h("button", { type: "button", onclick: add(by_ms) }, name)),
      ),
    ],
    isReady: () => values.until !== localMoment(end_ms),
    command: () => bookingCommand(["extend", booking.booking_id], body()),
    submit: (key) => post(booking, "extend", body(), key),
  });
}

/** @param {Booking} booking */
function endDialog(booking) {
  const values = { typed: "" }, count = String(booking.total_gpus), where = listed(booking.node_ids) || "its nodes";
  formDialog(`End the booking of ${named(booking)}`, {
    button: "End",
    content: () => [
      booking.state === "booked"
        ? h(
          "p",
          null,
          h("b", null, "It has not started yet, and is cancelled."),
          ` Its GPUs on ${where} become free for others.`,
        )
        : h(
          "p",
          null,
          h("b", null, `Whatever runs on its GPUs on ${where} is killed.`),
          " They are cleaned and become free for others.",
        ),
      field(`Type ${count}, the number of its GPUs, to confirm`, values, "typed", { inputmode: "numeric" }),
    ],
    isReady: () => values.typed.trim() === count,
    destroys: () => true,
    command: () => bookingCommand(["end", booking.booking_id]),
    submit: (key) => post(booking, "end", undefined, key),
  });
}

/** @param {Booking} booking */
function repairDialog(booking) {
  const clicked = booking.node_ids.includes(asked("node")) ? asked("node") : booking.node_ids[0];
  const values = { replace: booking.at_risk ? "" : clicked, node_ids: "", typed: "" };
  const body = () => ({
    replace: entries(values.replace).length ? entries(values.replace) : undefined,
    node_ids: entries(values.node_ids).length ? entries(values.node_ids) : undefined,
  });
  const plan = dryRun(`/v1/bookings/${booking.booking_id}/repair`, body);
  const count = () => String(booking.gpus * plan.value?.moves.length);
  formDialog(`Repair the booking of ${named(booking)}`, {
    button: "Repair",
    content: () => [
      h("p", null, "The booking gets other GPUs of the same model for the rest of its time."),
      fields(
        field("Nodes to replace", values, "replace", { placeholder: "Default: those at risk" }),
        field("New nodes", values, "node_ids", { placeholder: "Default: the closest free ones" }),
      ),
      plan.view(({ moves, loses, warnings }) => [
        table(moves, "from_node_id", {
          From: (one) => one.from_node_id,
          To: (one) => one.node_id === one.from_node_id ? "The same node" : one.node_id,
          GPUs: (one) => counted(one.device_ids.length, "GPU"),
        }),
        splitWarnings(warnings),
        losses(loses),
      ]),
      plan.value &&
      field(`Type ${count()}, the number of GPUs that it leaves, to confirm`, values, "typed", { key: "confirm" }),
    ],
    isReady: () => plan.current !== null && values.typed.trim() === count(),
    command: () => bookingCommand(["repair", booking.booking_id], body()),
    submit: (key) => post(booking, "repair", body(), key),
  });
}
