// @ts-check
/** One machine: what it does, how far its boot has come, its hardware, and the records of its wipes. */
import { ask, read } from "./api.js";
import { customerLink, customerName } from "./customer_names.js";
import { choice, field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { go, offer } from "./frame.js";
import { facts, missing, nodeLink, pages, quiet, table, time, withCode } from "./lists.js";
import { workflowButtons } from "./machine_acts.js";
import { checkNotice, checkPanel } from "./machine_check.js";
import { consoleDialog, powerDialog, powerView, rotateDialog } from "./machine_power.js";
import { ACTIONS, ADMIN, isBusy, machineBadges, OPERATOR, standing } from "./machines.js";
import { connectionBadge } from "./node_status.js";
import { badge, columns, moreMenu, notice, pageHead, panel } from "./parts.js";
import { shellLine } from "./run_request.js";
import { runBadge } from "./runs.js";
import { counted, labelled, size } from "./words.js";

/** @typedef {import("./machines.js").Machine & Record<string, any>} Detail */

const EVERY_MS = 2_000, BACK = { name: "Machines", href: "/console/machines" };
/** What to check if a boot stops after each step. @type {Record<string, string>} */
const CURES = {
  "": "Check its power, its cable and its MAC address, and put the network first in its boot order.",
  dhcp: "Check that it gets an address and reaches the site agent by TFTP and HTTP, and switch Secure Boot off.",
  script: "iPXE runs, but has not fetched the kernel. Its console shows the error.",
  kernel: "iPXE has not fetched the ramdisk. Check the network's speed and the machine's memory.",
  Ramdisk: "iPXE has not fetched the secret, which only the address that fetched the script gets.",
  secret: "Check that the ramdisk has a driver for its NIC, and reaches the gateways.",
};

/** @param {string} name */
export function machinePage(name) {
  const path = `/v1/machines/${name}`, reading = read(path, EVERY_MS);
  /** @type {Detail} */ const machine = reading.value;
  if (!machine) {
    return [pageHead(name, { back: BACK }), missing(reading), reading.failure?.status === 404 && erasures(path)];
  }
  const { image, tenant, in_ramdisk, workflow } = machine;
  const lead = [tenant && ["Rented to ", customerLink(tenant)], image, in_ramdisk && "Running the ramdisk"];
  return [
    pageHead(name, {
      back: BACK,
      beside: machineBadges(machine),
      lead: lead.filter(Boolean).map((part) => h("span", null, part)),
      actions: acts(machine),
    }),
    machine.unconfirmed && notice(
      "warn",
      h("p", null, "The database was restored, and does not know who has rented this machine since the backup."),
      offer("Confirm…", ADMIN, () => confirmDialog(machine)),
    ),
    checkNotice(machine),
    workflow && workflow.reason !== "check-failed" && workflowView(workflow, machine.boot_step),
    overview(machine),
    machine.check && checkPanel(machine.check),
    machine.inspected_at && panel("Disks", {}, disks(machine)),
    erasures(path),
  ];
}

/** @param {Detail} machine */
const acts = (machine) => [
  machine.bmc && offer("Power…", OPERATOR, () => powerDialog(machine)),
  !machine.unconfirmed && workflowButtons([machine]),
  isBusy(machine) && ["", "prepare", "boot", "console", "check"].includes(machine.step) &&
  offer("Cancel…", OPERATOR, () => cancelDialog(machine.name)),
  moreMenu(
    machine.bmc && offer("Console…", OPERATOR, () => consoleDialog(machine)),
    machine.bmc && offer("BMC password…", ADMIN, () => rotateDialog(machine)),
    !isBusy(machine) && offer("Remove…", ADMIN, () => removeDialog(machine.name)),
  ),
];

/** @param {import("./machines.js").Workflow} workflow @param {string} boot_step */
function workflowView(workflow, boot_step) {
  const { rollout_id, type, state, step, message, differences } = workflow;
  const isBooting = step === "boot" && (state === "running" || state === "failed");
  const isOpen = state === "running" || state === "waiting";
  return panel(
    isOpen ? ACTIONS[type].doing : `Last run: ${type}`,
    { actions: h("a", { class: "button", href: `/console/runs/${rollout_id}` }, "Open the run") },
    h("p", null, runBadge(state), state !== "succeeded" && ` ${standing(workflow, boot_step)}`),
    message && quiet(withCode(message)),
    isBooting && bootSteps(boot_step),
    isBooting && !message && quiet("If it stops here: ", CURES[boot_step]),
    differences.length > 0 &&
      h("ul", { "aria-label": "changed hardware" }, differences.map((one) => h("li", null, one))),
  );
}

/** @param {string} reached */
const bootSteps = (reached) =>
  h(
    "p",
    { class: "boot-steps quiet" },
    Object.keys(CURES).filter(Boolean).map((step, index) => [
      index > 0 && " › ",
      h("span", { "aria-current": step === reached && "step" }, step),
    ]),
  );

/** @param {string[]} names */
const tallied = (names) =>
  [...Map.groupBy(names, (name) => name)].map(([name, { length }]) => `${length} × ${name}`).join(", ");

/** @param {Detail} one */
function overview(one) {
  const { hardware } = one;
  return columns(
    panel(
      "Details",
      {},
      facts({
        "MAC address": h("code", null, one.mac),
        Site: [one.site, one.agent ? [", booted by ", nodeLink(one.agent)] : ", which has no single site agent"],
        Node: one.node_state && [nodeLink(one.name), " ", connectionBadge(one.node_state)],
        Ramdisk: one.in_ramdisk && nodeLink(one.ramdisk_node),
        BMC: one.bmc && one.bmc + (one.bmc_user && ` as ${one.bmc_user}`),
        "Secure Boot": one.secure_boot && "Yes",
        "Tagged VLAN": one.tagged_vlan || "",
        "Kernel arguments": one.kernel_args,
        "Port profile": one.port_profile,
        "Switch port": one.port_at_boot ? "May be in the boot network" : "",
        Power: powerView(one),
        Customer: customerLink(one.tenant ?? ""),
        "Rented since": time(one.rented_since),
        Labels: labelled(one.labels),
        Variables: labelled(one.variables),
        Added: [time(one.created_at), ` by ${one.created_by}`],
      }),
    ),
    panel(
      "Hardware",
      { lead: !hardware && "Inspect the machine to record its hardware." },
      facts({
        Model: hardware && `${hardware.vendor} ${hardware.product}`.trim(),
        "Serial number": hardware?.serial || one.serial,
        UUID: one.uuid && h("code", null, one.uuid),
        CPUs: hardware?.cores && `${tallied(hardware.processors)}, ${counted(hardware.cores, "core")}`,
        Memory: hardware && size(hardware.memory_bytes),
        GPUs: hardware && tallied(hardware.gpus),
        Inspected: one.inspected_at && [time(one.inspected_at), ` under ${one.firmware.toUpperCase()}`],
      }),
    ),
  );
}

/** @param {Detail} machine */
const disks = ({ disks }) =>
  table(disks.map((/** @type {any} */ disk, /** @type {number} */ index) => ({ ...disk, index })), "index", {
    "Serial number": ({ id }) => h("code", null, id),
    Size: ({ size_bytes }) => size(size_bytes),
    Model: ({ model }) => model,
    Interface: ({ transport, removable }) => [transport, removable && "removable"].filter(Boolean).join(", "),
  });

/** @param {string} path */
const erasures = (path) =>
  read(`${path}/erasures`).value?.items.length > 0 && panel(
    "Erasures",
    {},
    pages(`${path}/erasures`, "", (items) =>
      table(items, "command_id", {
        Finished: ({ ended_at }) => time(ended_at),
        Level: ({ level }) => level,
        Disks: ({ disks }) =>
          disks.map((/** @type {any} */ one) => h("div", null, `${one.serial || one.wwn} by ${one.method}`)),
        Customer: ({ tenant }) => customerLink(tenant ?? ""),
        "Requested by": ({ asked_by }) => asked_by,
        Signature: ({ verified }) => verified ? badge("good", "Verified") : badge("bad", "Invalid"),
      })),
  );

/** @param {Detail} machine */
function confirmDialog({ name, state, tenant }) {
  const values = { holder: "listed", tenant: "" };
  const isRented = () => values.holder === "tenant", isOwn = () => values.holder === "own";
  formDialog(`Confirm ${name}`, {
    button: "Confirm",
    content: () => [
      choice("By your own records, it is", values, "holder", [
        {
          value: "listed",
          text: tenant ? `Still rented to ${customerName(tenant)}` : `Still ${state}, without a customer`,
        },
        { value: "tenant", text: "Rented out since the backup" },
        { value: "own", text: "Deployed for yourself since the backup", disabled: Boolean(tenant) },
      ]),
      isRented() && field("Customer", values, "tenant"),
      h("p", null, "No disk is written. Only a wipe ends a rental."),
    ],
    isReady: () => !isRented() || values.tenant.trim() !== "",
    command: () =>
      shellLine([
        ...["better-compute", "machines", "confirm", name],
        ...isRented() ? ["--owner", values.tenant.trim()] : isOwn() ? ["--no-owner"] : [],
      ]),
    submit: (key) =>
      ask("/v1/machine-confirmations", {
        method: "POST",
        body: { machines: [name], own: isOwn(), tenant: isRented() ? values.tenant.trim() : null },
        key,
      }),
  });
}

/** @param {string} name */
const cancelDialog = (name) =>
  formDialog(`Cancel the work on ${name}`, {
    button: "Cancel the work",
    content: () => h("p", null, "No disk is written, and its old system boots again."),
    command: () => shellLine(["better-compute", "machines", "cancel", name]),
    submit: () => ask(`/v1/machines/${name}/cancel`, { method: "POST" }),
  });

/** @param {string} name */
const removeDialog = (name) =>
  formDialog(`Remove ${name}`, {
    button: "Remove",
    content: () =>
      h(
        "p",
        null,
        "It is removed from the list of machines. Its disks, its node and the records of its wipes are kept.",
      ),
    command: () => shellLine(["better-compute", "machines", "remove", name]),
    async submit() {
      await ask(`/v1/machines/${name}`, { method: "DELETE" });
      go("/console/machines");
    },
  });
