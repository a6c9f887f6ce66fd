// @ts-check
/** What a node's page shows of a host: its column, its room and its guests. */
import { h } from "./dom.js";
import { fleet } from "./fleet.js";
import { go, offer } from "./frame.js";
import { freeOf, hostColumn } from "./host_fill.js";
import { openCreate, PROVIDER } from "./instance_create.js";
import { guestsOf, hosts, instances } from "./instances.js";
import { instanceTable } from "./instances_page.js";
import { facts, missing, quiet } from "./lists.js";
import { number } from "./words.js";

/** The host that a node is, or undefined. @param {string} id */
export function hostOf(id) {
  const host = fleet.hasInstances ? hosts.watch().items.get(id) : undefined;
  return host?.enabled || host?.instances ? host : undefined;
}

/** @param {import("./instances.js").Host} host */
export function roomView(host) {
  instances.watch();
  const free = (/** @type {import("./host_columns.js").Measure} */ measure) =>
    freeOf(host.free[measure], host.total[measure], measure);
  return h(
    "div",
    { class: "room" },
    hostColumn(host),
    facts({
      instances: number(host.instances) + (host.reason && `; takes no more: ${host.reason}`),
      memory: free("memory_bytes"),
      disk: free("disk_bytes"),
      processors: free("vcpus"),
      oversold: host.vcpu_factor > 1 && `up to ${host.vcpu_factor} vCPUs on each`,
    }),
  );
}

/** @param {import("./instances.js").Host} host */
export function guestsView({ node_id, enabled }) {
  if (!instances.watch().isRead) return missing(instances);
  const guests = guestsOf(node_id);
  const create = () => {
    go("/console/instances");
    openCreate(node_id);
  };
  return [
    guests.length ? instanceTable(guests, `guests of ${node_id}`, ["host"]) : quiet("No instance is on this host."),
    h("div", null, enabled && offer("Create here…", PROVIDER, create)),
  ];
}
