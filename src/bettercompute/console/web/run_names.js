// @ts-check
/** The nodes of a run in a few words. */
import { counted } from "./words.js";

const FOLDED_MIN = 3, CHARACTERS_MAX = 48;
// The last number before the first dot, as the command line folds names.
const NUMBERED = /^([^.]*?)(\d{1,15})([^\d.]*(?:\..*)?)$/;

/** "node-[1-3]", or their number if that is too long or not all are known.
 * @param {string[]} names @param {number} total */
export function nodesInBrief(names, total, noun = "node") {
  const text = names.length === total ? folded(names) : "";
  return text && (total === 1 || text.length <= CHARACTERS_MAX) ? text : counted(total, noun);
}

/** @param {string[]} names */
function folded(names) {
  const groups = Map.groupBy(names.toSorted(), (name) => name.replace(NUMBERED, "$1#$3"));
  return [...groups].flatMap(([pattern, group]) => {
    if (group.length < FOLDED_MIN) return group;
    /** @type {string[][]} */ const ranges = [];
    for (const digits of group.map((name) => name.replace(NUMBERED, "$2")).sort((a, b) => Number(a) - Number(b))) {
      const range = ranges.at(-1), last = range?.at(-1) ?? "";
      if (range && digits === String(Number(last) + 1).padStart(last.length, "0")) range[1] = digits;
      else ranges.push([digits]);
    }
    return pattern.replace("#", `[${ranges.map((range) => range.join("-"))}]`);
  }).join(", ");
}
