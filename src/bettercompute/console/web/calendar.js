// @ts-check
/** The calendar of the GPUs: a row for each node, a lane for each GPU, and above them how many are free. Only visible
 * rows are drawn. */
import { shortModel, troubleOf } from "./bookings.js";
import { laneRunsOf, midnight, snapped, SPANS, ticksOf } from "./calendar_times.js";
import { customerName } from "./customer_names.js";
import { h } from "./dom.js";
import { draw, urlParam, urlWith } from "./frame.js";
import { instances } from "./instances.js";
import { stateDot } from "./lists.js";
import { clock, counted, during, listed, number, timeOfDay, timeZone, weekday } from "./words.js";
import { wallClock } from "./zone.js";

/** @typedef {import("./bookings.js").Hold} Hold */
/** @typedef {import("./calendar_times.js").Period} Period */
/** One node. `lanes`: the device ids of its GPUs. `closed`: those that take no new booking.
 * @typedef {{host: import("./instances.js").Host, gpus: import("./instances.js").Gpu[], lanes: string[], closed: Set<string>, holds: Hold[], top: number, height: number, bottom: number}} Row */
/** GPUs that are about to be booked, by node. `refused`: where they were asked for and do not fit.
 * @typedef {{from: number, until: number, device_ids: Record<string, string[]>, label: string, refused?: boolean}} Outline */
/** @typedef {{from: number, until: number, node_ids: string[], gpus: number, model: string}} Dragged */
/** `free`: the least number of free GPUs in equal parts of the period. `found`: the holds to darken.
 * `book`: what a drag does; null if the token may not book.
 * @typedef {{period: Period, rows: Row[], free: number[], total: number, found: Set<Hold> | null, outlines: Outline[], book: ((dragged: Dragged) => void) | null, isStale: boolean}} CalendarProps */

const ROW_PX = 32, LANE_MIN_PX = 4, LANE_MAX_PX = 24, GAP_PX = 6, OVERSCAN_PX = 200, NOTE_PX = 18, DRAG_MIN_PX = 4;
// A smaller bar has no words.
const LABEL_HEIGHT_PX = 11, LABEL_WIDTH_PX = 30;

/** What was drawn last. @type {CalendarProps | null} */
let shown = null;
/** Two corners: a moment, and a height among the rows.
 * @type {{begin: {at: number, y: number}, end: {at: number, y: number}, x: number, hasMoved: boolean} | null} */
let drag = null;
/** The booking under the pointer or the keyboard, or a sentence about the strip. @type {Hold | string | null} */
let pointed = null;
/** The node whose row Tab reaches, and the node whose row the next drawing scrolls to. */
let tabStopNodeId = "", scrollToNodeId = "";

/** @param {number} value @param {number} least @param {number} most */
const clamp = (value, least, most) => Math.max(least, Math.min(most, value));

/** Give each row its height and its place. The lanes of few nodes grow until they fill `available_px`.
 * @param {Omit<Row, "top" | "height" | "bottom">[]} rows @param {number} available_px @returns {Row[]} */
export function layOutRows(rows, available_px) {
  const notes_px = rows.map((row) => notesOf(row).length * NOTE_PX);
  const forLanes_px = notes_px.reduce((remaining_px, note_px) => remaining_px - note_px - GAP_PX, available_px);
  const laneCount = rows.reduce((sum, row) => sum + row.lanes.length, 0);
  const lane_px = clamp(Math.floor(forLanes_px / laneCount), LANE_MIN_PX, LANE_MAX_PX);
  let bottom = 0;
  return rows.map((row, index) => {
    const top = bottom + GAP_PX, height = Math.max(ROW_PX, row.lanes.length * lane_px);
    bottom = top + height + notes_px[index];
    return { ...row, top, height, bottom };
  });
}

/** Scroll to a node's row at the next drawing. @param {string} node_id */
export const scrollToNode = (node_id) => scrollToNodeId = node_id;

/** What the pointer is at, as a sentence, or "". */
export const caption = () => typeof pointed === "string" ? pointed : pointed ? describeHold(pointed) : "";

/** @param {Hold} hold */
const describeHold = (hold) =>
  `${customerName(hold.owner) || "No customer"}: ${counted(hold.device_ids.length, "GPU")} of ${hold.node_id}, ` +
  `${during(hold.from, hold.until)}, ${troubleOf(hold) || hold.state}`;

