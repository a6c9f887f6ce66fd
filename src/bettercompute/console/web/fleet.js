// @ts-check
/** The fleet as this page holds it: read whole once, then its changes, every 2 s while somebody looks. */
import { ask } from "./api.js";
import { Freshness } from "./freshness.js";

/** @typedef {{id: string, state: string, since_ms: number, site: string, role: string, address: string, flags: number, labels: Record<string, string>, hostname?: string, peer_address?: string, conditions?: string[]}} FleetNode */

export const EVERY_MS = 2_000;
export const LOCKED = 1, REVOKED = 2, QUARANTINED = 4;
export const AWAY = new Set(["disconnected", "unreachable"]);

/** @param {FleetNode} node */
export const flagWords = ({ flags }) =>
  flags ? ["locked", "revoked", "quarantined"].filter((_, bit) => flags & 1 << bit) : [];

/** @param {FleetNode} node */
export const flagged = (node) => flagWords(node).map((word) => `, ${word}`).join("");

/** Whether a node is there and has a condition. That of a node that is away may be long over. @param {FleetNode} node */
export const isAiling = (node) => Boolean(node.conditions?.length) && !AWAY.has(node.state);

export const fleet = new class extends EventTarget {
  /** @type {Map<string, FleetNode>} */
  nodes = new Map();
  /** Rises with each change, so that views know what they have counted already. */
  version = 0;
  release = "";
  /** Whether a host is enabled for instances, or an instance exists. */
  hasInstances = false;
  /** Whether a node with GPUs is enabled, or a booking exists. */
  hasGpus = false;
  freshness = new Freshness();
  #tag = "";
  #reading = false;

  /** Read now, then again and again while somebody is signed in. A hidden tab asks nothing.
   * @param {() => boolean} isSignedIn */
  async follow(isSignedIn) {
    document.addEventListener("visibilitychange", () => {
      if (isSignedIn()) this.read();
    });
    for (;;) {
      if (isSignedIn()) await this.read();
      await new Promise((resolve) => setTimeout(resolve, EVERY_MS));
    }
  }

  async read() {
    if (document.hidden || this.#reading) return;
    this.#reading = true;
    this.freshness.asked();
    try {
      let age_ms = 0;
      const told = await ask(`/v1/fleet?since=${this.#tag}`, { onAge: (age) => age_ms = age });
      const details = new Map(Object.entries(told.details ?? {}));
      if (told.whole) this.nodes.clear();
      for (const id of told.gone) this.nodes.delete(id);
      for (const [id, state, since_ms, site, role, address, flags, place] of told.nodes) {
        this.nodes.set(id, {
          id,
          state,
          since_ms,
          site,
          role,
          address,
          flags,
          labels: told.labels[place],
          ...details.get(id),
        });
      }
      if (told.whole || told.gone.length || told.nodes.length) this.version++;
      [this.#tag, this.release] = [told.tag, told.release];
      [this.hasInstances, this.hasGpus] = [told.has_instances, told.has_gpus];
      this.freshness.answered(age_ms);
    } catch (failure) {
      this.freshness.failed(/** @type {Error} */ (failure));
    }
    this.#reading = false;
    this.dispatchEvent(new Event("change"));
  }

  get isRead() {
    return this.freshness.heard_ms > 0;
  }
}();
