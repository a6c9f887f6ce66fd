// @ts-check
/** The page's copy of all machines, and the words for a machine's status. */
import { callApi } from "./api.js";
import { failedBadge } from "./checks.js";
import { h } from "./dom.js";
import { fleet } from "./fleet.js";
import { Feed } from "./instances.js";
import { stateBadge, withQuery } from "./lists.js";
import { badge } from "./parts.js";

/** @typedef {{rollout_id: string, type: string, state: string, step: string, step_started_at: string | null, boots: number, reason: string, message: string, disks: string[], differences: string[], wipes: boolean}} Workflow */
/** @typedef {{id: string, name: string, mac: string, site: string, serial: string, labels: Record<string, string>, state: string, image: string, tenant: string | null, unconfirmed: boolean, check_failed: boolean, power: string, power_at: string | null, node_state: string | null, in_ramdisk: boolean, step: string, boot_step: string, workflow: Workflow | null}} Machine */

/** The types of rollout whose nodes are machines. @type {Record<string, {doing: string, done: string}>} */
export const ACTIONS = {
  inspect: { doing: "Inspecting", done: "inspected" },
  check: { doing: "Checking", done: "checked" },
  deploy: { doing: "Deploying", done: "deployed" },
  wipe: { doing: "Wiping", done: "wiped" },
};
export const ADMIN = { needs: "admin", unscoped: true }, OPERATOR = { needs: "operator", unscoped: true };
export const compareNames = new Intl.Collator("en", { numeric: true }).compare;

const PAUSE_PER_READ = 4;

/** The API has no list of changes for machines, so they are read whole, and less often the longer that takes.
 * @type {Feed<Machine>} */
export const machines = new Feed(async () => {
  /** @type {[string, Machine][]} */ const changed = [];
  let after = "";
  do {
    const page = await callApi(withQuery("/v1/machines", { limit: "500", after }));
    for (const machine of page.items) changed.push([machine.name, { ...machine, id: machine.name }]);
    after = page.next;
  } while (after);
  return { tag: "", whole: true, gone: [], changed };
}, PAUSE_PER_READ);

let agentCache = { version: -1, hasAgent: false };

export function hasSiteAgent() {
  if (agentCache.version !== fleet.version) {
    agentCache = { version: fleet.version, hasAgent: [...fleet.nodes.values()].some(({ role }) => role === "site") };
  }
  return agentCache.hasAgent;
}

/** @param {Machine} machine */
export const isBusy = ({ workflow }) => workflow?.state === "running" || workflow?.state === "waiting";

/** @param {Machine} machine */
export const hasFailed = (machine) =>
  !isBusy(machine) && (machine.check_failed || machine.state === "failed" || machine.workflow?.state === "failed");

/** All that is true of a machine's state. @param {Machine} machine */
export const machineBadges = ({ state, check_failed, unconfirmed }) =>
  h(
    "span",
    { class: "badges" },
    stateBadge(state),
    check_failed && failedBadge(),
    unconfirmed && badge("warn", "Unconfirmed"),
  );

/** @param {string} name */
export const machineLink = (name) => h("a", { class: "link", href: `/console/machines/${name}` }, name);

/** What a machine does, or how its last workflow has ended, in a few words.
 * @param {Pick<Workflow, "type" | "state" | "step" | "boots" | "reason"> & {step_started_at?: string | null}} workflow
 * @param {string} boot_step */
export function workflowText({ type, state, step, step_started_at, boots, reason }, boot_step) {
  const fetched = step === "boot" && boot_step;
  if (state === "succeeded") return ACTIONS[type].done;
  if (state === "waiting") return "queued";
  if (state !== "running") {
    return fetched && reason === "ramdisk-not-joined" ? `stopped after ${fetched}` : reason || state;
  }
  const minutes = step_started_at ? Math.floor((Date.now() - Date.parse(step_started_at)) / 60_000) : 0;
  return [
    fetched ? `boot: ${fetched}` : step,
    step === "boot" && boots > 1 && `try ${boots} of 3`,
    minutes > 0 && `${minutes} min`,
  ].filter(Boolean).join(", ");
}
