// @ts-check
/** A table of any length: its order, its heads and the keys. Only visible rows are drawn. */
import { h } from "./dom.js";
import { draw, setUrlParams, urlParam } from "./frame.js";
import { capitalized } from "./words.js";

const ROW_PX = 32, OVERSCAN_ROWS = 10;
const compare = new Intl.Collator("en", { numeric: true }).compare;

/** The table that was drawn last. @type {LongTable<any> | null} */
let shown = null;

/** @template {{id: string}} Item */
export class LongTable {
  /** The ids in the table. @type {string[]} */ order = [];
  /** The id of the row that the keys are at. */ current = "";
  /** @type {Element | null} */ #element = null;
  /** How far it was scrolled, for the way back from another view. */ #top_px = 0;
  /** What `order` was made from. */ #arranged = { searchKey: "", version: -1, isFrozen: false };

  /** `defaultOrder` applies until a head is pressed. `pick`: what the key x does.
   * @param {{label: string, items: Map<string, Item>, defaultOrder: (a: Item, b: Item) => number, sortText: (item: Item, column: string) => string, pick?: (id: string) => void}} options */
  constructor(options) {
    this.options = options;
  }

  /** The URL says `sort=site`, or `sort=-site` for a falling order. */
  get #sorted() {
    const key = urlParam("sort").replace(/^-/, "");
    return key ? { key, isDescending: key !== urlParam("sort") } : null;
  }

  /** Update `order`. While somebody works in the table, its rows keep their places and new ones go to the end.
   * `text` and `version`: the search and the data that `found` comes from. `isUsed`: keep the order without a pointer
   * or the focus in the table, as for a selection.
   * @param {Item[]} found @param {{text: string, version: number, isUsed?: boolean}} options */
  arrange(found, { text, version, isUsed = false }) {
    const searchKey = JSON.stringify([text, this.#sorted]), before = this.#arranged;
    isUsed ||= document.querySelector(".table:hover, .table tbody:focus-within") !== null;
    const isFrozen = isUsed && searchKey === before.searchKey;
    const hasThawed = before.isFrozen && !isFrozen;
    if (searchKey === before.searchKey && version === before.version && !hasThawed) return;
    // A return from another view restores the scroll position, unless the search has changed.
    if (searchKey !== before.searchKey && !this.#element?.isConnected) this.#top_px = 0;
    this.#arranged = { searchKey, version, isFrozen };
    this.order = isFrozen
      ? [...new Set([...this.order.filter((id) => this.options.items.has(id)), ...found.map(({ id }) => id)])]
      : this.#inOrder(found).map(({ id }) => id);
  }

  /** @param {Item[]} found */
  #inOrder(found) {
    if (!this.#sorted) return found.toSorted(this.options.defaultOrder);
    const { key, isDescending } = this.#sorted;
    // The collator would take "1,024" for two numbers, so the comma goes. An unknown column in the URL sorts as "".
    const sortText = (/** @type {Item} */ item) =>
      String(this.options.sortText(item, key) ?? "").replaceAll(/(?<=\d),(?=\d{3}\b)/g, "");
    return found.map((item) => ({ item, text: sortText(item) }))
      .sort((a, b) => (isDescending ? -1 : 1) * compare(a.text, b.text) || (a.item.id < b.item.id ? -1 : 1))
      .map(({ item }) => item);
  }

  /** A head that sorts by its column. The URL has `name`. @param {string} name @param {string} [title] */
  head(name, title = capitalized(name)) {
    const sorted = this.#sorted?.key === name ? this.#sorted : null;
    const onclick = () => setUrlParams({ sort: !sorted ? name : sorted.isDescending ? "" : `-${name}` });
    const [direction, arrow] = !sorted ? [null, ""] : sorted.isDescending ? ["descending", " ↓"] : ["ascending", " ↑"];
    return h("th", { "aria-sort": direction }, h("button", { type: "button", class: "head", onclick }, title + arrow));
  }

  /** @param {any[]} heads @param {(item: Item) => any[]} cells @param {(item: Item) => string | null} [classOf] */
  view(heads, cells, classOf = () => null) {
    shown = this;
    const { order } = this, rowCount = Math.ceil(innerHeight / ROW_PX) + 2 * OVERSCAN_ROWS;
    if (this.#element?.isConnected) this.#top_px = this.#element.scrollTop;
    const scrolled = Math.floor(this.#top_px / ROW_PX);
    const mounted = (/** @type {Element} */ element) => {
      this.#element = element;
      const top = this.#top_px;
      // The element cannot scroll before the drawing has put it into the page.
      queueMicrotask(() => element.scrollTo({ top }));
    };
    const first = Math.max(0, Math.min(scrolled - OVERSCAN_ROWS, order.length - rowCount));
    const space = (/** @type {string} */ key, /** @type {number} */ rows) =>
      h("tr", { key, class: "space", "aria-hidden": "true" }, h("td", { height: rows * ROW_PX }));
    const items = order.slice(first, first + rowCount).flatMap((id) => this.options.items.get(id) ?? []);
    const rows = items.map((item, index) =>
      h(
        "tr",
        { key: item.id, "data-id": item.id, "aria-rowindex": first + index + 2, class: classOf(item) },
        cells(item),
      )
    );
    return h(
      "div",
      { key: "table", class: "table", onscroll: draw, mounted },
      h(
        "table",
        { role: "grid", "aria-label": this.options.label, "aria-rowcount": order.length + 1 },
        h("thead", null, h("tr", null, heads)),
        h(
          "tbody",
          null,
          space("rows before", first),
          rows,
          space("rows after", Math.max(0, order.length - first - rowCount)),
        ),
      ),
    );
  }
}

/** Arrows move, Enter opens, x selects. @param {KeyboardEvent} event */
export function tableKeys(event) {
  const place = document.querySelector(".table"), table = shown;
  if (!place || !table?.order.length) return;
  const { order } = table, page = Math.max(1, Math.floor(place.clientHeight / ROW_PX) - 2);
  const moves = { ArrowDown: 1, ArrowUp: -1, PageDown: page, PageUp: -page, Home: -Infinity, End: Infinity };
  const by = /** @type {Record<string, number>} */ (moves)[event.key];
  table.current = document.activeElement?.closest("tr")?.dataset.id ?? table.current;
  if (event.key === "x" && order.includes(table.current)) table.options.pick?.(table.current);
  if (by === undefined) return;
  event.preventDefault();
  const index = Math.max(0, Math.min(order.length - 1, order.indexOf(table.current) + by));
  table.current = order[index];
  // The sticky head takes the height of one row, so the bottom needs two.
  const top = index * ROW_PX, bottom = top + 2 * ROW_PX + 4;
  if (top < place.scrollTop) place.scrollTop = top;
  else if (bottom > place.scrollTop + place.clientHeight) place.scrollTop = bottom - place.clientHeight;
  draw();
  // Only visible rows are drawn, so the row's element may exist only after this drawing.
  queueMicrotask(() => {
    const row = place.querySelector(`tr[data-id="${CSS.escape(table.current)}"]`);
    row?.querySelector("a")?.focus({ preventScroll: true });
  });
}
