// @ts-check
/** The first tab of an instance: whose it is, what it has, how busy it is, and how to log in. */
import { copyable } from "./copy.js";
import { customerLink } from "./customer_names.js";
import { h } from "./dom.js";
import { actButton } from "./instance_acts.js";
import { isGone } from "./instance_dialog.js";
import { graphsView } from "./instance_graphs.js";
import { labelList } from "./instance_labels.js";
import { drivesView } from "./instance_media.js";
import { LIMITS } from "./instance_request.js";
import { trafficFact } from "./instance_traffic.js";
import { licenceList } from "./licences.js";
import { facts, nodeLink, query, quiet, time } from "./lists.js";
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
    exists && login(instance),
  ];
}

/** @param {Detail} one */
const details = (one) =>
  panel(
    "Details",
    {},
    facts({
      Status: `${one.host_away_since ? `Last known: ${one.state}` : capitalized(one.state)} since ${
        clock(one.state_since)
      }`,
      Customer: customerLink(one.owner),
      Billing: one.shop_billed && "A shop bills this VM. Upgrades and cancellations are ordered there.",
      "Order reference": one.reference,
      Host: [nodeLink(one.node_id), one.location !== "default" && one.location && ` in ${one.location}`],
      "Last migration": one.workflow?.state === "succeeded" && one.workflow.pause_ms &&
        `Live at ${clock(one.workflow.ended_at)}, with a pause of ${one.workflow.pause_ms} ms`,
      "Spread group": one.spread_group,
      "Preferred hosts": one.selector,
      "Host name": one.hostname,
      Labels: labelList(one.labels),
      Protection: one.protected && "Cannot be deleted, rebuilt or restored",
      Created: [time(one.created_at), one.created_by && ` by ${one.created_by}`],
      "Imported from": one.imported && h("code", null, one.imported.source_uuid),
      ID: h("code", null, one.instance_id),
    }),
  );

/** @param {Detail} one */
const resources = (one) =>
  panel(
    "Resources",
    {},
    facts({
      Plan: one.plan && planTitle(one.plan),
      Size: joined(
        counted(one.vcpus, one.dedicated ? "dedicated vCPU" : "vCPU"),
        `${size(one.memory_bytes)} of memory${one.huge_pages ? " in huge pages" : ""}`,
        `${size(one.disk_bytes)} disk`,
        one.volumes.length > 0 && counted(one.volumes.length, "volume"),
      ),
      Traffic: one.plan && !isGone(one) && trafficFact(one),
      GPUs: one.device_ids.join(", "),
      Booking: one.booking_id &&
        h("a", { class: "link", href: query("/console/gpus", { booking: one.booking_id }) }, "Show the booking"),
      Image: joined(
        one.system_image,
        one.system_image !== one.image && `restored from ${one.image}`,
        one.from_iso && "installed from an ISO",
      ),
      Licences: licenceList(one.licences),
      Platform: joined(
        one.os === "windows" && "Windows",
        one.secure_boot && "Secure Boot",
        one.nested && "nested virtualization",
        one.tpm && "TPM 2.0",
        one.timezone && `clock in ${one.timezone}`,
      ),
      [one.devices === "compatible" ? "Devices" : "Imported devices"]: one.kept_devices,
      Limits: joined(...Object.entries(LIMITS).map(([name, { show }]) => one[name] && show(one[name]))),
      "Differs from plan": one.overrides && joined(
        ...Object.entries(LIMITS).map(([name, { label }]) => (one.overrides[name] ?? null) !== null && label),
        one.overrides.deny_out.length + one.overrides.lifted.length > 0 && "Blocked outbound",
        one.overrides.backup_plan !== null && "Backup plan",
      ),
    }),
  );

/** @param {Detail} instance */
function login(instance) {
  const { command, console_only, text } = instance.login;
  const actions = actButton(instance, "password");
  return panel("Log in", { actions }, command && !console_only && copyable(command), quiet(text));
}
