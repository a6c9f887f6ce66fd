// @ts-check
/** How views show data: states, facts, tables, pages of lists, and entries that open on a click. */
import { read } from "./api.js";
import { h } from "./dom.js";
import { draw, setUrlParams, urlParam, urlWith } from "./frame.js";
import { badge, tabBar } from "./parts.js";
import { capitalized, clock, number, utc, withLocalTimes } from "./words.js";

const NAMES_MAX = 20;

/** The search box, whose text is kept in the URL as `find`. @param {string} placeholder */
export const searchBox = (placeholder) =>
  h("input", {
    id: "find",
    "aria-label": "find",
    placeholder,
    spellcheck: "false",
    autocomplete: "off",
    value: urlParam("find"),
    oninput: (/** @type {any} */ event) => setUrlParams({ find: event.target.value }),
  });

/** Why the text in the box is refused, if it is. @param {string} problem */
export const searchError = (problem) => problem !== "" && h("p", { class: "alarm", role: "alert" }, problem);

/** @param {...any} words */
export const quiet = (...words) => h("p", { class: "quiet" }, words);

/** The API's errors advise options of the command line. These are the dialogs' words for them. */
const DIALOG_WORDS = {
  "add --new-ports": "migrate it with other public ports",
  "add --drop-snapshots": "migrate it cold without its snapshots",
  "add --no-live": "migrate it cold",
  "migrate it with --no-live": "migrate it cold",
  "add --host-is-off": "confirm that the host is switched off",
  "leave out --host-is-off": "do not confirm that the host is switched off",
  "leave --erase-first out": "do not erase the old disks first",
  "leave out --node": "leave the host empty",
};

/** @param {string} text */
const inDialogWords = (text) => Object.entries(DIALOG_WORDS).reduce((said, pair) => said.replace(...pair), text);

/** A text of the API, with its backticks as `<code>` and its times in the page's zone. @param {string} text */
export const withCode = (text) =>
  text.split("`").map((part, index) => index % 2 === 1 ? h("code", null, part) : withLocalTimes(inDialogWords(part)));

/** What stands in for an answer that has not come. @param {{failure: Error | null}} reading */
export const loadingOrError = ({ failure }) =>
  failure ? quiet(withCode(failure.message)) : h("p", { class: "quiet", "aria-busy": "true" }, "…");

/** @param {number | string | null} moment */
export const time = (moment, { seconds = false } = {}) =>
  moment ? h("time", { title: utc(moment) }, clock(moment, { seconds })) : null;

/** @param {string} text */
export const pre = (text) => h("pre", { tabindex: 0 }, text);

/** @param {any} value */
export const json = (value) => pre(JSON.stringify(value, null, 2));

/** @typedef {import("./parts.js").Tone} Tone */

const STATES_BY_TONE = {
  bad: "damaged,declared lost,failed,failing,fenced,halted,lost,rejected,unreachable",
  warn: "disabled,disconnected,drained,draining,expired,paused,suspended,warning",
  good: "active,connected,deployed,live,ok,running,succeeded,taken,verified",
  busy: "deleting,ending,importing,removing,reverting,starting,stopping,taking,verifying,waiting",
  plain: "cancelled,deleted,inspected,joined,new,off,stopped,stored,wiped",
};
const TONES = new Map(
  Object.entries(STATES_BY_TONE).flatMap(([tone, states]) => states.split(",").map((state) => [state, tone])),
);

/** @param {string} state as the API names it */
export const toneOf = (state) => /** @type {Tone} */ (TONES.get(state) ?? "plain");

/** A dot for a state, where a badge has no room. Its shape tells as much as its colour. @param {string} state */
export const stateDot = (state) => TONES.has(state) ? h("i", { class: toneOf(state) }) : null;

/** @param {string} state as the API names it */
export const stateBadge = (state) => badge(toneOf(state), capitalized(state));

/** @param {string} id */
export const nodeLink = (id) => h("a", { class: "link", href: `/console/nodes/${id}` }, id);

/** @param {string[]} ids */
export const nodeLinks = (ids, link = nodeLink, max = NAMES_MAX) => [
  ids.slice(0, max).map((id, index) => [index > 0 && ", ", link(id)]),
  ids.length > max && ` and ${number(ids.length - max)} more`,
];

/** Names with their values; empty ones are left out. @param {Record<string, any>} values */
export const facts = (values) =>
  h(
    "dl",
    null,
    Object.entries(values).filter(([, value]) => value).map((
      [name, value],
    ) => [h("dt", null, name), h("dd", null, value)]),
  );

/** Tabs, of which the URL names one. @param {Record<string, () => any>} contents by title */
export function tabs(contents, first = Object.keys(contents)[0]) {
  const slug = (/** @type {string} */ title) => title.toLowerCase().replace(" ", "-");
  const titles = Object.keys(contents), current = titles.find((title) => slug(title) === urlParam("tab")) ?? first;
  return [
    tabBar(
      titles.map((name) => ({ name, href: urlWith({ tab: slug(name), after: "" }), isCurrent: name === current })),
    ),
    h("div", { key: current, class: "tab" }, contents[current]()),
  ];
}

