// @ts-check
/** `Inspect…`, `Check…`, `Deploy…` and `Wipe…`: one dialog, which shows each disk that is overwritten before it
 * asks. */
import { callApi, read } from "./api.js";
import { customerName } from "./customer_names.js";
import { checkbox, choice, field, fieldRow, fold, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed, draw, isAllowed, navigate } from "./frame.js";
import { parseDuration_ms, splitList } from "./inputs.js";
import { keysField, userDataField } from "./instance_fields.js";
import { loadingOrError, quiet, withCode } from "./lists.js";
import { ADMIN, compareNames, isBusy, OPERATOR } from "./machines.js";
import { Preview } from "./preview.js";
import { shellLine } from "./run_request.js";
import { seedOf } from "./system_request.js";
import { counted, durationText, number, size } from "./words.js";

/** @typedef {import("./machines.js").Machine} Machine */
/** @typedef {{id: string, size_bytes: number, model: string}} Disk */
/** @typedef {{name: string, in_use: boolean, message: string, warning: string, disks: Disk[], left_out: Disk[]}} Planned */

const PATH = "/v1/rollouts/machines";
const MACHINES_MAX = 1_000;
const LEVELS = [
  { value: "clear", text: "Clear: overwrite all data" },
  { value: "purge", text: "Purge: safe against laboratory recovery" },
  { value: "best", text: "Best: purge where a disk can, else clear" },
  { value: "signatures", text: "Signatures: only partition tables and labels" },
];

/** @param {Machine} machine */
const isInUse = ({ tenant, unconfirmed, state, node_state }) =>
  Boolean(tenant) || unconfirmed || state === "deployed" || node_state === "connected";

/** The buttons for what can be done to some of these machines now. @param {Machine[]} machines */
export function workflowButtons(machines) {
  const idle = machines.filter((machine) => !isBusy(machine)), inspected = idle.filter(({ state }) => state !== "new");
  return [
    idle.length > 0 && buttonIfAllowed("Inspect…", OPERATOR, () => new WorkflowForm("Inspect", idle).open()),
    checkButton("Check…", machines),
    inspected.length > 0 &&
    ["Deploy", "Wipe"].map((verb) =>
      buttonIfAllowed(`${verb}…`, ADMIN, () => new WorkflowForm(verb, inspected).open())
    ),
  ];
}

/** A machine in use cannot be checked. A failed burn-in needs another, so the form can begin with one.
 * @param {string} name @param {Machine[]} machines */
export function checkButton(name, machines, burn_in_ms = 0) {
  const free = machines.filter((machine) => !isBusy(machine) && !isInUse(machine));
  return free.length > 0 && buttonIfAllowed(name, OPERATOR, () => {
    const form = new WorkflowForm("Check", free);
    form.values.burn_in = burn_in_ms ? durationText(burn_in_ms) : "";
    form.open();
  });
}

