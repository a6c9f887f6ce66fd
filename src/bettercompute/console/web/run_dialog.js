// @ts-check
/** `Run…`: begin a rollout of a command, a script, sections of the spec, or a version of bcd. It sends the ids of the
 * nodes and no selector, so the nodes that it counts are the nodes that are asked. */
import { callApi } from "./api.js";
import { checkbox, choice, field, fieldRow, formDialog, runAction } from "./dialog.js";
import { h } from "./dom.js";
import { fleet, LOCKED } from "./fleet.js";
import { draw, navigate, whyForbidden } from "./frame.js";
import { parseJson } from "./inputs.js";
import { quiet, withCode } from "./lists.js";
import { KINDS, sortKeyOf } from "./run_kinds.js";
import { commandLine, formValuesOf, paceOf, payloadOf } from "./run_request.js";
import { counted, countWithVerb, listed, nameOrNodeCount } from "./words.js";

/** @typedef {import("./run_request.js").Kind} Kind */
/** @typedef {import("./run_request.js").Values} Values */

export const UNCONFIRMED_NODES_MAX = 100;
const FIELDS_SHOWN_MAX = 4;
// A script expires unless it starts within this time, so that it does not run on a node that returns hours later.
const SCRIPT_NOT_AFTER_MS = 10_000;
/** @type {Record<string, string>} */
const LABELS = { max_concurrency: "At once", max_failures: "Failures allowed" };

/** @param {string[]} ids @param {{kind?: string, payload?: Values}} [preset] */
export const runDialog = (
  ids,
  { kind = whyForbidden({ login: "user" }) ? "inventory.refresh" : "script.run", payload = {} } = {},
) =>
  runAction(async () => {
    const [kinds, releases] = await Promise.all([callApi("/v1/kinds"), callApi("/v1/releases")]);
    const form = new RunForm(ids, kinds, releases.items);
    form.values.what = kind;
    Object.assign(form.typed, formValuesOf(payload));
    formDialog(`Run on ${nameOrNodeCount(ids)}`, {
      button: "Run",
      content: () => form.view(),
      command: () => commandLine(form.body()),
      isReady: () => form.isReady,
      submit: async (key) => {
        const { rollout_id } = await callApi("/v1/rollouts", { method: "POST", body: form.body(), key }).catch(relabel);
        navigate(`/console/runs/${rollout_id}`);
      },
    });
  });

/** The field in which the user confirms by typing the number of nodes. @param {string[]} ids @param {Values} values */
export const countField = (ids, values) =>
  field(`Type ${ids.length} to confirm`, values, "count", { inputmode: "numeric" });

/** @param {string[]} ids @param {Values} values */
export const isCountConfirmed = (ids, values) => Number(values.count.replace(",", "")) === ids.length;

/** The API begins a refusal with its own name of the field. Use the form's. @param {Error} failure */
function relabel(failure) {
  failure.message = failure.message.replace(/^max_\w+/, (name) => LABELS[name] ?? name);
  throw failure;
}

class RunForm {
  /** What was typed for each kind. @type {Record<string, Values>} */
  payloads = {};
  /** How many approvers must sign each kind, once the API has said it. @type {Record<string, number>} */
  #approvers = {};
  /** The customers whom each kind disturbs on these nodes. @type {Record<string, string>} */
  #affected = {};
  /** The kind and its fields at the last preview, as JSON. */
  #previewed = "";
  #isPreviewing = false;

  /** @param {string[]} ids @param {Kind[]} kinds @param {{version: string}[]} releases */
  constructor(ids, kinds, releases) {
    this.ids = ids;
    this.kinds = kinds.toSorted((a, b) => sortKeyOf(a.kind) - sortKeyOf(b.kind));
    this.versions = [...new Set(releases.map(({ version }) => version))];
    const pace = ids.length > 1 ? { max_concurrency: "10%", max_failures: "0", canary: "1" } : {};
    /** `what` is a command's kind, "spec" or "upgrade". @type {Values} */
    this.values = { ...pace, version: this.versions[0], count: "" };
  }

