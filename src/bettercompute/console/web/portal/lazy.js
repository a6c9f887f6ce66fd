// @ts-check
/** Views that are downloaded when they are first shown, so that the first visit stays small. */
import { h } from "../dom.js";
import { draw } from "../frame.js";
import { notice, whenLoaded } from "../parts.js";

/** `load` imports a view. Return a view that waits for it.
 * @template {any[]} Parts @param {() => Promise<(...parts: Parts) => any>} load @returns {(...parts: Parts) => any} */
export function lazy(load) {
  /** @type {((...parts: Parts) => any) | undefined} */ let value;
  /** @type {Promise<unknown> | undefined} */ let loading;
  let hasFailed = false;
  return (...parts) => {
    loading ??= load().then((view) => value = view, (error) => {
      hasFailed = true;
      console.error(error);
    }).then(draw);
    return hasFailed ? failure() : whenLoaded({ value, failure: null }, (view) => view(...parts));
  };
}

/** Only a reload helps: browsers remember a failed import, and after an upgrade the scripts have another URL. */
const failure = () =>
  notice(
    "bad",
    h("p", { role: "alert" }, "This page could not be loaded."),
    h("button", { type: "button", onclick: () => location.reload() }, "Reload"),
  );
