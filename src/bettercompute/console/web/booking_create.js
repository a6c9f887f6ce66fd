// @ts-check
/** `Book…`: a form beside the calendar, which asks where and when the booking fits while it is typed. */
import { callApi } from "./api.js";
import { bookingBody, bookingCommand, movedTimes } from "./booking_request.js";
import { distanceWarnings, siteChoice } from "./booking_sites.js";
import { holds, shortModel, shownPeriod } from "./bookings.js";
import { scrollToNode } from "./calendar.js";
import { daysAfter, HOUR_MS, periodAround, snapped } from "./calendar_times.js";
import { choice, field, fieldRow, fold, formView, sidePanel } from "./dialog.js";
import { h } from "./dom.js";
import { draw, setUrlParams } from "./frame.js";
import { dateTimeValue } from "./inputs.js";
import { hosts } from "./instances.js";
import { withCode } from "./lists.js";
import { Preview } from "./preview.js";
import { counted, dayAndTime, during, iso, listed, timeZone, when } from "./words.js";

/** The result of a preview. `body` is the request, and `why` says why it does not fit; empty: it fits. `times` is the
 * later period at which it would fit, if there is one. `device_ids` has the GPUs that it would get, by node.
 * @typedef {{body: Record<string, any>, why: string, times: {starts_at: string, ends_at: string} | null, device_ids: Record<string, string[]>, warnings: string[]}} Fit */

const BINDINGS = [
  { value: "", text: "Only the GPUs" },
  { value: "node", text: "The whole machine" },
  { value: "kubernetes", text: "A Kubernetes node" },
];

/** @type {Record<string, string>} */
const REASONS = {
  "no-devices": "too few free GPUs",
  "no-memory": "too little free memory",
  "no-vcpus": "too few free vCPUs",
  "not-connected": "no connection",
  overcommitted: "overcommitted memory",
  label: "other labels",
};

/** @type {BookForm | null} */
let form = null;

/** Open the form, or give the open one what was dragged. @param {import("./calendar.js").Dragged} [dragged] */
export function openBook(dragged) {
  form ??= new BookForm();
  if (dragged) {
    const { from, until, gpus, model, node_ids } = dragged;
    Object.assign(form.values, {
      gpus: String(gpus),
      nodes: String(node_ids.length),
      model,
      node_ids: node_ids.join(", "),
      starts_at: from > Date.now() ? dateTimeValue(from) : "",
      ends_at: dateTimeValue(until),
    });
  }
  setUrlParams({ booking: "", node: "" });
  const toFocus = dragged ? "[name=owner]" : "input";
  queueMicrotask(() => /** @type {HTMLElement | null} */ (document.querySelector(`.create ${toFocus}`))?.focus());
}

function close() {
  const opener = form?.opener;
  form = null;
  draw();
  queueMicrotask(() => opener?.focus());
}

/** @param {string[]} models */
export function bookPanel(models) {
  if (form) form.models = models;
  return form && sidePanel(form, "Book GPUs", close, form.view());
}

/** What the calendar shows of the open form. */
export const formOutlines = () => document.querySelector(".create form") && form ? form.outlines : [];

/** @param {Record<string, any>} body */
const periodOf = ({ starts_at, ends_at }) => ({
  from: Math.max(Date.parse(starts_at) || 0, Date.now()),
  until: Date.parse(ends_at),
});

/** Ask whether it fits, and if not, where it would be at the next free time. @param {Record<string, any>} body */
async function previewFit(body) {
  const preview = (times = {}) => callApi("/v1/capacity/preview", { method: "POST", body: { ...body, ...times } });
  const answer = await preview();
  const { node_ids, device_ids, text, next_free_at, warnings } = answer;
  if (node_ids.length) return { body, why: "", times: null, device_ids, warnings };
  const times = next_free_at && movedTimes(body, next_free_at, Date.now());
  const later = times && await preview(times);
  // Where waiting does not help, the API's text names the fix.
  const why = times ? whyNot(answer) : text.replace(/^fits nowhere: /, "");
  if (!later?.node_ids.length) return { body, why, times: null, device_ids: {}, warnings: [] };
  return { body, why, times, device_ids: later.device_ids, warnings: later.warnings };
}

class BookForm {
  /** @type {Record<string, any>} */
  values = {
    gpus: "1",
    nodes: "1",
    model: "",
    site: "",
    ends_at: dateTimeValue(daysAfter(Math.max(snapped(Date.now(), HOUR_MS), shownPeriod().from), 1)),
    starts_at: shownPeriod().from > Date.now() ? dateTimeValue(shownPeriod().from) : "",
  };
  /** @type {string[]} */ models = [];
  opener = /** @type {HTMLElement | null} */ (document.activeElement);
  /** The node and the start time to which `#reveal` has last scrolled the calendar. */
  #revealed = "";

