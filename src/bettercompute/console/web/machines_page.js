// @ts-check
/** The machines: how they stand in one sentence, the racks that fill, unknown machines, and a table of them all. */
import { read } from "./api.js";
import { h } from "./dom.js";
import { asked, offer } from "./frame.js";
import {
  findBox,
  findProblem,
  mark,
  missing,
  opened,
  quiet,
  stateBadge,
  table as plainTable,
  time,
  top,
  withCode,
} from "./lists.js";
import { LongTable } from "./long_table.js";
import { workflowButtons } from "./machine_acts.js";
import { addDialog, importDialog } from "./machine_adding.js";
import { powerView } from "./machine_power.js";
import { ACTIONS, ADMIN, compareNames, hasFailed, isBusy, machines, standing } from "./machines.js";
import { rackFill } from "./rack_fill.js";
import { isLabel, meets, misread, parse } from "./selector.js";
import { counted, number } from "./words.js";

/** @typedef {import("./machines.js").Machine} Machine */

/** What the box asks of the machine itself, unless some machine has such a label. */
const OWN_KEYS = /** @type {const} */ (["name", "tenant", "image"]);

export function machinesPage() {
  if (!machines.watch().isRead) return [top("Machines"), missing(machines)];
  const text = asked("find"), problem = problemOf(text);
  const found = problem ? [] : find(text), rollout_ids = currentRollouts(found);
  const rows = found.flatMap(({ name, boot_step, workflow }) =>
    workflow && rollout_ids.includes(workflow.rollout_id) ? { ...workflow, name, boot_step } : []
  );
  return [
    top(
      headline(found, rollout_ids[0]),
      findBox("Name, address, serial, or rack=7"),
      offer("Import…", ADMIN, importDialog),
      workflowButtons(found),
    ),
    findProblem(problem),
    rackFill(rows),
    unknownMachines(),
    machines.items.size
      ? found.length > 0 && machineTable(found, text)
      : quiet(withCode("“Import…” takes a supplier's list, as `better-compute machines add --file` does.")),
  ];
}

/** @param {string} text */
const problemOf = (text) =>
  misread(parse(text).requirements, {
    columns: [...Object.keys(COLUMNS), "mac", "boot step", "reason", "labels", "role", "owner", "unconfirmed"],
    understood: ["site", "state", ...OWN_KEYS],
    labelled: machines.items,
  });

/** @param {string} text */
function find(text) {
  const { requirements, words, names } = parse(text, (name) => machines.items.has(name));
  const own = OWN_KEYS.filter((key) => requirements.some((one) => one.key === key) && !isLabel(key, machines.items));
  return [...machines.items.values()].filter((one) => {
    const labels = { ...one.labels, ...Object.fromEntries(own.flatMap((key) => one[key] ? [[key, one[key]]] : [])) };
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
  if (!found.length) return machines.items.size ? "No machine matches" : "There is no machine yet";
  const members = found.filter(({ workflow }) => workflow && workflow.rollout_id === rollout_id);
  const workflow = members.find(isBusy)?.workflow, failed = (workflow ? members : found).filter(hasFailed).length;
  const failures = failed > 0 && `, ${number(failed)} ${failed === 1 ? "has" : "have"} failed`;
  /** @param {number} count @param {string} all @param {string} done */
  const share = (count, all, done) => [h("b", null, number(count)), ` of ${all} ${count === 1 ? "is" : "are"} ${done}`];
  if (!workflow) {
    const deployed = found.filter(({ state }) => state === "deployed").length;
    return [share(deployed, counted(found.length, "machine"), "deployed"), failures];
  }
  const { doing, done } = ACTIONS[workflow.type], rollout = read(`/v1/rollouts/${rollout_id}`).value;
  const succeeded = members.filter((one) => one.workflow?.state === "succeeded").length;
  return [
    h("a", { href: `/console/runs/${rollout_id}` }, [doing, rollout?.image].filter(Boolean).join(" ")),
    ": ",
    share(succeeded, number(members.length), done),
    failures,
    rollout && rollout.state !== "running"
      ? `; ${rollout.state}`
      : rollout?.approvals_required > 0 && "; waits for approval",
  ];
}

function unknownMachines() {
  const { items = [], next } = read("/v1/unknown-machines").value ?? {};
  return items.length > 0 && h(
    "div",
    { key: "unknown" },
    opened(
      "unknown machines",
      `${next ? "More than " : ""}${counted(items.length, "unknown machine")} asked to boot`,
      () =>
        plainTable(items.map((/** @type {any} */ one) => ({ ...one, key: `${one.agent} ${one.mac}` })), "key", {
          address: ({ mac }) => h("code", null, mac),
          UUID: ({ uuid }) => h("code", null, uuid),
          firmware: ({ firmware }) => firmware.toUpperCase(),
          site: ({ site }) => site,
          "last asked": ({ last_seen_at }) => time(last_seen_at),
          "": (one) => offer("Add…", ADMIN, () => addDialog(one)),
        }),
    ),
  );
}

/** @type {Record<string, (one: Machine) => any>} */
const COLUMNS = {
  name: ({ name }) => h("a", { href: `/console/machines/${name}` }, name),
  state: ({ state }) => stateBadge(state),
  step: (one) =>
    one.check_failed && !isBusy(one)
      ? [mark("failed"), "has failed its check"]
      : one.workflow && (isBusy(one) || hasFailed(one)) &&
        [mark(one.workflow.state), `${one.workflow.type}: ${standing(one.workflow, one.boot_step)}`],
  node: ({ name, node_state, in_ramdisk }) =>
    in_ramdisk ? "in the ramdisk" : node_state && h("a", { href: `/console/nodes/${name}` }, stateBadge(node_state)),
  tenant: ({ tenant, unconfirmed }) =>
    unconfirmed ? [tenant && `${tenant}, `, h("span", { class: "alarm" }, "unconfirmed")] : tenant,
  power: powerView,
  image: ({ image }) => image,
  "MAC address": ({ mac }) => h("code", null, mac),
  site: ({ site }) => site,
};
const LOUD = ["name", "step"];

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
    Object.keys(COLUMNS).map((name) => table.head(name)),
    (one) =>
      Object.entries(COLUMNS).map(([name, cell]) => h("td", { class: !LOUD.includes(name) && "quiet" }, cell(one))),
  );
}
