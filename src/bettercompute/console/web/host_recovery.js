// @ts-check
/** The dialogs that recover all VMs of a dead host, and delete their old copies. Each VM is a request of its own. */
import { callApi, Failure } from "./api.js";
import { customerName } from "./customer_names.js";
import { checkbox, closeDialog, field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { draw } from "./frame.js";
import { instancePath } from "./instance_dialog.js";
import { expandable, quiet, withCode } from "./lists.js";
import { badge, notice } from "./parts.js";
import { Preview } from "./preview.js";
import { capitalized, clock, counted, listed } from "./words.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */
/** The API's answer about a VM, or why there is none. @typedef {{answer?: any, problem?: string}} Outcome */

/** @param {Detail} vm */
const titleOf = ({ title, name }) => title || name;

/** @param {any} vm */
export const vmLink = (vm) =>
  h("a", { class: "link wraps", href: `/console/instances/${vm.instance_id}`, onclick: closeDialog }, titleOf(vm));

/** A refusal concerns one VM. Any other failure is thrown, because its outcome is unknown.
 * @param {Promise<any>} request @returns {Promise<Outcome>} */
const outcomeOf = (request) =>
  request.then((answer) => ({ answer }), (failure) => {
    if (failure instanceof Failure && failure.isRefusal) return { problem: failure.message };
    throw failure;
  });

/** Send a request for each VM that has no answer in `outcomes` yet. Throws if one is refused.
 * @param {Detail[]} vms @param {Map<Detail, Outcome>} outcomes @param {(vm: Detail) => Promise<any>} send */
async function sendForEachVm(vms, outcomes, send) {
  for (const vm of vms.filter((candidate) => !outcomes.get(candidate)?.answer)) {
    outcomes.set(vm, await outcomeOf(send(vm)));
    draw();
  }
  const refused = vms.filter((candidate) => outcomes.get(candidate)?.problem);
  if (refused.length) throw new Error(`This has not worked for ${listed(refused.map(titleOf))}.`);
}

/** @param {import("./instances.js").Host} host @param {Detail[]} vms */
export function recoverDialog({ node_id, away_since }, vms) {
  const values = { host_is_off: false, typed: "" }, body = () => ({ host_is_off: values.host_is_off });
  /** The outcomes of the real requests; `plans` has those of the dry runs. @type {Map<Detail, Outcome>} */
  const results = new Map();
  /** @type {Map<Detail, boolean>} */ const userChoices = new Map();
  /** @param {Detail} vm @param {object} body @param {string} [key] */
  const repair = (vm, body, key) => callApi(`${instancePath(vm)}/repair`, { method: "POST", body, key });
  const plans = new Preview(body, async (asked) => {
    /** @type {Map<Detail, Outcome>} */ const found = new Map();
    for (const vm of vms) found.set(vm, await outcomeOf(repair(vm, { ...asked, dry_run: true })));
    return found;
  });
  /** Only VMs with a backup are ticked by default, because the others come back empty. @param {Detail} vm */
  const isTicked = (vm) => {
    const plan = plans.value?.get(vm)?.answer;
    return Boolean(plan) && !results.get(vm)?.answer && (userChoices.get(vm) ?? plan.backup_at !== null);
  };
  /** @param {Detail} vm @param {Outcome} planned */
  function vmRow(vm, planned) {
    const { answer, problem } = results.get(vm) ?? planned, isDone = Boolean(results.get(vm)?.answer);
    const oninput = () => {
      userChoices.set(vm, !isTicked(vm));
      draw();
    };
    const box = h("input", { type: "checkbox", checked: isTicked(vm), disabled: isDone || !planned.answer, oninput });
    return h(
      "div",
      { key: vm.instance_id },
      h("label", { class: "check" }, box, titleOf(vm), vm.owner && ` (${customerName(vm.owner)})`),
      isDone
        ? h("p", null, badge("busy", `Recovering on ${answer.node_id}`))
        : answer
        ? planView(vm, answer)
        : h("p", null, withCode(capitalized(problem ?? "")), ". More options are on the page of ", vmLink(vm), "."),
    );
  }
  formDialog(`Recover the VMs of ${node_id}`, {
    button: () => `Recover ${counted(vms.filter(isTicked).length, "VM")}`,
    content: () => [
      h("p", null, "Each VM is recreated on another host. What it wrote since its backup is missing."),
      away_since && [
        checkbox(`I have made sure that ${node_id} is switched off: keep the IP addresses`, values, "host_is_off"),
        quiet("Otherwise the VMs get new IP addresses, because their old copies may still be running."),
      ],
      plans.view((found) => h("div", { class: "recoveries" }, [...found].map(([vm, planned]) => vmRow(vm, planned)))),
      vms.length > 1 && quiet("Each VM is planned by itself, so a later one may get another host, or find none."),
      field(`Type ${node_id} to confirm`, values, "typed", { key: "confirm" }),
    ],
    isReady: () => plans.current !== null && vms.some(isTicked) && values.typed.trim().toLowerCase() === node_id,
    destroys: () => true,
    submit(key) {
      const asked = body();
      return sendForEachVm(vms.filter(isTicked), results, (vm) => repair(vm, asked, `${key}-${vm.instance_id}`));
    },
  });
}

/** @param {Detail} vm @param {any} plan */
const planView = (vm, { node_id, image, backup_at, keeps_address, loses, warnings }) =>
  h(
    "div",
    null,
    backup_at ? h("p", null, `To ${node_id}, from the backup of ${clock(backup_at)}.`) : h(
      "p",
      { class: "alarm" },
      `No backup: it would start on ${node_id} from the image ${image}, without its data.`,
    ),
    h("p", null, keeps_address ? "It keeps its IP address." : "It gets a new IP address."),
    warnings.map((/** @type {string} */ text) => notice("warn", h("p", null, withCode(capitalized(text))))),
    loses.length > 0 && expandable(
      `losses of ${vm.instance_id}`,
      "What is lost",
      () => h("ul", null, loses.map((/** @type {string} */ text) => h("li", null, withCode(text)))),
    ),
  );

/** @param {string} node_id @param {Detail[]} copies */
export function deleteCopiesDialog(node_id, copies) {
  const values = { typed: "" };
  /** @type {Map<Detail, Outcome>} */ const results = new Map();
  formDialog(`Delete the old copies on ${node_id}`, {
    button: "Delete",
    content: () => [
      h("p", null, `This deletes ${listed(copies.map(titleOf), copies.length)}. The recovered VMs are not changed.`),
      notice(
        "warn",
        `Make sure that ${node_id} is off: the copies' IP addresses can go to other customers at once. ` +
          "If the host returns, their disks are deleted, with what was written after the last backup.",
      ),
      [...results].map(([vm, { problem }]) => problem && h("p", null, vmLink(vm), ": ", withCode(problem))),
      field(`Type ${node_id} to confirm`, values, "typed", { key: "confirm" }),
    ],
    isReady: () => values.typed.trim().toLowerCase() === node_id,
    destroys: () => true,
    submit: () => sendForEachVm(copies, results, (vm) => callApi(instancePath(vm), { method: "DELETE" })),
  });
}
