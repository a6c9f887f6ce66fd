// @ts-check
/** Requests to the API, the session that this browser keeps, and the cache of answers from which views are drawn. */
import { Freshness } from "./freshness.js";

/** The answer of `GET /v1/me`. `may_delete`: only its spending limit has suspended the customer.
 * @typedef {{name: string, role: string, login: string, labels: Record<string, string> | null, session_id: string | null, expires_at: string | null, node_link: string, self_service?: boolean, suspended?: boolean, terminated?: boolean, may_delete?: boolean, owner?: string, owner_title?: string, person?: string | null, display_name?: string, openstack?: boolean, public_url?: string, portal_token_days?: number}} Me */

export const CONSOLE = "/console/", PORTAL = "/portal/";
/** Which of the two this page belongs to. */
export const base = globalThis.location?.pathname.startsWith(PORTAL) ? PORTAL : CONSOLE;
/** Each has its own session, so that staff can look at a customer's portal and stay signed in. @param {string} app */
export const sessionKey = (app) => app === PORTAL ? "portal.session" : "better-compute.session";
export const SESSION_KEY = sessionKey(base);
const SERVICE = base === PORTAL ? "The service" : "The control plane";
const READ_TIMEOUT_MS = 10_000;
// A rollout over 20,000 nodes takes a while to begin.
const WRITE_TIMEOUT_MS = 60_000;
export const RETRY_MS = 2_000;
// The API has not begun a request that it answers with 429, so even a write can be repeated.
const BUSY_TRIES_MAX = 4;
// A path that is read at least this often counts as live, so the page's status may show the age of its answer.
const FOLLOWED_MS = 5_000;

/** Dispatches `change` when the page must be drawn again, `acted` when it has changed something through the API, and
 * `ended` when the session is no longer valid. */
export const pageEvents = new EventTarget();

export const session = {
  get token() {
    return localStorage.getItem(SESSION_KEY) ?? "";
  },
  set token(token) {
    if (token) localStorage.setItem(SESSION_KEY, token);
    else localStorage.removeItem(SESSION_KEY);
  },
};

/** The portal replaces `ofFailure`, to reword the API's errors for customers. */
export const phrasing = { ofFailure: (/** @type {string} */ detail) => detail };

/** The API's own refusal has a status. Without an answer it is 0. */
export class Failure extends Error {
  /** @param {string} message @param {number} status @param {string} [code] the exact cause, such as `name-taken` */
  constructor(message, status, code = "") {
    super(phrasing.ofFailure(message));
    /** As the API has written it. */
    this.detail = message;
    this.status = status;
    this.code = code;
  }

  /** Whether the API has considered the request and said no, so that asking again would not help. */
  get isRefusal() {
    return this.status >= 400 && this.status < 500 && ![408, 429].includes(this.status);
  }
}

/** Send one request, and return its JSON or throw a `Failure`. Views use `read` or a `Feed` instead, which track the
 * age of their data. `key` is an idempotency key. `onAge` gets the answer's `Age` header.
 * @param {string} path
 * @param {{method?: string, body?: any, token?: string, key?: string, onAge?: (age_ms: number) => void}} [options]
 * @returns {Promise<any>} */
