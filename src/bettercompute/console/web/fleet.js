// @ts-check
/** The page's copy of all nodes. It is read whole once, and then its changes every 2 s while the tab is visible. */
import { callApi } from "./api.js";
import { Freshness } from "./freshness.js";

/** @typedef {{id: string, state: string, since_ms: number, site: string, role: string, address: string, flags: number, labels: Record<string, string>, hostname?: string, peer_address?: string, conditions?: string[]}} FleetNode */

export const EVERY_MS = 2_000;
export const LOCKED = 1, REVOKED = 2, QUARANTINED = 4;
export const OFFLINE_STATES = new Set(["disconnected", "unreachable"]);

/** @param {FleetNode} node */
export const flagWords = ({ flags }) =>
  flags ? ["locked", "revoked", "quarantined"].filter((_, bit) => flags & 1 << bit) : [];

/** @param {FleetNode} node */
export const flagged = (node) => flagWords(node).map((word) => `, ${word}`).join("");

/** Whether a node is online and has a condition. That of an offline node may be long over. @param {FleetNode} node */
export const hasCondition = (node) => Boolean(node.conditions?.length) && !OFFLINE_STATES.has(node.state);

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
  /** The last answer's version. With it, the API sends only what has changed since. */
  #tag = "";
  #isReading = false;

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
    if (document.hidden || this.#isReading) return;
    this.#isReading = true;
    this.freshness.asked();
    try {
      let age_ms = 0;
      const answer = await callApi(`/v1/fleet?since=${this.#tag}`, { onAge: (age) => age_ms = age });
      const details = new Map(Object.entries(answer.details ?? {}));
      if (answer.whole) this.nodes.clear();
      for (const id of answer.gone) this.nodes.delete(id);
      for (const [id, state, since_ms, site, role, address, flags, labelsIndex] of answer.nodes) {
        this.nodes.set(id, {
          id,
          state,
          since_ms,
          site,
          role,
          address,
          flags,
          labels: answer.labels[labelsIndex],
          ...details.get(id),
        });
      }
      if (answer.whole || answer.gone.length || answer.nodes.length) this.version++;
      [this.#tag, this.release] = [answer.tag, answer.release];
      [this.hasInstances, this.hasGpus] = [answer.has_instances, answer.has_gpus];
      this.freshness.answered(age_ms);
    } catch (failure) {
      this.freshness.failed(/** @type {Error} */ (failure));
    }
    this.#isReading = false;
    this.dispatchEvent(new Event("change"));
  }

  get isRead() {
    return this.freshness.heard_ms > 0;
  }
}();
