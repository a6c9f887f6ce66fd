// @ts-check
/** The GPUs: how many are booked, their calendar, and a list by day. A phone gets only the list. */
import { bookPanel, formOutlines, openBook } from "./booking_create.js";
import { bookingPanel } from "./booking_panel.js";
import { holds, shortModel, shownPeriod, troubleOf, watchHolds } from "./bookings.js";
import { calendar, caption, faultText, layOutRows, notCleanText } from "./calendar.js";
import { daysAfter, firstFree, freeSteps, leastFree, midnight, periodAround, SPANS } from "./calendar_times.js";
import { customerName } from "./customer_names.js";
import { h } from "./dom.js";
import { fleet } from "./fleet.js";
import { isAllowed, mainButtonIfAllowed, setUrlParams, urlParam, urlWith } from "./frame.js";
import { ADMIN, enableDialog } from "./host_acts.js";
import { OPERATOR } from "./instance_dialog.js";
import { hosts } from "./instances.js";
import { loadingOrError, nodeLinks, PAGE_ROWS, pageLinks, quiet, searchBox, searchError, stateDot } from "./lists.js";
import { emptyState, notice, pageHead, switcher } from "./parts.js";
import { matchesSearch, NODE_COLUMNS, parse, unsupportedKeyError } from "./selector.js";
import {
  capitalized,
  clock,
  counted,
  countWithVerb,
  day,
  dayAndTime,
  during,
  iso,
  listed,
  number,
  timeZone,
  weekday,
  when,
} from "./words.js";

/** @typedef {import("./bookings.js").Hold} Hold */

/** The search keys that match a booking's own fields. All others match its node. */
const BOOKING_KEYS = ["owner", "state"];
const STRIP_PARTS = 336, PHONE_PX = 600;
// What stands above the calendar's rows, and what they leave to the list below them.
const ABOVE_PX = 330, LIST_PX = 200;
const calendarHeight_px = () => innerHeight - ABOVE_PX - LIST_PX;
const compare = new Intl.Collator("en", { numeric: true }).compare;

/** @type {ReturnType<typeof search> | null} */
let lastResult = null;

/** The search's result, which is computed again only when the data or the URL have changed. */
function cachedSearch() {
  const { from, until } = shownPeriod(), outlined = formOutlines().flatMap(({ device_ids }) => Object.keys(device_ids));
  const versions = [holds.version, hosts.version, fleet.version];
  const key = [versions, from, until, calendarHeight_px(), urlParam("model"), urlParam("find"), outlined].join();
  return lastResult = lastResult?.key === key ? lastResult : search(key, new Set(outlined));
}

/** Find the calendar's rows and bookings. `highlighted` is null unless the search selects among the bookings.
 * @param {string} key of the cache @param {Set<string>} outlined the nodes of the open form, which no search hides */
