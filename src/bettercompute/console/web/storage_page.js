// @ts-check
/** The storage pools, their volumes and deleted disks, and which hosts were fenced from them and why. */
import { ask, read } from "./api.js";
import { checkbox, field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { offer, refusal } from "./frame.js";
import {
  mark,
  missing,
  nodeLink,
  nodeLinks,
  pages,
  quiet,
  readAll,
  section,
  stateBadge,
  table,
  time,
  top,
  withCode,
} from "./lists.js";
import { shellLine } from "./run_request.js";
import { exactDuration, size } from "./words.js";

const ADMIN = { needs: "admin", whole: true };
const NO_POOL = "There is no storage pool, so all disks are local. `better-compute pools add` adds one on Ceph.";
const MORE_VOLUMES = "There are more. `better-compute volumes list` shows all.";
/** The states whose marks a volume's states share. @type {Record<string, string>} */
const VOLUME_MARKS = { attached: "ok", detached: "off", failed: "failed" };

export function storagePage() {
  const pools = readAll("/v1/pools");
  return [
    top("Storage pools"),
    pools.value ? pools.value.length ? poolsView(pools.value) : quiet(withCode(NO_POOL)) : missing(pools),
    section("Fenced hosts", pages("/v1/fences?limit=50", "No host was fenced.", fencesView)),
    Boolean(pools.value?.length) && section("Volumes", firstVolumes()),
    Boolean(pools.value?.length) && !refusal(ADMIN) && section("Deleted disks", deletedDisks()),
  ];
}

/** @param {{node_id: string, connected: boolean, fenced?: boolean}[]} nodes */
const members = (nodes) =>
  nodeLinks(nodes.toSorted((a, b) => Number(a.connected) - Number(b.connected)).map(({ node_id }) => node_id), (id) => {
    const { connected, fenced } = nodes.find(({ node_id }) => node_id === id) ?? {};
    return h("span", null, nodeLink(id), connected ? fenced && " (fenced)" : " (offline)");
  });

/** @param {any[]} pools */
const poolsView = (pools) =>
  table(pools, "name", {
    name: ({ name }) => name,
    sold: ({ sold_bytes, size_bytes }) => `${size(sold_bytes)} of ${size(size_bytes)}`,
    free: ({ free_bytes, deleted_bytes, backup_bytes }) => [
      size(free_bytes),
      deleted_bytes > 0 && h("div", { class: "quiet" }, `deleted disks take ${size(deleted_bytes)}`),
      backup_bytes > 0 && h("div", { class: "quiet" }, `backups take ${size(backup_bytes)}`),
    ],
    Ceph: ({ fullness, used_bytes }) => [
      mark(fullness === "ok" ? "ok" : "warning"),
      fullness === "unknown" ? "not reached yet" : `${fullness}, ${size(used_bytes)} used`,
    ],
    failover: ({ failover, failover_wait_ms }) => failover ? `on, waits ${exactDuration(failover_wait_ms)}` : "off",
    writeback: ({ writeback }) => writeback ? "on" : "off",
    agents: ({ agents }) => members(agents),
    hosts: ({ hosts }) => members(hosts),
    problems: ({ problems }) => withCode(problems.join("; ")),
  });

/** @param {string} id @param {string} name */
const instanceLink = (id, name) => h("a", { class: "link", href: `/console/instances/${id}` }, name || id);

/** @param {{instance_id: string, name: string, node_id: string | null, message: string}} instance */
const whereTo = ({ instance_id, name, node_id, message }) =>
  h(
    "div",
    null,
    instanceLink(instance_id, name),
    node_id ? [" went to ", nodeLink(node_id)] : [" waits: ", withCode(message)],
  );

/** @param {any[]} fences */
const fencesView = (fences) =>
  table(fences, "fence_id", {
    host: ({ node_id }) => nodeLink(node_id),
    state: ({ state }) => stateBadge(state),
    since: ({ begun_at, fenced_at, lifted_at }) => time(lifted_at ?? fenced_at ?? begun_at),
    why: ({ why, forced_by }) => forced_by ? `forced by ${forced_by}: ${why}` : why,
    VMs: ({ instances }) => instances.map(whereTo),
    note: ({ message }) => withCode(message),
  });

/** The address has the page of only one list, and that is the fences'. */
function firstVolumes() {
  const reading = read("/v1/volumes?limit=50"), { value } = reading;
  if (!value) return missing(reading);
  return value.items.length ? [volumesView(value.items), value.next && quiet(withCode(MORE_VOLUMES))] : quiet("None.");
}

/** @param {any[]} volumes */
const volumesView = (volumes) =>
  table(volumes, "volume_id", {
    name: ({ name }) => name,
    customer: ({ owner }) => owner,
    size: ({ size_bytes }) => size(size_bytes),
    state: ({ state }) => h("span", { class: "state" }, mark(VOLUME_MARKS[state] ?? "waiting"), state),
    VM: ({ instance_id, instance_name }) => instance_id && instanceLink(instance_id, instance_name),
    pool: ({ pool }) => pool,
    problem: ({ message }) => withCode(message),
  });

function deletedDisks() {
  const disks = readAll("/v1/deleted-disks");
  if (!disks.value) return missing(disks);
  if (!disks.value.length) return quiet("None. A pool keeps a deleted disk for a day, unless it needs the space.");
  return table(disks.value, "disk_id", {
    disk: ({ volume }) => volume ?? "root disk",
    VM: ({ instance_name }) => instance_name,
    customer: ({ owner }) => owner,
    size: ({ size_bytes }) => size(size_bytes),
    pool: ({ pool }) => pool,
    deleted: ({ deleted_at }) => time(deleted_at),
    "": (disk) => offer("Undelete…", ADMIN, () => undeleteDialog(disk)),
  });
}

/** @param {Record<string, any>} disk */
function undeleteDialog({ disk_id, volume, instance_name, owner }) {
  const values = { name: volume ?? instance_name ?? "", over_quota: false };
  formDialog(`Undelete ${volume ?? `the root disk of ${instance_name ?? "a deleted VM"}`}`, {
    button: "Undelete",
    content: () => [
      h("p", null, `It comes back as a detached volume${owner && ` of ${owner}, who pays for it again`}.`),
      field("Name of the volume", values, "name", { required: true }),
      owner && checkbox("Even beyond the customer's quota", values, "over_quota"),
    ],
    command: () =>
      shellLine([
        ...["better-compute", "volumes", "undelete", disk_id, values.name.trim() || "NAME"],
        ...values.over_quota ? ["--over-quota"] : [],
      ]),
    submit: (key) => ask(`/v1/deleted-disks/${disk_id}/undelete`, { method: "POST", body: values, key }),
  });
}
