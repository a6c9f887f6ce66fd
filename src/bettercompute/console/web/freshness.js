// @ts-check
/** How old the data on the page are. Whatever hands a view the API's answers has a `Freshness`, and shows it each time
 * that it does so. The frame greys the page if one of those is late, so a view has nothing to do, and nothing to forget. */

// A view asks at least every 5 s and is drawn every second, so it is grey within 15 s.
const LATE_MS = 7_000;

/** Those that the drawing in progress has used. @type {Set<Freshness>} */
const shown = new Set();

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
  show() {
    shown.add(this);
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
  const all = [...shown].sort((a, b) => b.age_ms - a.age_ms), late = all.filter((one) => one.isLate);
  shown.clear();
  const oldest = late.find((one) => one.heard_ms) ?? late[0] ?? all.find((one) => one.isFollowed);
  return {
    isLate: late.length > 0,
    isHeard: Boolean(oldest?.heard_ms),
    age_s: Math.round((oldest?.age_ms ?? 0) / 1_000),
    problem: late.find((one) => one.problem)?.problem ?? "",
  };
}
