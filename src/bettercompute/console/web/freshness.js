// @ts-check
/** How old the data on the page are. Each source of data (`read`, a `Feed`, `fleet`) has a `Freshness`, and marks it
 * whenever a view uses the data. main.js greys the page if a marked one is late, so no view has to check. */

// A view asks at least every 5 s and is drawn every second, so it is grey within 15 s.
const LATE_MS = 7_000;

/** Those that the drawing in progress has used. @type {Set<Freshness>} */
const usedInDrawing = new Set();

export class Freshness {
  /** When the last answer was true. 0: there was none. */
  heard_ms = 0;
  /** Why the last request got no answer, or "". */
  problem = "";
  /** False for what is read rarely on purpose, as its age tells nothing. */
  isFollowed = true;
  /** When the first request was made that is still without an answer. 0: there is none. */
  #awaited_ms = 0;

  asked() {
    this.#awaited_ms ||= Date.now();
  }

  /** @param {number} [age_ms] how old the answer says it is */
  answered(age_ms = 0) {
    [this.heard_ms, this.#awaited_ms, this.problem] = [Date.now() - age_ms, 0, ""];
  }

  /** @param {Error} failure */
  failed(failure) {
    this.problem = failure.message;
  }

  /** The page depends on it in this drawing. */
  markUsed() {
    usedInDrawing.add(this);
  }

  get isLate() {
    return this.#awaited_ms > 0 && Date.now() - this.#awaited_ms >= LATE_MS;
  }

  /** Without any answer, how long one has been awaited. */
  get age_ms() {
    return Date.now() - (this.heard_ms || this.#awaited_ms || Date.now());
  }
}

/** Sum up what was shown since the last call. `isHeard`: the age is that of data, not of a wait for the first. */
export function takeFreshness() {
  const all = [...usedInDrawing].sort((a, b) => b.age_ms - a.age_ms), late = all.filter((source) => source.isLate);
  usedInDrawing.clear();
  const oldest = late.find((source) => source.heard_ms) ?? late[0] ?? all.find((source) => source.isFollowed);
  return {
    isLate: late.length > 0,
    isHeard: Boolean(oldest?.heard_ms),
    age_s: Math.round((oldest?.age_ms ?? 0) / 1_000),
    problem: late.find((source) => source.problem)?.problem ?? "",
  };
}
