// @ts-check
/** What the forms of bookings mean: the bodies for `/v1/bookings`, and the command lines that do the same. */
import { parseBytes, parseDateTime, parseInteger, splitList } from "./inputs.js";
import { shellLine } from "./run_request.js";
import { exactSize, iso } from "./words.js";

/** @typedef {Record<string, any>} Values */

/** @type {Record<string, string>} */
const OPTIONS = {
  gpus: "--gpus",
  nodes: "--nodes",
  model: "--gpu-model",
  site: "--site",
  starts_at: "--from",
  ends_at: "--until",
  owner: "--owner",
  vcpus: "--vcpus",
  memory_bytes: "--memory",
  binding: "--binding",
  selector: "--selector",
  node_ids: "--node",
  replace: "--replace",
};
const TEXTS = ["model", "site", "owner", "binding", "selector"];

/** The body of a booking, from the fields that were filled in. Throws if one cannot be read. @param {Values} typed */
export function bookingBody(typed) {
  const [from, until] = [parseDateTime(typed.starts_at), parseDateTime(typed.ends_at)],
    node_ids = splitList(typed.node_ids);
  if (until === undefined) throw new Error("Say until when the GPUs are booked.");
  if (parseInteger(typed.gpus) === undefined) throw new Error("Say how many GPUs are booked on each node.");
  return Object.fromEntries(
    Object.entries({
      gpus: parseInteger(typed.gpus),
      nodes: parseInteger(typed.nodes),
      starts_at: from === undefined ? "" : iso(from),
      ends_at: iso(until),
      vcpus: parseInteger(typed.vcpus),
      memory_bytes: parseBytes(typed.memory_bytes),
      node_ids: node_ids.length ? node_ids : "",
      ...Object.fromEntries(TEXTS.map((name) => [name, typed[name]?.trim()])),
    }).filter(([, value]) => value !== undefined && value !== ""),
  );
}

/** The times of a booking of the same length that begins later.
 * @param {Values} body @param {string} starts_at @param {number} now */
export function movedTimes(body, starts_at, now) {
  const length_ms = Date.parse(body.ends_at) - Math.max(now, Date.parse(body.starts_at) || 0);
  // Rounded down, so that it is no longer than the time that was found free.
  const ends_ms = Date.parse(starts_at) + Math.max(60_000, length_ms - length_ms % 60_000);
  return { starts_at: iso(starts_at), ends_at: iso(ends_ms) };
}

/** @param {string[]} words the verb, and the booking's id @param {Values} [body] */
export const bookingCommand = (words, body = {}) =>
  shellLine([
    ...["better-compute", "bookings", ...words],
    ...Object.entries(OPTIONS).flatMap(([name, flag]) =>
      [body[name] ?? []].flat().flatMap((value) => [flag, name === "memory_bytes" ? exactSize(value) : String(value)])
    ),
  ]);