/** Return an event handler that sets what the caption describes. @param {Hold | string | null} to */
const pointAt = (to) => () => {
  pointed = to;
  draw();
};

/** Where a moment lies in the period, from 0 to 100. @param {Period} period @param {number} at */
const percentOf = ({ from, until }, at) => clamp(100 * (at - from) / (until - from), 0, 100);

/** @param {Period} period @param {number} from @param {number} until */
const horizontalStyle = (period, from, until) => ({
  left: `${percentOf(period, from)}%`,
  width: `${percentOf(period, until) - percentOf(period, from)}%`,
});

/** @param {CalendarProps} props */
export function calendar(props) {
  shown = props;
  const { period, rows } = props, now = Date.now(), ticks = ticksOf(period), last = rows[rows.length - 1];
  const element = document.querySelector(".calendar"),
    target = element && rows.find(({ host }) => host.node_id === scrollToNodeId);
  if (target) scrollTo(element, target, true);
  // At the first drawing there is no element to scroll yet, so the next frame tries again.
  if (element) scrollToNodeId = "";
  else if (scrollToNodeId) requestAnimationFrame(draw);
  const top = (element?.scrollTop ?? 0) - OVERSCAN_PX, bottom = top + innerHeight + 2 * OVERSCAN_PX;
  const visible = rows.filter((row) => row.bottom > top && row.top < bottom);
  const firstInSight = visible.find((row) => row.top >= top + OVERSCAN_PX) ?? visible[0];
  const tabStopRow = visible.find(({ host }) => host.node_id === tabStopNodeId) ?? firstInSight;
  const width_px = element?.querySelector(".lines")?.clientWidth ?? innerWidth;
  const outlines = drag?.hasMoved ? [draggedOutline(props)] : props.outlines;
  return h(
    "section",
    {
      key: "calendar",
      class: ["calendar", props.found && "filtered", props.book && "bookable"].filter(Boolean).join(" "),
      "aria-label": "calendar",
      "aria-busy": String(props.isStale),
      onscroll: draw,
    },
    head(props, ticks, now),
    h(
      "div",
      {
        class: "nodes",
        style: { height: `${last.bottom + GAP_PX}px` },
        onpointerdown: beginDrag,
        onpointermove: moveDrag,
        onpointerup: endDrag,
        onpointercancel: cancelDrag,
        onpointerleave: pointAt(null),
      },
      visible.map((row) => rowView(row, props, outlines, row === tabStopRow, width_px)),
      h(
        "div",
        { key: "lines", class: "lines" },
        ticks.map((at) => h("span", { style: { left: `${percentOf(period, at)}%` } })),
        now > period.from && now < period.until &&
          h("span", { class: "now", style: { left: `${percentOf(period, now)}%` } }),
      ),
    ),
  );
}

/** The axis, and the strip of free GPUs. @param {CalendarProps} props @param {number[]} ticks @param {number} now */
function head({ period, free, total }, ticks, now) {
  const range = `${number(Math.min(...free))} to ${number(Math.max(...free))} of ${number(total)}`;
  const { span, from, until } = period, isNow = now >= from && now < until;
  const partAt = (/** @type {number} */ at) =>
    Math.min(free.length - 1, Math.floor(percentOf(period, at) * free.length / 100));
  const corners = free.flatMap((count, index) =>
    [index, index + 1].map((edge) => `${100 * edge / free.length}% ${100 - 100 * count / total}%`)
  );
  /** @param {number} at */
  function label(at) {
    const date = wallClock(at).getUTCDate();
    if (span === "day" && at !== midnight(at)) return timeOfDay(at);
    if (span !== "month") return `${weekday(at).slice(0, 3)} ${date}`;
    return String(date);
  }
  /** @param {any} event */
  function onpointermove({ currentTarget, clientX }) {
    const { left, width } = currentTarget.getBoundingClientRect(),
      at = from + (until - from) * (clientX - left) / width;
    pointAt(`${number(free[partAt(at)])} of ${number(total)} free around ${clock(snapped(at, SPANS[span].step_ms))}`)();
  }
  return h(
    "div",
    { class: "head" },
    h("span", { class: "zone", title: timeZone() }, timeZone()),
    h(
      "div",
      { class: "axis" },
      ticks.map((at, index) =>
        h(
          "span",
          {
            class: span === "month" && wallClock(at).getUTCDay() % 6 === 0 && "weekend",
            style: horizontalStyle(period, at, ticks[index + 1] ?? until),
          },
          label(at),
        )
      ),
    ),
    h("span", null, h("b", null, "Free GPUs"), h("small", null, range)),
    h(
      "div",
      {
        class: "strip",
        role: "img",
        "aria-label": `${range} GPUs are free`,
        onpointermove,
        onpointerleave: pointAt(null),
      },
      ["edge", "area"].map((name) =>
        h("div", { class: name, style: { clipPath: `polygon(0 100%, ${corners.join()}, 100% 100%)` } })
      ),
      isNow && h("span", { class: "now", style: { left: `${percentOf(period, now)}%` } }, "now"),
    ),
  );
}

