// @ts-check
/** One machine: what it does, how far its boot has come, its hardware, and the records of its wipes. */
import { callApi, read } from "./api.js";
import { customerLink, customerName } from "./customer_names.js";
import { choice, field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed, navigate } from "./frame.js";
import { facts, loadingOrError, nodeLink, pagedList, quiet, table, time, withCode } from "./lists.js";
import { workflowButtons } from "./machine_acts.js";
import { checkNotice, checkPanel } from "./machine_check.js";
import { consoleDialog, powerDialog, powerView, rotateDialog } from "./machine_power.js";
import { ACTIONS, ADMIN, isBusy, machineBadges, OPERATOR, workflowText } from "./machines.js";
import { connectionBadge } from "./node_status.js";
import { badge, columns, moreMenu, notice, pageHead, panel } from "./parts.js";
import { shellLine } from "./run_request.js";
import { runBadge } from "./runs.js";
import { counted, labelsText, size } from "./words.js";

/** @typedef {import("./machines.js").Machine & Record<string, any>} Detail */

const EVERY_MS = 2_000, BACK = { name: "Machines", href: "/console/machines" };
const CANCELLABLE_STEPS = ["", "prepare", "boot", "console", "check"];
/** What to check if a boot stops after each step. @type {Record<string, string>} */
const BOOT_FIXES = {
  "": "Check its power, its cable and its MAC address, and put the network first in its boot order.",
  dhcp: "Check that it gets an address and reaches the site agent by TFTP and HTTP, and switch Secure Boot off.",
  script: "iPXE runs, but has not fetched the kernel. Its console shows the error.",
  kernel: "iPXE has not fetched the ramdisk. Check the network's speed and the machine's memory.",
  ramdisk: "iPXE has not fetched the secret, which only the address that fetched the script gets.",
  secret: "Check that the ramdisk has a driver for its NIC, and reaches the gateways.",
};

