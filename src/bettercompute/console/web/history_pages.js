// @ts-check
/** Events and the audit log: the newest first, with their filters in the URL. */
import { customerLink, customerName, customerUrl } from "./customer_names.js";
import { h } from "./dom.js";
import { setUrlParams, urlParam, urlWith } from "./frame.js";
import { expandable, json, logList, nodeLink, pagedList, stateDot, table, time, withQuery } from "./lists.js";
import { pageHead, panel } from "./parts.js";
import { capitalized, withLocalTimes } from "./words.js";
import { parseWallClock } from "./zone.js";

/** @param {string} name @param {string} placeholder */
const filterBox = (name, placeholder) =>
  h("input", {
    "aria-label": name,
    placeholder,
    spellcheck: "false",
    value: urlParam(name),
    oninput: (/** @type {any} */ event) => setUrlParams({ [name]: event.target.value }),
  });

const ID = /[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}/.source;
/** The node id of a machine that has booted the ramdisk. */
const RAMDISK = /^m-[a-z2-7]{16}$/;
// The kinds of command that only the workflows of machines, instances and storage pools send.
const STEP_KINDS = /^(boot|bmc|deploy|disk|instance|storage)\./;
const COMMAND_STATE_SUCCEEDED = 5;

/** A sentence without the ids of runs and bookings, which its details have. @param {string} text */
const withoutIds = (text) =>
  text.replace(new RegExp(`\\b(rollout|booking|batch|token|tunnel|session) ${ID}`, "g"), "a $1").replace(
    new RegExp(`: ${ID}$`),
    "",
  );

/** A sentence with a customer's title in place of its account's name. @param {string} text @param {string} [owner] */
function withTitle(text, owner) {
  if (!owner) return text;
  // The name stands in "of acme", "customer acme" or "acme has reached". Elsewhere the same word may name a VM.
  const accountName = /(?<=\bof |\bcustomer )[^\s,:]+|^\S+(?= has reached)/g;
  return text.replace(accountName, (name) => name === owner ? customerName(owner) : name);
}

/** A workflow's command that has succeeded, or a ramdisk that comes or goes. @param {any} event */
function isRoutineStep({ type, node_id, payload }) {
  if (type !== "command.finished") return type.startsWith("node.") && RAMDISK.test(node_id);
  return payload.state === COMMAND_STATE_SUCCEEDED && (STEP_KINDS.test(payload.kind) || RAMDISK.test(node_id));
}

/** @param {any[]} events */
export const withoutSteps = (events) => events.filter((event) => !isRoutineStep(event));

const stepsSwitch = () =>
  h(
    "label",
    { class: "check" },
    h("input", {
      type: "checkbox",
      checked: urlParam("steps") !== "",
      onchange: (/** @type {any} */ event) => setUrlParams({ steps: event.target.checked ? "1" : "" }),
    }),
    "Show routine steps",
  );

/** @param {string} view @param {string} id @param {string} text */
const linkTo = (view, id, text) => h("a", { class: "link", href: `/console/${view}/${encodeURIComponent(id)}` }, text);

/** @param {any[]} events */
export const eventLog = (events) =>
  logList(events, ({ id, at, type, text, node_id, payload }) => {
    const run = payload.rolloutId ?? payload.batchId;
    const owner = type.startsWith("customer.") ? payload.name : payload.owner;
    const details = () => [
      h(
        "p",
        null,
        type,
        node_id && [" · ", nodeLink(node_id)],
        payload.instanceId && [" · ", linkTo("instances", payload.instanceId, "Open the instance")],
        owner && [" · ", customerLink(owner)],
        run && [" · ", linkTo("runs", run, "Open the run")],
      ),
      json(payload),
    ];
    return { key: id, at, line: expandable(id, withTitle(withLocalTimes(withoutIds(text)), owner), details) };
  });