/** @param {Row} row @param {CalendarProps} props @param {Outline[]} outlines @param {boolean} isTabStop
 * @param {number} width_px of its lanes */
function rowView(row, { period, found }, outlines, isTabStop, width_px) {
  const { host, gpus, lanes, top, height } = row, { node_id, away_since } = host, lane_px = height / lanes.length;
  const now = Date.now(), dirty = gpus.filter(({ not_clean }) => not_clean);
  /** Call `box` for each run of neighbouring lanes. The tallest is the main one, which the keyboard reaches.
   * @param {{from: number, until: number}} time @param {string[]} device_ids
   * @param {(style: any, isMain: boolean, fitsLabel: boolean) => any} box */
  const boxes = ({ from, until }, device_ids, box) =>
    until > period.from && from < period.until &&
    laneRunsOf(lanes, device_ids).sort((a, b) => b[1] - a[1]).map(([first, count], index) => {
      const size = `${count * lane_px}px`, lineHeight = `${Math.min(count * lane_px, LANE_MAX_PX)}px`;
      const style = { ...horizontalStyle(period, from, until), top: `${first * lane_px}px`, height: size, lineHeight };
      const fitsLabel = count * lane_px >= LABEL_HEIGHT_PX &&
        parseFloat(style.width) / 100 * width_px >= LABEL_WIDTH_PX;
      return box(style, index === 0, fitsLabel);
    });
  /** @param {Hold} hold */
  const bar = (hold) =>
    boxes(hold, hold.device_ids, (style, isMain, fitsLabel) =>
      h("a", {
        key: `${hold.id} ${style.top}`,
        class: [
          "hold",
          hold.at_risk ? "risk" : hold.state,
          found?.has(hold) && "found",
          hold.booking_id === urlParam("booking") && "chosen",
          typeof pointed === "object" && pointed?.booking_id === hold.booking_id && "pointed",
        ].filter(Boolean).join(" "),
        href: urlWith({ booking: hold.booking_id, node: node_id }),
        style,
        tabindex: -1,
        draggable: "false",
        "aria-label": isMain && describeHold(hold),
        "aria-hidden": !isMain && "true",
        onpointerenter: pointAt(hold),
        onpointerleave: pointAt(null),
        onfocus: pointAt(hold),
        onblur: pointAt(null),
      }, fitsLabel && [customerName(hold.owner), troubleOf(hold)].filter(Boolean).join(" · ")));
  const gpusByVm = [...Map.groupBy(gpus.filter((gpu) => gpu.instance_id), (gpu) => String(gpu.instance_id))];
  return h(
    "div",
    { key: `row ${node_id}`, class: "node", "data-id": node_id, style: { top: `${top}px`, height: `${height}px` } },
    h(
      "a",
      { href: `/console/nodes/${node_id}`, title: node_id, tabindex: isTabStop ? 0 : -1 },
      node_id,
      h("small", null, away_since ? [stateDot("disconnected"), `Offline since ${clock(away_since)}`] : modelsText(row)),
    ),
    h(
      "div",
      { class: host.enabled && !away_since ? "lanes" : "lanes closed", style: { backgroundSize: `1px ${lane_px}px` } },
      row.holds.map(bar),
      gpusByVm.map(([id, vmGpus]) => {
        const name = `instance ${instances.watch().items.get(id)?.name ?? ""}`;
        return boxes(period, vmGpus.map((gpu) => gpu.device_id), (style, _, fitsLabel) =>
          h("a", {
            key: `${id} ${style.top}`,
            class: "hold guest",
            href: `/console/instances/${id}`,
            style,
            tabindex: -1,
            "aria-label": name,
            title: name,
          }, fitsLabel && name));
      }),
      h(
        "div",
        { key: "marks" },
        dirty.length > 0 && h(
          "div",
          { class: "dirty", style: { left: `${percentOf(period, now)}%` } },
          dirty.map((gpu) => h("span", { style: { top: `${gpus.indexOf(gpu) * lane_px}px`, height: `${lane_px}px` } })),
        ),
        boxes(
          { from: now, until: period.until },
          gpus.filter((gpu) => gpu.fault).map((gpu) => gpu.device_id),
          (style) => now < period.until && h("span", { class: "fault", style }),
        ),
        notesOf(row).map((note, index) =>
          h("p", { class: "why", title: note, style: { marginTop: `${index * NOTE_PX}px` } }, stateDot("failed"), note)
        ),
        outlines.map((outline) =>
          Object.hasOwn(outline.device_ids, node_id) &&
          boxes(outline, outline.device_ids[node_id], (style, isMain) =>
            h(
              "span",
              { class: outline.refused ? "outline refused" : "outline", style },
              isMain && Object.keys(outline.device_ids)[0] === node_id && h("b", null, outline.label),
            ))
        ),
      ),
    ),
  );
}

