// @ts-check
/** What needs a person, for the overview and Health: a line for each object, with the way to the page that fixes it. */
import { read } from "./api.js";
import { customerName, customerUrl } from "./customer_names.js";
import { h } from "./dom.js";
import { nodeLink, nodeLinks, readAllPages, stateDot, withCode, withQuery } from "./lists.js";
import { counted, countWithVerb, number } from "./words.js";

/** A node that a check names. `about`: what it has found there, such as an instance's name.
 * @typedef {{node_id: string, about: string}} Affected */
/** @typedef {{name: string, level: string, sentence: string, cure: string, nodes: Affected[]}} Check */
/** One line that needs attention. `check`: the check of `/v1/doctor` that reports the same problem.
 * @typedef {{level: string, text: any, detail?: any, href: string, action: string, check?: string}} Trouble */

const LINES_PER_KIND_MAX = 5, AFFECTED_MAX = 3;
/** The doctor's checks that `troubles` already reports, object by object. */
export const CHECKS_IN_TROUBLES = [
  "instances.failed",
  "instances.lost",
  "hosts.connected",
  "nodes.connected",
  "customers.paid-changes",
];
/** The view that fixes a finding, by its check or the check's area. @type {Record<string, string>} */
const VIEWS_BY_CHECK = {
  rollouts: "runs",
  machines: "machines",
  bookings: "gpus",
  gpus: "gpus",
  "gpus.prices": "plans",
  pools: "storage",
  backups: "backups",
  store: "backups",
  images: "images",
  plans: "plans",
  customers: "customers",
  "instances.mac-addresses": "networks",
  webhooks: "settings?tab=webhooks",
};
/** The checks whose `about` begins with the name of an instance on that host, and may end in "and 3 more". */
const INSTANCE_CHECKS = /^(instances\.(?!mac-addresses)|backups\.overdue)/;

/** @param {string} check @returns {{href: string, action: string} | null} */
export function fixLinkOf(check) {
  const view = VIEWS_BY_CHECK[check] ?? VIEWS_BY_CHECK[check.split(".")[0]];
  return view
    ? { href: `/console/${view}`, action: `Go to ${view === "gpus" ? "GPUs" : view.split("=").at(-1)}` }
    : null;
}

/** @param {string} find */
const instancesUrl = (find) => withQuery("/console/instances", { find });

/** @param {string} check @param {Affected} affected */
function affectedUrl(check, { node_id, about }) {
  if (!INSTANCE_CHECKS.test(check)) {
    return `/console/${check.startsWith("machines.") ? "machines" : "nodes"}/${node_id}`;
  }
  // Filter by the instance's name only if `about` names a single one.
  const name = / and \d+ more$/.test(about) ? "" : about.match(/^[a-z0-9][a-z0-9.-]*/)?.[0];
  return instancesUrl(`host=${node_id}${name ? `,name=${name}` : ""}`);
}

/** @param {string} check @param {Affected} affected */
export function affectedLine(check, affected) {
  const { node_id, about } = affected, href = affectedUrl(check, affected);
  return INSTANCE_CHECKS.test(check)
    ? [h("a", { class: "link", href }, about), " on ", nodeLink(node_id)]
    : [h("a", { class: "link", href }, node_id), about && [": ", withCode(about)]];
}

/** A check that names one node links to what is affected there. Other checks link to their view, or else to Health.
 * @param {Check} check @returns {Trouble} */
export function checkTrouble({ name, level, sentence, nodes }) {
  const place = nodes.length === 1 ? { href: affectedUrl(name, nodes[0]), action: "Open" } : fixLinkOf(name);
  return {
    level,
    text: withCode(sentence),
    detail: nodes.length > 0 && [
      nodes.slice(0, AFFECTED_MAX).map((node, index) => [index > 0 && "; ", affectedLine(name, node)]),
      nodes.length > AFFECTED_MAX && `; ${number(nodes.length - AFFECTED_MAX)} more`,
    ],
    ...place ?? { href: "/console/health", action: "Show the fix" },
  };
}

/** A line for each of the first objects, and one for the rest.
 * @template Item @param {Item[]} items @param {(item: Item) => Trouble} line
 * @param {string} kind @param {string} href of their list @returns {Trouble[]} */
function firstLines(items, line, kind, href, hasMore = items.length > LINES_PER_KIND_MAX) {
  const lines = items.slice(0, LINES_PER_KIND_MAX).map(line);
  return hasMore && lines.length
    ? [...lines, { ...lines[0], text: `More ${kind}`, detail: null, href, action: "Show all" }]
    : lines;
}

/** @param {{name: string, title?: string, owner: string}} instance */
const nameOf = ({ name, title, owner }) => (title || name) + (owner && ` of ${customerName(owner)}`);

/** @param {any} instance */
function brokenInWords(instance) {
  const { state, reason, message, left_over } = instance, name = nameOf(instance);
  if (left_over) {
    return {
      level: "warning",
      text: `A recovery has left the old copy ${name}`,
      detail: "Delete it, or keep its data.",
    };
  }
  const what = state === "failed"
    ? "has failed"
    : reason === "host-lost"
    ? "is lost with its host"
    : "has lost its disk";
  return { text: `${name} ${what}`, detail: withCode(message || reason) };
}