function search(key, outlined) {
  const { requirements, words, names } = parse(urlParam("find"), (name) => hosts.items.has(name));
  const time = shownPeriod(), now = Date.now();
  const problem = unsupportedKeyError(requirements, {
    columns: [...NODE_COLUMNS, ...BOOKING_KEYS, "booking", "model", "gpus"],
    understood: [...BOOKING_KEYS, "host", "site", "role"],
    labelled: fleet.nodes,
  });
  const ofBooking = requirements.filter(({ key }) => BOOKING_KEYS.includes(key));
  const ofNode = requirements.filter((requirement) => !ofBooking.includes(requirement));
  /** @param {string} id @param {Parameters<typeof matchesSearch>[1]} wanted */
  function nodeMatches(id, wanted) {
    const node = fleet.nodes.get(id) ??
      { id, state: "", since_ms: 0, site: "", role: "", address: "", flags: 0, labels: {} };
    return !problem && matchesSearch({ ...node, labels: { ...node.labels, host: id } }, wanted);
  }
  /** @param {Hold} hold @param {string[]} otherWords the search words that its node does not match */
  const holdMatches = ({ booking_id, owner, state, at_risk }, otherWords) =>
    ofBooking.every(({ key, values, negated }) => {
      const actual = key === "owner" ? [owner] : [state, at_risk ? "at-risk" : state];
      // A requirement without `values`, such as `owner`, asks only that the field is not empty.
      return actual.some((value) => values ? values.includes(value) : value !== "") !== negated;
    }) && otherWords.every((word) => owner.toLowerCase().includes(word) || booking_id.startsWith(word));
  const inTime = [...holds.items.values()].filter(({ from, until }) => from < time.until && until > time.from);
  const byNode = Map.groupBy(inTime.sort((a, b) => a.from - b.from), (hold) => hold.node_id);
  /** @type {Hold[]} */ const found = [];
  let isNarrowed = false;
  // A node that was removed from the fleet can still have bookings. They are found, but the node gets no row.
  const node_ids = [...new Set([...hosts.items.keys(), ...byNode.keys()])].sort(compare);
  const rows = layOutRows(
    node_ids.flatMap((node_id) => {
      const host = hosts.items.get(node_id), nodeHolds = byNode.get(node_id) ?? [];
      const isOutlined = outlined.has(node_id), onlyModel = isOutlined ? "" : urlParam("model");
      const gpus = host?.gpus.filter(({ model }) => !onlyModel || model === onlyModel) ?? [];
      const lanes = gpus.map((gpu) => gpu.device_id);
      const hasNothingToShow = host && (!gpus.length || !host.enabled && !nodeHolds.length);
      if (hasNothingToShow) return [];
      if (!isOutlined && !nodeMatches(node_id, { requirements: ofNode, words: [], names })) return [];
      const otherWords = words.filter((word) =>
        !nodeMatches(node_id, { requirements: [], words: [word] }) &&
        !gpus.some((gpu) => gpu.model.toLowerCase().includes(word))
      );
      const held = host ? nodeHolds.filter((hold) => hold.device_ids.some((id) => lanes.includes(id))) : nodeHolds;
      const wanted = held.filter((hold) => holdMatches(hold, otherWords));
      const selectsBookings = ofBooking.length + otherWords.length > 0;
      for (const hold of wanted) found.push(hold);
      isNarrowed ||= selectsBookings && wanted.length > 0;
      if (!host || selectsBookings && !wanted.length && !isOutlined) return [];
      const closed = gpus.filter((gpu) =>
        !host.enabled || host.away_since || gpu.not_clean || gpu.fault || gpu.instance_id
      );
      return { host, gpus, lanes, holds: held, closed: new Set(closed.map((gpu) => gpu.device_id)) };
    }),
    calendarHeight_px(),
  );
  const steps = rows.map((row) => freeSteps(row, now));
  return {
    key,
    problem,
    rows,
    steps,
    found,
    highlighted: isNarrowed ? new Set(found) : null,
    free: leastFree(steps, time, STRIP_PARTS),
    total: rows.reduce((sum, { lanes }) => sum + lanes.length, 0),
  };
}

/** @typedef {ReturnType<typeof search>} SearchResult */

export function gpusPage() {
  const isStale = watchHolds(), unread = [holds, hosts.watch()].find((feed) => !feed.isRead);
  if (unread) return [pageHead("GPUs"), loadingOrError(unread)];
  const result = cachedSearch(), { rows, free, total, highlighted } = result;
  const hasOnlyBookingsWithoutRows = !rows.length && result.found.length > 0;
  const hasCalendar = innerWidth > PHONE_PX && !hasOnlyBookingsWithoutRows;
  const isList = !hasCalendar || urlParam("as") === "list";
  const enabled = [...hosts.items.values()].filter((host) => host.enabled);
  const models = [...new Set(enabled.flatMap(({ gpus }) => gpus.map(({ model }) => model)))].sort(compare);
  const book = models.length && isAllowed(OPERATOR) ? openBook : null;
  const side = urlParam("booking") ? bookingPanel(urlParam("booking")) : bookPanel(models);
  const picture = isList ? listByDay(result) : rows.length > 0 && [
    calendar({ period: shownPeriod(), rows, free, total, found: highlighted, outlines: formOutlines(), book, isStale }),
    rows[rows.length - 1].bottom <= calendarHeight_px() && listByDay(result),
  ];
  return [
    pageHead("GPUs", {
      lead: headline(result, models.length > 0),
      actions: [
        searchBox("Node, customer, or owner=acme,rack=7"),
        book && mainButtonIfAllowed("Book…", OPERATOR, () => openBook()),
      ],
    }),
    searchError(result.problem),
    troubles(result),
    h(
      "div",
      { key: "beside", class: "beside gpus" },
      h(
        "div",
        { key: "gpus", class: "panel" },
        models.length || rows.length
          ? [controls(models, isList ? timeZone() : caption() || explanation(book !== null), hasCalendar), picture]
          : noGpus(),
      ),
      side,
    ),
  ];
}

const noGpus = () =>
  emptyState(
    "gpu",
    "No GPUs yet",
    "Enable a node that has GPUs to offer them for bookings.",
    mainButtonIfAllowed("Enable a host…", ADMIN, () => enableDialog()),
  );

/** @param {boolean} canBook */
const explanation = (canBook) => `A row is a node, with a lane for each GPU.${canBook ? " Drag to book." : ""}`;

/** @param {Hold[]} some */
const countBookings = (some) => new Set(some.map((hold) => hold.booking_id)).size;