/** @param {Row} row */
function modelsText({ host, gpus }) {
  if (!host.enabled) return "Disabled";
  const models = [...Map.groupBy(gpus, ({ model }) => shortModel(model) || "GPU")];
  return models.map(([model, all]) => `${all.length} × ${model}`).join(", ");
}

/** @param {import("./instances.js").Host} host @param {import("./instances.js").Gpu[]} dirty */
export const notCleanText = (host, [first, ...more]) =>
  `GPU ${host.gpus.indexOf(first)}${
    more.length ? ` and ${more.length} more are` : " is"
  } not clean: ${first.not_clean}`;

/** Which GPUs have a fault, and why. @param {import("./instances.js").Gpu[]} faulty */
export const faultText = (faulty) =>
  [...Map.groupBy(faulty, ({ fault, fault_message }) => `(${fault})${fault_message && `: ${fault_message}`}`)]
    .map(([why, alike]) => {
      const addresses = [...new Set(alike.map((gpu) => gpu.parent_id || gpu.device_id))];
      return `${listed(addresses, 2)} ${addresses.length > 1 ? "are" : "is"} out of service ${why}`;
    }).join("; ");

/** The lines below a row. @param {Pick<Row, "host" | "gpus">} row */
function notesOf({ host, gpus }) {
  const faulty = gpus.filter((gpu) => gpu.fault), dirty = gpus.filter((gpu) => gpu.not_clean);
  return [...faulty.length ? [faultText(faulty)] : [], ...dirty.length ? [notCleanText(host, dirty)] : []];
}

/** Scroll a row that is out of sight to the nearest edge, or with `isCentred` to the middle.
 * @param {Element} element @param {Row} row */
function scrollTo(element, { top, bottom }, isCentred = false) {
  const visible_px = element.clientHeight - (element.firstElementChild?.clientHeight ?? 0);
  const least = bottom + GAP_PX - visible_px, most = top - GAP_PX;
  if (element.scrollTop >= least && element.scrollTop <= most) return;
  element.scrollTop = isCentred ? (least + most) / 2 : Math.min(most, Math.max(least, element.scrollTop));
}

/** The moment under the pointer, and its distance from the top of the rows. @param {any} event */
function dragCorner({ currentTarget, clientX, clientY }) {
  const { left, width, top } = currentTarget.querySelector(".lines").getBoundingClientRect();
  const { from, until } = /** @type {CalendarProps} */ (shown).period;
  return { at: from + (until - from) * clamp((clientX - left) / width, 0, 1), y: clientY - top };
}

/** Only the main button of a mouse or a pen drags: a finger scrolls. @param {any} event */
function beginDrag(event) {
  if (!shown?.book || event.button || event.pointerType === "touch" || event.target.closest("a")) return;
  event.preventDefault();
  event.currentTarget.setPointerCapture(event.pointerId);
  drag = { begin: dragCorner(event), end: dragCorner(event), x: event.clientX, hasMoved: false };
}

/** @param {any} event */
function moveDrag(event) {
  if (!drag) return;
  drag.end = dragCorner(event);
  drag.hasMoved ||= Math.abs(event.clientX - drag.x) >= DRAG_MIN_PX;
  const { from, until, label } = draggedOutline(/** @type {CalendarProps} */ (shown));
  pointAt(drag.hasMoved && until > from ? `${label}, ${during(from, until)}` : null)();
}

