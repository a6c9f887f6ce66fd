// @ts-check
/** Ask before unsent input is discarded. A form that has some carries the attribute `data-draft`. */

/** A view that keeps drafts while it is not shown adds a test for them here. @type {Set<() => boolean>} */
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
