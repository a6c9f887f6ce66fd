// @ts-check
/** The bookings of the period that the URL names, kept up to date for the calendar. */
import { callApi } from "./api.js";
import { MINUTE_MS, periodAround, periodFrom, SPANS } from "./calendar_times.js";
import { urlParam } from "./frame.js";
import { Feed } from "./instances.js";
import { withQuery } from "./lists.js";

/** What a booking holds on one node. One that is past its end holds until the node has given the GPUs back.
 * @typedef {{id: string, booking_id: string, owner: string, node_id: string, from: number, until: number, state: string, at_risk: boolean, device_ids: string[]}} Hold */

// Each answer has everything, so a page pauses for this many times as long as it took.
const PAUSE_PER_READ = 10;

export function shownPeriod() {
  const span = Object.hasOwn(SPANS, urlParam("span")) ? urlParam("span") : "week";
  const from = Date.parse(urlParam("from"));
  return from > 0 && new Date(from).getFullYear() < 9999 ? periodFrom(span, from) : periodAround(span, Date.now());
}

const tablePath = () =>
  withQuery("/v1/booking-table", { from_ms: String(shownPeriod().from), until_ms: String(shownPeriod().until) });
let requestedPath = "", answeredPath = "";

/** @type {Feed<Hold>} */
export const holds = new Feed(async () => {
  const path = tablePath(), pages = [await callApi(path)];
  while (pages.at(-1).next) pages.push(await callApi(withQuery(path, { after: pages.at(-1).next })));
  answeredPath = path;
  const changed = pages.flatMap(({ rows, device_sets }) =>
    rows.map((/** @type {any[]} */ [booking_id, owner, node_id, from, end, state, at_risk, set]) => {
      const id = `${booking_id} ${node_id} ${from}`;
      const isOverdue = state !== "ended" && end <= Date.now(), until = isOverdue ? Date.now() + MINUTE_MS : end;
      return [id, { id, booking_id, owner, node_id, from, until, state, at_risk, device_ids: device_sets[set] }];
    })
  );
  return { tag: "", whole: true, gone: [], changed };
}, PAUSE_PER_READ);

/** Keep `holds` up to date. Return true while it still has the bookings of the period that was shown before. */
export function watchHolds() {
  if (requestedPath !== tablePath()) holds.readSoon();
  requestedPath = tablePath();
  holds.watch();
  return answeredPath !== requestedPath;
}

/** A model without its maker. @param {string} model */
export const shortModel = (model) => model.replace(/^NVIDIA /, "");

/** What needs attention, or "". @param {{state: string, at_risk: boolean}} booking */
export const troubleOf = ({ state, at_risk }) =>
  at_risk ? "at risk" : ["waiting", "ending"].includes(state) ? state : "";

/** The URL of a booking's details. @param {{booking_id: string, starts_at: string}} booking */
export function bookingUrl({ booking_id, starts_at }) {
  const start = Date.parse(starts_at), isSoon = start < periodAround("week", Date.now()).until;
  const from = isSoon ? "" : new Date(periodAround("week", start).from).toISOString();
  return withQuery("/console/gpus", { from, booking: booking_id });
}
