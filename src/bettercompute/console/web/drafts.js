// @ts-check
/** What was typed and not sent is not dropped without a question. A form says so by the attribute `data-draft`. */

/** Each tells whether there is a draft that is out of sight. @type {Set<() => boolean>} */
export const keptDrafts = new Set();

/** Ask before the page is left, and before Esc closes a form. */
export function guardDrafts() {
  addEventListener("beforeunload", (event) => {
    if (document.querySelector("[data-draft]") || [...keptDrafts].some((has) => has())) event.preventDefault();
  });
  addEventListener("keydown", (event) => {
    if (event.key !== "Escape") return;
    const closing = document.querySelector("dialog") ?? /** @type {Element} */ (event.target).closest("aside");
    if (!closing?.querySelector("[data-draft]") || confirm("Discard what you have typed?")) return;
    event.preventDefault();
    event.stopPropagation();
  }, { capture: true });
}
