// @ts-check
/** Lists of names, as people paste them: `web-1,web-2`, `web-1 web-2`, or `web-[1-2,07]` as the command line prints. */

const RANGES = /^([^[\]]*)\[(\d+(?:-\d+)?(?:,\d+(?:-\d+)?)*)\](.*)$/;
const NAMES_MAX = 200_000, WRITTEN_MAX = 50;

/** Lists that a word stands for, until the page is loaded again. @type {Map<string, string[]>} */
const storedLists = new Map();

/** A search text that finds exactly these names. Many would not fit into a URL, and a single one would also match
 * longer names, so those become a word such as `selection:1`. @param {string[]} names */
export function listText(names) {
  if (names.length > 1 && names.length <= WRITTEN_MAX) return names.join();
  const word = `selection:${storedLists.size + 1}`;
  storedLists.set(word, names);
  return word;
}

/** The names that a word stands for. Without a range, or with too many names, that is the word itself.
 * @param {string} word @returns {string[]} */
function expanded(word) {
  const [, before, ranges, after] = RANGES.exec(word) ?? [];
  if (!ranges) return storedLists.get(word) ?? [word];
  const ends = expanded(after), names = [];
  for (const [first, last = first] of ranges.split(",").map((range) => range.split("-"))) {
    const count = Number(last) - Number(first) + 1;
    if (!(count > 0 && names.length + count * ends.length <= NAMES_MAX)) return [word];
    for (let index = 0; index < count; index++) {
      const digits = String(Number(first) + index).padStart(first.length, "0");
      for (const end of ends) names.push(before + digits + end);
    }
  }
  return names;
}

/** The names that the words list, or null if they are to be searched for. They are a list if one has a range, or if
 * one is a known name and another is one too, or differs from it only in its numbers.
 * @param {string[]} words @param {(name: string) => boolean} isKnown */
export function listedNames(words, isKnown) {
  const stem = (/** @type {string} */ word) => word.replaceAll(/\d+/g, "0");
  const known = words.find(isKnown);
  const isList = words.some((word) => RANGES.test(word) || storedLists.has(word)) ||
    known !== undefined && words.some((word) => word !== known && (isKnown(word) || stem(word) === stem(known)));
  return isList ? new Set(words.flatMap(expanded)) : null;
}
