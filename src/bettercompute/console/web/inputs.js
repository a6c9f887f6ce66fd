// @ts-check
/** Values from what people type. Each reader throws an error that says how to write it. */
import { parseWallClock, wallClock } from "./zone.js";

/** @type {Record<string, number>} */
const UNITS_MS = { s: 1_000, m: 60_000, min: 60_000, h: 3_600_000, d: 86_400_000, w: 604_800_000 };
const DURATION_PART = /(\d+(?:\.\d+)?)\s*(min|[smhdw])\s*/g;

/** `90s`, `1h30m` or `7d` in milliseconds; undefined for an empty text. @param {string} [text] */
export function parseDuration_ms(text = "") {
  const plain = text.trim().toLowerCase();
  if (!plain) return undefined;
  const unreadRest = plain.replace(DURATION_PART, "");
  if (unreadRest) throw new Error(`"${text}" is no duration: write it as 90s, 10m, 8h or 7d.`);
  return Math.round(
    [...plain.matchAll(DURATION_PART)].reduce((sum, [, count, unit]) => sum + Number(count) * UNITS_MS[unit], 0),
  );
}

/** `512MiB`, `2G` or `500GB` in bytes, as the command line reads them; undefined for an empty text. A bare number is
 * in `unit`. @param {string} [text] */
export function parseBytes(text = "", unit = "GiB") {
  const plain = text.trim().toLowerCase();
  if (!plain) return undefined;
  const withUnit = /\d$/.test(plain) ? plain + unit.toLowerCase() : plain;
  const [, count, letter, suffix] = /^(\d+(?:\.\d+)?)\s*([kmgt]?)(ib|i|b|)$/.exec(withUnit) ?? [];
  if (!count) throw new Error(`"${text}" is no size: write it as 512MiB or 20GiB.`);
  // GB is decimal. G, Gi and GiB are binary.
  const base = suffix === "b" ? 1_000 : 1_024, power = letter ? "kmgt".indexOf(letter) + 1 : 0;
  return Math.ceil(Number(count) * base ** power);
}

/** `100Mbit` or `1.5Gbit/s` in bits a second; undefined for an empty text. A bare number is in Mbit.
 * @param {string} [text] */
export function parseBitRate(text = "") {
  if (!text.trim()) return undefined;
  const [, count, letter = "m"] =
    /^(\d+(?:\.\d+)?)\s*(?:([kmg])(?:bit(?:\/s)?|bps)?)?$/.exec(text.trim().toLowerCase()) ?? [];
  if (!count) throw new Error(`"${text}" is no bandwidth: write it as 100Mbit or 1Gbit.`);
  return Math.round(Number(count) * 1_000 ** ("kmg".indexOf(letter) + 1));
}

/** `50%` or `200`; undefined for an empty text. @param {string} [text] */
export function parsePercent(text = "") {
  if (!/^(\d+\s*%?)?$/.test(text.trim())) throw new Error(`"${text}" is no whole percentage: write it as 50%.`);
  return text.trim() ? parseInt(text) : undefined;
}

/** A whole number; undefined for an empty text. @param {string} [text] */
export function parseInteger(text = "") {
  if (!/^\d*$/.test(text.trim())) throw new Error(`"${text}" is no whole number: write it as 4.`);
  return text.trim() ? Number(text) : undefined;
}

/** A number that may have a fraction; undefined for an empty field. @param {string} [text] */
export function parseRatio(text = "") {
  if (!/^(\d+(\.\d+)?)?$/.test(text.trim())) throw new Error(`"${text}" is no ratio: write it as 2 or 1.5.`);
  return text.trim() ? Number(text) : undefined;
}

/** The value of a `datetime-local` field in Unix ms; undefined for an empty one. @param {string} [text] */
export function parseDateTime(text = "") {
  if (!text) return undefined;
  if (!/^\d{4}-/.test(text) || Number.isNaN(parseWallClock(text))) {
    throw new Error(`"${text}" is no time: check its year.`);
  }
  return parseWallClock(text);
}

/** The reverse of `parseDateTime`, to the minute. @param {number} at */
export const dateTimeValue = (at) => wallClock(at).toISOString().slice(0, 16);

/** A text as the API takes bytes. @param {string} text */
export const base64 = (text) =>
  btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join(""));

/** Entries with commas or spaces between them. @param {string} [text] */
export const splitList = (text = "") => text.split(/[,\s]+/).filter(Boolean);

/** `rack=7, gpu=h100`. @param {string} [text] @returns {Record<string, string>} */
export const parseLabels = (text = "") =>
  Object.fromEntries(
    splitList(text.replaceAll(/\s*=\s*/g, "=")).map((entry) => {
      const pair = entry.split("=");
      if (pair.length !== 2) throw new Error(`"${entry}" is no label: write it as rack=7.`);
      return pair;
    }),
  );

/** @param {string} name what it is, for the error @param {string} [text] */
export function parseJson(name, text = "") {
  try {
    return JSON.parse(text.trim());
  } catch (error) {
    throw new Error(`${name} is not JSON: ${/** @type {Error} */ (error).message}.`);
  }
}
