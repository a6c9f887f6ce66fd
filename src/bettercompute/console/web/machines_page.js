// @ts-check
/** The machines: how they stand, the racks that fill, unknown machines, and a table of them all. */
import { read } from "./api.js";
import { customerLink } from "./customer_names.js";
import { h } from "./dom.js";
import { buttonIfAllowed, mainButtonIfAllowed, urlParam } from "./frame.js";
import {
  expandable,
  loadingOrError,
  nodeLinks,
  searchBox,
  searchError,
  stateDot,
  table as plainTable,
  time,
} from "./lists.js";
import { LongTable } from "./long_table.js";
import { workflowButtons } from "./machine_acts.js";
import { addDialog, importDialog } from "./machine_adding.js";
import { powerView } from "./machine_power.js";
import {
  ACTIONS,
  ADMIN,
  compareNames,
  hasFailed,
  isBusy,
  machineBadges,
  machineLink,
  machines,
  workflowText,
} from "./machines.js";
import { connectionBadge } from "./node_status.js";
import { emptyState, notice, pageHead, panel } from "./parts.js";
import { rackProgress } from "./rack_fill.js";
import { isLabel, matchesSearch, parse, unsupportedKeyError } from "./selector.js";
import { capitalized, counted, number } from "./words.js";

/** @typedef {import("./machines.js").Machine} Machine */

/** The search keys that match a machine's own fields, unless some machine has a label of that name. */
const MACHINE_KEYS = /** @type {const} */ (["name", "customer", "tenant", "image"]);

export function machinesPage() {
  if (!machines.watch().isRead) return [pageHead("Machines"), loadingOrError(machines)];
  const text = urlParam("find"), problem = problemOf(text);
  const found = problem ? [] : search(text), rollout_ids = currentRollouts(found);
  const currentWorkflows = found.flatMap(({ name, boot_step, workflow }) =>
    workflow && rollout_ids.includes(workflow.rollout_id) ? { ...workflow, name, boot_step } : []
  );
  const add = mainButtonIfAllowed("Import…", ADMIN, importDialog);
  if (!machines.items.size) {
    const how = "Import a list of your physical servers, with their names, MAC addresses and BMCs.";
    return [
      pageHead("Machines"),
      unknownMachines(),
      panel("", {}, emptyState("dedicated", "No machines yet", how, add)),
    ];
  }
  const failed = found.filter((machine) => machine.check_failed).map(({ name }) => name).sort(compareNames);
  return [
    pageHead("Machines", {
      lead: h("span", null, headline(found, rollout_ids[0])),
      actions: [searchBox("Name, MAC address, serial, or rack=7"), workflowButtons(found), add],
    }),
    searchError(problem),
    failed.length > 0 &&
    notice(
      "bad",
      h("p", null, "Not rented out because of a failed hardware check: ", nodeLinks(failed, machineLink, 6)),
    ),
    rackProgress(currentWorkflows),
    unknownMachines(),
    found.length > 0 && machineTable(found, text),
  ];
}

/** @param {string} text */
const problemOf = (text) =>
  unsupportedKeyError(parse(text).requirements, {
    columns: [
      ...Object.keys(COLUMNS),
      "status",
      "mac",
      "boot step",
      "reason",
      "labels",
      "role",
      "owner",
      "unconfirmed",
    ],
    understood: ["site", "state", ...MACHINE_KEYS],
    labelled: machines.items,
  });

/** `matchesSearch` takes nodes, so each machine is dressed as one, with its own fields as labels.
 * @param {string} text */
function search(text) {
  const { requirements, words, names } = parse(text, (name) => machines.items.has(name));
  const searchedFields = MACHINE_KEYS.filter((key) =>
    requirements.some((requirement) => requirement.key === key) && !isLabel(key, machines.items)
  );
  return [...machines.items.values()].filter((machine) => {
    const fields = searchedFields.map((key) => [key, machine[key === "customer" ? "tenant" : key]]);
    const labels = { ...machine.labels, ...Object.fromEntries(fields.filter(([, value]) => value)) };
    const asNode = { ...machine, labels, since_ms: 0, role: "", address: machine.mac, flags: 0 };
    return matchesSearch(asNode, { requirements, words: [], names }) &&
      words.every((word) =>
        matchesSearch(asNode, { requirements: [], words: [word] }) || (machine.unconfirmed && word === "unconfirmed") ||
        [machine.mac, machine.serial.toLowerCase(), machine.state, machine.image, machine.tenant?.toLowerCase() ?? ""]
          .some((fact) => fact.includes(word))
      );
  });
}

