// @ts-check
/** The API's texts as the portal shows them. */
import { capitalized } from "../words.js";

/** Matches "instance" or "guest" with its article and its plural s, unless it is a name or part of one.
 * A quoted text matches too, without those groups, so that nothing within it is replaced. */
const INSTANCE =
  /(?<!\w)(?:'.*?'|".*?")|(?<![\w./-]|instance )(?:(a)n )?(?:instance|guest(?! agent))(s?)(?![\w/=-]|\.\w)/g;

/** Turn a text of the API into a sentence for customers: "an instance is locked" becomes "A server is locked."
 * @param {string} text */
export function sentence(text) {
  const worded = text.replace(
    INSTANCE,
    (all, article, plural) => plural === undefined ? all : `${article ? "a " : ""}server${plural}`,
  );
  return capitalized(worded) + (/[.?!]$/.test(text) ? "" : ".");
}