/** @param {SearchResult} view @param {boolean} hasGpus */
function headline({ rows, steps, found, highlighted, total }, hasGpus) {
  const { from, until, span } = shownPeriod(), now = Date.now();
  const isNow = from <= now && now < until, at = isNow ? now : from;
  const holding = (/** @type {Hold[]} */ some) => some.filter((hold) => hold.from <= at && at < hold.until);
  const then = isNow ? "" : ` ${when(at)}`;
  if (highlighted) {
    if (!found.length) return `No booking ${urlParam("find").trim() ? "matches " : ""}in this ${span}`;
    const gpus = holding(found).reduce((sum, hold) => sum + hold.device_ids.length, 0);
    const bookings = counted(countBookings(found), "booking"), verb = gpus === 1 ? "GPU is" : "GPUs are";
    return [`${bookings} in this ${span}; `, number(gpus), ` ${verb} held${then || " now"}`];
  }
  if (!rows.length) return hasGpus && "Nothing matches";
  const booked = rows.reduce((sum, row) => {
    const held = holding(row.holds).flatMap((hold) => hold.device_ids);
    return sum + row.gpus.filter((gpu) => gpu.instance_id || held.includes(gpu.device_id)).length;
  }, 0);
  const [model, otherModel] = new Set(rows.flatMap(({ gpus }) => gpus.map(({ model }) => shortModel(model))));
  // The headline says when a whole node is next free. Parts of divided GPUs count only if no node has a whole GPU.
  const gpusPerNode = Math.max(...rows.map(({ gpus }) => gpus.filter((gpu) => !gpu.parent_id).length)) ||
    Math.max(...rows.map(({ gpus }) => gpus.length));
  const firstFree_ms = Math.min(...steps.map((nodeSteps) => firstFree(nodeSteps, gpusPerNode, Math.max(at, now))));
  const wholeNodeIs = gpusPerNode === 1 ? "one is" : `${gpusPerNode} together are`;
  const [singular, plural] = until <= now ? ["was", "were"] : ["is", "are"];
  return [
    number(booked),
    ` of ${otherModel || !model ? counted(total, "GPU") : `${number(total)} ${model}`} `,
    `${booked === 1 ? singular : plural} booked${then}`,
    until > now &&
    (firstFree_ms >= until
      ? `; no ${gpusPerNode === 1 ? "GPU is" : wholeNodeIs} free before ${dayAndTime(until)}`
      : `; ${wholeNodeIs} free ${firstFree_ms > at ? when(firstFree_ms) : isNow ? "now" : "then"}`),
  ];
}

/** @param {string} node_id */
const gpusLink = (node_id) => h("a", { class: "link", href: `/console/nodes/${node_id}?tab=gpus` }, node_id);

/** @param {SearchResult} view */
function troubles({ rows, found }) {
  const text = urlParam("find");
  /** @param {string} part @param {string} words */
  const filterLink = (part, words) =>
    h("a", {
      class: "link",
      href: urlWith({ find: text.includes(part) ? text : [text.trim(), part].filter(Boolean).join() }),
    }, words);
  /** @param {"fault" | "not_clean"} flaw @param {string} words @param {typeof notCleanText} why */
  function flawLine(flaw, words, why) {
    const affected = rows.map(({ host, gpus }) => ({ host, gpus: gpus.filter((gpu) => gpu[flaw]) }))
      .filter(({ gpus }) => gpus.length);
    const node_ids = affected.map(({ host }) => host.node_id);
    return affected.length > 0 && [
      stateDot("failed"),
      filterLink(
        `host in (${node_ids.join()})`,
        `${countWithVerb(affected.flatMap(({ gpus }) => gpus).length, "GPU")} ${words}`,
      ),
      h("span", { title: why(affected[0].host, affected[0].gpus) }, " on ", nodeLinks(node_ids, gpusLink, 2)),
    ];
  }
  const risks = countBookings(found.filter((hold) => hold.at_risk));
  const waits = countBookings(found.filter((hold) => hold.state === "waiting"));
  const lines = [
    flawLine("fault", "out of service", (_, gpus) => faultText(gpus)),
    flawLine("not_clean", "not clean", notCleanText),
    risks > 0 && [stateDot("warning"), filterLink("state=at-risk", `${countWithVerb(risks, "booking")} at risk`)],
    waits > 0 && [h("i", null), filterLink("state=waiting", `${countWithVerb(waits, "booking")} waiting`)],
  ].filter(Boolean);
  return lines.length > 0 &&
    notice("warn", h("div", { class: "finding-lines" }, lines.map((line) => h("p", null, line))));
}

