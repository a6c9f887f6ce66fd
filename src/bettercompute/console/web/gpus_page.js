// @ts-check
/** The GPUs: how many are booked, their calendar, and a list by day. A phone gets only the list. */
import { bookPanel, openBook, outlines } from "./booking_create.js";
import { bookingPanel } from "./booking_panel.js";
import { holds, period, shortModel, watchHolds, worry } from "./bookings.js";
import { calendar, caption, notClean, offSale, stacked } from "./calendar.js";
import { daysAfter, firstFree, freeSteps, leastFree, midnight, periodAround, SPANS } from "./calendar_times.js";
import { customerName } from "./customer_names.js";
import { h } from "./dom.js";
import { fleet } from "./fleet.js";
import { address, asked, mainOffer, refusal, want } from "./frame.js";
import { ADMIN, enableDialog } from "./host_acts.js";
import { OPERATOR } from "./instance_dialog.js";
import { hosts } from "./instances.js";
import { findBox, findProblem, mark, missing, nodeLinks, PAGE_ROWS, pageLinks, quiet } from "./lists.js";
import { emptyState, notice, pageHead, switcher } from "./parts.js";
import { meets, misread, NODE_COLUMNS, parse } from "./selector.js";
import {
  are,
  capitalized,
  clock,
  counted,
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

/** What the box asks of a booking. Every other requirement is about its node. */
const OWN_KEYS = ["owner", "state"];
const STRIP_PARTS = 336, PHONE_PX = 600;
// What stands above the calendar's rows, and what they leave to the list below them.
const ABOVE_PX = 330, LIST_PX = 200;
const room_px = () => innerHeight - ABOVE_PX - LIST_PX;
const compare = new Intl.Collator("en", { numeric: true }).compare;

/** @type {ReturnType<typeof count> | null} */
let view = null;

/** What is found by the address, counted once for each change. */
function look() {
  const { from, until } = period(), outlined = outlines().flatMap(({ device_ids }) => Object.keys(device_ids));
  const versions = [holds.version, hosts.version, fleet.version];
  const key = [versions, from, until, room_px(), asked("model"), asked("find"), outlined].join();
  return view = view?.key === key ? view : count(key, new Set(outlined));
}

/** @param {string} key @param {Set<string>} outlined nodes that are shown whatever the address asks */
function count(key, outlined) {
  const { requirements, words, names } = parse(asked("find"), (name) => hosts.items.has(name));
  const time = period(), now = Date.now();
  const problem = misread(requirements, {
    columns: [...NODE_COLUMNS, ...OWN_KEYS, "booking", "model", "gpus"],
    understood: [...OWN_KEYS, "host", "site", "role"],
    labelled: fleet.nodes,
  });
  const own = requirements.filter(({ key }) => OWN_KEYS.includes(key));
  const ofNode = requirements.filter((one) => !own.includes(one));
  /** @param {string} id @param {Parameters<typeof meets>[1]} wanted */
  function isNode(id, wanted) {
    const node = fleet.nodes.get(id) ??
      { id, state: "", since_ms: 0, site: "", role: "", address: "", flags: 0, labels: {} };
    return !problem && meets({ ...node, labels: { ...node.labels, host: id } }, wanted);
  }
  /** @param {Hold} hold @param {string[]} left the words that its node does not answer */
  const isHold = ({ booking_id, owner, state, at_risk }, left) =>
    own.every(({ key, values, negated }) => {
      const has = key === "owner" ? [owner] : [state, at_risk ? "at-risk" : state];
      return has.some((one) => values ? values.includes(one) : one !== "") !== negated;
    }) && left.every((word) => owner.toLowerCase().includes(word) || booking_id.startsWith(word));
  const inTime = [...holds.items.values()].filter(({ from, until }) => from < time.until && until > time.from);
  const byNode = Map.groupBy(inTime.sort((a, b) => a.from - b.from), (hold) => hold.node_id);
  /** @type {Hold[]} */ const found = [];
  let isNarrowed = false;
  // A booking may be on a node that is no host here: it was forgotten.
  const rows = stacked(
    [...new Set([...hosts.items.keys(), ...byNode.keys()])].sort(compare).flatMap((node_id) => {
      const host = hosts.items.get(node_id), all = byNode.get(node_id) ?? [];
      const isShown = outlined.has(node_id);
      const gpus = host?.gpus.filter(({ model }) => isShown || !asked("model") || model === asked("model")) ?? [];
      const lanes = gpus.map((one) => one.device_id);
      if (host && !(gpus.length && (host.enabled || all.length))) return [];
      if (!isShown && !isNode(node_id, { requirements: ofNode, words: [], names })) return [];
      const left = words.filter((word) =>
        !isNode(node_id, { requirements: [], words: [word] }) &&
        !gpus.some((one) => one.model.toLowerCase().includes(word))
      );
      const held = host ? all.filter(({ device_ids }) => device_ids.some((id) => lanes.includes(id))) : all;
      const wanted = held.filter((hold) => isHold(hold, left)), isAsked = own.length + left.length > 0;
      for (const hold of wanted) found.push(hold);
      isNarrowed ||= isAsked && wanted.length > 0;
      if (!host || isAsked && !wanted.length && !isShown) return [];
      const closed = gpus.filter((one) =>
        !host.enabled || host.away_since || one.not_clean || one.fault || one.instance_id
      );
      return { host, gpus, lanes, holds: held, closed: new Set(closed.map((one) => one.device_id)) };
    }),
    room_px(),
  );
  const steps = rows.map((row) => freeSteps(row, now));
  return {
    key,
    problem,
    rows,
    steps,
    found,
    chosen: isNarrowed ? new Set(found) : null,
    free: leastFree(steps, time, STRIP_PARTS),
    total: rows.reduce((sum, { lanes }) => sum + lanes.length, 0),
  };
}

/** @typedef {ReturnType<typeof count>} View */

export function gpusPage() {
  const isStale = watchHolds(), unread = [holds, hosts.watch()].find((feed) => !feed.isRead);
  if (unread) return [pageHead("GPUs"), missing(unread)];
  const view = look(),
    { rows, free, total, chosen } = view,
    hasCalendar = innerWidth > PHONE_PX && (rows.length > 0 || !view.found.length),
    isList = !hasCalendar || asked("as") === "list";
  const enabled = [...hosts.items.values()].filter((host) => host.enabled);
  const models = [...new Set(enabled.flatMap(({ gpus }) => gpus.map(({ model }) => model)))].sort(compare);
  const book = models.length && !refusal(OPERATOR) ? openBook : null;
  const side = asked("booking") ? bookingPanel(asked("booking")) : bookPanel(models);
  const picture = isList ? days(view) : rows.length > 0 && [
    calendar({ period: period(), rows, free, total, found: chosen, outlines: outlines(), book, isStale }),
    rows[rows.length - 1].bottom <= room_px() && days(view),
  ];
  return [
    pageHead("GPUs", {
      lead: headline(view, models.length > 0),
      actions: [
        findBox("Node, customer, or owner=acme,rack=7"),
        book && mainOffer("Book…", OPERATOR, () => openBook()),
      ],
    }),
    findProblem(view.problem),
    troubles(view),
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
    mainOffer("Enable a host…", ADMIN, () => enableDialog()),
  );

/** @param {boolean} canBook */
const explanation = (canBook) => `A row is a node, with a lane for each GPU.${canBook ? " Drag to book." : ""}`;

/** @param {Hold[]} some */
const bookingsIn = (some) => new Set(some.map((hold) => hold.booking_id)).size;

/** @param {View} view @param {boolean} hasGpus */
function headline({ rows, steps, found, chosen, total }, hasGpus) {
  const { from, until, span } = period(), now = Date.now(), isNow = from <= now && now < until, at = isNow ? now : from;
  const holding = (/** @type {Hold[]} */ some) => some.filter((hold) => hold.from <= at && at < hold.until);
  const then = isNow ? "" : ` ${when(at)}`;
  if (chosen) {
    if (!found.length) return `No booking ${asked("find").trim() ? "matches " : ""}in this ${span}`;
    const gpus = holding(found).reduce((sum, hold) => sum + hold.device_ids.length, 0);
    const bookings = counted(bookingsIn(found), "booking"), verb = gpus === 1 ? "GPU is" : "GPUs are";
    return [`${bookings} in this ${span}; `, number(gpus), ` ${verb} held${then || " now"}`];
  }
  if (!rows.length) return hasGpus && "Nothing matches";
  const booked = rows.reduce((sum, row) => {
    const held = holding(row.holds).flatMap((hold) => hold.device_ids);
    return sum + row.gpus.filter((one) => one.instance_id || held.includes(one.device_id)).length;
  }, 0);
  const [model, other] = new Set(rows.flatMap(({ gpus }) => gpus.map(({ model }) => shortModel(model))));
  // Whole GPUs say more than the many parts of a divided one.
  const together = Math.max(...rows.map(({ gpus }) => gpus.filter((one) => !one.parent_id).length)) ||
    Math.max(...rows.map(({ gpus }) => gpus.length));
  const first = Math.min(...steps.map((one) => firstFree(one, together, Math.max(at, now))));
  const many = together === 1 ? "one is" : `${together} together are`;
  return [
    number(booked),
    ` of ${other || !model ? counted(total, "GPU") : `${number(total)} ${model}`} `,
    `${until <= now ? booked === 1 ? "was" : "were" : booked === 1 ? "is" : "are"} booked${then}`,
    until > now &&
    (first >= until
      ? `; no ${together === 1 ? "GPU is" : many} free before ${dayAndTime(until)}`
      : `; ${many} free ${first > at ? when(first) : isNow ? "now" : "then"}`),
  ];
}

/** @param {string} node_id */
const gpusLink = (node_id) => h("a", { class: "link", href: `/console/nodes/${node_id}?tab=gpus` }, node_id);

/** @param {View} view */
function troubles({ rows, found }) {
  const text = asked("find");
  /** @param {string} part @param {string} words */
  const narrowing = (part, words) =>
    h("a", {
      class: "link",
      href: address({ find: text.includes(part) ? text : [text.trim(), part].filter(Boolean).join() }),
    }, words);
  /** @param {"fault" | "not_clean"} flaw @param {string} words @param {typeof notClean} why */
  function flawed(flaw, words, why) {
    const hit = rows.map(({ host, gpus }) => ({ host, gpus: gpus.filter((one) => one[flaw]) }))
      .filter(({ gpus }) => gpus.length);
    const node_ids = hit.map(({ host }) => host.node_id);
    return hit.length > 0 && [
      mark("failed"),
      narrowing(`host in (${node_ids.join()})`, `${are(hit.flatMap(({ gpus }) => gpus).length, "GPU")} ${words}`),
      h("span", { title: why(hit[0].host, hit[0].gpus) }, " on ", nodeLinks(node_ids, gpusLink, 2)),
    ];
  }
  const risks = bookingsIn(found.filter((hold) => hold.at_risk));
  const waits = bookingsIn(found.filter((hold) => hold.state === "waiting"));
  const lines = [
    flawed("fault", "out of service", (_, gpus) => offSale(gpus)),
    flawed("not_clean", "not clean", notClean),
    risks > 0 && [mark("warning"), narrowing("state=at-risk", `${are(risks, "booking")} at risk`)],
    waits > 0 && [h("i", null), narrowing("state=waiting", `${are(waits, "booking")} waiting`)],
  ].filter(Boolean);
  return lines.length > 0 &&
    notice("warn", h("div", { class: "finding-lines" }, lines.map((line) => h("p", null, line))));
}

/** @param {string[]} models @param {string} words @param {boolean} hasCalendar */
function controls(models, words, hasCalendar) {
  const { span, from, until } = period();
  /** @param {string} name @param {string} sign @param {number} by */
  const step = (name, sign, by) => {
    const href = address({ from: iso(daysAfter(from, by * SPANS[span].days)), after: "" });
    return h("a", { class: "button", href, "aria-label": name }, sign);
  };
  /** @param {string} name */
  const spanLink = (name) => {
    const href = address({
      span: name,
      from: asked("from") && iso(name === "day" ? from : periodAround(name, from).from),
    });
    return { name: capitalized(name), href, isCurrent: name === span };
  };
  /** @param {string} name @param {string} as */
  const formLink = (name, as) => ({ name, href: address({ as, after: "" }), isCurrent: as === asked("as") });
  return h(
    "div",
    { key: "controls", class: "controls" },
    h(
      "nav",
      { class: "acts", "aria-label": "period" },
      step("earlier", "‹", -1),
      h("a", { class: "button", href: address({ from: "", after: "" }) }, "Now"),
      step("later", "›", 1),
      h("b", null, day(from), day(until - 1) !== day(from) && ` to ${day(until - 1)}`),
    ),
    h("p", { class: "quiet" }, words),
    (models.length > 1 || asked("model")) && h(
      "select",
      {
        "aria-label": "model of the GPUs shown",
        value: asked("model"),
        oninput: (/** @type {any} */ event) => want({ model: event.target.value }),
      },
      h("option", { value: "" }, "All models"),
      models.map((model) => h("option", { value: model }, shortModel(model))),
    ),
    switcher("span", Object.keys(SPANS).map(spanLink)),
    hasCalendar &&
      switcher("shown as", [formLink("Calendar", ""), formLink("List", "list")]),
  );
}

/** The bookings by the day on which they begin; those that run already stand first. @param {View} view */
function days({ found, steps, total }) {
  const { from, until } = period(), now = Date.now(), isNow = from <= now && now < until, first = isNow ? now : from;
  const all = [...Map.groupBy(found.filter((hold) => hold.until > first), (hold) => hold.booking_id).values()]
    .map((parts) => parts.sort((a, b) => a.from - b.from))
    .sort(([a], [b]) => Math.max(a.from, first) - Math.max(b.from, first) || a.until - b.until);
  const after = Number(asked("after")) || 0, end = after + PAGE_ROWS;
  const byDay = Map.groupBy(all.slice(after, end), ([hold]) => hold.from <= first ? first : midnight(hold.from) - 0.5);
  /** @param {Hold[]} parts */
  function entry(parts) {
    const [hold] = parts, node_ids = parts.map((one) => one.node_id), ends = Math.max(...parts.map((one) => one.until));
    const trouble = worry(parts.find(worry) ?? hold);
    return h(
      "li",
      { key: hold.booking_id },
      h(
        "a",
        {
          href: address({ booking: hold.booking_id, node: "" }),
          "aria-current": hold.booking_id === asked("booking") && "true",
        },
        h(
          "b",
          null,
          hold.owner && `${customerName(hold.owner)}: `,
          counted(hold.device_ids.length * parts.length, "GPU"),
        ),
        h("span", null, trouble === "at risk" && mark("warning"), trouble),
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
      const at = Math.ceil(key), isRunning = key === first && isNow;
      const time = { from: Math.max(at, first), until: isRunning ? now + 1 : daysAfter(midnight(at), 1) };
      return h(
        "section",
        // The present moment as a key would make new links at each drawing, which lose clicks and the focus.
        { key: key === first ? "first" : key },
        h(
          "h2",
          { class: "apart" },
          isRunning ? "Now" : key === first ? "Started earlier" : `${weekday(at)} ${day(at)}`,
          total > 0 && h("span", null, `${isRunning ? "" : "at least "}${number(leastFree(steps, time, 1)[0])} free`),
        ),
        h("ul", null, bookings.map(entry)),
      );
    }),
    !all.length && quiet("Nothing is booked."),
    pageLinks(all.length > end && end),
  );
}
