// @ts-check
/** The page's copies of all instances and hosts. Each is read whole once, and then its changes while a view shows
 * it. */
import { callApi, pageEvents } from "./api.js";
import { EVERY_MS, fleet } from "./fleet.js";
import { draw, frame } from "./frame.js";
import { Freshness } from "./freshness.js";
import { withQuery } from "./lists.js";

/** @typedef {{vcpus: number, memory_bytes: number, disk_bytes: number}} Sizes */
/** `disk_bytes` includes the volumes. The fields of its status are named as in the API's detail.
 * @typedef {Sizes & {id: string, name: string, title: string, owner: string, state: string, reason: string, node_id: string, addresses: string[], image: string, suspended: boolean, gpus?: number, blocks: {prefix: string}[], freeze_failed: boolean, pending_change: {state: string} | null}} Instance */
/** @typedef {{device_id: string, model: string, parent_id: string | null, not_clean: string, fault: string, fault_message: string, fault_since: string | null, usable: boolean, booking_id: string | null, instance_id: string | null}} Gpu */
/** @typedef {{node_id: string, enabled: boolean, draining: boolean, lost: boolean, check_failed: boolean, reason: string, away_since: string | null, rack: string, runtimes: string[], gpus: Gpu[], bookings: number, vcpu_factor: number, memory_factor: number, memory_unused_bytes: number | null, swap_bytes: number | null, disk_factor: number, disk_size_bytes: number, disk_free_bytes: number | null, instances: number, total: Sizes, free: Sizes}} Host */

/** The states that need somebody's attention. */
export const BROKEN = new Set(["failed", "lost"]);
// The pause after a slow read is capped, so that the page stays current during an incident.
const PAUSE_MS_MAX = 5_000;
// After a long pause, deleted rows may have left the database, and no change would name them.
const TAG_LASTS_MS = 3_600_000;

/** A list that is kept up to date by polling. Each answer has a `tag`. A request with that tag gets only the changes
 * since then, and one with an empty tag gets the whole list. @template Item */
export class Feed {
  /** @type {Map<string, Item>} */ items = new Map();
  /** Rises with each change, so that views know what they have counted already. */
  version = 0;
  /** @type {import("./api.js").Failure | null} */ failure = null;
  #read;
  #pausePerRead;
  #freshness = new Freshness();
  /** When to read next. */
  #due_ms = 0;
  #tag = "";
  #scope = "";
  #isReadWanted = false;
  #isReading = false;

  /** @param {(since: string) => Promise<{tag: string, whole: boolean, gone: string[], changed: [string, Item][]}>} read
   * @param {number} [pausePerRead] it pauses for this many times as long as reading took */
  constructor(read, pausePerRead = 0) {
    this.#read = read;
    this.#pausePerRead = pausePerRead;
    pageEvents.addEventListener("acted", () => this.readSoon());
  }

  /** Read at the next drawing. */
  readSoon() {
    this.#isReadWanted = true;
  }

