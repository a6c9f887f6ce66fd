// @ts-check
/** The first tab of an instance: whose it is, what it has, how busy it is, and how to log in. */
import { copyable } from "./copy.js";
import { customerLink } from "./customer_names.js";
import { h } from "./dom.js";
import { actionButton } from "./instance_acts.js";
import { isGone } from "./instance_dialog.js";
import { graphsView } from "./instance_graphs.js";
import { labelList } from "./instance_labels.js";
import { drivesView } from "./instance_media.js";
import { LIMITS } from "./instance_request.js";
import { trafficFact } from "./instance_traffic.js";
import { licenceList } from "./licences.js";
import { facts, nodeLink, quiet, time, withQuery } from "./lists.js";
import { planTitle } from "./paid_changes.js";
import { columns, panel } from "./parts.js";
import { capitalized, clock, counted, size } from "./words.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */

/** @param {...any} parts */
const joined = (...parts) => parts.filter(Boolean).join(", ");

/** @param {Detail} instance */
export function overview(instance) {
  const exists = !isGone(instance) && instance.state !== "importing";
  return [
    columns(details(instance), resources(instance)),
    exists && instance.isos.length > 0 && panel("CD drives", {}, drivesView(instance)),
    instance.state !== "importing" && panel("Graphs", {}, graphsView(instance)),
    exists && loginPanel(instance),
  ];
}

/** @param {Detail} vm */
const details = (vm) =>
  panel(
    "Details",
    {},
    facts({
      Status: `${vm.host_away_since ? `Last known: ${vm.state}` : capitalized(vm.state)} since ${
        clock(vm.state_since)
      }`,
      Customer: customerLink(vm.owner),
      Billing: vm.shop_billed && "A shop bills this VM. Upgrades and cancellations are ordered there.",
      "Order reference": vm.reference,
      Host: [nodeLink(vm.node_id), vm.location !== "default" && vm.location && ` in ${vm.location}`],
      "Last migration": vm.workflow?.state === "succeeded" && vm.workflow.pause_ms &&
        `Live at ${clock(vm.workflow.ended_at)}, with a pause of ${vm.workflow.pause_ms} ms`,
      "Spread group": vm.spread_group,
      "Preferred hosts": vm.selector,
      "Host name": vm.hostname,
      Labels: labelList(vm.labels),
      Protection: vm.protected && "Cannot be deleted, rebuilt or restored",
      Created: [time(vm.created_at), vm.created_by && ` by ${vm.created_by}`],
      "Imported from": vm.imported && h("code", null, vm.imported.source_uuid),
      ID: h("code", null, vm.instance_id),
    }),
  );

/** @param {Detail} vm */
const resources = (vm) =>
  panel(
    "Resources",
    {},
    facts({
      Plan: vm.plan && planTitle(vm.plan),
      Size: joined(
        counted(vm.vcpus, vm.dedicated ? "dedicated vCPU" : "vCPU"),
        `${size(vm.memory_bytes)} of memory${vm.huge_pages ? " in huge pages" : ""}`,
        `${size(vm.disk_bytes)} disk`,
        vm.volumes.length > 0 && counted(vm.volumes.length, "volume"),
      ),
      Traffic: vm.plan && !isGone(vm) && trafficFact(vm),
      GPUs: vm.device_ids.join(", "),
      Booking: vm.booking_id &&
        h("a", { class: "link", href: withQuery("/console/gpus", { booking: vm.booking_id }) }, "Show the booking"),
      Image: joined(
        vm.system_image,
        vm.system_image !== vm.image && `restored from ${vm.image}`,
        vm.from_iso && "installed from an ISO",
      ),
      Licences: licenceList(vm.licences),
      Platform: joined(
        vm.os === "windows" && "Windows",
        vm.secure_boot && "Secure Boot",
        vm.nested && "nested virtualization",
        vm.tpm && "TPM 2.0",
        vm.timezone && `clock in ${vm.timezone}`,
      ),
      Devices: vm.devices === "compatible" && vm.kept_devices,
      "Imported devices": vm.devices !== "compatible" && vm.kept_devices,
      Limits: joined(...Object.entries(LIMITS).map(([name, { show }]) => vm[name] && show(vm[name]))),
      "Differs from plan": vm.overrides && overriddenSettings(vm.overrides),
    }),
  );

/** The names of the settings in which a VM differs from its plan. Null follows the plan.
 * @param {Record<string, any>} overrides */
const overriddenSettings = (overrides) =>
  joined(
    ...Object.entries(LIMITS).map(([name, { label }]) => (overrides[name] ?? null) !== null && label),
    overrides.deny_out.length + overrides.lifted.length > 0 && "Blocked outbound",
    overrides.backup_plan !== null && "Backup plan",
  );

/** @param {Detail} instance */
function loginPanel(instance) {
  const { command, console_only, text } = instance.login;
  const actions = actionButton(instance, "password");
  return panel("Log in", { actions }, command && !console_only && copyable(command), quiet(text));
}
