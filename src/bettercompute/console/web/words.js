// @ts-check
/** Numbers, times and states in words. */
import { wallClock, zone } from "./zone.js";

const DAY_MS = 86_400_000;
/** The reader's locale. Some browsers on Linux report one that `Intl` refuses, such as "en-US@posix". */
export const LOCALE = navigator.language.match(/^[a-z]{2,3}(-[A-Z][a-z]{3})?(-[A-Z]{2}|-\d{3})?\b/)?.[0] ?? "en-GB";
const NUMBER = new Intl.NumberFormat(LOCALE);

/** `wallClock` shifts a moment so that its UTC fields show the page's zone. These formats therefore all use UTC.
 * The calendar is Gregorian in every locale, as billing's months are.
 * @param {Intl.DateTimeFormatOptions} parts */
const formatOf = (parts) => new Intl.DateTimeFormat(LOCALE, { ...parts, calendar: "gregory", timeZone: "UTC" });
const DAY = formatOf({ day: "numeric", month: "short" }), DATE = formatOf({ dateStyle: "medium" });
const WEEKDAY = formatOf({ weekday: "long" }), SHORT_WEEKDAY = formatOf({ weekday: "short" });
const MONTH = formatOf({ month: "long", year: "numeric" });
const MINUTE = formatOf({ timeStyle: "short" }), SECOND = formatOf({ timeStyle: "medium" });
const BROWSER_ZONE = new Intl.DateTimeFormat().resolvedOptions().timeZone.replaceAll("_", " ");

/** @param {number} count */
export const number = (count) => NUMBER.format(count);

/** @param {string} text */
export const capitalized = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** @param {number} count @param {string} thing */
export const counted = (count, thing) => `${number(count)} ${thing}${count === 1 ? "" : "s"}`;

/** "1 is", "2 runs are". @param {number} count @param {string} [thing] */
export const countWithVerb = (count, thing) =>
  `${thing ? counted(count, thing) : number(count)} ${count === 1 ? "is" : "are"}`;

/** One node by its name, several by their number. @param {string[]} ids */
export const nameOrNodeCount = (ids) => ids.length === 1 ? ids[0] : counted(ids.length, "node");

/** @param {string[]} names */
export const listed = (names, max = 4) =>
  names.slice(0, max).join(", ") + (names.length > max ? ` and ${number(names.length - max)} more` : "");

/** @param {Record<string, string> | null} labels */
export const labelsText = (labels) => Object.entries(labels ?? {}).map((pair) => pair.join("=")).join(", ");

/** "14:00", or "14:00:59". @param {number | string} moment */
export const timeOfDay = (moment, { seconds = false } = {}) => (seconds ? SECOND : MINUTE).format(wallClock(moment));

/** @param {number | string} moment */
const dayNumber = (moment) => Math.floor(+wallClock(moment) / DAY_MS);

/** @param {number | string} moment */
const isToday = (moment) => dayNumber(moment) === dayNumber(Date.now());

/** The time, with the day unless it is today. Far off, only the date, unless seconds are wanted.
 * @param {number | string} moment */
export function clock(moment, { seconds = false } = {}) {
  const at = wallClock(moment), now = wallClock(Date.now()), time = timeOfDay(moment, { seconds });
  if (isToday(moment)) return time;
  const isFar = at.getUTCFullYear() !== now.getUTCFullYear() && Math.abs(+at - +now) > 31 * DAY_MS;
  return [(isFar ? DATE : DAY).format(at), (seconds || !isFar) && time].filter(Boolean).join(" ");
}

/** "31 Dec". @param {number} moment */
export const day = (moment) => DAY.format(wallClock(moment));

/** @param {number} moment */
export const weekday = (moment) => WEEKDAY.format(wallClock(moment));

/** "January 2027", in UTC. @param {number | string} moment */
export const monthName = (moment) => MONTH.format(new Date(moment));

/** @param {string} month such as 2027-01 @param {number} by */
export const monthAfter = (month, by) =>
  new Date(Date.UTC(Number(month.slice(0, 4)), Number(month.slice(5)) - 1 + by)).toISOString().slice(0, 7);

/** "today at 14:00", "on Thursday 14:00", or further off with the date. @param {number} moment */
export function when(moment) {
  const ahead_ms = moment - Date.now();
  if (isToday(moment)) return `today at ${clock(moment)}`;
  return `on ${ahead_ms > 0 && ahead_ms < 6 * DAY_MS ? weekday(moment) : dated(moment)} ${timeOfDay(moment)}`;
}

