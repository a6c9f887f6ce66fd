// @ts-check
/** What a shop has sold and an instance does not have yet, in words, and the dialog that cancels it. */
import { callApi, read } from "./api.js";
import { formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { whyForbidden } from "./frame.js";
import { instancePath, wording } from "./instance_dialog.js";
import { reasonField } from "./instance_fields.js";
import { withQuery } from "./lists.js";
import { sizeOf } from "./money.js";
import { readSalesPlans } from "./orders.js";
import { shellLine } from "./run_request.js";
import { counted, size, traffic } from "./words.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */

/** Returns the instance's order while a change is pending, or null. It is also null until the order has loaded.
 * @param {Detail} instance */
export function pendingOrder(instance) {
  if (!instance.pending_change) return null;
  const order = read(`${instancePath(instance)}/order`).value;
  return order && order.state !== "done" ? order : null;
}

/** @param {string} name @returns {Record<string, any> | undefined} */
export function planNamed(name) {
  const mayReadPlans = !whyForbidden({ unscoped: true });
  if (!mayReadPlans) return undefined;
  return readSalesPlans().value?.items.find((/** @type {any} */ plan) => plan.name === name);
}

/** @param {string} name */
export const planTitle = (name) => planNamed(name)?.title || name;

/** @param {string} name @param {Detail} instance */
function describePlan(name, instance) {
  const plan = planNamed(name);
  const planSize = plan ? ` (${sizeOf(plan)})` : "";
  const replaced = instance.plan && name !== instance.plan ? `, instead of ${planTitle(instance.plan)}` : "";
  return `The plan ${planTitle(name)}${planSize}${replaced}`;
}

/** For each field of a pending change, a function that describes its value. `currentExtras` is what the VM has now.
 * A shop sends its whole order again, so a function may return false for a value that changes nothing.
 * @type {Record<string, (value: any, instance: Detail, currentExtras: Record<string, number>) => string | false>} */
const DESCRIPTIONS = {
  plan: describePlan,
  extra_disk_bytes(bytes, _instance, currentExtras) {
    if (bytes) return `${size(bytes)} of extra disk space`;
    return currentExtras.extra_disk_bytes > 0 ? "No extra disk space" : false;
  },
  extra_addresses: (count) => `${count || "No"} extra IP ${count === 1 ? "address" : "addresses"}`,
  extra_traffic_bytes: (bytes) => `${bytes ? `${traffic(bytes)} of` : "No"} extra traffic a month`,
  traffic_reset_day: (day) => day ? `Traffic resets on day ${day} of the month` : "Traffic from the customer's pool",
  backups: (isOn, instance) => isOn !== instance.backups && `Automatic backups ${isOn ? "on" : "off"}`,
  included_snapshots: (count) => counted(count, "included snapshot"),
  included_backups: (count) => counted(count, "included backup"),
  ordered_image: (name) => `The operating system ${name}`,
  suspended: (isOn) => isOn ? "Suspension" : "End of the suspension",
  terminated: (isOn) => isOn && "Termination",
};

/** @param {Detail} instance @param {Record<string, any>} order */
export function pendingList(instance, { pending, extras }) {
  const texts = Object.entries(DESCRIPTIONS)
    .map(([name, describe]) => name in pending && describe(pending[name], instance, extras))
    .filter(Boolean);
  return h("ul", { class: "bullets" }, texts.map((text) => h("li", null, text)));
}

/** @param {Detail} instance @param {Record<string, any>} order */
export function cancelChangeDialog(instance, order) {
  const values = { why: "" };
  formDialog(`Cancel the paid change of ${wording.nameOf(instance)}`, {
    button: "Drop the change",
    content: () => [
      h("p", null, "The VM stays as it is now, and does not get:"),
      pendingList(instance, order),
      h("p", null, h("b", null, "The shop is not told."), " Undo the order there too, or the customer goes on paying."),
      reasonField(values),
    ],
    command() {
      const why = values.why.trim() ? ["--why", values.why.trim()] : [];
      return shellLine(["better-compute", "instances", "pending", "--cancel", instance.instance_id, ...why]);
    },
    submit: (key) =>
      callApi(withQuery(`${instancePath(instance)}/order/cancel`, { why: values.why.trim() }), { method: "POST", key }),
  });
}
