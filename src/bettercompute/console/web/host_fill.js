// @ts-check
/** The picture of how full the hosts are: a column for each host, and in it a slab for each instance. */
import { customerName } from "./customer_names.js";
import { h } from "./dom.js";
import { fleet } from "./fleet.js";
import { draw, urlParam, urlWith } from "./frame.js";
import { columnSize, groupsOf, NAMED_FROM_PX, slabsOf } from "./host_columns.js";
import { statusesOf } from "./instance_status.js";
import { BROKEN, closedState, hosts, instances, instancesOn } from "./instances.js";
import { panel, switcher } from "./parts.js";
import { capitalized, clock, counted, listed, number, size } from "./words.js";

/** @typedef {import("./host_columns.js").Column} Column */
/** @typedef {import("./host_columns.js").Measure} Measure */
/** @typedef {import("./instances.js").Instance} Instance */
/** The VM of the open create form: its host and its size. `lit`: the hosts to highlight, because the user points at
 * the reason why they cannot take it.
 * @typedef {{node_id: string | null, sizes: import("./instances.js").Sizes, lit: Set<string> | null}} Proposal */
/** `text`: the search that has matched `found`. `pick`: what a click on a column does.
 * @typedef {{text: string, found: Set<Instance> | null, proposal: Proposal | null, pick: (column: Column) => void}} FillProps */

/** @type {Record<string, Measure>} */
const MEASURES = { memory: "memory_bytes", disk: "disk_bytes", vCPUs: "vcpus" };
const CAPTION_NAMES_MAX = 2, HEIGHT_SHARE = 0.26, PROPOSAL_MIN_PX = 6, NAME_MIN_PX = 14, NODE_HEIGHT_PX = 132;

/** The measure that the URL names. */
export function chosenMeasure() {
  const name = Object.keys(MEASURES).find((key) => key.toLowerCase() === urlParam("show")) ?? "memory";
  return { name, measure: MEASURES[name] };
}

/** @param {number} free @param {number} total @param {Measure} measure */
export const freeText = (free, total, measure) =>
  measure === "vcpus" ? `${number(free)} of ${counted(total, "vCPU")} free` : `${size(free)} of ${size(total)} free`;

/** The layout is reused until its `key` changes. @type {ReturnType<typeof layout> | null} */
let lastLayout = null;
let width_px = 0;
const observer = new ResizeObserver(([{ contentRect }]) => {
  if (!contentRect.width || contentRect.width === width_px) return;
  width_px = contentRect.width;
  requestAnimationFrame(draw);
});
/** The column that the pointer or the keyboard is at, by its `find`. `at_px`: the pointer's height in it, or -1. */
let pointed = { find: "", at_px: -1 };

/** @param {string} key @param {import("./instances.js").Host[]} shown @param {Set<Instance> | null} found */
function layout(key, shown, found) {
  const { measure } = chosenMeasure(),
    groups = groupsOf(shown, measure, (host) => fleet.nodes.get(host.node_id)?.site ?? "");
  const { width, height } = columnSize(groups, { width: width_px || innerWidth, height: innerHeight * HEIGHT_SHARE });
  const columns = groups.flatMap((group) => group.columns);
  const scale = height / Math.max(1, ...columns.map(({ total }) => total));
  const fills = new Map(columns.map((column) => [column, columnFill(column, measure, scale, found)]));
  return { key, groups, width, height, scale, fills };
}

/** A column's slabs are its background, so that 300 hosts with 10,000 instances are 300 elements.
 * @param {Column} column @param {Measure} measure @param {number} scale @param {Set<Instance> | null} found */