export function eventsPage() {
  const node_id = urlParam("node").trim().toLowerCase();
  const empty = node_id
    ? `No event is about ${node_id}. Write the node's whole name.`
    : "Nothing has happened yet. Events begin when a node joins.";
  // In a large fleet, new events would push the open one off the page within seconds.
  const isPaused = document.querySelector("main details[open]") !== null;
  return [
    pageHead("Events", {
      lead: isPaused ? "Paused while an event is open." : "What has happened in the fleet, the newest first.",
      actions: [stepsSwitch(), filterBox("node", "Node")],
    }),
    panel(
      "",
      {},
      pagedList(
        withQuery("/v1/events", { newest_first: "true", node_id }),
        empty,
        (all) => eventLog(urlParam("steps") || node_id ? all : withoutSteps(all)),
        { isPaused },
      ),
    ),
  ];
}

/** A time in the page's zone. @param {string} name */
const timeFilter = (name) =>
  h(
    "label",
    null,
    `${capitalized(name)} `,
    h("input", {
      type: "datetime-local",
      value: urlParam(name),
      onchange: (/** @type {any} */ event) => setUrlParams({ [name]: event.target.value, after: "" }),
    }),
  );

/** A target leads to its node, machine, instance, customer or run, or else narrows the list.
 * @param {{target: string, details: any}} entry */
function targetLink({ target, details }) {
  const id = target.startsWith("instance/") && details?.instance_id;
  if (id) return h("a", { class: "link wraps", href: `/console/instances/${encodeURIComponent(id)}` }, target);
  const [noun] = target.split("/"), name = target.slice(noun.length + 1);
  if (noun === "customer") return h("a", { class: "link wraps", href: customerUrl(name) }, customerName(name));
  if (noun === "booking") return h("a", { class: "link", href: withQuery("/console/gpus", { booking: name }) }, noun);
  const page = ["node", "machine"].includes(noun) ? `${noun}s` : ["batch", "rollout"].includes(noun) && "runs";
  const href = page ? `/console/${page}/${encodeURIComponent(name)}` : urlWith({ target, after: "" });
  return h(
    "a",
    { class: page ? "link wraps" : "", href, title: target },
    page === "runs" ? "run" : target.replace(new RegExp(`/${ID}$`), ""),
  );
}

/** A step of another request (it has a `purpose`), a spec that the control plane has written, or anything about a
 * ramdisk. @param {any} entry */
const isRoutineEntry = ({ actor, action, details, target }) =>
  details?.purpose || actor === "better-compute" && action === "spec.set" || RAMDISK.test(target.replace("node/", ""));

export function auditPage() {
  const filters = Object.fromEntries(["actor", "action", "target"].map((name) => [name, urlParam(name).trim()]));
  const isBareNodeName = /^[^/]+$/.test(filters.target);
  if (isBareNodeName) filters.target = `node/${filters.target.toLowerCase()}`;
  // An empty box makes an invalid date, whose `toJSON` is null.
  for (const name of ["since", "until"]) filters[name] = new Date(parseWallClock(urlParam(name))).toJSON() ?? "";
  const filterLink = (/** @type {string} */ name) => (/** @type {any} */ entry) =>
    h("a", { href: urlWith({ [name]: entry[name], after: "" }), title: `Only this ${name}` }, entry[name]);
  return [
    pageHead("Audit", {
      lead: "Who has requested what, the newest first.",
      actions: [
        filterBox("actor", "User or token"),
        filterBox("action", "Action, e.g. node.lock"),
        filterBox("target", "Node, or e.g. instance/web"),
      ],
    }),
    h("div", { class: "actions" }, timeFilter("since"), timeFilter("until"), stepsSwitch()),
    panel(
      "",
      {},
      pagedList(
        withQuery("/v1/audit", filters),
        "No entry matches. Filters need the whole name, such as node.lock or instance/web.",
        (entries) =>
          table(
            urlParam("steps") || filters.target ? entries : entries.filter((entry) => !isRoutineEntry(entry)),
            "id",
            {
              Time: ({ at }) => time(at, { seconds: true }),
              Request: ({ id, outcome, text, details }) =>
                h(
                  "div",
                  { class: "outcome" },
                  expandable(
                    id,
                    [outcome !== "done" && stateDot("failed"), withoutIds(text)],
                    () => json({ id, outcome, ...details }),
                  ),
                ),
              Target: targetLink,
              Actor: filterLink("actor"),
              Action: filterLink("action"),
            },
          ),
      ),
    ),
  ];
}
