// @ts-check
/** The GPUs of one node: what each does now, and how one is taken out of service and returned. */
import { callApi } from "./api.js";
import { shortModel } from "./bookings.js";
import { field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed } from "./frame.js";
import { OPERATOR } from "./instance_dialog.js";
import { quiet, table, withCode, withQuery } from "./lists.js";
import { badge } from "./parts.js";
import { shellLine } from "./run_request.js";
import { clock } from "./words.js";

/** @typedef {import("./instances.js").Gpu} Gpu */

/** @param {import("./instances.js").Host} host */
export const gpusView = ({ node_id, gpus }) =>
  table(gpus, "device_id", {
    GPU: (gpu) => h("code", null, gpu.device_id),
    Model: (gpu) => shortModel(gpu.model),
    "Used by": holder,
    Status: statusView,
    "": (gpu) =>
      gpu.fault
        ? buttonIfAllowed("Return to service…", { needs: "admin" }, () => enableDialog(node_id, gpu))
        : buttonIfAllowed("Take out of service…", OPERATOR, () => disableDialog(node_id, gpu)),
  });

/** @param {Gpu} gpu */
const holder = ({ booking_id, instance_id }) =>
  booking_id
    ? h("a", { class: "link", href: withQuery("/console/gpus", { booking: booking_id }) }, "A booking")
    : instance_id && h("a", { class: "link", href: `/console/instances/${instance_id}` }, "A VM");

/** @param {Gpu} gpu */
const statusView = ({ fault, fault_message, fault_since, usable, booking_id, not_clean }) => [
  fault && [
    h("p", null, badge("bad", "Out of service"), ` ${fault}${fault_since ? `, since ${clock(fault_since)}` : ""}`),
    quiet(withCode(fault_message)),
    booking_id && h("p", null, usable ? "Its customer can use it, and is billed." : "Its customer is not billed."),
  ],
  not_clean && h("p", null, badge("bad", "Not clean"), ` ${not_clean}`),
  !fault && !not_clean && badge("good", "Healthy"),
];

/** @param {string} node_id @param {Gpu} gpu */
function disableDialog(node_id, { device_id, parent_id }) {
  const values = { why: "" }, address = parent_id || device_id;
  formDialog(`Take GPU ${address} of ${node_id} out of service`, {
    button: "Take out of service",
    content: () => [
      h(
        "p",
        null,
        `No new booking or instance gets it${
          parent_id ? ", or any of its parts" : ""
        }. Its current user keeps it, and that booking is marked as at risk.`,
      ),
      field("Reason", values, "why", { required: true, maxlength: 1000, placeholder: "e.g. throttles under load" }),
    ],
    isReady: () => values.why.trim() !== "",
    command: () =>
      shellLine(["better-compute", "capacity", "disable", node_id, "--gpu", address, "--why", values.why.trim()]),
    submit: (key) =>
      callApi(`/v1/capacity/${node_id}/gpus/disable`, {
        method: "POST",
        body: { gpus: [address], why: values.why.trim() },
        key,
      }),
  });
}

/** @param {string} node_id @param {Gpu} gpu */
function enableDialog(node_id, { device_id, parent_id, fault }) {
  const address = parent_id || device_id;
  formDialog(`Return GPU ${address} of ${node_id} to service`, {
    button: "Return to service",
    content: () =>
      h("p", null, `This clears its fault, ${fault}. A fault that the node still finds takes it out of service again.`),
    command: () => shellLine(["better-compute", "capacity", "enable", node_id, "--gpu", address]),
    submit: (key) => callApi(`/v1/capacity/${node_id}/gpus/enable`, { method: "POST", body: { gpus: [address] }, key }),
  });
}
