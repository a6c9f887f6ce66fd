// @ts-check
/** Which nodes a text means: requirements as every `--selector` takes them, and words to look for in names, addresses
 * and labels. `web-7` means the node, not a label of that name. */
import { flagWords, hasCondition } from "./fleet.js";
import { listedNames } from "./name_lists.js";

/** @typedef {import("./fleet.js").FleetNode} FleetNode */
/** `values` is null if only the key's presence counts. @typedef {{key: string, values: string[] | null, negated: boolean}} Requirement */

const KEY = "[A-Za-z0-9](?:[A-Za-z0-9._/-]*[A-Za-z0-9])?";
const VALUE = "[A-Za-z0-9._:/@+~-]*";
const ABSENT = new RegExp(`^!\\s*(${KEY})$`);
const COMPARED = new RegExp(`^(${KEY})\\s*(!=|==?)\\s*(${VALUE})$`);
const LISTED = new RegExp(`^(${KEY})\\s+(in|notin)\\s*\\(([^()]*)\\)$`);
const FIELDS = ["site", "state", "role"];
/** What the lists of nodes show, here and on the command line. */
export const NODE_COLUMNS = [
  ...FIELDS,
  ...["name", "node", "tenant", "owner", "instances", "bookings", "enabled", "unconfirmed", "standing", "daemon"],
  ...["gateway", "epoch", "seen", "host", "address", "system", "since", "hardware", "status", "customer", "IP address"],
];
/** These words are never read as names: `web-1 web-2 locked` means the locked ones of these two. */
const FLAG_WORDS = ["condition", "locked", "revoked", "quarantined"];

/** `names` is set if the words are a list of names, of which any may match. Only `isName` can recognise such a list.
 * @param {string} text @param {(name: string) => boolean} [isName]
 * @returns {{requirements: Requirement[], words: string[], names?: Set<string> | null}} */
export function parse(text, isName) {
  /** @type {Requirement[]} */ const requirements = [];
  /** @type {string[]} */ const words = [];
  /** @param {string} part @returns {boolean} whether it was a requirement */
  const addIfRequirement = (part) => {
    const found = requirement(part);
    if (found) requirements.push(found);
    return found !== null;
  };
  // Split at commas, except within `rack in (1,2)` or `web-[1,3-5]`.
  for (const part of text.split(/,(?![^(]*\))(?![\d,-]*\])/).map((entry) => entry.trim()).filter(Boolean)) {
    if (addIfRequirement(part)) continue;
    // In a search box, people also join terms by spaces.
    for (const word of part.split(/\s+/)) if (!addIfRequirement(word)) words.push(word.toLowerCase());
  }
  const names = isName && listedNames(words.filter((word) => !FLAG_WORDS.includes(word)), isName);
  return { requirements, words: words.filter((word) => !names || FLAG_WORDS.includes(word)), names };
}

/** @param {string} text @returns {Requirement | null} */
function requirement(text) {
  const absent = ABSENT.exec(text), compared = COMPARED.exec(text) ?? LISTED.exec(text);
  if (absent) return { key: absent[1], values: null, negated: true };
  if (!compared) return null;
  const [, key, operator, written] = compared;
  // A node's own values are stored in lower case. Labels keep their case.
  const values = (FIELDS.includes(key) ? written.toLowerCase() : written).split(",").map((value) => value.trim());
  return { key, values, negated: operator === "!=" || operator === "notin" };
}

/** @param {string} key @param {Map<string, {labels: Record<string, string>}>} items */
export const isLabel = (key, items) => [...items.values()].some(({ labels }) => Object.hasOwn(labels, key));

/** An error if a key is the name of a column that the search does not understand, or "". It would otherwise be read as
 * a label that nothing has, so that `power!=on` would find everything.
 * @param {Requirement[]} requirements
 * @param {{columns: string[], understood?: string[], labelled: Parameters<typeof isLabel>[1]}} list */
export function unsupportedKeyError(requirements, { columns, understood = FIELDS, labelled }) {
  // Of `MAC address=x`, the key is `address`.
  const names = columns.map((name) => name.toLowerCase()).flatMap((name) => [name, ...name.split(" ")]);
  const found = requirements.find(({ key }) =>
    !understood.includes(key) && names.includes(key.toLowerCase().replaceAll(/[-_]/g, " ")) && !isLabel(key, labelled)
  );
  return found ? `The box cannot select by “${found.key}”. Use ${understood.join(", ")} or a label.` : "";
}

/** @param {FleetNode} node @param {string} key @returns {string | undefined} */
export function fieldOrLabel(node, key) {
  if (FIELDS.includes(key)) return /** @type {any} */ (node)[key];
  return Object.hasOwn(node.labels, key) ? node.labels[key] : undefined;
}

/** @param {FleetNode} node @param {ReturnType<typeof parse>} wanted */
export function matchesSearch(node, { requirements, words, names }) {
  if (names && !names.has(node.id)) return false;
  return requirements.every((required) => meets(node, required)) && words.every((word) => hasWord(node, word));
}

/** @param {FleetNode} node @param {Requirement} requirement */
function meets(node, { key, values, negated }) {
  const value = fieldOrLabel(node, key);
  const hasValue = value !== undefined && (values === null || values.includes(value));
  return negated ? !hasValue : hasValue;
}

/** @param {FleetNode} node @param {string} word in lower case */
const hasWord = (node, word) =>
  node.id.includes(word) || node.site.includes(word) || node.address.startsWith(word) ||
  node.peer_address?.startsWith(word) || node.hostname?.toLowerCase().includes(word) ||
  flagWords(node).includes(word) ||
  (word === "condition" && hasCondition(node)) ||
  node.conditions?.some((type) => type.toLowerCase().startsWith(word)) ||
  Object.entries(node.labels).some(([key, value]) => key.toLowerCase() === word || value.toLowerCase().includes(word));
