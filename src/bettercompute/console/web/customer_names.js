// @ts-check
/** Customers as people know them: by their titles. Only those that a view shows are read, many in one request. */
import { ask, news } from "./api.js";
import { h } from "./dom.js";
import { draw, refusal } from "./frame.js";
import { query } from "./lists.js";

const LASTS_MS = 300_000, RETRY_MS = 10_000, NAMES_MAX = 50;

/** `title` is null for an owner without an account. @type {Map<string, {title: string | null, due_ms: number}>} */
const known = new Map();
/** @type {Set<string>} */
const wanted = new Set();
let isReading = false;

news.addEventListener("acted", () => known.forEach((entry) => entry.due_ms = 0));

async function readWanted() {
  // The view that asked first names the others in the same drawing.
  await Promise.resolve();
  const names = [...wanted].slice(-NAMES_MAX);
  wanted.clear();
  isReading = true;
  const page = await ask(`/v1/customers?${new URLSearchParams(names.map((name) => ["name", name]))}`).catch(() => null);
  for (const name of names) {
    const account = page?.items.find((/** @type {{name: string}} */ customer) => customer.name === name);
    const title = (page ? account : known.get(name))?.title ?? null;
    known.set(name, { title, due_ms: Date.now() + (page ? LASTS_MS : RETRY_MS) });
  }
  isReading = false;
  draw();
}

/** Null until it is read, and for an owner without an account. @param {string} owner */
function titleOf(owner) {
  if (!owner || refusal({ whole: true })) return null;
  const entry = known.get(owner);
  if (Date.now() >= (entry?.due_ms ?? 0) && !isReading) {
    if (!wanted.size) readWanted();
    wanted.add(owner);
  }
  return entry?.title ?? null;
}

/** The company or person, or else the account's name. @param {string} owner */
export const customerName = (owner) => titleOf(owner) || owner;

/** @param {string} owner */
export const customerAddress = (owner) => query("/console/customers", { name: owner });

/** An owner without an account has no page, so its link leads to its instances. @param {string} owner */
export function customerLink(owner) {
  const title = titleOf(owner);
  const href = title === null ? query("/console/instances", { find: `owner=${owner}` }) : customerAddress(owner);
  return owner && h("a", { class: "customer", href, title: title ? `${title} (${owner})` : null }, title || owner);
}
