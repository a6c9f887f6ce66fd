// @ts-check
/** The arithmetic of the calendar: its period, its axis, and how many GPUs are free when. Times are Unix ms. */
import { fromWallClock, offset_ms, wallClock } from "./zone.js";

/** @typedef {{span: string, from: number, until: number}} Period */
/** `lanes`: the ids of the GPUs that are shown. `closed`: those that take no booking from now on.
 * @typedef {{lanes: string[], closed: Set<string>, holds: {from: number, until: number, device_ids: string[]}[]}} Lanes */

export const MINUTE_MS = 60_000, HOUR_MS = 3_600_000, DAY_MS = 86_400_000;
/** `step_ms`: what a drag snaps to. @type {Record<string, {days: number, step_ms: number}>} */
export const SPANS = {
  day: { days: 1, step_ms: 15 * MINUTE_MS },
  week: { days: 7, step_ms: HOUR_MS },
  month: { days: 30, step_ms: 6 * HOUR_MS },
};

/** The same time of another day, also across a change of the clocks. @param {number} at @param {number} days */
export const daysAfter = (at, days) => fromWallClock(+wallClock(at) + days * DAY_MS);

/** @param {number} at */
export const midnight = (at) => fromWallClock(wallClock(at).setUTCHours(0, 0, 0, 0));

/** The period that shows a moment. A day begins two full hours before it, and a longer span at its midnight.
 * @param {string} span @param {number} at */
export const periodAround = (span, at) =>
  periodFrom(span, span === "day" ? at - +wallClock(at) % HOUR_MS - 2 * HOUR_MS : midnight(at));

/** @param {string} span @param {number} from @returns {Period} */
export const periodFrom = (span, from) => ({ span, from, until: daysAfter(from, SPANS[span].days) });

/** The nearest step of the local clock. @param {number} at @param {number} step_ms */
export function snapped(at, step_ms) {
  return Math.round(+wallClock(at) / step_ms) * step_ms - offset_ms(at);
}

/** Where the axis has a line: at each midnight, or in a day at every second hour. @param {Period} period */
export function ticksOf({ span, from, until }) {
  const ticks = [];
  for (let at = midnight(from); at < until; at = span === "day" ? at + HOUR_MS : midnight(daysAfter(at, 1))) {
    if (at >= from && (span !== "day" || wallClock(at).getUTCHours() % 2 === 0)) ticks.push(at);
  }
  return ticks;
}

/** The neighbouring lanes among some GPUs, as [first, count]. @param {string[]} lanes @param {string[]} device_ids */
export function laneRunsOf(lanes, device_ids) {
  /** @type {[number, number][]} */ const runs = [];
  lanes.forEach((id, lane) => {
    if (!device_ids.includes(id)) return;
    const last = runs.at(-1);
    if (last && last[0] + last[1] === lane) last[1]++;
    else runs.push([lane, 1]);
  });
  return runs;
}

/** How many GPUs of a node are free from each moment on, as [moment, count]. A GPU can have two holders for a while:
 * one that is past its end, and one that waits. @param {Lanes} node @param {number} now */
export function freeSteps({ lanes, closed, holds }, now) {
  const holders = new Map(lanes.map((id) => [id, 0]));
  const closedAsHold = { from: now, until: Infinity, device_ids: [...closed] };
  const changes = [...holds, closedAsHold]
    .flatMap(({ from, until, device_ids }) => [{ at: from, by: 1, device_ids }, { at: until, by: -1, device_ids }])
    .filter(({ at }) => at < Infinity).sort((a, b) => a.at - b.at);
  /** @type {[number, number][]} */ const steps = [[-Infinity, lanes.length]];
  let free = lanes.length;
  changes.forEach(({ at, by, device_ids }, index) => {
    for (const id of device_ids) {
      const before = holders.get(id);
      if (before === undefined) continue;
      holders.set(id, before + by);
      const wasFree = before === 0, isFree = before + by === 0;
      free += Number(isFree) - Number(wasFree);
    }
    const isLastAtMoment = changes[index + 1]?.at !== at;
    if (isLastAtMoment && steps.at(-1)?.[1] !== free) steps.push([at, free]);
  });
  return steps;
}

/** The least number of GPUs that are free on all nodes together, in each of `count` equal parts of a time.
 * @param {[number, number][][]} stepsOfNodes @param {{from: number, until: number}} time @param {number} count */
export function leastFree(stepsOfNodes, { from, until }, count) {
  /** By how much the sum changes at each moment. Earlier steps count at `from`. @type {Map<number, number>} */
  const changes = new Map([[from, 0]]);
  for (const steps of stepsOfNodes) {
    steps.forEach(([at, free], index) => {
      const moment = Math.max(at, from), by = free - (steps[index - 1]?.[1] ?? 0);
      if (at < until) changes.set(moment, (changes.get(moment) ?? 0) + by);
    });
  }
  const moments = [...changes.keys()].sort((a, b) => a - b), least = Array(count).fill(Infinity);
  const partAt = (/** @type {number} */ at) => count * (at - from) / (until - from);
  let free = 0;
  moments.forEach((at, index) => {
    free += changes.get(at) ?? 0;
    // This sum lasts until the next moment, and counts in each part that it touches.
    const end = Math.ceil(partAt(moments[index + 1] ?? until));
    for (let part = Math.floor(partAt(at)); part < end; part++) least[part] = Math.min(least[part], free);
  });
  return least;
}

/** The first moment, not before `from`, from which a node has `count` GPUs free for an hour; or Infinity.
 * @param {[number, number][]} steps @param {number} count @param {number} from */
export function firstFree(steps, count, from) {
  let freeSince = Infinity;
  for (const [at, free] of steps) {
    if (at - freeSince >= HOUR_MS) break;
    freeSince = free < count ? Infinity : Math.min(freeSince, Math.max(at, from));
  }
  return freeSince;
}
