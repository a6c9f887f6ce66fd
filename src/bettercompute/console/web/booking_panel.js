// @ts-check
/** One booking beside the calendar: what it holds on each node, how to use it, and what can be done to it. */
import { callApi, read } from "./api.js";
import { bookingCommand } from "./booking_request.js";
import { distanceWarnings } from "./booking_sites.js";
import { shortModel } from "./bookings.js";
import { scrollToNode } from "./calendar.js";
import { DAY_MS, HOUR_MS } from "./calendar_times.js";
import { copyable } from "./copy.js";
import { customerLink, customerName } from "./customer_names.js";
import { field, fieldRow, formDialog, sidePanel } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed, draw, navigate, setUrlParams, urlParam } from "./frame.js";
import { dateTimeValue, parseDateTime, splitList } from "./inputs.js";
import { openInBooking } from "./instance_create.js";
import { OPERATOR } from "./instance_dialog.js";
import {
  expandable,
  facts,
  loadingOrError,
  nodeLink,
  quiet,
  stateBadge,
  stateDot,
  table,
  time,
  withCode,
} from "./lists.js";
import { badge } from "./parts.js";
import { dryRun, lossList } from "./preview.js";
import { counted, during, iso, listed, number, size, timeZone, when } from "./words.js";
import { parseWallClock } from "./zone.js";

/** A booking as `GET /v1/bookings/ID` answers it. @typedef {Record<string, any>} Booking */
/** What a booking holds on one node. @typedef {Record<string, any>} Allocation */

const EVERY_MS = 1_000;
const EXTENSIONS = { "+ 1 hour": HOUR_MS, "+ 1 day": DAY_MS, "+ 1 week": 7 * DAY_MS };

/** The element that gets the focus back when the panel closes. @type {Element | null} */
let opener = null;

function close() {
  setUrlParams({ booking: "", node: "" });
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
    isLive(booking) && buttonIfAllowed("Extend…", OPERATOR, () => extendDialog(booking)),
    buttonIfAllowed("Repair…", OPERATOR, () => repairDialog(booking)),
    buttonIfAllowed("End…", OPERATOR, () => endDialog(booking)),
    canHoldInstance(booking) && buttonIfAllowed("Create instance…", OPERATOR, () => createInstance(booking)),
  ];
  return sidePanel(
    `booking ${id}`,
    booking ? bookingTitle(booking) : "Booking",
    close,
    h(
      "div",
      { class: "part", mounted: takeFocus },
      h("div", { class: "acts" }, acts, h("button", { type: "button", onclick: close }, "Close")),
      booking ? details(booking) : loadingOrError(reading),
    ),
  );
}

/** @param {Booking} booking */
const isLive = ({ state }) => state !== "ending" && state !== "ended";

/** An instance needs whole GPUs, which have PCI addresses where MIG parts have UUIDs. @param {Booking} booking */
const canHoldInstance = (booking) =>
  isLive(booking) && booking.binding !== "kubernetes" &&
  /** @type {Allocation[]} */ (booking.allocations).flatMap((part) => part.device_ids).every((id) => id.includes(":"));

/** @param {Booking} booking */
function createInstance(booking) {
  const node_id = booking.node_ids.includes(urlParam("node")) ? urlParam("node") : "";
  navigate("/console/instances");
  openInBooking(booking, node_id);
}

/** In hours, to two decimals. @param {number} seconds */
const hours = (seconds) => number(Math.round(seconds / 36) / 100);

/** @param {Booking} booking */
const bookingTitle = (booking) =>
  counted(booking.total_gpus, "GPU") + (booking.owner && ` of ${customerName(booking.owner)}`);

/** @param {Booking} booking */
function details(booking) {
  const { state, at_risk, message, vcpus, memory_bytes, binding, created_by } = booking;
  const { starts_at, ends_at, booked_from, booked_until, booked_seconds, delivered_seconds } = booking;
  const parts = /** @type {Allocation[]} */ (booking.allocations).filter((part) => !part.replaced_by);
  // The allocation on the node that was clicked is shown open, and the others are folded.
  const shown = parts.find((part) => part.node_id === urlParam("node")) ?? parts[0];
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
      Cluster: parts.length > 1 && clusterView(booking),
      Limits: [vcpus && counted(vcpus, "vCPU"), memory_bytes && `${size(memory_bytes)} of memory`].filter(Boolean).join(
        ", ",
      ),
      Binding: binding,
      Created: [time(booking.created_at), created_by && ` by ${created_by}`],
      ID: h("code", null, booking.booking_id),
    }),
    distanceWarnings(booking.warnings),
    shown &&
    h(
      "div",
      {
        key: "first",
        class: "part",
        mounted: () => scrollToNode(shown.node_id),
      },
      h("h3", null, "On ", nodeLink(shown.node_id), statusNote(shown, booking)),
      allocationView(shown, booking),
    ),
    h(
      "div",
      null,
      parts.filter((part) => part !== shown).map((part) =>
        expandable(
          part.allocation_id,
          ["On ", part.node_id || "another node", statusNote(part, booking)],
          () => allocationView(part, booking),
        )
      ),
    ),
  ];
}