/** @param {string} name */
export function machinePage(name) {
  const path = `/v1/machines/${name}`, reading = read(path, EVERY_MS);
  /** @type {Detail} */ const machine = reading.value;
  if (!machine) {
    // The records of a machine's wipes stay after it is removed.
    return [pageHead(name, { back: BACK }), loadingOrError(reading), reading.failure?.status === 404 && erasures(path)];
  }
  const { image, tenant, in_ramdisk, workflow } = machine;
  const lead = [tenant && ["Rented to ", customerLink(tenant)], image, in_ramdisk && "Running the ramdisk"];
  return [
    pageHead(name, {
      back: BACK,
      beside: machineBadges(machine),
      lead: lead.filter(Boolean).map((part) => h("span", null, part)),
      actions: machineActions(machine),
    }),
    machine.unconfirmed && notice(
      "warn",
      h("p", null, "The database was restored, and does not know who has rented this machine since the backup."),
      buttonIfAllowed("Confirm…", ADMIN, () => confirmDialog(machine)),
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
const machineActions = (machine) => [
  machine.bmc && buttonIfAllowed("Power…", OPERATOR, () => powerDialog(machine)),
  !machine.unconfirmed && workflowButtons([machine]),
  isBusy(machine) && CANCELLABLE_STEPS.includes(machine.step) &&
  buttonIfAllowed("Cancel…", OPERATOR, () => cancelDialog(machine.name)),
  moreMenu(
    machine.bmc && buttonIfAllowed("Console…", OPERATOR, () => consoleDialog(machine)),
    machine.bmc && buttonIfAllowed("BMC password…", ADMIN, () => rotateDialog(machine)),
    !isBusy(machine) && buttonIfAllowed("Remove…", ADMIN, () => removeDialog(machine.name)),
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
    h("p", null, runBadge(state), state !== "succeeded" && ` ${workflowText(workflow, boot_step)}`),
    message && quiet(withCode(message)),
    isBooting && bootSteps(boot_step),
    isBooting && !message && quiet("If it stops here: ", BOOT_FIXES[boot_step]),
    differences.length > 0 &&
      h("ul", { "aria-label": "changed hardware" }, differences.map((text) => h("li", null, text))),
  );
}

/** @param {string} reached */
const bootSteps = (reached) =>
  h(
    "p",
    { class: "boot-steps quiet" },
    Object.keys(BOOT_FIXES).filter(Boolean).map((step, index) => [
      index > 0 && " › ",
      h("span", { "aria-current": step === reached && "step" }, step),
    ]),
  );

/** @param {string[]} names */
const countsText = (names) =>
  [...Map.groupBy(names, (name) => name)].map(([name, { length }]) => `${length} × ${name}`).join(", ");

/** @param {Detail} machine */
function overview(machine) {
  const { hardware } = machine;
  return columns(
    panel(
      "Details",
      {},
      facts({
        "MAC address": h("code", null, machine.mac),
        Site: [
          machine.site,
          machine.agent ? [", booted by ", nodeLink(machine.agent)] : ", which has no single site agent",
        ],
        Node: machine.node_state && [nodeLink(machine.name), " ", connectionBadge(machine.node_state)],
        Ramdisk: machine.in_ramdisk && nodeLink(machine.ramdisk_node),
        BMC: machine.bmc && machine.bmc + (machine.bmc_user && ` as ${machine.bmc_user}`),
        "Secure Boot": machine.secure_boot && "Yes",
        "Tagged VLAN": machine.tagged_vlan || "",
        "Kernel arguments": machine.kernel_args,
        "Port profile": machine.port_profile,
        "Switch port": machine.port_at_boot ? "May be in the boot network" : "",
        Power: powerView(machine),
        Customer: customerLink(machine.tenant ?? ""),
        "Rented since": time(machine.rented_since),
        Labels: labelsText(machine.labels),
        Variables: labelsText(machine.variables),
        Added: [time(machine.created_at), ` by ${machine.created_by}`],
      }),
    ),
    panel(
      "Hardware",
      { lead: !hardware && "Inspect the machine to record its hardware." },
      facts({
        Model: hardware && `${hardware.vendor} ${hardware.product}`.trim(),
        "Serial number": hardware?.serial || machine.serial,
        UUID: machine.uuid && h("code", null, machine.uuid),
        CPUs: hardware?.cores && `${countsText(hardware.processors)}, ${counted(hardware.cores, "core")}`,
        Memory: hardware && size(hardware.memory_bytes),
        GPUs: hardware && countsText(hardware.gpus),
        Inspected: machine.inspected_at && [time(machine.inspected_at), ` under ${machine.firmware.toUpperCase()}`],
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
    pagedList(`${path}/erasures`, "", (items) =>
      table(items, "command_id", {
        Finished: ({ ended_at }) => time(ended_at),
        Level: ({ level }) => level,
        Disks: ({ disks }) =>
          disks.map((/** @type {any} */ disk) => h("div", null, `${disk.serial || disk.wwn} by ${disk.method}`)),
        Customer: ({ tenant }) => customerLink(tenant ?? ""),
        "Requested by": ({ asked_by }) => asked_by,
        Signature: ({ verified }) => verified ? badge("good", "Verified") : badge("bad", "Invalid"),
      })),
  );

/** @param {Detail} machine */
function confirmDialog({ name, state, tenant }) {
  const values = { holder: "listed", tenant: "" };
  const isRented = () => values.holder === "tenant", isForOwnUse = () => values.holder === "own";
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
        ...isRented() ? ["--owner", values.tenant.trim()] : isForOwnUse() ? ["--no-owner"] : [],
      ]),
    submit: (key) =>
      callApi("/v1/machine-confirmations", {
        method: "POST",
        body: { machines: [name], own: isForOwnUse(), tenant: isRented() ? values.tenant.trim() : null },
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
    submit: () => callApi(`/v1/machines/${name}/cancel`, { method: "POST" }),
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
      await callApi(`/v1/machines/${name}`, { method: "DELETE" });
      navigate("/console/machines");
    },
  });