  /** A view calls this whenever it is drawn. A hidden tab asks nothing. */
  watch() {
    this.#freshness.markUsed();
    const isDue = this.#isReadWanted || Date.now() >= this.#due_ms;
    if (isDue && !this.#isReading && !document.hidden) this.#refresh();
    return this;
  }

  async #refresh() {
    const began_ms = Date.now();
    this.#isReading = true;
    this.#isReadWanted = false;
    this.#due_ms = began_ms + EVERY_MS;
    this.#freshness.asked();
    // The changes do not say when a node enters or leaves the token's scope, so the list is then read whole.
    const scope = frame.me?.labels ? [...fleet.nodes.keys()].join() : "";
    if (scope !== this.#scope || began_ms - this.#freshness.heard_ms > TAG_LASTS_MS) this.#tag = "";
    try {
      const { tag, whole, gone, changed } = await this.#read(this.#tag);
      if (whole) this.items.clear();
      for (const [id, item] of changed) this.items.set(id, item);
      for (const id of gone) this.items.delete(id);
      if (whole || gone.length || changed.length) this.version++;
      this.#tag = tag;
      this.#scope = scope;
      this.failure = null;
      this.#freshness.answered();
      const pause_ms = Math.min(PAUSE_MS_MAX, this.#pausePerRead * (Date.now() - began_ms));
      this.#due_ms = Math.max(this.#due_ms, Date.now() + pause_ms);
    } catch (failure) {
      // The control plane may come back with a restored database, so the next read is of the whole list.
      this.#tag = "";
      this.failure = /** @type {import("./api.js").Failure} */ (failure);
      this.#freshness.failed(this.failure);
    }
    this.#isReading = false;
    draw();
  }

  get isRead() {
    return this.#freshness.heard_ms > 0;
  }
}

/** The states of the paid changes at the last reading, by instance. @type {Record<string, string>} */
let pendingChanges = {};

/** @param {string} id */
const pendingChangeOf = (id) => id in pendingChanges ? { state: pendingChanges[id] } : null;

/** @param {any} page of /v1/instance-table @returns {Instance[]} */
function rowsOf(page) {
  const freezeFailed = new Set(page.freeze_failed);
  return page.instances.map((/** @type {any[]} */ row) => {
    const [id, name, owner, state, reason, node_id, addresses, image, vcpus, memory_bytes, disk_bytes, suspended] = row;
    return {
      id,
      name,
      title: page.titles[id] ?? "",
      owner,
      state,
      reason,
      node_id,
      addresses,
      image,
      vcpus,
      memory_bytes,
      disk_bytes,
      suspended,
      gpus: page.gpus[id],
      blocks: (page.null_routed?.[id] ?? []).map((/** @type {string} */ prefix) => ({ prefix })),
      freeze_failed: freezeFailed.has(id),
      pending_change: pendingChangeOf(id),
    };
  });
}

/** The known instances whose paid change has begun, changed or ended. The API does not send their rows again for that.
 * @param {Record<string, string>} before @returns {Instance[]} */
const withUpdatedPaidChange = (before) =>
  Object.keys({ ...before, ...pendingChanges }).filter((id) => before[id] !== pendingChanges[id])
    .flatMap((id) => instances.items.get(id) ?? []).map((vm) => ({ ...vm, pending_change: pendingChangeOf(vm.id) }));

/** @type {Feed<Instance>} */
export const instances = new Feed(async (since) => {
  const pages = [await callApi(withQuery("/v1/instance-table", { since }))];
  while (pages.at(-1).next) {
    pages.push(await callApi(withQuery("/v1/instance-table", { since, after: pages.at(-1).next })));
  }
  const [{ tag, whole, pending_changes = {} }] = pages, before = pendingChanges;
  pendingChanges = pending_changes;
  const changed = [...whole ? [] : withUpdatedPaidChange(before), ...pages.flatMap(rowsOf)];
  return { tag, whole, gone: pages.flatMap((page) => page.gone), changed: changed.map((vm) => [vm.id, vm]) };
});

/** @type {Feed<Host>} */
export const hosts = new Feed(async (since) => {
  const { tag, whole, gone, items } = await callApi(withQuery("/v1/capacity", { since }));
  return { tag, whole, gone, changed: items.map((/** @type {Host} */ host) => [host.node_id, host]) };
});

/** Whether a node has instances, or takes them while it is enabled. One with GPUs and without a runtime is only for
 * bookings. @param {Host} host */
export const isHost = ({ lost, instances, runtimes, gpus }) =>
  instances > 0 || !lost && (runtimes.length > 0 || !gpus.length);

/** Why nothing new is placed on a host, or "" if it is enabled or no host. @param {Host | undefined} host */
export function closedState(host) {
  if (host?.lost) return "declared lost";
  if (!host || host.enabled) return "";
  if (!host.draining) return "disabled";
  return host.instances > 0 ? "draining" : "drained";
}

/** @param {string} node_id @returns {string | null} */
export const offlineSince = (node_id) => hosts.items.get(node_id)?.away_since ?? null;

let grouped = { version: -1, byHost: /** @type {Map<string, Instance[]>} */ (new Map()) };

/** @param {string} node_id */
export function instancesOn(node_id) {
  const { version, items } = instances;
  if (grouped.version !== version) grouped = { version, byHost: Map.groupBy(items.values(), (vm) => vm.node_id) };
  return grouped.byHost.get(node_id) ?? [];
}
