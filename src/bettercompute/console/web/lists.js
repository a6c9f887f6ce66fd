// @ts-check
/** How views show data: states, facts, tables, pages of lists, and entries that open on a click. */
import { read } from "./api.js";
import { h } from "./dom.js";
import { address, asked, draw, want } from "./frame.js";
import { badge, tabBar } from "./parts.js";
import { capitalized, clock, inZone, number, utc } from "./words.js";

const NAMES_MAX = 20;

/** The box whose text the address keeps. @param {string} placeholder */
export const findBox = (placeholder) =>
  h("input", {
    id: "find",
    "aria-label": "find",
    placeholder,
    spellcheck: "false",
    autocomplete: "off",
    value: asked("find"),
    oninput: (/** @type {any} */ event) => want({ find: event.target.value }),
  });

/** Why the text in the box is refused, if it is. @param {string} problem */
export const findProblem = (problem) => problem !== "" && h("p", { class: "alarm", role: "alert" }, problem);

/** @param {...any} words */
export const quiet = (...words) => h("p", { class: "quiet" }, words);

/** The options that the API's refusals advise, as the dialogs offer them. */
const CHOICES = {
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
const withChoices = (text) => Object.entries(CHOICES).reduce((said, pair) => said.replace(...pair), text);

/** The API writes commands between backticks, and times in UTC. @param {string} text */
export const withCode = (text) =>
  text.split("`").map((part, index) => index % 2 ? h("code", null, part) : inZone(withChoices(part)));

/** What stands in for an answer that has not come. @param {{failure: Error | null}} reading */
export const missing = ({ failure }) =>
  failure ? quiet(withCode(failure.message)) : h("p", { class: "quiet", "aria-busy": "true" }, "…");

/** @param {number | string | null} moment */
export const time = (moment, { seconds = false } = {}) =>
  moment ? h("time", { title: utc(moment) }, clock(moment, { seconds })) : null;

/** @param {string} text */
export const pre = (text) => h("pre", { tabindex: 0 }, text);

/** @param {any} value */
export const json = (value) => pre(JSON.stringify(value, null, 2));

/** @typedef {import("./parts.js").Tone} Tone */

const STATES = {
  bad: "damaged,declared lost,failed,failing,fenced,halted,lost,rejected,unreachable",
  warn: "disabled,disconnected,drained,draining,expired,paused,suspended,warning",
  good: "active,connected,deployed,live,ok,running,succeeded,taken,verified",
  busy: "deleting,ending,importing,removing,reverting,starting,stopping,taking,verifying,waiting",
  plain: "cancelled,deleted,inspected,joined,new,off,stopped,stored,wiped",
};
const TONES = new Map(
  Object.entries(STATES).flatMap(([tone, states]) => states.split(",").map((state) => [state, tone])),
);

/** @param {string} state as the API names it */
export const toneOf = (state) => /** @type {Tone} */ (TONES.get(state) ?? "plain");

/** A dot for a state, where a badge has no room. Its shape tells as much as its colour. @param {string} state */
export const mark = (state) => TONES.has(state) ? h("i", { class: toneOf(state) }) : null;

/** @param {string} state as the API names it */
export const stateBadge = (state) => badge(toneOf(state), capitalized(state));

/** @param {string} id */
export const nodeLink = (id) => h("a", { class: "link", href: `/console/nodes/${id}` }, id);

/** @param {string[]} ids */
export const nodeLinks = (ids, link = nodeLink, most = NAMES_MAX) => [
  ids.slice(0, most).map((id, index) => [index > 0 && ", ", link(id)]),
  ids.length > most && ` and ${number(ids.length - most)} more`,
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

/** Tabs, of which the address names one. @param {Record<string, () => any>} contents by title */
export function tabs(contents, first = Object.keys(contents)[0]) {
  const slug = (/** @type {string} */ title) => title.toLowerCase().replace(" ", "-");
  const titles = Object.keys(contents), current = titles.find((title) => slug(title) === asked("tab")) ?? first;
  return [
    tabBar(
      titles.map((name) => ({ name, href: address({ tab: slug(name), after: "" }), isCurrent: name === current })),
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
export const log = (items, entry) =>
  h("ol", null, items.map(entry).map(({ key, at, line }) => h("li", { key }, time(at, { seconds: true }), line)));

/** The entries of a timeline. @param {any[]} entries */
export const timelineLog = (entries) =>
  log(entries, ({ at, source, type, text, details }) => {
    const key = `${at} ${source} ${type}`;
    // A time within a script is the user's text.
    return { key, at, line: opened(key, source === "command" ? text : inZone(text), () => json({ type, ...details })) };
  });

/** A path with a query; empty values are left out. @param {string} path @param {Record<string, string>} values */
export function query(path, values) {
  const text = new URLSearchParams(Object.entries(values).filter(([, value]) => value)).toString();
  return text ? `${path}${path.includes("?") ? "&" : "?"}${text}` : path;
}

/** All pages of a list, as one reading whose value is their items.
 * @param {string} path @param {number} [every_ms] @returns {{value: any[] | undefined, failure: Error | null}} */
export function readAll(path, every_ms) {
  const items = [];
  for (let after = "";;) {
    const { value, failure } = read(query(path, { limit: "500", after }), every_ms);
    if (!value) return { value: undefined, failure };
    items.push(...value.items);
    after = value.next;
    if (!after) return { value: items, failure: null };
  }
}

export const PAGE_ROWS = 100;

/** The page of a list that the address names. `whole`: the API answers the whole list, which is cut here.
 * `held`: it is not read again. `cursor`: the API answers a bare list, which goes on after this field of its last item.
 * @param {string} path @param {any} empty what to say if there is nothing @param {(items: any[]) => any} view */
export function pages(path, empty, view, { whole = false, held = false, cursor = "" } = {}) {
  const after = asked("after"),
    reading = read(
      whole ? path : query(path, { after, ...cursor && { limit: String(PAGE_ROWS) } }),
      held ? Infinity : undefined,
    ),
    { value } = reading;
  if (!value) return missing(reading);
  const end = Number(after) + PAGE_ROWS;
  const { items, next } = whole
    ? { items: value.slice(Number(after), end), next: value.length > end && end }
    : cursor
    ? { items: value, next: value.length === PAGE_ROWS && value.at(-1)[cursor] }
    : value;
  return [items.length ? view(items) : quiet(next ? "Nothing on this page." : empty), pageLinks(next)];
}

const toTop = () => document.querySelector("main")?.scrollTo(0, 0);

/** @param {string | number | null | false} next */
export const pageLinks = (next) =>
  (asked("after") || next) &&
  h(
    "p",
    { class: "pages" },
    asked("after") && h("a", { class: "button", href: address({ after: "" }), onclick: toTop }, "First page"),
    next && h("a", { class: "button", href: address({ after: next }), onclick: toTop }, "Next page"),
  );

/** @type {Set<string>} */
const open = new Set();

/** A sentence with more behind it, which is made only while it is shown.
 * @param {string} key @param {any} sentence @param {() => any} content */
export function opened(key, sentence, content) {
  /** @param {Event} event */
  const onclick = (event) => {
    event.preventDefault();
    if (!open.delete(key)) open.add(key);
    draw();
  };
  return h(
    "details",
    { open: open.has(key) },
    h("summary", { onclick }, sentence),
    open.has(key) && h("div", { class: "part" }, content()),
  );
}