/** @param {"failed" | "lost"} state @param {number} count @returns {Trouble[]} */
function brokenInstances(state, count) {
  if (!count) return [];
  const href = instancesUrl(`state=${state}`), common = { level: "failed", check: `instances.${state}` };
  /** @type {any[] | undefined} */
  const items = read(`/v1/instances?state=${state}&limit=${LINES_PER_KIND_MAX}`).value?.items;
  if (!items) return [{ ...common, text: `${counted(count, "instance")} ${state}`, href, action: "Show all" }];
  const line = (/** @type {any} */ vm) => ({
    ...common,
    ...brokenInWords(vm),
    href: `/console/instances/${vm.instance_id}`,
    action: "Open the instance",
  });
  return firstLines(items, line, `${state} instances (${number(count)} in all)`, href, count > LINES_PER_KIND_MAX);
}

/** @returns {Trouble[]} */
function blockedChanges() {
  const { value, failure } = readAllPages("/v1/order-changes"), href = instancesUrl("state=change-blocked");
  const common = { level: "warning", check: "customers.paid-changes" };
  if (failure) {
    return [{ ...common, text: "Paid changes cannot be read", detail: failure.message, href, action: "Show all" }];
  }
  const line = (/** @type {any} */ change) => ({
    ...common,
    text: `A paid change of ${nameOf(change)} is blocked`,
    // The message is "problem: fix". The fix is a command line, so only the problem is shown.
    detail: withCode(change.message.split(": ")[0]),
    href: `/console/instances/${change.instance_id}`,
    action: "Open the instance",
  });
  return firstLines((value ?? []).filter(({ state }) => state === "blocked"), line, "blocked paid changes", href);
}

/** How to show each list of names in `troubles` of `/v1/overview`. `kind` completes the last line, "More ...".
 * @type {Record<string, {level: string, check?: string, view: string, text: (name: string) => string, kind: string}>} */
const TROUBLE_LISTS = {
  hosts_offline: {
    level: "failed",
    check: "hosts.connected",
    view: "nodes",
    text: (name) => `Host ${name} is offline, and has instances or bookings`,
    kind: "offline hosts",
  },
  hosts_failing_check: {
    level: "warning",
    view: "nodes",
    text: (name) => `Host ${name} has failed its last check`,
    kind: "hosts that have failed their check",
  },
  machines_failing_check: {
    level: "warning",
    view: "machines",
    text: (name) => `Machine ${name} has failed its hardware check`,
    kind: "machines that have failed their check",
  },
  terminations_stuck: {
    level: "warning",
    check: "customers.paid-changes",
    view: "customers",
    text: (name) => `The termination of ${customerName(name)} is stuck`,
    kind: "stuck terminations",
  },
  customers_at_limit: {
    level: "warning",
    view: "customers",
    text: (name) => `${customerName(name)} has reached its spending limit, and cannot order`,
    kind: "customers at their spending limit",
  },
};

/** @param {string} list @param {string[]} names @returns {Trouble[]} */
function troublesOfList(list, names = []) {
  const { level, check, view, text, kind } = TROUBLE_LISTS[list];
  const hrefOf = (/** @type {string} */ name) => view === "customers" ? customerUrl(name) : `/console/${view}/${name}`;
  const action = `Open the ${{ nodes: "host", machines: "machine" }[view] ?? "customer"}`;
  const lines = names.slice(0, LINES_PER_KIND_MAX).map((name) => ({
    level,
    check,
    text: text(name),
    href: hrefOf(name),
    action,
  }));
  const rest = names.slice(LINES_PER_KIND_MAX);
  if (!rest.length) return lines;
  // No page has a filter that finds exactly these, so the line itself links to each of them.
  const detail = nodeLinks(rest, (name) => h("a", { class: "link", href: hrefOf(name) }, name), rest.length);
  return [...lines, { level, check, text: `More ${kind}`, detail, href: `/console/${view}`, action: `Go to ${view}` }];
}

/** The lines about single hosts, machines, customers and instances, and about approvals and offline nodes.
 * @returns {Trouble[]} */
export function troubles() {
  const counts = read("/v1/overview").value, approvals = read("/v1/approvals").value?.length ?? 0;
  if (!counts) return [];
  const { nodes, nodes_away, instances, troubles: named = {} } = counts;
  const lines = [
    ...Object.keys(TROUBLE_LISTS).flatMap((list) => troublesOfList(list, named[list])),
    ...brokenInstances("lost", instances.lost),
    ...brokenInstances("failed", instances.failed),
    ...blockedChanges(),
  ];
  if (approvals) {
    const text = `${countWithVerb(approvals, "run")} waiting for approval`;
    lines.push({ level: "warning", text, href: "/console/approvals", action: "Review" });
  }
  const hasUnlistedOfflineNodes = nodes_away > (named.hosts_offline?.length ?? 0);
  if (hasUnlistedOfflineNodes) {
    lines.push({
      level: "warning",
      text: `${number(nodes_away)} of ${counted(nodes, "node")} ${nodes_away === 1 ? "is" : "are"} offline`,
      href: withQuery("/console/nodes", { find: "state in (disconnected,unreachable)" }),
      action: "Show all",
    });
  }
  return lines;
}

/** @param {Trouble[]} lines */
export const troubleList = (lines) =>
  h(
    "ul",
    { class: "attention" },
    lines.map(({ level, text, detail, href, action }) =>
      h(
        "li",
        null,
        stateDot(level),
        h("div", null, h("p", null, text), detail && h("p", { class: "quiet" }, detail)),
        h("a", { class: "button", href }, action),
      )
    ),
  );
