// @ts-check
/** What operators do to nodes besides commands: terminals, labels, locks, revoking and forgetting. */
import { callApi } from "./api.js";
import { field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { fleet } from "./fleet.js";
import { navigate, whyForbidden } from "./frame.js";
import { parseDuration_ms, parseLabels, splitList } from "./inputs.js";
import { quiet } from "./lists.js";
import { countField, isCountConfirmed, UNCONFIRMED_NODES_MAX } from "./run_dialog.js";
import { nodeOptions, shellLine } from "./run_request.js";
import { durationText, listed, nameOrNodeCount } from "./words.js";

/** A terminal has a tab of its own, so that it lives on while the operator looks elsewhere.
 * @param {import("./fleet.js").FleetNode} node @param {"Terminal" | "Logs"} name */
export function terminalLink({ id, state }, name) {
  const why = whyForbidden({ needs: "operator", login: "user" }) ||
    (state === "connected" ? "" : `${id} is not connected.`);
  const href = `/console/terminal?node=${id}${name === "Logs" ? "&logs" : ""}`;
  return why
    ? h("button", { disabled: true, title: why }, name)
    : h("a", { class: "button", href, target: "_blank" }, name);
}

/** @param {string[]} ids */
export function labelDialog(ids) {
  const values = { set: "", remove: "" },
    changes = () => ({ set: parseLabels(values.set), remove: splitList(values.remove) });
  bulkDialog("Label", ids, {
    button: "Save",
    content: () => [
      field("Set", values, "set", { placeholder: "rack=7, gpu=h100" }),
      field("Remove", values, "remove", { placeholder: "owner, ring" }),
    ],
    isReady: () => Boolean(values.set || values.remove),
    body: changes,
    words: () => [
      ...Object.entries(changes().set).map((pair) => pair.join("=")),
      ...changes().remove.map((key) => `${key}-`),
    ],
  });
}

/** @param {string[]} ids */
export function lockDialog(ids) {
  const values = { reason: "", lasts: "" };
  bulkDialog("Lock", ids, {
    content: () => [
      h("p", null, "A locked node is disconnected and runs no commands. Its VMs keep running, but cannot be managed."),
      ids.length > 1 && quiet("Longer existing locks are kept."),
      field("Reason", values, "reason", { maxlength: 1000 }),
      field("For how long", values, "lasts", { placeholder: "2h; empty: until it is unlocked" }),
    ],
    body: () => ({ reason: values.reason, ttl_ms: parseDuration_ms(values.lasts) }),
    words() {
      const ttl_ms = parseDuration_ms(values.lasts);
      return [...(values.reason ? ["--why", values.reason] : []), ...(ttl_ms ? ["--ttl", durationText(ttl_ms)] : [])];
    },
  });
}

/** @param {string[]} ids */
export const unlockDialog = (ids) =>
  bulkDialog("Unlock", ids, { content: () => h("p", null, "An unlocked node reconnects within a minute.") });

/** An act on any number of nodes. It is one request, which changes all of them or none.
 * `words`: what the command line needs besides the nodes.
 * @param {string} verb @param {string[]} ids
 * @param {{button?: string, content: () => any, isReady?: () => boolean, body?: () => object, words?: () => string[]}} form */
function bulkDialog(verb, ids, { button = verb, content, isReady = () => true, body = () => ({}), words = () => [] }) {
  const typed = { count: "" }, needsCount = ids.length > UNCONFIRMED_NODES_MAX, name = verb.toLowerCase();
  formDialog(`${verb} ${nameOrNodeCount(ids)}`, {
    button,
    content: () => [ids.length > 1 && quiet(listed(ids)), content(), needsCount && countField(ids, typed)],
    isReady: () => isReady() && (!needsCount || isCountConfirmed(ids, typed)),
    command: () => shellLine(["better-compute", "nodes", name, ...words(), ...nodeOptions(ids)]),
    // As on the command line, only a lock of one node can shorten its lock.
    submit: (key) =>
      name === "lock" && ids.length === 1
        ? changeAndRefresh(`/v1/nodes/${ids[0]}/lock`, { method: "POST", body: body() })
        : changeAndRefresh(`/v1/nodes/${name}`, { method: "POST", body: { ...body(), nodes: ids }, key }),
  });
}

/** @param {string} id */
export const revokeDialog = (id) =>
  irreversibleDialog(
    "Revoke",
    id,
    "Its certificates are revoked, and its open commands are cancelled. It needs a new join token to return.",
    (reason) => changeAndRefresh(`/v1/nodes/${id}/revoke`, { method: "POST", body: { reason } }),
  );

/** @param {string} id */
export const forgetDialog = (id) =>
  irreversibleDialog(
    "Forget",
    id,
    "The node is revoked and removed from the fleet, with its labels, inventory and spec.",
    async (reason) => {
      await changeAndRefresh(`/v1/nodes/${id}?${new URLSearchParams({ reason })}`, { method: "DELETE" });
      navigate("/console/nodes");
    },
  );

/** An act that cannot be undone.
 * @param {string} button @param {string} id @param {string} effect @param {(reason: string) => Promise<void>} submit */
function irreversibleDialog(button, id, effect, submit) {
  const values = { reason: "", typed: "" };
  formDialog(`${button} ${id}`, {
    button,
    content:
      () => [h("p", null, effect), field("Reason", values, "reason"), field(`Type ${id} to confirm`, values, "typed")],
    isReady: () => values.typed.trim().toLowerCase() === id,
    destroys: () => true,
    submit: () => submit(values.reason),
  });
}

/** @param {string} path @param {Parameters<typeof callApi>[1]} request */
async function changeAndRefresh(path, request) {
  await callApi(path, request);
  fleet.read();
}
