// @ts-check
/** A graph of values over time, with a scale, a grid, and the value under the pointer. */
import { h } from "./dom.js";
import { draw } from "./frame.js";
import { number } from "./words.js";

/** `when` names its time for people. @typedef {{from: number, until: number, value: number, when: () => string}} Point */
/** @typedef {{from: number, until: number, ticks: {at: number, text: string}[]}} TimeAxis */

const GRID_STEPS = 4;
// A value above zero is drawn at least this high, so that it differs from zero.
const LEAST_HEIGHT_PERCENT = 1.5;
/** @type {Record<string, number>} */
const ARROWS = { ArrowLeft: -1, ArrowRight: 1 };

/** The graph that is pointed at, by its title, and the index of the point in it, or -1 for none. */
let pointed = { title: "", index: -1 };

/** Writes 16000 as "16 kbit/s". @param {string} unit */
export const decimalFormat = (unit) => (/** @type {number} */ value) => {
  const power = Math.max(0, Math.min(4, Math.floor(Math.log10(value) / 3)));
  return `${number(Math.round(10 * value / 1000 ** power) / 10)} ${" kMGT"[power].trim()}${unit}`;
};

/** The round values of the grid's lines, from the top down to 0. @param {number} peak @param {number} lowestTop */
function gridValues(peak, lowestTop) {
  const rough = Math.max(peak, lowestTop) / GRID_STEPS, decade = 10 ** Math.floor(Math.log10(rough));
  const step = peak > lowestTop ? decade * ([1, 2, 2.5, 5].find((factor) => factor * decade >= rough) ?? 10) : rough;
  const steps = Math.ceil(Math.max(peak, lowestTop) / step);
  return Array.from({ length: steps + 1 }, (_, index) => (steps - index) * step);
}

/** `lowestTop`: the lowest top of the scale, so that an idle server looks idle. `bars`: in place of a line.
 * @param {string} title @param {Point[]} points the oldest first
 * @param {{summary: string, format: (value: number) => string, lowestTop: number, axis: TimeAxis, bars?: boolean}} options */
export function graph(title, points, { summary, format, lowestTop, axis, bars = false }) {
  const grid = gridValues(Math.max(...points.map(({ value }) => value)), lowestTop);
  const x = (/** @type {number} */ at) => 100 * Math.max(0, Math.min(1, (at - axis.from) / (axis.until - axis.from)));
  const y = (/** @type {number} */ value) => 100 - Math.max(100 * value / grid[0], value && LEAST_HEIGHT_PERCENT);
  const middle = (/** @type {Point} */ { from, until }) => (x(from) + x(until)) / 2;
  // These are the SVG paths of the fill and of its upper edge, in percent. The bottom is at y = 100.
  let area = "", line = "";
  points.forEach((point, index) => {
    const inset = bars ? .4 : 0, left = x(point.from) + inset, right = x(point.until) - inset, top = y(point.value);
    // A time without records is a gap, not a slope.
    const beginsShape = bars || points[index - 1]?.until !== point.from;
    const endsShape = bars || points[index + 1]?.from !== point.until;
    const segment = `${beginsShape ? `${left} ${top}` : ""}L${middle(point)} ${top}${endsShape ? `H${right}` : ""}`;
    line += (beginsShape ? "M" : "") + segment;
    area += (beginsShape ? `M${left} 100L` : "") + segment + (endsShape ? "V100Z" : "");
  });
  const pointedSample = pointed.title === title && points[pointed.index];
  /** @param {number} index */
  function pointAt(index) {
    if (pointed.title === title && pointed.index === index) return;
    pointed = { title, index };
    draw();
  }
  /** @param {any} event */
  function pointAtNearest({ clientX, currentTarget }) {
    const { left, width } = currentTarget.getBoundingClientRect();
    const distances = points.map((sample) => Math.abs(middle(sample) - 100 * (clientX - left) / width));
    pointAt(distances.indexOf(Math.min(...distances)));
  }
  const handlers = {
    onpointerdown: pointAtNearest,
    onpointermove: pointAtNearest,
    onpointerleave(/** @type {PointerEvent} */ { pointerType }) {
      // A finger covers the value until it is lifted, so the value stays after a touch.
      if (pointerType !== "touch") pointAt(-1);
    },
    onblur() {
      if (pointed.title === title) pointAt(-1);
    },
    onkeydown(/** @type {KeyboardEvent} */ { key }) {
      if (!(key in ARROWS)) return;
      const newest = points.length - 1;
      pointAt(Math.max(0, pointedSample ? Math.min(newest, pointed.index + ARROWS[key]) : newest));
    },
  };
  return h(
    "figure",
    { class: bars ? "graph bars" : "graph" },
    h("figcaption", { class: "apart" }, h("b", null, title), h("span", { class: "quiet" }, summary)),
    h(
      "div",
      { class: "plot", role: "img", tabindex: 0, "aria-label": `${title}: ${summary}`, ...handlers },
      grid.map((value) => h("div", { class: "level", style: { top: `${y(value)}%` } }, h("span", null, format(value)))),
      axis.ticks.map(({ at, text }) =>
        h("div", { class: "tick", style: { left: `${x(at)}%` } }, h("span", null, text))
      ),
      h(
        "svg",
        { viewBox: "0 0 100 100", preserveAspectRatio: "none" },
        h("path", { class: "area", d: area }),
        !bars && h("path", { class: "curve", d: line }),
      ),
      pointedSample &&
        h("div", { class: "spot", style: { left: `${middle(pointedSample)}%`, top: `${y(pointedSample.value)}%` } }),
    ),
    h(
      "div",
      { class: "readout", "aria-live": "polite" },
      pointedSample && h(
        "p",
        { style: { left: `${middle(pointedSample)}%`, translate: `-${middle(pointedSample)}%` } },
        h("b", null, format(pointedSample.value)),
        ` ${pointedSample.when()}`,
      ),
    ),
  );
}