class WorkflowForm {
  /** @type {Record<string, any>} */
  values = { disk: "", serials: "", level: "clear", wipe: "", at_once: "10", tenant: "", typed: "" };
  /** Why each machine is in use, as the last plan with it has said. @type {Map<string, string>} */
  #whyInUse = new Map();
  /** @type {Preview<{machines: Planned[], image: {sha256: string} | null, approvals_required: number}>} */
  #plan = new Preview(() => this.#request(), async (body) => {
    // With `interrupt`, the dry run also plans machines that are in use. `#boundRequest` sets the real value.
    const plan = await callApi(PATH, {
      method: "POST",
      body: { ...body, interrupt: this.action !== "check", dry_run: true },
    });
    // The plan may find more machines in use, such as one whose node has another name. Those are unticked.
    for (const { name, in_use, message } of plan.machines) {
      this.#whyInUse.set(name, message);
      if (!in_use || this.inUse.has(name)) continue;
      this.inUse.add(name);
      this.ticked.delete(name);
    }
    return plan;
  });

  /** @param {string} verb @param {Machine[]} machines */
  constructor(verb, machines) {
    this.verb = verb;
    this.action = verb.toLowerCase();
    this.count = machines.length;
    this.names = machines.map(({ name }) => name).sort(compareNames).slice(0, MACHINES_MAX);
    this.inUse = new Set(machines.filter(isInUse).map(({ name }) => name));
    this.tenants = new Map(machines.map(({ name, tenant }) => [name, tenant]));
    this.ticked = new Set(this.names.filter((name) => !this.inUse.has(name)));
  }

  open() {
    formDialog(`${this.verb} ${this.count > 1 ? "machines" : this.names[0]}`, {
      button: () => `${this.verb} ${counted(this.ticked.size, "machine")}`,
      content: () => this.#content(),
      isReady: () =>
        this.#plan.current !== null &&
        (!this.#needsConfirmation || this.values.typed.trim().toLowerCase() === this.#textToConfirm),
      destroys: () => this.#writesDisks,
      command: () => this.#command(),
      submit: async (key) => {
        const { rollout } = await callApi(PATH, { method: "POST", body: this.#boundRequest(), key });
        navigate(`/console/runs/${rollout.rollout_id}`);
      },
    });
  }

  get #hasTickedMachineInUse() {
    return [...this.ticked].some((name) => this.inUse.has(name));
  }

  get #writesDisks() {
    return this.action === "deploy" || this.action === "wipe";
  }

  get #needsConfirmation() {
    return this.ticked.size > 0 && (this.#writesDisks || this.#hasTickedMachineInUse);
  }

  get #textToConfirm() {
    return this.ticked.size === 1 ? [...this.ticked][0] : String(this.ticked.size);
  }

  /** The request as the fields state it. It throws if one cannot be read. @returns {Record<string, any>} */
  #request() {
    const { action, values } = this, machines = this.names.filter((name) => this.ticked.has(name));
    if (!machines.length) throw new Error("Select a machine.");
    const body = { action, machines, max_concurrency: values.at_once.trim() || "10" };
    if (action === "inspect") return { ...body, stay: Boolean(values.stay) };
    if (action === "check") return { ...body, burn_in_ms: parseDuration_ms(values.burn_in) || 0 };
    const disks = splitList(values.disk === "serials" ? values.serials : values.disk);
    if (values.disk && !disks.length) throw new Error("Name a disk by its serial.");
    if (action === "wipe") return { ...body, disks, level: values.level };
    if (!values.image) throw new Error("Choose an image.");
    return {
      ...body,
      ...seedOf(values),
      disks,
      image: values.image,
      ...values.tenant.trim() && { tenant: values.tenant.trim(), with_bcd: Boolean(values.with_bcd) },
      wipe: values.wipe || null,
      network_config: values.network_config ?? "",
      start: values.kexec ? "kexec" : "firmware",
    };
  }

  /** The request, with the disks and the image's hash that were shown, so that it can apply to no others. */
  #boundRequest() {
    const plan = this.#plan.current;
    if (!plan) throw new Error("The form has changed: wait for its disks.");
    const diskIds = plan.machines.map(({ name, disks }) => [name, disks.map(({ id }) => id || "unnamed")]);
    return {
      ...this.#request(),
      interrupt: this.#hasTickedMachineInUse,
      disks_by_machine: this.#writesDisks ? Object.fromEntries(diskIds) : {},
      image_sha256: plan.image?.sha256 ?? "",
    };
  }

  #command() {
    const { action, machines, disks = [], ssh_keys = [], stay, start, ...body } = this.#request();
    const line = shellLine([
      ...["better-compute", "machines", action, ...machines],
      ...["image", "tenant", "wipe", "level", "max_concurrency"].flatMap((name) =>
        body[name] ? [`--${name.replace("_", "-")}`, body[name]] : []
      ),
      ...disks.flatMap((/** @type {string} */ disk) => ["--disk", disk]),
      ...ssh_keys.flatMap((/** @type {string} */ key) => ["--ssh-key", key]),
      ...body.with_bcd ? ["--with-bcd"] : [],
      ...stay ? ["--stay"] : [],
      ...body.burn_in_ms ? ["--burn-in", durationText(body.burn_in_ms)] : [],
      ...start === "kexec" ? ["--start", start] : [],
      ...this.#hasTickedMachineInUse ? ["--interrupt"] : [],
    ]);
    const files = ["user_data", "network_config"].filter((name) => body[name]).map((name) =>
      ` --${name.replace("_", "-")} <(${shellLine(["printf", "%s", this.values[name]])})`
    );
    return line + files.join("");
  }

  #content() {
    const { values, names, inUse } = this, plan = this.#plan;
    plan.watch();
    const planned = new Map(plan.current?.machines.map((machine) => [machine.name, machine]));
    const used = names.filter((name) => inUse.has(name));
    const consequence = this.#writesDisks ? "lose all data on these disks" : "restart";
    return [
      h("div", { class: "part" }, this.#fields()),
      h(
        "div",
        { key: "plan", class: "plan" },
        this.#list(names.filter((name) => !inUse.has(name)), planned),
        used.length > 0 &&
          [h("b", null, `In use. If you select them, they ${consequence}.`), this.#list(used, planned)],
        this.count > MACHINES_MAX && quiet(`These are the first ${number(MACHINES_MAX)} of ${number(this.count)}.`),
        h("p", { class: "alarm", "aria-live": "polite", hidden: !plan.problem }, withCode(plan.problem)),
        Boolean(plan.value?.approvals_required) && quiet("No machine goes down before the approvers have signed."),
      ),
      this.#needsConfirmation &&
      h("div", { key: "typed" }, field(`Type ${this.#textToConfirm} to confirm`, values, "typed")),
    ];
  }

  /** @param {string[]} names @param {Map<string, Planned>} planned */
  #list(names, planned) {
    return names.length > 0 && h(
      "div",
      { class: "scrolled ticks" },
      names.map((name) => {
        const oninput = () => {
          if (!this.ticked.delete(name)) this.ticked.add(name);
          draw();
        };
        const warning = planned.get(name)?.warning, tenant = this.tenants.get(name);
        const [disks, leftOut] = [planned.get(name)?.disks, planned.get(name)?.left_out].map((some) =>
          some?.map(({ id, size_bytes }) => `${id || "a disk without a serial"} (${size(size_bytes)})`).join(", ")
        );
        return h(
          "div",
          { key: name },
          h(
            "label",
            { class: "check" },
            h("input", { type: "checkbox", checked: this.ticked.has(name), oninput }),
            tenant ? `${name} (rented to ${customerName(tenant)})` : name,
          ),
          h(
            "span",
            null,
            [disks, leftOut && `leaves out ${leftOut}`, this.#whyInUse.get(name)].filter(Boolean).join("; "),
            warning && h("p", { class: "alarm" }, withCode(warning)),
          ),
        );
      }),
    );
  }

  #fields() {
    const { action, values } = this, atOnce = this.count > 1 && field("At once", values, "at_once");
    if (action === "inspect") {
      return [
        quiet("Each boots into the ramdisk and reports its hardware. No disk is written."),
        isAllowed(ADMIN) && checkbox("Stay in the ramdisk, for rescue and burn-in", values, "stay"),
        atOnce && fieldRow(atOnce),
      ];
    }
    if (action === "check") {
      return [
        quiet("Each boots into the ramdisk, which tests its BMC, network boot, console and disks. No disk is written."),
        fieldRow(field("Burn-in", values, "burn_in", { placeholder: "e.g. 2h; empty: none" }), atOnce),
      ];
    }
    const rules = action === "wipe"
      ? { "": "All internal disks", all: "All, including USB" }
      : { "": "The only disk", smallest: "The smallest", mirror: "A mirror" };
    const options = Object.entries({ ...rules, serials: "By serial number" }).map(([value, text]) => ({ value, text }));
    const disks = choice("Disks", values, "disk", options);
    const serials = values.disk === "serials" && field("Serial numbers", values, "serials");
    if (action === "wipe") return [fieldRow(choice("Level", values, "level", LEVELS), disks, atOnce), serials];
    return [
      fieldRow(this.#imageChoice(), disks, atOnce),
      serials,
      field("Customer", values, "tenant", { placeholder: "empty for a node of your own" }),
      values.tenant.trim() !== "" && checkbox("With bcd, which gets no secrets there", values, "with_bcd"),
      keysField(values, "ssh-ed25519 AAAA…, one on each line"),
      fold(
        "User data, network and wiping",
        userDataField(values, "#cloud-config"),
        field("Network configuration", values, "network_config", {
          rows: 4,
          placeholder: "cloud-init's; default: DHCP",
        }),
        choice("Wipe first", values, "wipe", [{ value: "", text: "No" }, ...LEVELS]),
        checkbox("Start by kexec, without the firmware's self-test", values, "kexec"),
      ),
    ];
  }

  #imageChoice() {
    const reading = read("/v1/images?backups=false&limit=500"), { values } = this;
    if (!reading.value) return loadingOrError(reading);
    if (reading.value.next) return field("Image", values, "image");
    const names = /** @type {any[]} */ (reading.value.items)
      .filter(({ owner, format }) => !owner && format !== "ramdisk").map(({ name }) => name);
    if (!names.includes(values.image)) values.image = names[0] ?? "";
    return choice("Image", values, "image", names);
  }
}