function endDrag() {
  const chosen = drag?.hasMoved && shown ? draggedOutline(shown) : null;
  cancelDrag();
  if (chosen && chosen.until > chosen.from) shown?.book?.({ ...chosen, node_ids: Object.keys(chosen.device_ids) });
}

function cancelDrag() {
  if (!drag) return;
  drag = null;
  pointAt(null)();
}

/** A drag asks for the model at which it began, and on each node for as many GPUs as are free there at that moment.
 * @param {CalendarProps} props @returns {Outline & {gpus: number, model: string}} */
function draggedOutline({ rows, period }) {
  const { begin, end } = /** @type {NonNullable<typeof drag>} */ (drag), { step_ms } = SPANS[period.span];
  const [early, late] = [begin.at, end.at].sort((a, b) => a - b).map((at) => snapped(at, step_ms));
  const [beginRow, endRow] = [begin.y, end.y].map((y) =>
    Math.max(0, rows.findLastIndex(({ top }) => top - GAP_PX / 2 <= y))
  );
  const { gpus: rowGpus, top, height } = rows[beginRow];
  const beginLane = clamp(Math.floor(rowGpus.length * (begin.y - top) / height), 0, rowGpus.length - 1);
  const { model } = rowGpus[beginLane], at = Math.max(begin.at, Date.now());
  const candidates = rows.slice(Math.min(beginRow, endRow), Math.max(beginRow, endRow) + 1)
    .map((row) => ({ node_id: row.host.node_id, ids: gpusToOutline(row, model, at) }))
    .filter(({ ids }) => ids.length);
  const gpus = Math.min(...candidates.map(({ ids }) => ids.length));
  return {
    from: Math.max(early, Date.now()),
    until: Math.max(late, early + step_ms),
    device_ids: Object.fromEntries(candidates.map(({ node_id, ids }) => [node_id, ids.slice(0, gpus)])),
    label: `new: ${candidates.length} × ${gpus}`,
    gpus,
    model,
  };
}

/** The ids of a node's free GPUs of a model. If none is free at that moment, those without a fault, or else all.
 * @param {Row} row @param {string} model @param {number} at */
function gpusToOutline({ gpus, closed, holds }, model, at) {
  const held = holds.filter(({ from, until }) => from <= at && at < until).flatMap((hold) => hold.device_ids);
  const ofModel = gpus.filter((gpu) => gpu.model === model), healthy = ofModel.filter((gpu) => !gpu.fault);
  const ids = (healthy.length ? healthy : ofModel).map((gpu) => gpu.device_id);
  const free = ids.filter((id) => !closed.has(id) && !held.includes(id));
  return free.length ? free : ids;
}

/** Up and down move among the nodes, left and right among a node's bookings. @param {KeyboardEvent} event */
export function calendarKeys(event) {
  const element = document.querySelector(".calendar"), focused = document.activeElement;
  if (!element || !shown || focused?.closest("aside")) return;
  if (event.key === "Escape") cancelDrag();
  const { rows } = shown, here = /** @type {HTMLElement | null | undefined} */ (focused?.closest(".node"));
  const sideways = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
  if (sideways && here) {
    const links = /** @type {HTMLElement[]} */ ([...here.querySelectorAll("a:not([aria-hidden])")]);
    links[links.findIndex((link) => link === focused) + sideways]?.focus();
  }
  const page = Math.max(1, Math.floor(element.clientHeight / (ROW_PX + GAP_PX)) - 2);
  const by = { ArrowDown: 1, ArrowUp: -1, PageDown: page, PageUp: -page, Home: -Infinity, End: Infinity }[event.key];
  if (by === undefined) return;
  event.preventDefault();
  const index = rows.findIndex(({ host }) => host.node_id === here?.dataset.id);
  const row = rows[clamp(index + by, 0, rows.length - 1)];
  tabStopNodeId = row.host.node_id;
  scrollTo(element, row);
  pointAt(null)();
  // Only visible rows are drawn, so the row's element may exist only after the next drawing.
  queueMicrotask(() =>
    element.querySelector(`.node[data-id="${CSS.escape(tabStopNodeId)}"]`)?.querySelector("a")?.focus({
      preventScroll: true,
    })
  );
}
