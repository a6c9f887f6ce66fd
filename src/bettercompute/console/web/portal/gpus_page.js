// @ts-check
/** The customer's bookings of GPUs: their list, and one booking with how to use it. */
import { read } from "../api.js";
import { h } from "../dom.js";
import { base, buttonIfAllowed, hasSelfService, isAllowed, urlParam } from "../frame.js";
import { SELF_SERVICE } from "../instance_dialog.js";
import { facts, pageLinks, readAllPages, table, time, withQuery } from "../lists.js";
import { money, unitPrice } from "../money.js";
import { counted, countWithVerb, during, number, size, timeZone, when } from "../words.js";
import { mayBook, SELF_SERVICE_EVEN_IF_SUSPENDED } from "./account.js";
import { bookDialog, endDialog, extendDialog, gpusOf, readSites } from "./booking_dialogs.js";
import { badge, columns, emptyState, notice, pageHead, panel, progress, tabBar, whenLoaded } from "../parts.js";
import { supportLink } from "./server_facts.js";
import { stateBadges } from "./server_state.js";
import { sentence } from "./sentence.js";

/** @typedef {import("./booking_dialogs.js").Booking} Booking */

const LIST = `${base}gpus`;
const EVERY_MS = 2_000, RARELY_MS = 30_000;
/** @type {Record<string, [import("../parts.js").Tone, string]>} */
const STATES = {
  booked: ["plain", "Upcoming"],
  waiting: ["busy", "Starting"],
  active: ["good", "Active"],
  ending: ["busy", "Ending"],
  ended: ["plain", "Ended"],
};

export const gpusPage = (id = "") => id ? bookingPage(id) : listPage();

/** @param {Booking} booking */
const isLive = ({ state }) => state !== "ending" && state !== "ended";

/** @param {Booking} booking */
function stateOf({ state, reason, at_risk }) {
  if (at_risk) return badge("warn", "At risk");
  return reason === "cancelled" ? badge("plain", "Cancelled") : badge(...STATES[state]);
}

/** A cancelled booking ends where it starts, so its booked period is shown instead. @param {Booking} booking */
const timeOf = ({ starts_at, ends_at, booked_from, booked_until }) =>
  starts_at === ends_at ? during(booked_from, booked_until) : during(starts_at, ends_at);

/** @param {Booking} booking */
function locationOf({ sites }) {
  /** @type {import("./booking_dialogs.js").Site[]} */ const all = hasSelfService() && readSites().value?.items || [];
  const titleOf = (/** @type {string} */ site) => all.find((location) => location.site === site)?.title ?? site;
  return sites.map(titleOf).join(", ");
}

function listPage() {
  const state = urlParam("state") === "ended" ? "ended" : "";
  const book = mayBook() && isAllowed(SELF_SERVICE) &&
    h("button", { type: "button", class: "main", onclick: bookDialog }, "Book GPUs…");
  const none = state ? emptyState("gpu", "No past bookings", "") : emptyState(
    "gpu",
    "No GPUs are booked",
    mayBook()
      ? "Reserve GPUs for some hours or weeks, from now or ahead. You see the price before you book."
      : ["To book GPUs, ", supportLink(), "."],
  );
  return [
    pageHead("GPUs", { actions: book }),
    tabBar([
      { name: "Current and upcoming", href: LIST, isCurrent: !state },
      { name: "Past", href: `${LIST}?state=ended`, isCurrent: Boolean(state) },
    ]),
    whenLoaded(read(withQuery("/v1/bookings", { state, after: urlParam("after") })), ({ items, next }) => [
      panel("", {}, items.length ? bookingsTable(items) : none),
      pageLinks(next),
    ]),
  ];
}

/** @param {Booking[]} bookings */
const bookingsTable = (bookings) =>
  table(bookings.toSorted((a, b) => Date.parse(a.starts_at) - Date.parse(b.starts_at)), "booking_id", {
    GPUs: (booking) => h("a", { class: "link", href: `${LIST}/${booking.booking_id}` }, h("b", null, gpusOf(booking))),
    Status: stateOf,
    Location: locationOf,
    Time: timeOf,
  });

/** @param {string} id */
function bookingPage(id) {
  const reading = read(`/v1/bookings/${id}`, EVERY_MS), back = { name: "GPUs", href: LIST };
  /** @type {Booking | undefined} */ const booking = reading.value;
  if (!booking) {
    const unknown = reading.failure?.isRefusal &&
      panel("", {}, emptyState("search", "This booking does not exist", ""));
    return [pageHead("Booking", { back }), unknown || whenLoaded(reading, () => null)];
  }
  const actions = [
    isLive(booking) && buttonIfAllowed("Extend…", SELF_SERVICE, () => extendDialog(booking)),
    (isLive(booking) || booking.at_risk) &&
    buttonIfAllowed(
      booking.state === "booked" ? "Cancel booking…" : "End booking…",
      SELF_SERVICE_EVEN_IF_SUSPENDED,
      () => endDialog(booking),
    ),
  ];
  return [
    pageHead(gpusOf(booking), { back, beside: stateOf(booking), lead: `${timeOf(booking)} (${timeZone()})`, actions }),
    notices(booking),
    columns(howToUsePanel(booking), panel("Details", {}, details(booking))),
  ];
}

