// @ts-check
/** The machines: how they stand, the racks that fill, unknown machines, and a table of them all. */
import { read } from "./api.js";
import { customerLink } from "./customer_names.js";
import { h } from "./dom.js";
import { asked, mainOffer, offer } from "./frame.js";
import { findBox, findProblem, mark, missing, nodeLinks, opened, table as plainTable, time } from "./lists.js";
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
  standing,
} from "./machines.js";
import { connectionBadge } from "./node_status.js";
import { emptyState, notice, pageHead, panel } from "./parts.js";
import { rackFill } from "./rack_fill.js";
import { isLabel, meets, misread, parse } from "./selector.js";
import { capitalized, counted, number } from "./words.js";

/** @typedef {import("./machines.js").Machine} Machine */

/** What the box asks of the machine itself, unless some machine has such a label. */
const OWN_KEYS = /** @type {const} */ (["name", "customer", "tenant", "image"]);

export function machinesPage() {
  if (!machines.watch().isRead) return [pageHead("Machines"), missing(machines)];
  const text = asked("find"), problem = problemOf(text);
  const found = problem ? [] : find(text), rollout_ids = currentRollouts(found);
  const rows = found.flatMap(({ name, boot_step, workflow }) =>
    workflow && rollout_ids.includes(workflow.rollout_id) ? { ...workflow, name, boot_step } : []
  );
  const add = mainOffer("Import…", ADMIN, importDialog);
  if (!machines.items.size) {
    const how = "Import a list of your physical servers, with their names, MAC addresses and BMCs.";
    return [
      pageHead("Machines"),
      unknownMachines(),
      panel("", {}, emptyState("dedicated", "No machines yet", how, add)),
    ];
  }
  const failed = found.filter((one) => one.check_failed).map(({ name }) => name).sort(compareNames);
  return [
    pageHead("Machines", {
      lead: h("span", null, headline(found, rollout_ids[0])),
      actions: [findBox("Name, MAC address, serial, or rack=7"), workflowButtons(found), add],
    }),
    findProblem(problem),
    failed.length > 0 &&
    notice(
      "bad",
      h("p", null, "Not rented out because of a failed hardware check: ", nodeLinks(failed, machineLink, 6)),
    ),
    rackFill(rows),
    unknownMachines(),
    found.length > 0 && machineTable(found, text),
  ];
}

/** @param {string} text */
const problemOf = (text) =>
  misread(parse(text).requirements, {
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
    understood: ["site", "state", ...OWN_KEYS],
    labelled: machines.items,
  });

/** @param {string} text */
function find(text) {
  const { requirements, words, names } = parse(text, (name) => machines.items.has(name));
  const own = OWN_KEYS.filter((key) => requirements.some((one) => one.key === key) && !isLabel(key, machines.items));
  return [...machines.items.values()].filter((one) => {
    const values = own.map((key) => [key, one[key === "customer" ? "tenant" : key]]).filter(([, value]) => value);
    const labels = { ...one.labels, ...Object.fromEntries(values) };
    const asNode = { ...one, labels, since_ms: 0, role: "", address: one.mac, flags: 0 };
    return meets(asNode, { requirements, words: [], names }) &&
      words.every((word) =>
        meets(asNode, { requirements: [], words: [word] }) || (one.unconfirmed && word === "unconfirmed") ||
        [one.mac, one.serial.toLowerCase(), one.state, one.image, one.tenant?.toLowerCase() ?? ""].some((fact) =>
          fact.includes(word)
        )
      );
  });
}

/** The rollouts that are at work, the newest first, or else the last one. @param {Machine[]} found */
function currentRollouts(found) {
  const idsOf = (/** @type {Machine[]} */ some) =>
    [...new Set(some.flatMap(({ workflow }) => workflow?.rollout_id ?? []))].sort().reverse();
  const open = idsOf(found.filter(isBusy));
  return open.length ? open : idsOf(found).slice(0, 1);
}

/** @param {Machine[]} found @param {string} [rollout_id] */
function headline(found, rollout_id) {
  if (!found.length) return "No machine matches";
  const members = found.filter(({ workflow }) => workflow && workflow.rollout_id === rollout_id);
  const workflow = members.find(isBusy)?.workflow, failed = (workflow ? members : found).filter(hasFailed).length;
  const failures = failed > 0 && `, ${number(failed)} ${failed === 1 ? "has" : "have"} failed`;
  /** @param {number} count @param {string} all @param {string} done */
  const share = (
    count,
    all,
    done,
  ) => [number(count), ` of ${all} ${count === 1 || all.startsWith("1 ") ? "is" : "are"} ${done}`];
  if (!workflow) {
    const deployed = found.filter(({ state }) => state === "deployed").length;
    return [share(deployed, counted(found.length, "machine"), "deployed"), failures];
  }
  const { doing, done } = ACTIONS[workflow.type], rollout = read(`/v1/rollouts/${rollout_id}`).value;
  const succeeded = members.filter((one) => one.workflow?.state === "succeeded").length;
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

function unknownMachines() {
  const { items = [], next } = read("/v1/unknown-machines").value ?? {};
  return items.length > 0 && panel(
    "",
    {},
    opened(
      "unknown machines",
      `${next ? "More than " : ""}${counted(items.length, "unknown machine")} asked to boot`,
      () =>
        plainTable(items.map((/** @type {any} */ one) => ({ ...one, key: `${one.agent} ${one.mac}` })), "key", {
          "MAC address": ({ mac }) => h("code", null, mac),
          UUID: ({ uuid }) => h("code", null, uuid),
          Firmware: ({ firmware }) => firmware.toUpperCase(),
          Site: ({ site }) => site,
          "Last seen": ({ last_seen_at }) => time(last_seen_at),
          "": (one) => offer("Add…", ADMIN, () => addDialog(one)),
        }),
    ),
  );
}

/** @type {Record<string, (one: Machine) => any>} */
const COLUMNS = {
  name: ({ name }) => h("a", { href: `/console/machines/${name}` }, name),
  state: machineBadges,
  step: (one) =>
    one.workflow && (isBusy(one) || one.workflow.state === "failed") &&
    [mark(one.workflow.state), `${capitalized(one.workflow.type)}: ${standing(one.workflow, one.boot_step)}`],
  node: ({ name, node_state, in_ramdisk }) =>
    in_ramdisk ? "Ramdisk" : node_state && h("a", { href: `/console/nodes/${name}` }, connectionBadge(node_state)),
  tenant: ({ tenant }) => customerLink(tenant ?? ""),
  power: powerView,
  image: ({ image }) => image,
  "MAC address": ({ mac }) => h("code", null, mac),
  site: ({ site }) => site,
};
const LOUD = ["name", "state", "step"];

const table = new LongTable({
  label: "machines",
  items: machines.items,
  usual: (a, b) => Number(hasFailed(b)) - Number(hasFailed(a)) || compareNames(a.name, b.name),
  sortText: (one, column) =>
    ({ node: one.node_state ?? "", "MAC address": one.mac })[column] ?? /** @type {any} */ (one)[column] ?? "",
});

/** @param {Machine[]} found @param {string} text what they were found by */
function machineTable(found, text) {
  table.arrange(found, { text, version: machines.version });
  return table.view(
    Object.keys(COLUMNS).map((name) =>
      table.head(name, name === "state" ? "Status" : name === "tenant" ? "Customer" : capitalized(name))
    ),
    (one) =>
      Object.entries(COLUMNS).map(([name, cell]) => h("td", { class: !LOUD.includes(name) && "quiet" }, cell(one))),
  );
}
