// @ts-check
/** The storage pools, their volumes and deleted disks, and which hosts were fenced from them and why. */
import { callApi } from "./api.js";
import { customerLink, customerName } from "./customer_names.js";
import { checkbox, field, fieldRow, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed, isAllowed, mainButtonIfAllowed } from "./frame.js";
import { parseBytes, splitList } from "./inputs.js";
import {
  nodeLink,
  nodeLinks,
  pagedList,
  quiet,
  readAllPages,
  stateBadge,
  table,
  tabs,
  time,
  withCode,
} from "./lists.js";
import { badge, emptyState, notice, pageHead, panel, whenLoaded } from "./parts.js";
import { shellLine } from "./run_request.js";
import { volumesPanel } from "./volumes.js";
import { capitalized, exactDuration, exactSize, size } from "./words.js";

/** @typedef {Record<string, any>} Values */

const ADMIN = { needs: "admin", unscoped: true };
const NO_POOL = "All disks are local to their hosts. A pool on Ceph adds volumes, and failover when a host dies.";
/** @type {Record<string, [import("./parts.js").Tone, string]>} */
const FULLNESS = {
  unknown: ["warn", "Not reached yet"],
  ok: ["good", "OK"],
  nearfull: ["warn", "Nearly full"],
  full: ["bad", "Full"],
};

export function storagePage() {
  const reading = readAllPages("/v1/pools");
  const addButton = mainButtonIfAllowed("Add a pool…", ADMIN, () => poolDialog(null));
  /** @param {Values[]} pools */
  const view = (pools) =>
    pools.length === 0 ? panel("", {}, emptyState("disc", "No storage pools", NO_POOL, addButton)) : tabs({
      Pools: () => [pools.map(problemsNotice), panel("Storage pools", {}, poolsView(pools)), fencesPanel()],
      Volumes: () => [volumesPanel({}), isAllowed(ADMIN) && deletedDisksPanel()],
    });
  return [pageHead("Storage", { actions: Boolean(reading.value?.length) && addButton }), whenLoaded(reading, view)];
}

const fencesPanel = () =>
  panel(
    "Fenced hosts",
    { lead: "A dead host is fenced: Ceph locks it out, so that its VMs can restart on other hosts." },
    pagedList("/v1/fences?limit=50", "No host has been fenced.", fencesView),
  );

/** @param {Values} pool */
const problemsNotice = (pool) =>
  pool.problems.length > 0 && notice(
    "warn",
    h("b", null, `The pool ${pool.name} needs attention.`),
    pool.problems.map((/** @type {string} */ text) => h("p", null, withCode(capitalized(text)))),
    buttonIfAllowed("Change the pool…", ADMIN, () => poolDialog(pool)),
  );

/** Links to a pool's hosts or agents, with a note on those that are offline or fenced.
 * @param {{node_id: string, connected: boolean, fenced?: boolean}[]} nodes */
function memberLinks(nodes) {
  const offlineFirst = nodes.toSorted((a, b) => Number(a.connected) - Number(b.connected));
  return nodeLinks(offlineFirst.map(({ node_id }) => node_id), (id) => {
    const { connected, fenced } = nodes.find(({ node_id }) => node_id === id) ?? {};
    const note = connected ? fenced && " (fenced)" : " (offline)";
    return h("span", null, nodeLink(id), note);
  });
}

/** @param {any[]} pools */
const poolsView = (pools) =>
  table(pools, "name", {
    Name: ({ name, writeback }) => [h("b", null, name), writeback && quiet("Writeback cache")],
    Status: ({ fullness, problems, used_bytes }) => [
      fullness === "ok" && problems.length ? badge("warn", "Needs attention") : badge(...FULLNESS[fullness]),
      fullness !== "unknown" && quiet(`${size(used_bytes)} used in Ceph`),
    ],
    Sold: ({ sold_bytes, size_bytes }) => `${size(sold_bytes)} of ${size(size_bytes)}`,
    "Free to sell": ({ free_bytes, deleted_bytes, backup_bytes }) => [
      size(free_bytes),
      deleted_bytes > 0 && quiet(`Deleted disks take ${size(deleted_bytes)}`),
      backup_bytes > 0 && quiet(`Backups take ${size(backup_bytes)}`),
    ],
    Failover: ({ failover, failover_wait_ms }) => failover ? `After ${exactDuration(failover_wait_ms)}` : "Off",
    "Storage agents": ({ agents }) => memberLinks(agents),
    Hosts: ({ hosts }) => memberLinks(hosts),
    "": (pool) => buttonIfAllowed("Change…", ADMIN, () => poolDialog(pool)),
  });

