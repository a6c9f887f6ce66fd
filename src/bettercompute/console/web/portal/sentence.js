// @ts-check
/** The API's texts as the portal shows them. */
import { capitalized } from "../words.js";

/** The word, unless it is in quotes, a name or a part of one. Quotes match too, so that they are skipped. */
const INSTANCE =
  /(?<!\w)(?:'.*?'|".*?")|(?<![\w./-]|instance )(?:(a)n )?(?:instance|guest(?! agent))(s?)(?![\w/=-]|\.\w)/g;

/** The API writes clauses about instances, and the portal sentences about servers. @param {string} text */
export function sentence(text) {
  const worded = text.replace(
    INSTANCE,
    (all, article, plural) => plural === undefined ? all : `${article ? "a " : ""}server${plural}`,
  );
  return capitalized(worded) + (/[.?!]$/.test(text) ? "" : ".");
}