  /** @type {Preview<Fit>} */
  #preview = new Preview(() => bookingBody({ ...this.values, owner: "" }), async (body) => {
    const fit = await previewFit(body);
    if (form === this) this.#reveal(fit);
    return fit;
  });

  view = formView({
    button: () => {
      const times = this.#preview.current?.times;
      return times ? `Book for ${dayAndTime(times.starts_at)}` : "Book";
    },
    content: () => this.#content(),
    command: () => bookingCommand(["create"], this.#body()),
    submit: async (key) => {
      const { booking_id } = await callApi("/v1/bookings", { method: "POST", body: this.#body(), key });
      if (form === this) setUrlParams({ booking: booking_id });
    },
  }, () => form === this && close());

  /** If the typed times do not fit, the preview's later times replace them. The button then names those. */
  #body() {
    return { ...bookingBody(this.values), ...this.#preview.current?.times };
  }

  /** Bring the outline into sight when it has moved. @param {Fit} fit */
  #reveal({ body, times, device_ids }) {
    const [node_id] = Object.keys(device_ids);
    const place = `${node_id} ${(times ?? body).starts_at}`;
    if (!node_id || place === this.#revealed || !document.querySelector(".calendar")) return;
    this.#revealed = place;
    scrollToNode(node_id);
    const { from } = periodOf(times ?? body), shown = shownPeriod();
    if (from < shown.from || from >= shown.until) setUrlParams({ from: iso(periodAround(shown.span, from).from) });
  }

  /** The boxes to draw in the calendar: where the booking fits, and before that the request if it is refused.
   * @returns {import("./calendar.js").Outline[]} */
  get outlines() {
    if (!this.#preview.value) return [];
    const { body, why, times, device_ids } = this.#preview.value;
    const label = `new: ${Object.keys(device_ids).length} × ${body.gpus}`;
    const gpusOfNamedNodes = (body.node_ids ?? []).map((/** @type {string} */ id) => [
      id,
      hosts.items.get(id)?.gpus.map((gpu) => gpu.device_id) ?? [],
    ]);
    return [
      ...why
        ? [{
          ...periodOf(body),
          device_ids: Object.fromEntries(gpusOfNamedNodes),
          label: "does not fit",
          refused: true,
        }]
        : [],
      { ...periodOf(times ?? body), device_ids, label },
    ];
  }

  #content() {
    const { values } = this, numeric = { inputmode: "numeric" }, moment = { type: "datetime-local" };
    this.#preview.watch(`${holds.version} ${hosts.version}`); // preview again when a booking or a host changes
    const models = this.models.filter(Boolean).map((value) => ({ value, text: shortModel(value) }));
    return [
      fieldRow(
        field("Nodes", values, "nodes", numeric),
        field("GPUs on each", values, "gpus", { ...numeric, required: true }),
        choice("Model", values, "model", [{ value: "", text: "Any" }, ...models]),
      ),
      h(
        "div",
        { class: "times" },
        field("From", values, "starts_at", moment),
        field("Until", values, "ends_at", { ...moment, required: true }),
        h("small", { class: "quiet" }, `${timeZone()}. Without a start, it begins at once.`),
      ),
      fieldRow(
        field("Customer", values, "owner", { name: "owner", placeholder: "optional" }),
        siteChoice(values),
        field("Only on", values, "node_ids", { placeholder: "any node" }),
      ),
      h(
        "div",
        { class: "placement", "aria-live": "polite" },
        this.#placement(),
        distanceWarnings(this.#preview.value?.warnings ?? []),
      ),
      fold(
        "Host resources and binding",
        fieldRow(
          field("vCPUs on each", values, "vcpus", { ...numeric, placeholder: "no limit" }),
          field("Memory on each", values, "memory_bytes", { placeholder: "no limit" }),
        ),
        choice("Binding", values, "binding", BINDINGS),
        field("Only nodes with", values, "selector", { placeholder: "e.g. rack=7,site!=ams1" }),
      ),
    ];
  }

  #placement() {
    const fit = this.#preview.value;
    if (!fit) return h("p", null, withCode(this.#preview.problem || "…"));
    const { body, why, times, device_ids } = fit, where = listed(Object.keys(device_ids), 3);
    const { from, until } = periodOf(times ?? body);
    if (!why) return [h("b", { class: "fits" }, `Fits on ${where}`), h("p", { class: "quiet" }, during(from, until))];
    const tryAnyNode = () => {
      this.values.node_ids = "";
      draw();
    };
    return [
      h("p", null, h("b", { class: "alarm" }, "Does not fit: "), withCode(why)),
      times && h("b", { class: "fits" }, `Next free ${when(from)}`),
      times && h("p", { class: "quiet" }, `${during(from, until)}, on ${where}`),
      body.node_ids && h("button", { type: "button", onclick: tryAnyNode }, "Try any node"),
    ];
  }
}

/** Why a booking that fits later does not fit at its time.
 * @param {{fits: number, reasons: Record<string, {count: number}>}} preview */
const whyNot = ({ fits, reasons }) =>
  [
    fits > 0 && `it fits on only ${counted(fits, "node")}`,
    ...Object.entries(reasons).sort((a, b) => b[1].count - a[1].count).map(([reason, { count }]) =>
      `${Object.hasOwn(REASONS, reason) ? REASONS[reason] : reason} on ${counted(count, "node")}`
    ),
  ].filter(Boolean).join("; ");