/** A column named "" holds buttons. A row is known by its field `key`, so that a focused button stays with its item.
 * `numbers` names the columns that are aligned to the right.
 * @param {any[]} items @param {string} key @param {Record<string, (item: any) => any>} columns
 * @param {{numbers?: string[]}} [options] */
export const table = (items, key, columns, { numbers = [] } = {}) =>
  h(
    "table",
    { class: "plain" },
    h(
      "thead",
      null,
      h(
        "tr",
        null,
        Object.keys(columns).map((name) =>
          h("th", { class: numbers.includes(name) && "number" }, name || h("span", { class: "unseen" }, "Actions"))
        ),
      ),
    ),
    h(
      "tbody",
      null,
      items.map((item) =>
        h(
          "tr",
          { key: item[key] },
          Object.entries(columns).map(([name, cell]) =>
            h("td", { class: name ? numbers.includes(name) && "number" : "end", "data-column": name }, cell(item))
          ),
        )
      ),
    ),
  );

/** Things that happened. @param {any[]} items @param {(item: any) => {key: any, at: string, line: any}} entry */
export const logList = (items, entry) =>
  h("ol", null, items.map(entry).map(({ key, at, line }) => h("li", { key }, time(at, { seconds: true }), line)));

/** The entries of a timeline. @param {any[]} entries */
export const timelineLog = (entries) =>
  logList(entries, ({ at, source, type, text, details }) => {
    const key = `${at} ${source} ${type}`;
    // A time within a script is the user's text.
    const sentence = source === "command" ? text : withLocalTimes(text);
    return { key, at, line: expandable(key, sentence, () => json({ type, ...details })) };
  });

/** A path with a query; empty values are left out. @param {string} path @param {Record<string, string>} values */
export function withQuery(path, values) {
  const text = new URLSearchParams(Object.entries(values).filter(([, value]) => value)).toString();
  return text ? `${path}${path.includes("?") ? "&" : "?"}${text}` : path;
}

/** As `read`, for all pages of a list. The value is their items, and undefined until every page has come.
 * @param {string} path @param {number} [every_ms] @returns {{value: any[] | undefined, failure: Error | null}} */
export function readAllPages(path, every_ms) {
  const items = [];
  for (let after = "";;) {
    const { value, failure } = read(withQuery(path, { limit: "500", after }), every_ms);
    if (!value) return { value: undefined, failure };
    items.push(...value.items);
    after = value.next;
    if (!after) return { value: items, failure: null };
  }
}

export const PAGE_ROWS = 100;

/** The page of a list that the URL's `after` names. `isUnpaged`: the API answers the whole list, which is cut here.
 * `isPaused`: it is not read again. `cursorField`: the API answers a bare array, and the next page begins after this
 * field of its last item.
 * @param {string} path @param {any} empty what to say if there is nothing @param {(items: any[]) => any} view */
export function pagedList(path, empty, view, { isUnpaged = false, isPaused = false, cursorField = "" } = {}) {
  const after = urlParam("after");
  const pagePath = isUnpaged ? path : withQuery(path, { after, ...cursorField && { limit: String(PAGE_ROWS) } });
  const reading = read(pagePath, isPaused ? Infinity : undefined), { value } = reading;
  if (!value) return loadingOrError(reading);
  const { items, next } = isUnpaged ? cutPage(value, Number(after)) : cursorField ? asPage(value, cursorField) : value;
  return [items.length ? view(items) : quiet(next ? "Nothing on this page." : empty), pageLinks(next)];
}

/** @param {any[]} all @param {number} start */
function cutPage(all, start) {
  const end = start + PAGE_ROWS;
  return { items: all.slice(start, end), next: all.length > end && end };
}

/** A full page may have another after it. @param {any[]} items @param {string} cursorField */
const asPage = (items, cursorField) => ({ items, next: items.length === PAGE_ROWS && items.at(-1)[cursorField] });

const toTop = () => document.querySelector("main")?.scrollTo(0, 0);

/** @param {string | number | null | false} next */
export const pageLinks = (next) =>
  (urlParam("after") || next) &&
  h(
    "p",
    { class: "pages" },
    urlParam("after") && h("a", { class: "button", href: urlWith({ after: "" }), onclick: toTop }, "First page"),
    next && h("a", { class: "button", href: urlWith({ after: next }), onclick: toTop }, "Next page"),
  );

/** @type {Set<string>} */
const expandedKeys = new Set();

/** A sentence with more behind it, which is made only while it is shown.
 * @param {string} key @param {any} sentence @param {() => any} content */
export function expandable(key, sentence, content) {
  /** @param {Event} event */
  const onclick = (event) => {
    event.preventDefault();
    if (!expandedKeys.delete(key)) expandedKeys.add(key);
    draw();
  };
  return h(
    "details",
    { open: expandedKeys.has(key) },
    h("summary", { onclick }, sentence),
    expandedKeys.has(key) && h("div", { class: "part" }, content()),
  );
}
