// @ts-check
/** A host that is offline or declared lost: whom that affects, and the steps that bring its VMs back. */
import { read } from "./api.js";
import { customerLink } from "./customer_names.js";
import { h } from "./dom.js";
import { guardedButton, isAllowed, urlWith } from "./frame.js";
import { ADMIN, lostDialog } from "./host_acts.js";
import { deleteCopiesDialog, recoverDialog, vmLink } from "./host_recovery.js";
import { isGone, OPERATOR } from "./instance_dialog.js";
import { nodeLinks, readAllPages, table, withQuery } from "./lists.js";
import { hasSiteAgent } from "./machines.js";
import { forgetDialog } from "./node_acts.js";
import { badge, notice, panel, settingRow, whenLoaded } from "./parts.js";
import { clock, counted, number } from "./words.js";

/** @typedef {import("./instances.js").Host} Host */
/** @typedef {import("./instance_dialog.js").Detail} Detail */

/** @param {string} node_id */
export const readVms = (node_id) => readAllPages(withQuery("/v1/instances", { node_id }));

/** The customers' VMs, and the copies that recoveries have left behind. @param {Detail[]} all */
function splitOffCopies(all) {
  const present = all.filter((vm) => !isGone(vm));
  return { vms: present.filter((vm) => !vm.left_over), copies: present.filter((vm) => vm.left_over) };
}

/** @param {Host} host */
export function outageNotice(host) {
  const all = readVms(host.node_id).value;
  return all && summary(host, splitOffCopies(all).vms);
}

/** @param {Host} host */
export const outagePanels = (host) =>
  whenLoaded(readVms(host.node_id), (all) => {
    const { vms, copies } = splitOffCopies(all);
    return [vms.length > 0 && affectedCustomersPanel(vms), recoveryStepsPanel(host, vms, copies)];
  });

/** @param {Host} host @param {Detail[]} vms */
function summary({ node_id, lost, away_since, bookings }, vms) {
  const customers = new Set(vms.map(({ owner }) => owner).filter(Boolean)).size;
  const headline = lost
    ? `${node_id} was declared lost.`
    : `${node_id} has been offline since ${clock(away_since ?? 0)}.`;
  return notice(
    vms.length + bookings > 0 ? "bad" : "warn",
    h(
      "p",
      null,
      h("b", null, headline),
      vms.length
        ? ` This affects ${counted(vms.length, "VM")}${customers ? ` of ${counted(customers, "customer")}` : ""}.`
        : " No VM depends on it.",
      bookings > 0 &&
        [
          " It has ",
          h("a", { class: "link", href: urlWith({ tab: "bookings" }) }, counted(bookings, "GPU booking")),
          ".",
        ],
    ),
    !lost && h(
      "p",
      null,
      "Offline does not mean dead. Only its connection to the control plane is known to be down, so its VMs may " +
        "still be running. If it reconnects, there is nothing to do.",
    ),
  );
}

/** @param {Detail[]} vms */
const affectedCustomersPanel = (vms) =>
  panel(
    "Affected customers",
    {},
    table([...Map.groupBy(vms, ({ owner }) => owner)].map(([owner, own]) => ({ owner, own })), "owner", {
      Customer: ({ owner }) => customerLink(owner) || "None",
      VMs: ({ own }) => nodeLinks(own, vmLink),
    }),
  );

/** @param {Host} host @param {Detail[]} vms @param {Detail[]} copies that recoveries have left behind */
function recoveryStepsPanel(host, vms, copies) {
  const { node_id, lost } = host, local = vms.filter(({ pool }) => !pool), pooledCount = vms.length - local.length;
  const done = badge("good", "Done");
  return panel(
    "If the host is dead",
    {},
    settingRow(
      "1. Check the server",
      "Look at its power, its screen and its network, through its BMC or with the data centre's staff. " +
        "If you cannot revive it, make sure that it is switched off.",
      isMachine(node_id) && h("a", { class: "button", href: `/console/machines/${node_id}` }, "Open the machine"),
    ),
    settingRow(
      "2. Declare it lost",
      "This takes it out of service, and deletes nothing. VMs in a storage pool then restart on other hosts, " +
        "with all their data.",
      lost ? done : guardedButton("Declare lost…", ADMIN, () => lostDialog(node_id)),
    ),
    settingRow(
      "3. Recover its VMs",
      [
        local.length > 0 &&
        `VMs with local disks: ${number(local.length)}. Each is recreated on another host from its newest backup, ` +
          "or empty if it has none. You see first what each one loses. ",
        pooledCount > 0 && [
          `VMs in a storage pool, which need no recovery: ${number(pooledCount)}. `,
          isAllowed({ unscoped: true }) && h("a", { class: "link", href: "/console/storage" }, "Follow their failover"),
        ],
        !vms.length && "No VM is left to recover.",
      ],
      local.length > 0
        ? guardedButton("Recover VMs…", OPERATOR, () => recoverDialog(host, local))
        : !vms.length && done,
    ),
    settingRow(
      "4. Clean up",
      copies.length
        ? [
          "Each recovery has left the old disks here as a stopped copy: ",
          nodeLinks(/** @type {any[]} */ (copies), vmLink),
          ". Keep them if the host may return with newer data.",
        ]
        : "Remove the node from the fleet if it will not return.",
      lost && copies.length > 0 &&
        guardedButton("Delete old copies…", OPERATOR, () => deleteCopiesDialog(node_id, copies)),
      lost && !vms.length && !copies.length &&
        guardedButton("Remove from the fleet…", ADMIN, () => forgetDialog(node_id)),
    ),
  );
}

/** @param {string} node_id */
const isMachine = (node_id) =>
  hasSiteAgent() && isAllowed({ unscoped: true }) && Boolean(read(`/v1/machines/${node_id}`, 60_000).value);
