// @ts-check
/** Customers as people know them: by their titles. Only those that a view shows are read, many in one request. */
import { callApi, pageEvents } from "./api.js";
import { h } from "./dom.js";
import { draw, whyForbidden } from "./frame.js";
import { withQuery } from "./lists.js";

const CACHE_MS = 300_000, RETRY_MS = 10_000, NAMES_MAX = 50;

/** `title` is null for an owner without an account. @type {Map<string, {title: string | null, due_ms: number}>} */
const titles = new Map();
/** @type {Set<string>} */
const namesToRead = new Set();
let isReading = false;

pageEvents.addEventListener("acted", () => titles.forEach((entry) => entry.due_ms = 0));

async function readTitles() {
  // Let the drawing finish, so that one request has all the names that it needs.
  await Promise.resolve();
  const names = [...namesToRead].slice(-NAMES_MAX);
  namesToRead.clear();
  isReading = true;
  const page = await callApi(`/v1/customers?${new URLSearchParams(names.map((name) => ["name", name]))}`).catch(() =>
    null
  );
  for (const name of names) {
    const account = page?.items.find((/** @type {{name: string}} */ customer) => customer.name === name);
    // After a failed request, the last known title stays.
    const title = (page ? account : titles.get(name))?.title ?? null;
    titles.set(name, { title, due_ms: Date.now() + (page ? CACHE_MS : RETRY_MS) });
  }
  isReading = false;
  draw();
}

/** Null until it is read, and for an owner without an account. @param {string} owner */
function titleOf(owner) {
  if (!owner || whyForbidden({ unscoped: true })) return null;
  const entry = titles.get(owner);
  if (Date.now() >= (entry?.due_ms ?? 0) && !isReading) {
    if (!namesToRead.size) readTitles();
    namesToRead.add(owner);
  }
  return entry?.title ?? null;
}

/** The company or person, or else the account's name. @param {string} owner */
export const customerName = (owner) => titleOf(owner) || owner;

/** @param {string} owner */
export const customerUrl = (owner) => withQuery("/console/customers", { name: owner });

/** An owner without an account has no page, so its link leads to its instances. @param {string} owner */
export function customerLink(owner) {
  const title = titleOf(owner);
  const href = title === null ? withQuery("/console/instances", { find: `owner=${owner}` }) : customerUrl(owner);
  return owner && h("a", { class: "customer", href, title: title ? `${title} (${owner})` : null }, title || owner);
}
