// @ts-check
/** What keeps something from being deleted, each with the button that clears it away. */
import { closeButton, closeDialog, openDialog } from "../dialog.js";
import { h } from "../dom.js";
import { whenLoaded } from "../parts.js";
import { serverLink } from "./networking.js";

/** @typedef {{text: any, button?: any}} Obstacle */
/** The obstacles as a reading, since they come from lists that may not be read yet.
 * @typedef {{value: Obstacle[] | undefined, failure: Error | null}} Obstacles */

/** Call `find` with the values of all readings. Until they have come, return the first reading that is missing.
 * @param {{value: any, failure: Error | null}[]} readings @param {(...values: any[]) => Obstacle[]} find
 * @returns {Obstacles} */
export const findWhenLoaded = (readings, find) =>
  readings.find(({ value }) => value === undefined) ??
    { value: find(...readings.map(({ value }) => value)), failure: null };

/** @param {Record<string, any>} server @param {string} relation such as "uses it" @param {any} button
 * @returns {Obstacle} */
export const serverObstacle = (server, relation, button) =>
  server.state === "deleting"
    ? { text: ["Wait until ", serverLink(server, ""), " is deleted."] }
    : { text: ["The server ", serverLink(server, ""), ` ${relation}.`], button };

/** Open the dialog that deletes something, or else list what still uses it, until nothing does.
 * @param {string} name @param {() => Obstacles} obstacles @param {() => unknown} openDeletion */
export function deleteWhenUnused(name, obstacles, openDeletion) {
  if (obstacles().value?.length === 0) return openDeletion();
  /** @param {Obstacle[]} found */
  const view = (found) => [
    h("p", null, found.length ? "It is still in use. To delete it, first resolve this:" : "It is no longer in use."),
    found.length > 0 && h(
      "ul",
      { class: "obstacles", onclick: closeAtLink },
      found.map(({ text, button }) => h("li", null, h("span", null, text), button)),
    ),
  ];
  openDialog(`Delete ${name}`, () => {
    const reading = obstacles();
    const next = h("button", { type: "button", class: "main", onclick: openDeletion }, "Continue…");
    return [
      whenLoaded(reading, view),
      h("div", { class: "buttons" }, closeButton(), reading.value?.length === 0 && next),
    ];
  });
}

/** @param {any} event */
function closeAtLink({ target }) {
  if (target.closest("a")) closeDialog();
}
