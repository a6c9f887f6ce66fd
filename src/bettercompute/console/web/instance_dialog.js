// @ts-check
/** What all actions on an instance share, in the console and the portal: when they are possible, and their dialog. */
import { callApi } from "./api.js";
import { checkbox, field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { withQuery } from "./lists.js";
import { exactDuration, listed } from "./words.js";

/** An instance as `GET /v1/instances/ID` answers it. @typedef {Record<string, any>} Detail */

export const OPERATOR = { needs: "operator" };
/** The right of the provider's operators, and of customers with self-service. */
export const SELF_SERVICE = { needs: "operator", selfService: true };
/** The right to delete, which a customer keeps while only its spending limit suspends it. */
export const RIGHT_TO_DELETE = { ...SELF_SERVICE, evenAtLimit: true };

/** The words of the shared modules. These are for customers, and instance_wording.js overwrites them for the staff.
 * `textToConfirm` must be typed in a dialog. `notInstalled` gets the arguments of the command that does the same.
 * `unprotect` is the button that removes a protection. `command` is for "Copy as command".
 * @type {{noun: string, nameOf: (instance: Detail) => string, textToConfirm: (instance: Detail) => string, offline: string, protection: string, unprotect?: (instance: Detail) => any, noIso: string, notInstalled: (thing: string, command: string) => string, command?: (verb: string, instance: Detail, body: any, why: string) => string}} */
export const wording = {
  noun: "server",
  nameOf: ({ title, name }) => title || name,
  textToConfirm: ({ title, name }) => title || name,
  offline: "This server cannot be reached at the moment. The change takes effect when it is back.",
  protection: "We have protected this server. Contact support to remove the protection.",
  noIso: "No ISO files are available.",
  notInstalled: (thing) => `The ${thing} is not available in the browser.`,
};

/** @param {Detail} instance */
export const isGone = ({ state }) => state === "deleting" || state === "deleted";

/** Whether a backup or a migration runs. @param {Detail} instance */
export const hasOpenWorkflow = ({ workflow }) => Boolean(workflow) && !workflow.ended_at;

/** @param {Detail} instance */
export const canRebuild = (instance) =>
  !isGone(instance) && !hasOpenWorkflow(instance) && !instance.suspended &&
  !["lost", "importing"].includes(instance.state);

/** @param {Detail} instance */
export const isMigrating = (instance) => hasOpenWorkflow(instance) && instance.workflow.type === "move";

/** @param {Detail} instance */
export const canBoot = (instance) =>
  !isGone(instance) && !isMigrating(instance) && !instance.suspended && !["lost", "importing"].includes(instance.state);

/** A guest that has failed for a full disk counts as on: it is only paused, and resumes by itself.
 * @param {Detail} instance */
export const isOn = ({ state, reason }) =>
  state === "running" || state === "failed" && ["disk-full", "disk-full-pending"].includes(reason);

/** @param {Detail} instance */
export const instancePath = ({ instance_id }) => `/v1/instances/${instance_id}`;

/** Without these labels, Terraform may replace the instance. @param {string} key */
export const isOpenStackLabel = (key) => key.startsWith("openstack/");

/** The labels that people have given, as pairs. @param {Detail} instance */
export const userLabels = (instance) => Object.entries(instance.labels).filter(([key]) => !isOpenStackLabel(key));

/** A dialog that sends one request about an instance. `destroys`: whether the name must be typed to confirm.
 * `needsHost`: whether the change waits while the host is offline. `why`: the reason for the audit log.
 * `send` makes the request, and `done` gets its answer.
 * `route`: `set` sends PATCH and `delete` sends DELETE. Any other, such as `stop`, is a POST to that sub-path.
 * @param {Detail} instance @param {string | (() => string)} route
 * @param {{button: string | (() => string), title?: string, content: () => any, body?: () => any, why?: () => string, isReady?: () => boolean, destroys?: () => boolean, needsHost?: boolean, send?: typeof callApi, done?: (answer: any) => void}} form */
export function actionDialog(
  instance,
  route,
  {
    button,
    title,
    content,
    body,
    why = () => "",
    isReady = () => true,
    destroys = () => false,
    needsHost = true,
    send = callApi,
    done,
  },
) {
  const name = wording.nameOf(instance), { command } = wording, values = { typed: "" };
  const verb = typeof route === "string" ? () => route : route;
  formDialog(title ?? `${button} ${name}`, {
    button,
    content: () => [
      content(),
      needsHost && instance.host_away_since && h("p", null, h("b", null, wording.offline)),
      destroys() && confirmField(instance, values),
    ],
    isReady: () => isReady() && (!destroys() || isConfirmed(instance, values)),
    destroys,
    command: command && (() => command(verb(), instance, body?.(), why())),
    submit: async (key) => {
      const method = { set: "PATCH", delete: "DELETE" }[verb()] ?? "POST";
      const path = instancePath(instance) + (method === "POST" ? `/${verb()}` : "");
      const answer = await send(withQuery(path, { why: why() }), {
        method,
        body: body?.(),
        key: method === "POST" ? key : undefined,
      });
      done?.(answer);
    },
  });
}

/** What a restore or a reinstall does to the snapshots. @param {Detail} instance */
export function snapshotLoss({ snapshots }) {
  const names = listed(snapshots.map((/** @type {{name: string}} */ { name }) => `“${name}”`));
  return snapshots.length > 0 && h("b", null, ` Its snapshots are deleted too: ${names}.`);
}

/** Asks for the instance's name, before data is destroyed. @param {Detail} instance @param {{typed: string}} values */
export const confirmField = (instance, values) =>
  field(`Type ${wording.textToConfirm(instance)} to confirm`, values, "typed", { key: "confirm" });

/** A browser shows several spaces as one. @param {string} text */
const normalized = (text) => text.trim().replace(/\s+/g, " ").toLowerCase();

/** @param {Detail} instance @param {{typed: string}} values */
export const isConfirmed = (instance, { typed }) => normalized(typed) === normalized(wording.textToConfirm(instance));

export const POWER_CUT_WARNING = "The power is cut at once, and unsaved data is lost.";

/** How the guest is shut down, which `values.force` chooses.
 * @param {Detail} instance @param {Record<string, any>} values @param {string} afterwards */
export function shutdownFields(instance, values, afterwards) {
  const time = exactDuration(instance.shutdown_timeout_ms || 60_000).replace("m", " min").replace("s", " s");
  const gentle = `The system is asked to shut down. If it has not after ${time}, its power is cut.`;
  return [
    h("p", null, `${values.force ? POWER_CUT_WARNING : gentle} ${afterwards}`),
    checkbox("Cut the power at once", values, "force"),
  ];
}

/** @param {Detail} instance */
export const protectionAlert = (instance) =>
  instance.protected && h("p", { role: "alert" }, wording.protection, " ", wording.unprotect?.(instance));

/** The fields that were filled in or ticked, with their texts trimmed. @param {Record<string, any>} values */
export const nonEmpty = (values) =>
  Object.fromEntries(
    Object.entries(values).map(([name, value]) => [name, value?.trim?.() ?? value]).filter(([, value]) => value),
  );