export async function callApi(path, { method = "GET", body, token = session.token, key, onAge } = {}) {
  /** @type {Record<string, string>} */ const headers = { authorization: `Bearer ${token}` };
  if (body !== undefined) headers["content-type"] = "application/json";
  if (key) headers["idempotency-key"] = key;
  /** @type {Response} */ let answer;
  try {
    const signal = AbortSignal.timeout(method === "GET" ? READ_TIMEOUT_MS : WRITE_TIMEOUT_MS);
    for (let tries = 1;; tries++) {
      answer = await fetch(path, {
        method,
        headers,
        body: body === undefined ? undefined : JSON.stringify(body),
        signal,
      });
      const isBusy = answer.status === 429 && answer.headers.has("retry-after");
      if (!isBusy || tries === BUSY_TRIES_MAX) break;
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
    onAge?.(1_000 * Number(answer.headers.get("age")));
    if (answer.ok) return answer.status === 204 ? null : await answer.json();
  } catch {
    throw new Failure(`${SERVICE} did not answer. Try again.`, 0);
  }
  const problem = await answer.json().catch(() => ({}));
  if (answer.status === 401 && token === session.token) {
    session.token = "";
    pageEvents.dispatchEvent(new Event("ended"));
  }
  throw new Failure(problem.detail ?? `${SERVICE} answered with HTTP ${answer.status}.`, answer.status, problem.code);
}

/** The cached answer for one path. `asked_ms` is when it was last requested, and `used_ms` when a view last read it.
 * @typedef {{value: any, failure: Failure | null, asked_ms: number, used_ms: number, asking: boolean, freshness: Freshness}} Reading */
/** @type {Map<string, Reading>} */
const readings = new Map();
const UNUSED_MS = 60_000;
// Shorter than a quote is valid, so that prices stay on the page.
const IDLE_PAUSE_MAX_MS = 30_000;
let lastActivity_ms = Date.now();

/** The user is at the page. */
export function noteActivity() {
  lastActivity_ms = Date.now();
}

/** The least time between two requests for a path. Customers leave many tabs open, so the portal pauses for a tenth of
 * the time since the last input: a user who waits for a change waits at most a tenth longer. Staff watch the console
 * without touching it. */
const idlePause_ms = () => base === PORTAL ? Math.min((Date.now() - lastActivity_ms) / 10, IDLE_PAUSE_MAX_MS) : 0;

/** Return the last answer of a path, and ask again if it is older than `every_ms`. A view calls this whenever it is
 * drawn, which is at least once a second, so it needs no timers of its own.
 * @param {string} path @param {number} [every_ms] @returns {Reading} */
export function read(path, every_ms = 4_000) {
  const now = Date.now();
  let reading = readings.get(path);
  if (!reading) {
    for (const [other, { used_ms }] of readings) if (now - used_ms > UNUSED_MS) readings.delete(other);
    const freshness = new Freshness();
    reading = { value: undefined, failure: null, asked_ms: -Infinity, used_ms: now, asking: false, freshness };
    readings.set(path, reading);
  }
  reading.used_ms = now;
  reading.freshness.isFollowed = every_ms <= FOLLOWED_MS;
  reading.freshness.markUsed();
  const isDue = now - reading.asked_ms >= Math.max(reading.failure ? RETRY_MS : every_ms, idlePause_ms());
  if (isDue && !reading.asking && session.token && !document.hidden) refresh(path, reading);
  return reading;
}

/** @param {string} path @param {Reading} reading */
async function refresh(path, reading) {
  reading.asking = true;
  reading.asked_ms = Date.now();
  reading.freshness.asked();
  try {
    reading.value = await callApi(path);
    reading.failure = null;
    reading.freshness.answered();
  } catch (failure) {
    reading.failure = /** @type {Failure} */ (failure);
    // What is gone, or no longer within the token's scope, must not stay on the page.
    if ([403, 404].includes(reading.failure.status)) reading.value = undefined;
    // A refusal that leaves no old value on the page is an up-to-date answer. Otherwise the page is getting stale.
    if (reading.failure.isRefusal && reading.value === undefined) reading.freshness.answered();
    else reading.freshness.failed(reading.failure);
  }
  reading.asking = false;
  pageEvents.dispatchEvent(new Event("change"));
}

/** Read everything again at once, after the user has changed something. */
export function rereadAll() {
  noteActivity();
  for (const reading of readings.values()) reading.asked_ms = -Infinity;
  pageEvents.dispatchEvent(new Event("acted"));
  pageEvents.dispatchEvent(new Event("change"));
}
