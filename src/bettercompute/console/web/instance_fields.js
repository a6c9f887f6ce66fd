// @ts-check
/** The fields that several forms of instances have. */
import { shortModel } from "./bookings.js";
import { choice, field, fieldRow } from "./dialog.js";
import { LIMITS } from "./instance_request.js";
import { hosts } from "./instances.js";
import { quiet } from "./lists.js";

/** @typedef {Record<string, any>} Values */

/** @param {Values} values @param {Values} [props] */
export const sizeFields = (values, props = {}) =>
  fieldRow(
    field("vCPUs", values, "vcpus", { inputmode: "numeric", ...props }),
    field("Memory", values, "memory_bytes", props),
    field("Disk", values, "disk_bytes", { placeholder: "10GiB", ...props }),
  );

/** Shown where a host of instances has whole GPUs. @param {Values} values */
export function gpuFields(values) {
  const gpus = [...hosts.items.values()].flatMap((host) => host.enabled && host.runtimes.length ? host.gpus : []);
  const models = [...new Set(gpus.filter((gpu) => !gpu.parent_id).map((gpu) => gpu.model))].sort();
  return models.length > 0 && fieldRow(
    field("GPUs", values, "gpus", { inputmode: "numeric", placeholder: "none" }),
    choice("GPU model", values, "gpu_model", [
      { value: "", text: "any" },
      ...models.filter(Boolean).map((value) => ({ value, text: shortModel(value) })),
    ]),
  );
}

/** @param {Values} values @param {string} placeholder */
export const keysField = (values, placeholder) => field("SSH keys", values, "ssh_keys", { rows: 2, placeholder });

/** @param {Values} values @param {string} placeholder */
export const userDataField = (values, placeholder) => field("User data", values, "user_data", { rows: 4, placeholder });

/** @param {Values} values */
export const reasonField = (values) =>
  field("Reason", values, "why", { placeholder: "For the audit log; the customer does not see it" });

/** @param {Values} values */
export const addressField = (values) =>
  field("Chosen IPv4 and IPv6", values, "addresses", { placeholder: "the next free ones" });

/** @param {Values} values */
export const denyField = (values) => field("Blocked outbound", values, "deny_out", { placeholder: "e.g. tcp/25" });

/** Of a new instance. @param {Values} values */
export const allowField = (values) => [
  field("Allow in", values, "allow", { placeholder: "e.g. tcp/22, tcp/80@203.0.113.0/24" }),
  quiet("Without a rule, all ports of a public IP address are open. With rules, only theirs are, also for SSH."),
];

/** @param {Values} values */
export function limitFields(values) {
  const all = Object.entries(LIMITS).map(([name, { label, hint }]) =>
    field(label, values, name, { placeholder: hint })
  );
  return [fieldRow(...all.slice(0, 3)), fieldRow(...all.slice(3))];
}