  /** Undefined for a spec and for an upgrade. */
  get kind() {
    return this.kinds.find(({ kind }) => kind === this.values.what);
  }

  /** The fields of the chosen kind. All kinds of script share theirs, so a switch to root keeps the text. */
  get typed() {
    return this.payloads[this.values.what.replace(/^script\..*/, "script")] ??= {};
  }

  /** @param {Kind} kind */
  #payload(kind) {
    const hasNoUser = ["script.run", "script.root"].includes(kind.kind);
    return payloadOf(kind, hasNoUser ? { ...this.typed, user: "" } : this.typed);
  }

  get #approversNeeded() {
    const skipsApproval = this.values.unbatched;
    return skipsApproval ? 0 : this.#approvers[this.values.what] ?? 0;
  }

  get #needsCount() {
    return this.kind?.destructive || this.ids.length > UNCONFIRMED_NODES_MAX;
  }

  get #skipsOfflineNodes() {
    const { what, not_after, not_before, window } = this.values;
    return what.startsWith("script.") && !(not_after || not_before || window || this.#approversNeeded);
  }

  get #drains() {
    const { what, drain, skip_occupied } = this.values;
    return Boolean(this.#affected[what] && drain && !skip_occupied);
  }

  get isReady() {
    return !this.#isPreviewing && (!this.#needsCount || isCountConfirmed(this.ids, this.values));
  }

  /** Throws if a field cannot be read. */
  body() {
    const { kind, values } = this, common = { nodes: this.ids, why: values.why, ...paceOf(values) };
    if (values.what === "upgrade") return { ...common, version: values.version };
    if (!kind) {
      // A spec takes no timeout and no start time, which may be left in the form from another kind.
      return {
        ...common,
        timeout_ms: undefined,
        not_before_ms: undefined,
        sections: parseJson("The spec", values.sections),
      };
    }
    return {
      ...common,
      kind: kind.kind,
      payload: this.#payload(kind),
      unbatched: this.#approvers[kind.kind] > 0 && values.unbatched,
      ...(this.#affected[kind.kind] && values.skip_occupied && { skip_occupied: true }),
      ...(this.#drains && { drain: true }),
      ...(this.#skipsOfflineNodes && { not_after_ms: SCRIPT_NOT_AFTER_MS }),
    };
  }

  view() {
    const { ids, values } = this;
    this.#preview();
    return [
      ids.length > 1 && quiet(listed(ids)),
      choice("What", values, "what", this.#options()),
      h("div", { key: values.what, class: "part" }, quiet(withCode(KINDS[values.what]?.[1] ?? "")), this.#kindFields()),
      ids.length > 1 && fieldRow(
        field(LABELS.max_concurrency, values, "max_concurrency", { required: true, placeholder: "5 or 10%" }),
        field(LABELS.max_failures, values, "max_failures", { placeholder: "0" }),
        field("Canaries first", values, "canary", { placeholder: "1, 5% or ring=0" }),
        field("Then wait", values, "soak", { placeholder: "e.g. 10m" }),
        field("Pause between nodes", values, "pause", { placeholder: "e.g. 1m" }),
      ),
      h("details", null, h("summary", null, "Schedule and reason"), this.#schedule()),
      this.#notes(),
      Boolean(this.#affected[values.what]) && checkbox("Skip the nodes that customers use", values, "skip_occupied"),
      Boolean(this.#affected[values.what]) && !values.skip_occupied &&
      checkbox("First migrate each host's VMs away, live", values, "drain"),
      this.#approvers[values.what] > 0 &&
      checkbox("Skip approval, if the hourly allowance covers it", values, "unbatched"),
      this.#needsCount && countField(ids, values),
    ];
  }

  #options() {
    const hasRelease = this.versions.length > 0;
    return [
      ...this.kinds.map(({ kind, login }) => {
        const disabled = whyForbidden({ login }) !== "", note = disabled ? `needs the login ${login}` : kind;
        return { value: kind, text: `${KINDS[kind]?.[0] ?? kind} (${note})`, disabled };
      }),
      { value: "spec", text: KINDS.spec[0] },
      {
        value: "upgrade",
        text: KINDS.upgrade[0] + (hasRelease ? "" : " (no release was added)"),
        disabled: !hasRelease,
      },
    ];
  }

  #kindFields() {
    const { kind, values } = this, typed = this.typed;
    if (values.what === "upgrade") return choice("Version", values, "version", this.versions);
    if (!kind) {
      return field("Sections", values, "sections", { rows: 6, placeholder: '{"daemon": {"log_level": "debug"}}' });
    }
    const hasScript = kind.fields.some(({ name }) => name === "script");
    const others = kind.fields.filter(({ name }) => !hasScript || !["script", "user"].includes(name));
    const controls = fieldRow(others.map(({ name, type, takes, choices }) => {
      if (type === "boolean") return checkbox(name, typed, name);
      if (choices.length) return choice(name, typed, name, ["", ...choices]);
      return field(name, typed, name, {
        title: takes,
        placeholder: { list: "a list, with commas", json: "JSON" }[type],
      });
    }));
    if (!hasScript && others.length <= FIELDS_SHOWN_MAX) return controls;
    // A preset must not hide in a closed fold.
    const mounted = (/** @type {HTMLDetailsElement} */ fold) => fold.open = others.some(({ name }) => typed[name]);
    return [
      kind.kind === "script.user" && field("User", typed, "user", { required: true, placeholder: "postgres" }),
      hasScript && field("Script", typed, "script", { rows: 5, required: !typed.argv, placeholder: "uptime" }),
      h("details", { mounted }, h("summary", null, "Options"), controls),
    ];
  }

  #schedule() {
    const { values } = this, isSpec = values.what === "spec";
    return h(
      "div",
      { class: "part" },
      fieldRow(
        !isSpec && field("Not before", values, "not_before", { placeholder: "from now, e.g. 8h" }),
        field("Not after", values, "not_after", { placeholder: "from now, e.g. 24h" }),
        !isSpec && field("Timeout on a node", values, "timeout", { placeholder: "e.g. 10m" }),
      ),
      fieldRow(
        field("Window", values, "window", { placeholder: "Mon-Fri 22:00-05:00 Europe/Berlin" }),
        field("Reason", values, "why"),
      ),
    );
  }

  #notes() {
    const nodes = this.ids.flatMap((id) => fleet.nodes.get(id) ?? []);
    const locked = nodes.filter(({ flags }) => flags & LOCKED).length;
    const offline = nodes.filter(({ flags, state }) => !(flags & LOCKED) && state !== "connected").length;
    const affected = this.#affected[this.values.what];
    const fate = this.#skipsOfflineNodes ? "will be left out" : "will wait";
    const text = [
      locked && `${countWithVerb(locked)} locked and ${fate}.`,
      offline && `${countWithVerb(offline)} offline and ${fate}.`,
      this.#approversNeeded && `${counted(this.#approversNeeded, "approver")} must agree.`,
      affected &&
      `This ${this.values.skip_occupied ? "skips" : this.#drains ? "first migrates" : "affects"} ${affected}.`,
    ].filter(Boolean).join(" ");
    return text && h("p", null, h("b", null, text));
  }

  /** Fill `#approvers` and `#affected`, once for each kind. The API answers only for a valid payload, so this tries
   * again whenever the fields change. */
  async #preview() {
    const { kind } = this, form = JSON.stringify([kind?.kind, this.typed]);
    if (!kind || kind.kind in this.#approvers || this.#isPreviewing || form === this.#previewed) return;
    this.#isPreviewing = true;
    this.#previewed = form;
    try {
      const body = { kind: kind.kind, payload: this.#payload(kind), nodes: this.ids };
      const { approvals_required, affects } = await callApi("/v1/commands/preview", { method: "POST", body });
      this.#approvers[kind.kind] = approvals_required;
      this.#affected[kind.kind] = affects;
    } catch {
      // The form may be half filled. `Run` reports what is wrong with it then.
    }
    this.#isPreviewing = false;
    draw();
  }
}