/** One for each machine of the booking. @param {Booking} booking @returns {Record<string, any>[]} */
const currentAllocations = ({ allocations }) =>
  allocations.filter((/** @type {any} */ allocation) => !allocation.replaced_by);

/** @param {Booking} booking */
function notices(booking) {
  const faulty = currentAllocations(booking).flatMap((allocation) => allocation.faulty_device_ids).length;
  const trouble = faulty
    ? `${countWithVerb(faulty, "GPU")} faulty.`
    : booking.at_risk && "Some of these GPUs may be unavailable.";
  return [
    booking.state === "waiting" && progress("Your GPUs are being prepared. You pay only once you have them."),
    trouble &&
    notice(
      "warn",
      h(
        "p",
        null,
        trouble,
        " You do not pay while a GPU is down. ",
        supportLink("Contact support"),
        " for a replacement.",
      ),
    ),
    booking.warnings.length > 0 && notice("warn", booking.warnings.map(sentence).join(" ")),
  ];
}

/** @param {Booking} booking */
function details(booking) {
  const { booking_id, gpus, vcpus, memory_bytes, booked_from, booked_until, booked_seconds, delivered_seconds } =
    booking;
  const quote = hasSelfService() && read(`/v1/bookings/${booking_id}/quote`, RARELY_MS).value;
  const hours = (/** @type {number} */ seconds) => number(Math.round(seconds / 36) / 100); // to two decimals
  const machines = currentAllocations(booking).length, soFar = isLive(booking) ? " so far" : "";
  return facts({
    Location: locationOf(booking),
    Machines: machines > 1
      ? `${number(machines)}, with ${counted(gpus, "GPU")} each`
      : `1, with ${counted(gpus, "GPU")}`,
    "Limits on each": [vcpus && counted(vcpus, "vCPU"), memory_bytes && size(memory_bytes)].filter(Boolean).join(", "),
    Price: quote?.price && `${unitPrice(quote.price, quote.currency)} per GPU and hour`,
    Total: quote && `${isLive(booking) ? "At most " : ""}${money(quote.amount, quote.currency)}`,
    Delivered: booked_seconds >= 60 && `${hours(delivered_seconds)} of ${hours(booked_seconds)} GPU-hours${soFar}`,
    "Booked for": booked_until && booked_until !== booking.ends_at && during(booked_from, booked_until),
    Ordered: time(booking.created_at),
  });
}

/** @param {Booking} booking */
function howToUsePanel(booking) {
  const { booking_id, binding } = booking, allocations = currentAllocations(booking);
  const servers = readAllPages("/v1/instances", RARELY_MS).value?.filter((server) => server.booking_id === booking_id);
  const cluster = allocations.length > 1 && read(`/v1/bookings/${booking_id}/cluster`).value;
  const hasFailed = cluster?.state === "failed";
  // A whole GPU's id is a PCI address, which has colons. A MIG slice has a UUID, and cannot be given to a server.
  const takesServer = binding !== "kubernetes" &&
    allocations.flatMap(({ device_ids }) => device_ids).every((id) => id.includes(":"));
  const fitsAnotherServer = isLive(booking) && takesServer && servers && servers.length < allocations.length;
  const create = h(
    "a",
    { class: "button main", href: withQuery(`${base}create`, { booking: booking_id }) },
    "Create a server",
  );
  return panel(
    "How to use them",
    {},
    instructions(booking, takesServer).map((words) => h("p", null, words)),
    cluster &&
      h("p", null, "The cluster ", h("b", null, cluster.name), hasFailed ? " has failed." : ` is ${cluster.state}.`),
    hasFailed && isLive(booking) && h("p", null, "The GPUs are billed until the booking ends."),
    servers && servers.length > 0 && table(servers, "instance_id", {
      Server: ({ instance_id, title, name }) =>
        h("a", { class: "link", href: `${base}servers/${instance_id}` }, title || name),
      Status: stateBadges,
    }),
    fitsAnotherServer && isAllowed(SELF_SERVICE) && h("div", { class: "actions" }, create),
  );
}

/** How the customer reaches the GPUs, as paragraphs. A booking itself includes no login to its machines.
 * @param {Booking} booking @param {boolean} takesServer */
function instructions(booking, takesServer) {
  if (!isLive(booking)) {
    return [
      "This booking is over. Its servers keep their disks: start one to copy your results, and delete it to stop paying.",
    ];
  }
  if (booking.binding === "kubernetes") return ["They are in your Kubernetes cluster, where your pods request them."];
  if (!takesServer || !hasSelfService()) {
    return [["We set these GPUs up for you. ", supportLink("Contact support"), " for access."]];
  }
  const hasSeveralMachines = currentAllocations(booking).length > 1;
  const where = hasSeveralMachines ? "a server for each machine of this booking" : "a server in this booking";
  const start = booking.state === "booked" ? ` ${when(Date.parse(booking.starts_at))}` : "";
  return [
    `Create ${where}, from a system that has the GPU's driver. It gets the GPUs${start}, and you log in by SSH.`,
    "At the end of the booking, the server is shut down. It keeps its disks until you delete it.",
  ];
}