/** @param {string[]} models @param {string} hint @param {boolean} hasCalendar */
function controls(models, hint, hasCalendar) {
  const { span, from, until } = shownPeriod();
  /** @param {string} name @param {string} sign @param {number} by */
  const step = (name, sign, by) => {
    const href = urlWith({ from: iso(daysAfter(from, by * SPANS[span].days)), after: "" });
    return h("a", { class: "button", href, "aria-label": name }, sign);
  };
  /** @param {string} name */
  const spanLink = (name) => {
    const href = urlWith({
      span: name,
      from: urlParam("from") && iso(name === "day" ? from : periodAround(name, from).from),
    });
    return { name: capitalized(name), href, isCurrent: name === span };
  };
  /** @param {string} name @param {string} as */
  const viewLink = (name, as) => ({ name, href: urlWith({ as, after: "" }), isCurrent: as === urlParam("as") });
  return h(
    "div",
    { key: "controls", class: "controls" },
    h(
      "nav",
      { class: "acts", "aria-label": "period" },
      step("earlier", "‹", -1),
      h("a", { class: "button", href: urlWith({ from: "", after: "" }) }, "Now"),
      step("later", "›", 1),
      h("b", null, day(from), day(until - 1) !== day(from) && ` to ${day(until - 1)}`),
    ),
    h("p", { class: "quiet" }, hint),
    (models.length > 1 || urlParam("model")) && h(
      "select",
      {
        "aria-label": "model of the GPUs shown",
        value: urlParam("model"),
        oninput: (/** @type {any} */ event) => setUrlParams({ model: event.target.value }),
      },
      h("option", { value: "" }, "All models"),
      models.map((model) => h("option", { value: model }, shortModel(model))),
    ),
    switcher("span", Object.keys(SPANS).map(spanLink)),
    hasCalendar && switcher("shown as", [viewLink("Calendar", ""), viewLink("List", "list")]),
  );
}

/** The bookings by the day on which they begin; those that run already stand first. @param {SearchResult} view */
function listByDay({ found, steps, total }) {
  const { from, until } = shownPeriod(), now = Date.now();
  const isNow = from <= now && now < until, listStart = isNow ? now : from;
  const all = [...Map.groupBy(found.filter((hold) => hold.until > listStart), (hold) => hold.booking_id).values()]
    .map((parts) => parts.sort((a, b) => a.from - b.from))
    .sort(([a], [b]) => Math.max(a.from, listStart) - Math.max(b.from, listStart) || a.until - b.until);
  const after = Number(urlParam("after")) || 0, end = after + PAGE_ROWS;
  // Bookings that have begun get the key `listStart`, and the others their day's midnight. `listStart` may be a
  // midnight too, so a day's key is half a millisecond earlier; `Math.ceil` below restores it.
  const byDay = Map.groupBy(
    all.slice(after, end),
    ([hold]) => hold.from <= listStart ? listStart : midnight(hold.from) - 0.5,
  );
  /** @param {Hold[]} parts of one booking */
  function bookingItem(parts) {
    const [hold] = parts,
      node_ids = parts.map((part) => part.node_id),
      ends = Math.max(...parts.map((part) => part.until));
    const trouble = troubleOf(parts.find(troubleOf) ?? hold);
    return h(
      "li",
      { key: hold.booking_id },
      h(
        "a",
        {
          href: urlWith({ booking: hold.booking_id, node: "" }),
          "aria-current": hold.booking_id === urlParam("booking") && "true",
        },
        h(
          "b",
          null,
          hold.owner && `${customerName(hold.owner)}: `,
          counted(hold.device_ids.length * parts.length, "GPU"),
        ),
        h("span", null, trouble === "at risk" && stateDot("warning"), trouble),
        h(
          "span",
          { class: "quiet" },
          hold.from <= now && ends > now ? `until ${clock(ends)}` : during(hold.from, ends),
        ),
        h("span", { class: "quiet" }, listed(node_ids, 1)),
      ),
    );
  }
  return h(
    "div",
    { key: "days", class: "agenda" },
    [...byDay].map(([key, bookings]) => {
      const at = Math.ceil(key), isRunning = key === listStart && isNow;
      const time = { from: Math.max(at, listStart), until: isRunning ? now + 1 : daysAfter(midnight(at), 1) };
      return h(
        "section",
        // The present moment as a key would make new links at each drawing, which lose clicks and the focus.
        { key: key === listStart ? "first" : key },
        h(
          "h2",
          { class: "apart" },
          isRunning ? "Now" : key === listStart ? "Started earlier" : `${weekday(at)} ${day(at)}`,
          total > 0 && h("span", null, `${isRunning ? "" : "at least "}${number(leastFree(steps, time, 1)[0])} free`),
        ),
        h("ul", null, bookings.map(bookingItem)),
      );
    }),
    !all.length && quiet("Nothing is booked."),
    pageLinks(all.length > end && end),
  );
}