/** @param {Values | null} pool null: a new one */
function poolDialog(pool) {
  const values = {
    name: pool?.name ?? "",
    ceph_pool: "",
    agents: pool?.agents.map((/** @type {Values} */ { node_id }) => node_id).join(", ") ?? "",
    size: pool ? exactSize(pool.size_bytes) : "",
    failover: pool?.failover ?? false,
  };
  const body = () => ({
    agents: splitList(values.agents),
    size_bytes: parseBytes(values.size),
    failover: values.failover,
  });
  formDialog(pool ? `Change the pool ${pool.name}` : "Add a storage pool", {
    button: pool ? "Save" : "Add",
    content: () => [
      !pool && fieldRow(
        field("Name", values, "name", { required: true, placeholder: "e.g. fast" }),
        field("Existing RBD pool in Ceph", values, "ceph_pool", { required: true, placeholder: "e.g. vms" }),
      ),
      field("Storage agents", values, "agents", {
        required: true,
        placeholder: "Nodes that can manage Ceph, e.g. ceph-1, ceph-2",
      }),
      field("Size to sell", values, "size", { required: true, placeholder: "Before replication, e.g. 20TiB" }),
      checkbox("Failover: fence a dead host, and restart its VMs on others", values, "failover"),
    ],
    submit: (key) =>
      pool ? callApi(`/v1/pools/${pool.name}`, { method: "PATCH", body: body() }) : callApi("/v1/pools", {
        method: "POST",
        body: { ...body(), name: values.name.trim(), ceph_pool: values.ceph_pool.trim() },
        key,
      }),
  });
}

/** @param {string} id @param {string} name */
const instanceLink = (id, name) => h("a", { class: "link", href: `/console/instances/${id}` }, name || id);

/** @param {{instance_id: string, name: string, node_id: string | null, message: string}} instance */
const failoverLine = ({ instance_id, name, node_id, message }) =>
  h(
    "div",
    null,
    instanceLink(instance_id, name),
    node_id ? [" restarted on ", nodeLink(node_id)] : [" waits: ", withCode(message)],
  );

/** @param {any[]} fences */
const fencesView = (fences) =>
  table(fences, "fence_id", {
    Host: ({ node_id }) => nodeLink(node_id),
    Status: ({ state }) => stateBadge(state),
    Since: ({ begun_at, fenced_at, lifted_at }) => time(lifted_at ?? fenced_at ?? begun_at),
    Reason: ({ why, forced_by }) => forced_by ? `Forced by ${forced_by}: ${why}` : why,
    VMs: ({ instances }) => instances.map(failoverLine),
    Note: ({ message }) => withCode(message),
  });

const deletedDisksPanel = () =>
  panel(
    "Deleted disks",
    { lead: "A pool keeps a deleted disk for a day, unless it needs the space." },
    whenLoaded(readAllPages("/v1/deleted-disks"), (disks) =>
      disks.length === 0 ? quiet("No deleted disks.") : table(disks, "disk_id", {
        Disk: ({ volume }) =>
          volume ?? "Root disk",
        VM: ({ instance_name }) => instance_name,
        Customer: ({ owner }) => customerLink(owner),
        Size: ({ size_bytes }) => size(size_bytes),
        Pool: ({ pool }) => pool,
        Deleted: ({ deleted_at }) => time(deleted_at),
        "": (disk) => buttonIfAllowed("Undelete…", ADMIN, () => undeleteDialog(disk)),
      })),
  );

/** @param {Record<string, any>} disk */
function undeleteDialog({ disk_id, volume, instance_name, owner }) {
  const values = { name: volume ?? instance_name ?? "", over_quota: false };
  formDialog(`Undelete ${volume ?? `the root disk of ${instance_name ?? "a deleted VM"}`}`, {
    button: "Undelete",
    content: () => [
      h(
        "p",
        null,
        `It comes back as a detached volume${owner && ` of ${customerName(owner)}, who pays for it again`}.`,
      ),
      field("Name of the volume", values, "name", { required: true }),
      owner && checkbox("Exceed the customer's quota if necessary", values, "over_quota"),
    ],
    command: () =>
      shellLine([
        ...["better-compute", "volumes", "undelete", disk_id, values.name.trim() || "NAME"],
        ...values.over_quota ? ["--over-quota"] : [],
      ]),
    submit: (key) => callApi(`/v1/deleted-disks/${disk_id}/undelete`, { method: "POST", body: values, key }),
  });
}