/** The rollouts that are at work, the newest first, or else the last one. @param {Machine[]} found */
function currentRollouts(found) {
  // Rollout ids begin with their time, so they sort by age.
  const idsOf = (/** @type {Machine[]} */ some) =>
    [...new Set(some.flatMap(({ workflow }) => workflow?.rollout_id ?? []))].sort().reverse();
  const open = idsOf(found.filter(isBusy));
  return open.length ? open : idsOf(found).slice(0, 1);
}

/** @param {Machine[]} found @param {string} [rollout_id] */
function headline(found, rollout_id) {
  if (!found.length) return "No machine matches";
  const members = found.filter(({ workflow }) => workflow && workflow.rollout_id === rollout_id);
  // While the rollout is at work, the headline is about its machines. Afterwards it is about all that were found.
  const workflow = members.find(isBusy)?.workflow;
  const failed = (workflow ? members : found).filter(hasFailed).length;
  const failures = failed > 0 && `, ${number(failed)} ${failed === 1 ? "has" : "have"} failed`;
  if (!workflow) {
    const deployed = found.filter(({ state }) => state === "deployed").length;
    return [share(deployed, counted(found.length, "machine"), "deployed"), failures];
  }
  const { doing, done } = ACTIONS[workflow.type], rollout = read(`/v1/rollouts/${rollout_id}`).value;
  const succeeded = members.filter((machine) => machine.workflow?.state === "succeeded").length;
  return [
    h(
      "a",
      { class: "link wraps", href: `/console/runs/${rollout_id}` },
      [doing, rollout?.image].filter(Boolean).join(" "),
    ),
    ": ",
    share(succeeded, number(members.length), done),
    failures,
    rollout && rollout.state !== "running"
      ? `; ${rollout.state}`
      : rollout?.approvals_required > 0 && "; awaiting approval",
  ];
}

/** Such as "3 of 8 machines are deployed". @param {number} count @param {string} all @param {string} done */
function share(count, all, done) {
  const isSingular = count === 1 || all.startsWith("1 ");
  return [number(count), ` of ${all} ${isSingular ? "is" : "are"} ${done}`];
}

function unknownMachines() {
  const { items = [], next } = read("/v1/unknown-machines").value ?? {};
  return items.length > 0 && panel(
    "",
    {},
    expandable(
      "unknown machines",
      `${next ? "More than " : ""}${counted(items.length, "unknown machine")} asked to boot`,
      () =>
        plainTable(
          items.map((/** @type {any} */ machine) => ({ ...machine, key: `${machine.agent} ${machine.mac}` })),
          "key",
          {
            "MAC address": ({ mac }) => h("code", null, mac),
            UUID: ({ uuid }) => h("code", null, uuid),
            Firmware: ({ firmware }) => firmware.toUpperCase(),
            Site: ({ site }) => site,
            "Last seen": ({ last_seen_at }) => time(last_seen_at),
            "": (machine) => buttonIfAllowed("Add…", ADMIN, () => addDialog(machine)),
          },
        ),
    ),
  );
}

/** @type {Record<string, (machine: Machine) => any>} */
const COLUMNS = {
  name: ({ name }) => h("a", { href: `/console/machines/${name}` }, name),
  state: machineBadges,
  step: (machine) =>
    machine.workflow && (isBusy(machine) || machine.workflow.state === "failed") &&
    [
      stateDot(machine.workflow.state),
      `${capitalized(machine.workflow.type)}: ${workflowText(machine.workflow, machine.boot_step)}`,
    ],
  node: ({ name, node_state, in_ramdisk }) =>
    in_ramdisk ? "Ramdisk" : node_state && h("a", { href: `/console/nodes/${name}` }, connectionBadge(node_state)),
  tenant: ({ tenant }) => customerLink(tenant ?? ""),
  power: powerView,
  image: ({ image }) => image,
  "MAC address": ({ mac }) => h("code", null, mac),
  site: ({ site }) => site,
};
const EMPHASIZED_COLUMNS = ["name", "state", "step"];

const table = new LongTable({
  label: "machines",
  items: machines.items,
  defaultOrder: (a, b) => Number(hasFailed(b)) - Number(hasFailed(a)) || compareNames(a.name, b.name),
  sortText: (machine, column) =>
    ({ node: machine.node_state ?? "", "MAC address": machine.mac })[column] ?? /** @type {any} */ (machine)[column] ??
      "",
});

/** @param {Machine[]} found @param {string} text what they were found by */
function machineTable(found, text) {
  table.arrange(found, { text, version: machines.version });
  return table.view(
    Object.keys(COLUMNS).map((name) =>
      table.head(name, name === "state" ? "Status" : name === "tenant" ? "Customer" : capitalized(name))
    ),
    (machine) =>
      Object.entries(COLUMNS).map(([name, cell]) =>
        h("td", { class: !EMPHASIZED_COLUMNS.includes(name) && "quiet" }, cell(machine))
      ),
  );
}
