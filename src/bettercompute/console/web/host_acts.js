// @ts-check
/** Enable a host, disable it, or declare it lost. */
import { callApi } from "./api.js";
import { field, fieldRow, fold, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { fleet } from "./fleet.js";
import { guardedButton, navigate } from "./frame.js";
import { parseBytes, parseInteger, parseRatio, splitList } from "./inputs.js";
import { closedState } from "./instances.js";
import { notice } from "./parts.js";
import { shellLine } from "./run_request.js";
import { exactSize } from "./words.js";

export const ADMIN = { needs: "admin" };

/** The buttons under “More” on a node's page. A closed host is enabled from its notice instead.
 * @param {string} id @param {import("./instances.js").Host | undefined} host */
export const hostActions = (id, host) => [
  !closedState(host) && guardedButton(host ? "Capacity settings…" : "Enable…", ADMIN, () => enableDialog(id)),
  host?.enabled && guardedButton("Disable…", { needs: "operator" }, () => disableDialog(id)),
];

/** Without an id it asks for the nodes. @param {string} [id] */
export function enableDialog(id) {
  const only = fleet.nodes.size === 1 ? [...fleet.nodes.keys()][0] : "";
  /** @type {Record<string, string>} */ const values = { nodes: id ?? only };
  const body = () => ({
    node_ids: splitList(values.nodes.toLowerCase()),
    vcpu_factor: parseInteger(values.vcpu_factor),
    memory_factor: parseRatio(values.memory_factor),
    disk_factor: parseRatio(values.disk_factor),
    keep_memory_bytes: parseBytes(values.keep_memory),
    keep_disk_bytes: parseBytes(values.keep_disk),
  });
  formDialog(id ? `Enable ${id}` : "Enable a host", {
    button: "Enable",
    content: () => [
      h("p", null, "New instances and GPU bookings may then be placed on it."),
      !id && field("Nodes", values, "nodes", { placeholder: "e.g. host-1, host-2" }),
      fold(
        "How much is sold",
        h("p", { class: "quiet" }, "An empty field keeps its current value, or the default on a new host."),
        fieldRow(
          field("CPU overcommit ratio", values, "vcpu_factor", { placeholder: "4", inputmode: "numeric" }),
          field("Memory overcommit ratio", values, "memory_factor", { placeholder: "1", inputmode: "decimal" }),
          field("Disk overcommit ratio", values, "disk_factor", { placeholder: "1", inputmode: "decimal" }),
        ),
        fieldRow(
          field("Memory that the host keeps", values, "keep_memory", { placeholder: "4GiB" }),
          field("Disk that the host keeps", values, "keep_disk", { placeholder: "20GiB" }),
        ),
      ),
    ],
    isReady: () => splitList(values.nodes).length > 0,
    command() {
      const { node_ids, vcpu_factor, memory_factor, disk_factor, keep_memory_bytes, keep_disk_bytes } = body();
      const sizes = Object.entries({ "--keep-memory": keep_memory_bytes, "--keep-disk": keep_disk_bytes });
      return shellLine([
        ..."better-compute capacity enable".split(" "),
        ...node_ids,
        ...vcpu_factor === undefined ? [] : ["--vcpu-factor", String(vcpu_factor)],
        ...memory_factor === undefined ? [] : ["--memory-factor", String(memory_factor)],
        ...disk_factor === undefined ? [] : ["--disk-factor", String(disk_factor)],
        ...sizes.flatMap(([option, size]) => size === undefined ? [] : [option, exactSize(size)]),
      ]);
    },
    async submit(key) {
      const { approval_batch_id } = await callApi("/v1/capacity/enable", { method: "POST", body: body(), key });
      if (approval_batch_id) navigate("/console/approvals");
    },
  });
}

/** @param {string} id */
export const disableDialog = (id) =>
  formDialog(`Disable ${id}`, {
    button: "Disable",
    content: () =>
      h("p", null, "Nothing new is sold on it. Its VMs keep running, and its active bookings still get their VMs."),
    command: () => shellLine(["better-compute", "capacity", "disable", id]),
    submit: (key) => callApi("/v1/capacity/disable", { method: "POST", body: { node_ids: [id] }, key }),
  });

/** @param {string} id */
export const lostDialog = (id) =>
  giveUpDialog(id, `Declare ${id} lost`, "Declare lost", [
    notice("warn", h("b", null, "Do this only if the host is destroyed, or switched off for good.")),
    h(
      "p",
      null,
      "It is disabled, and gives up its GPU bookings. VMs with local disks become lost until you recover them. " +
        "VMs in a storage pool restart on other hosts. No disk is deleted.",
    ),
  ]);

/** For a connected host that cannot reach Ceph. @param {string} id */
export const failoverDialog = (id) =>
  giveUpDialog(id, `Fail over the VMs of ${id}`, "Fail over", [
    h(
      "p",
      null,
      "The host is disabled, and its VMs in storage pools restart on other hosts. Those with local disks keep running.",
    ),
  ]);

/** @param {string} id @param {string} title @param {string} button @param {any} effect */
function giveUpDialog(id, title, button, effect) {
  const values = { why: "", typed: "" };
  formDialog(title, {
    button,
    content: () => [
      effect,
      field("Reason", values, "why", { placeholder: "e.g. power supply failed" }),
      field(`Type ${id} to confirm`, values, "typed"),
    ],
    isReady: () => values.why.trim() !== "" && values.typed.trim().toLowerCase() === id,
    destroys: () => true,
    command: () => shellLine(["better-compute", "capacity", "lost", id, "--why", values.why.trim()]),
    submit: (key) => callApi(`/v1/capacity/${id}/lost`, { method: "POST", body: { why: values.why.trim() }, key }),
  });
}