function columnFill(column, measure, scale, found) {
  const vms = column.hosts.flatMap(({ node_id }) => instancesOn(node_id));
  const kindOf = (/** @type {Instance} */ vm) => BROKEN.has(vm.state) ? "broken" : found?.has(vm) ? "found" : "usual";
  const slabs = slabsOf(vms, measure, Math.min(column.used, column.total) * scale, kindOf);
  const top = slabs.at(-1)?.top ?? 0, height = Math.max(Math.round(column.total * scale), top, PROPOSAL_MIN_PX);
  // Only a single host's column has lines between its slabs.
  const line_px = column.hosts.length > 1 ? 0 : 1;
  const stops = slabs.map(({ top, kind }) => `var(--slab-${kind}) 0 ${top - line_px}px, transparent 0 ${top}px`);
  const backgroundImage = slabs.length ? `linear-gradient(to top, ${stops.join()}, transparent 0)` : "none";
  return { slabs, top, count: vms.length, style: { height: `${height}px`, backgroundImage } };
}

/** @param {import("./instances.js").Host[]} shown @param {FillProps} props */
export function hostCapacityPanel(shown, props) {
  const key = [instances.version, hosts.version, fleet.version, urlParam("show"), width_px, innerHeight, props.text]
    .join();
  const picture = lastLayout?.key === key ? lastLayout : layout(key, shown, props.found);
  lastLayout = picture;
  const columns = [...picture.fills.keys()], current = columns.find(({ find }) => find === pointed.find);
  const isNamed = picture.width >= NAMED_FROM_PX;
  /** @param {Column} column */
  const columnView = (column) =>
    h(
      "div",
      { key: column.find, style: { width: `${picture.width}px` } },
      columnButton(column, picture, props, column === (current ?? columns[0])),
      isNamed && h("span", { "aria-hidden": "true" }, column.name),
    );
  const options = Object.keys(MEASURES).map((name) => ({
    name: name === "vCPUs" ? name : capitalized(name),
    href: urlWith({ show: name.toLowerCase() }),
    isCurrent: name === chosenMeasure().name,
  }));
  return panel(
    "Host capacity",
    {
      lead: current ? caption(current, picture) : explanation(shown.length, columns.length),
      actions: switcher("what the columns measure", options),
    },
    h(
      "div",
      {
        class: props.found ? "racks fill filtered" : "racks fill",
        role: "toolbar",
        "aria-label": "hosts",
        onkeydown: moveFocus,
        mounted: observe,
      },
      picture.groups.map(({ name, columns }) =>
        h("div", { key: name, class: "rack" }, h("div", null, columns.map(columnView)), name && h("span", null, name))
      ),
    ),
  );
}

/** @param {Element} element */
function observe(element) {
  observer.disconnect();
  observer.observe(element);
}

/** @param {Column} column @param {ReturnType<typeof layout>} picture @param {FillProps} props
 * @param {boolean} isTabStop */
function columnButton(column, picture, { proposal, pick }, isTabStop) {
  const { top, style, slabs } = /** @type {ReturnType<typeof columnFill>} */ (picture.fills.get(column));
  const anyHost = (/** @type {(host: import("./instances.js").Host) => unknown} */ test) => column.hosts.some(test);
  const isLit = anyHost(({ node_id }) => proposal?.lit?.has(node_id));
  const classes = [
    "column",
    anyHost(({ away_since }) => away_since) && "away",
    !anyHost(({ enabled }) => enabled) && "closed",
    proposal?.lit && (isLit ? "lit" : "dim"),
  ];
  /** @param {string} find @param {number} at_px */
  const point = (find, at_px) => {
    pointed = { find, at_px };
    draw();
  };
  const proposal_px = proposal && Math.max(PROPOSAL_MIN_PX, proposal.sizes[chosenMeasure().measure] * picture.scale);
  return h(
    "button",
    {
      type: "button",
      class: classes.filter(Boolean).join(" "),
      style,
      tabindex: isTabStop ? 0 : -1,
      "aria-label": summary(column, picture),
      onclick: () => pick(column),
      onmousemove: (/** @type {any} */ event) =>
        point(column.find, event.currentTarget.getBoundingClientRect().bottom - event.clientY),
      onmouseleave: () => point("", -1),
      onfocus: () => point(column.find, -1),
    },
    picture.width >= NAMED_FROM_PX && slabs.map(slabName),
    anyHost(({ node_id }) => node_id === proposal?.node_id) &&
      h("span", { class: "proposed", style: { bottom: `${top}px`, height: `${proposal_px}px` } }),
  );
}