/** Its cluster's state and instances, if it has one. @param {Booking} booking */
function clusterView({ booking_id }) {
  const { value } = read(`/v1/bookings/${booking_id}/cluster`);
  if (!value) return null;
  const { name, state, reason, message, instances } = value;
  const members = /** @type {Record<string, any>[]} */ (instances).filter((vm) => vm.state !== "deleted");
  return [
    stateDot(state),
    `${name}, ${state}${reason && `: ${reason}`}`,
    message && quiet(withCode(message)),
    h(
      "p",
      null,
      members.map((vm) => [h("a", { class: "link", href: `/console/instances/${vm.instance_id}` }, vm.name), " "]),
    ),
  ];
}

/** A note for an allocation that is at risk, or in another state than its booking.
 * @param {Allocation} part @param {Booking} booking */
const statusNote = ({ risk, state }, booking) =>
  (risk || state !== booking.state) && h("span", { class: "note" }, risk && stateDot("warning"), risk || state);

/** @param {string[]} device_ids */
const deviceIdList = (device_ids) => h("code", { class: "ids" }, device_ids.map((id) => [h("span", null, id), " "]));

/** @param {Allocation} part @param {Booking} booking */
const allocationView = (
  { message, site, device_ids, faulty_device_ids, handed_over_at, slice, docker_run, systemd_run, state },
  booking,
) => [
  message && message !== booking.message && quiet(withCode(message)),
  facts({
    Site: booking.sites.length > 1 && site,
    Handover: time(handed_over_at, { seconds: true }),
    GPUs: deviceIdList(device_ids),
    Faulty: faulty_device_ids.length > 0 && [stateDot("failed"), deviceIdList(faulty_device_ids)],
    Slice: slice && h("code", null, slice),
  }),
  docker_run && state !== "ended" && [quiet("A container with these GPUs; add its image:"), copyable(docker_run)],
  systemd_run && state !== "ended" && [quiet("A program with these GPUs; add its command:"), copyable(systemd_run)],
];

/** @param {Booking} booking @param {string} verb @param {any} body @param {string} [key] */
const post = ({ booking_id }, verb, body, key) =>
  callApi(`/v1/bookings/${booking_id}/${verb}`, { method: "POST", body, key });

/** @param {Booking} booking */
function extendDialog(booking) {
  const end_ms = Date.parse(booking.ends_at), values = { until: dateTimeValue(end_ms) };
  const body = () => ({ ends_at: iso(parseDateTime(values.until) ?? end_ms) });
  /** @param {number} by_ms */
  const extendBy = (by_ms) => () => {
    values.until = dateTimeValue((parseWallClock(values.until) || end_ms) + by_ms);
    draw();
  };
  formDialog(`Extend ${bookingTitle(booking)}`, {
    button: "Extend",
    content: () => [
      h("p", null, `It ends ${when(end_ms)}. It can be extended for as long as the same GPUs are free.`),
      field(`Until (${timeZone()})`, values, "until", { type: "datetime-local", required: true }),
      h(
        "div",
        { class: "acts" },
        Object.entries(EXTENSIONS).map(([name, ms]) => h("button", { type: "button", onclick: extendBy(ms) }, name)),
      ),
    ],
    isReady: () => values.until !== dateTimeValue(end_ms),
    command: () => bookingCommand(["extend", booking.booking_id], body()),
    submit: (key) => post(booking, "extend", body(), key),
  });
}

/** @param {Booking} booking */
function endDialog(booking) {
  const values = { typed: "" };
  const count = String(booking.total_gpus), where = listed(booking.node_ids) || "its nodes";
  formDialog(`End the booking of ${bookingTitle(booking)}`, {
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
  const clicked = booking.node_ids.includes(urlParam("node")) ? urlParam("node") : booking.node_ids[0];
  const values = { replace: booking.at_risk ? "" : clicked, node_ids: "", typed: "" };
  const body = () => ({
    replace: splitList(values.replace).length ? splitList(values.replace) : undefined,
    node_ids: splitList(values.node_ids).length ? splitList(values.node_ids) : undefined,
  });
  const plan = dryRun(`/v1/bookings/${booking.booking_id}/repair`, body);
  const count = () => String(booking.gpus * plan.value?.moves.length); // `gpus` is the number on each node
  formDialog(`Repair the booking of ${bookingTitle(booking)}`, {
    button: "Repair",
    content: () => [
      h("p", null, "The booking gets other GPUs of the same model for the rest of its time."),
      fieldRow(
        field("Nodes to replace", values, "replace", { placeholder: "Default: those at risk" }),
        field("New nodes", values, "node_ids", { placeholder: "Default: the closest free ones" }),
      ),
      plan.view(({ moves, loses, warnings }) => [
        table(moves, "from_node_id", {
          From: (move) => move.from_node_id,
          To: (move) => move.node_id === move.from_node_id ? "The same node" : move.node_id,
          GPUs: (move) => counted(move.device_ids.length, "GPU"),
        }),
        distanceWarnings(warnings),
        lossList(loses),
      ]),
      plan.value &&
      field(`Type ${count()}, the number of GPUs that it leaves, to confirm`, values, "typed", { key: "confirm" }),
    ],
    isReady: () => plan.current !== null && values.typed.trim() === count(),
    command: () => bookingCommand(["repair", booking.booking_id], body()),
    submit: (key) => post(booking, "repair", body(), key),
  });
}
