// @ts-check
/** What operators do to nodes besides commands: terminals, labels, locks, revoking and forgetting. */
import { ask } from "./api.js";
import { field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { fleet } from "./fleet.js";
import { go, refusal } from "./frame.js";
import { duration_ms, entries, labels } from "./inputs.js";
import { listed, named } from "./words.js";

const AT_ONCE = 4;

/** A terminal has a tab of its own, so that it lives on while the operator looks elsewhere.
 * @param {import("./fleet.js").FleetNode} node @param {"Terminal" | "Logs"} name */
export function terminalLink({ id, state }, name) {
  const why = refusal({ needs: "operator", login: "user" }) || (state === "connected" ? "" : `${id} is not connected.`);
  const href = `/console/terminal?node=${id}${name === "Logs" ? "&logs" : ""}`;
  return why
    ? h("button", { disabled: true, title: why }, name)
    : h("a", { class: "button", href, target: "_blank" }, name);
}

/** @param {string[]} ids */
export function labelDialog(ids) {
  const values = { set: "", remove: "" };
  formDialog(`Label ${named(ids)}`, {
    button: "Save",
    content: () => [
      field("Set", values, "set", { placeholder: "rack=7, gpu=h100" }),
      field("Remove", values, "remove", { placeholder: "owner, ring" }),
    ],
    isReady: () => Boolean(values.set || values.remove),
    submit: () => each(ids, "PATCH", "/labels", { set: labels(values.set), remove: entries(values.remove) }),
  });
}

/** @param {string[]} ids */
export function lockDialog(ids) {
  const values = { reason: "", lasts: "" };
  formDialog(`Lock ${named(ids)}`, {
    button: "Lock",
    content: () => [
      h("p", null, "A locked node has no session and runs no commands. Nothing is revoked."),
      field("Reason", values, "reason", { maxlength: 1000 }),
      field("For how long", values, "lasts", { placeholder: "2h; empty: until it is unlocked" }),
    ],
    submit: () => each(ids, "POST", "/lock", { reason: values.reason, ttl_ms: duration_ms(values.lasts) }),
  });
}

/** @param {string[]} ids */
export const unlockDialog = (ids) =>
  formDialog(`Unlock ${named(ids)}`, {
    button: "Unlock",
    content: () => h("p", null, "Sessions can begin again within a minute."),
    submit: () => each(ids, "DELETE", "/lock"),
  });

/** @param {string} id */
export const revokeDialog = (id) =>
  finalDialog(
    "Revoke",
    id,
    "Its certificates and its open commands end. It comes back only with a new join token.",
    (reason) => each([id], "POST", "/revoke", { reason }),
  );

/** @param {string} id */
export const forgetDialog = (id) =>
  finalDialog(
    "Forget",
    id,
    "It is revoked and leaves the fleet, with its labels, inventory and spec.",
    async (reason) => {
      await each([id], "DELETE", `?${new URLSearchParams({ reason })}`);
      go("/console/");
    },
  );

/** An act that cannot be undone.
 * @param {string} button @param {string} id @param {string} effect @param {(reason: string) => Promise<void>} submit */
function finalDialog(button, id, effect, submit) {
  const values = { reason: "", typed: "" };
  formDialog(`${button} ${id}`, {
    button,
    content:
      () => [h("p", null, effect), field("Reason", values, "reason"), field(`Type ${id} to confirm`, values, "typed")],
    isReady: () => values.typed.trim().toLowerCase() === id,
    submit: () => submit(values.reason),
  });
}

/** Ask the same of many nodes, a few at a time. Throws one error that names those that failed.
 * @param {string[]} ids @param {string} method @param {string} path below the node's @param {any} [body] */
async function each(ids, method, path, body) {
  const left = ids.values();
  /** @type {string[]} */ const failed = [];
  let why = "";
  await Promise.all(Array.from({ length: AT_ONCE }, async () => {
    for (const id of left) {
      await ask(`/v1/nodes/${id}${path}`, { method, body }).catch((failure) => {
        // Without an answer, the remaining nodes are not tried.
        failed.push(id, ...(failure.status ? [] : left));
        why ||= failure.message;
      });
    }
  }));
  fleet.read();
  if (failed.length) throw new Error(ids.length === 1 ? why : `Not done for ${listed(failed)}: ${why}`);
}