/** The name of a slab that is one instance and has room for it. The style sheet draws it, because it is part of the
 * picture, and not the label of the host's button.
 * @param {import("./host_columns.js").Slab} slab @param {number} index
 * @param {import("./host_columns.js").Slab[]} slabs */
function slabName({ top, kind, instances }, index, slabs) {
  const height = top - (slabs[index - 1]?.top ?? 0), style = { bottom: `${top - height}px`, lineHeight: `${height}px` };
  return instances.length === 1 && height >= NAME_MIN_PX &&
    h("small", { class: kind, style, "data-name": instances[0].title || instances[0].name });
}

/** The picture is one stop of the Tab key, and arrows move within it. @param {KeyboardEvent} event */
function moveFocus(event) {
  const by = { ArrowRight: 1, ArrowLeft: -1, Home: -Infinity, End: Infinity }[event.key];
  if (by === undefined) return;
  event.preventDefault();
  event.stopPropagation();
  const all = [.../** @type {Element} */ (event.currentTarget).querySelectorAll("button")];
  all[Math.max(0, Math.min(all.length - 1, all.findIndex((column) => column === event.target) + by))].focus();
}

/** @param {number} hostCount @param {number} columnCount */
function explanation(hostCount, columnCount) {
  const each = hostCount > columnCount ? "rack" : "host";
  return `${
    counted(hostCount, "host")
  }. Each column is one ${each}'s ${chosenMeasure().name}, and the filled part is sold.`;
}

/** @param {Column} column @param {ReturnType<typeof layout>} picture */
function summary(column, picture) {
  const { name, total, used, hosts } = column, { measure } = chosenMeasure(), [host] = hosts;
  const away = hosts.filter(({ away_since }) => away_since).length;
  return `${name}: ` + [
    hosts.length > 1 && counted(hosts.length, "host"),
    counted(picture.fills.get(column)?.count ?? 0, "instance"),
    freeText(total - used, total, measure),
    hosts.length > 1 ? away && `${number(away)} offline` : whyClosed(host),
  ].filter(Boolean).join(", ");
}

/** Why a host takes no instance, or "". @param {import("./instances.js").Host} host */
const whyClosed = (host) =>
  host.away_since ? `offline since ${clock(host.away_since)}` : closedState(host) || host.reason;

/** @param {Column} column @param {ReturnType<typeof layout>} picture */
function caption(column, picture) {
  const slab = pointed.at_px < 0 ? null : picture.fills.get(column)?.slabs.find(({ top }) => top >= pointed.at_px);
  const names = slab?.instances.map((vm, index) => {
    if (index >= CAPTION_NAMES_MAX) return "";
    const statuses = statusesOf(vm).filter(({ tone }) => tone !== "good").map(({ text }) => text.toLowerCase());
    return (vm.title || vm.name) + (vm.owner && ` of ${customerName(vm.owner)}`) +
      (statuses.length ? ` (${statuses.join(", ")})` : "");
  });
  return [summary(column, picture), names && [" · ", h("b", null, listed(names, CAPTION_NAMES_MAX))]];
}

/** One host's column, for its page. @param {import("./instances.js").Host} host */
export function hostColumn(host) {
  const [{ columns: [column] }] = groupsOf([host], "memory_bytes", () => "");
  const { style } = columnFill(column, "memory_bytes", NODE_HEIGHT_PX / Math.max(1, column.total), null);
  return h("div", {
    class: host.away_since ? "column away" : "column",
    role: "img",
    "aria-label": "its memory",
    style,
  });
}