/** "Thu 31 Dec", with the year if it is far off. @param {number} moment */
function dated(moment) {
  const at = wallClock(moment), isFar = Math.abs(moment - Date.now()) > 180 * DAY_MS;
  return `${SHORT_WEEKDAY.format(at)} ${(isFar ? DATE : DAY).format(at)}`;
}

/** "Thu 31 Dec 14:00". @param {number | string} moment */
export const dayAndTime = (moment) => `${dated(new Date(moment).getTime())} ${timeOfDay(moment)}`;

/** "Thu 31 Dec 14:00 to 18:00". @param {number | string} from @param {number | string} until */
export function during(from, until) {
  return `${dayAndTime(from)} to ${dayNumber(from) === dayNumber(until) ? timeOfDay(until) : dayAndTime(until)}`;
}

/** Such as "Europe/Berlin". */
export const timeZone = () => zone.isUtc ? "UTC" : BROWSER_ZONE;

const API_MOMENT = /\d{4}-\d\d-\d\d[T ][\d:.]+(?:Z| UTC)/g;

/** A sentence of the API, which writes times in UTC, with its times in the page's zone. @param {string} text */
export const withLocalTimes = (text) =>
  text.replace(API_MOMENT, (written) => {
    const at = Date.parse(written.replace(" UTC", "Z").replace(" ", "T"));
    return at ? dayAndTime(at) : written;
  });

/** A time as the API and the command line take it. @param {number | string} moment */
export const iso = (moment) => new Date(moment).toISOString().replace(".000", "");

/** For the tooltip of a local time. @param {number | string} moment */
export const utc = (moment) => new Date(moment).toISOString().slice(0, 19).replace("T", " ") + " UTC";

/** A duration in the largest unit that keeps it whole, as the command line takes it. @param {number} ms */
export function durationText(ms) {
  const units = Object.entries({ d: DAY_MS, h: 3_600_000, m: 60_000 });
  const [unit, unit_ms] = units.find(([, length_ms]) => ms % length_ms === 0) ?? ["s", 1_000];
  return `${ms / unit_ms}${unit}`;
}

export const GIB = 2 ** 30;

const SIZES = ["B", "KiB", "MiB", "GiB", "TiB"];
/** @param {number} bytes */
export function size(bytes) {
  const power = bytes > 0 ? Math.min(SIZES.length - 1, Math.floor(Math.log2(bytes) / 10)) : 0;
  return `${number(Math.round(10 * bytes / 1024 ** power) / 10)} ${SIZES[power]}`;
}

/** Traffic in the largest decimal unit that fits. @param {number} bytes */
export function traffic(bytes) {
  const [unit, each] = bytes >= 1e12 ? ["TB", 1e12] : bytes >= 1e9 ? ["GB", 1e9] : ["MB", 1e6];
  return `${number(Math.round(100 * bytes / each) / 100)} ${unit}`;
}

/** "28 Feb" for a day in UTC, whatever the reader's zone. @param {string} text as the API writes a day */
export const calendarDay = (text) => DAY.format(new Date(text));

/** Traffic, which is sold in decimal units. @param {number} bytes */
export const gigabytes = (bytes) => `${number(Math.round(bytes / 1e7) / 100)} GB`;

/** A size in the largest unit that keeps it whole, as the command line takes it. @param {number} bytes */
export function exactSize(bytes) {
  const power = SIZES.findLastIndex((_, index) => bytes % 1024 ** index === 0);
  return bytes ? `${bytes / 1024 ** power}${SIZES[power]}` : "0";
}

/** A duration in whole minutes, or else in seconds, as the command line takes it. @param {number} ms */
export const exactDuration = (ms) => ms % 60_000 ? `${ms / 1_000}s` : `${ms / 60_000}m`;

/** Bits a second as the command line takes them, such as "100Mbit". @param {number} bits */
export function exactRate(bits) {
  const power = bits % 1e9 === 0 ? 3 : bits % 1e6 === 0 ? 2 : 1;
  return bits ? `${bits / 1000 ** power}${"kMG"[power - 1]}bit` : "0";
}

/** "10 Mbit/s". @param {number} bits a second */
export const speed = (bits) => `${exactRate(bits).replace(/[\d.]+/, "$& ")}/s`;
