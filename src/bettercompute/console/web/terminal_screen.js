// @ts-check
/** xterm.js, adapted to obey the Content Security Policy, fill its element, and never lag far behind the program. */

const SCROLLBACK_LINES = 10_000;
// A WebSocket cannot make its sender wait. Beyond this, the oldest output is dropped, so that Ctrl+C acts at once.
const WAITING_BYTES_MAX = 2 * 1024 * 1024;
// It begins with CAN, which ends an escape sequence that was cut.
const SKIPPED = "\x18\x1b[0m\r\n[output skipped: it came faster than this page can draw]\r\n";
// Leave the second screen, stop reporting the mouse, and reset the other modes. The text stays.
const RESET_MODES = "\x18\x1b[?1047l\x1b[?1000l\x1b[!p";
const ERASE = "\x18\x1bc";

let areStylesRouted = false;

/** `left`: the user has pressed Ctrl+. to move the focus out.
 * @typedef {{input: (data: Uint8Array) => void, resized: () => void, left: () => void}} Listener */

/** Return null if this installation has no xterm.js. @param {HTMLElement} place @param {Listener} listener */
export async function openScreen(place, listener) {
  // xterm.js may be missing. The names are computed, so that `deno check` does not try to follow them.
  const loading = ["xterm", "addon-fit"].map((name) =>
    import(new URL(`terminal/${name}/lib/${name}.mjs`, import.meta.url).href)
  );
  const modules = await Promise.all(loading).catch(() => null);
  if (!modules) return null;
  const [{ Terminal }, { FitAddon }] = modules, { color, backgroundColor } = getComputedStyle(place);
  if (!areStylesRouted) routeStylesThroughObjectModel();
  const fitter = new FitAddon();
  const xterm = new Terminal({
    fontFamily: "ui-monospace, monospace",
    fontSize: 14,
    // At 1, the underscore of DejaVu Sans Mono is cut off.
    lineHeight: 1.15,
    scrollback: SCROLLBACK_LINES,
    minimumContrastRatio: 4.5,
    theme: { foreground: color, background: backgroundColor },
  });
  xterm.loadAddon(fitter);
  xterm.open(place);
  fitter.fit();
  const observer = new ResizeObserver(() => fitter.fit());
  observer.observe(place);
  // This empty addon only stops the observer when the terminal is disposed.
  xterm.loadAddon({ activate() {}, dispose: () => observer.disconnect() });
  return new TerminalScreen(xterm, listener);
}

export class TerminalScreen {
  #xterm;
  /** @type {Uint8Array[]} */
  #waiting = [];
  #waiting_bytes = 0;
  #isDrawing = false;
  #hasSkipped = false;
  /** @type {(() => unknown) | undefined} */
  #onDrawn;

  /** @param {any} xterm @param {Listener} listener */
  constructor(xterm, { input, resized, left }) {
    this.#xterm = xterm;
    xterm.onData((/** @type {string} */ text) => input(new TextEncoder().encode(text)));
    xterm.onBinary((/** @type {string} */ bytes) => input(Uint8Array.from(bytes, (char) => char.charCodeAt(0))));
    xterm.onResize(resized);
    xterm.attachCustomKeyEventHandler((/** @type {KeyboardEvent} */ event) => {
      if (event.type !== "keydown" || !event.ctrlKey || event.altKey) return true;
      // Unlike `navigator.clipboard`, this works over plain HTTP too.
      if (event.shiftKey && event.key.toLowerCase() === "c") document.execCommand("copy");
      else if (event.key === ".") left();
      else return true;
      event.preventDefault();
      return false;
    });
  }

  get size() {
    return { rows: this.#xterm.rows, columns: this.#xterm.cols };
  }

  /** Off by default, because it slows drawing. @param {boolean} isOn */
  announceOutput(isOn) {
    this.#xterm.options.screenReaderMode = isOn;
  }

  /** Prepare for a new program: reset the modes that the last one has left, start a fresh line, and take the focus. */
  begin() {
    const { cursorX, type } = this.#xterm.buffer.active;
    this.write(new TextEncoder().encode(RESET_MODES + (cursorX || type === "alternate" ? "\r\n" : "")));
    this.#xterm.focus();
  }

  /** Erase the screen and what was scrolled away. */
  erase() {
    this.write(new TextEncoder().encode(ERASE));
  }

  /** Call back once, when all that was written is on the screen. @param {() => unknown} then */
  whenDrawn(then) {
    this.#onDrawn = then;
    if (!this.#isDrawing) this.#drawNext();
  }

  /** Dispose of the terminal, and of the style sheets that `routeStylesThroughObjectModel` has adopted for it. */
  close() {
    this.#waiting = [];
    this.#xterm.dispose();
    document.adoptedStyleSheets = [];
  }

  /** @param {Uint8Array} data */
  write(data) {
    this.#waiting.push(data);
    this.#waiting_bytes += data.length;
    while (this.#waiting_bytes > WAITING_BYTES_MAX) {
      this.#take();
      this.#hasSkipped = true;
    }
    if (!this.#isDrawing) this.#drawNext();
  }

  #take() {
    const data = this.#waiting.shift();
    this.#waiting_bytes -= data?.length ?? 0;
    return data;
  }

  #drawNext() {
    if (this.#hasSkipped) this.#xterm.write(SKIPPED);
    this.#hasSkipped = false;
    const data = this.#take();
    this.#isDrawing = data !== undefined;
    if (data) return this.#xterm.write(data, () => this.#drawNext());
    const then = this.#onDrawn;
    this.#onDrawn = undefined;
    then?.();
  }
}

/** xterm.js writes `<style>` elements and `style` attributes. The policy refuses both, and allows the same rules
 * through the CSS object model, which only our own scripts reach. */
function routeStylesThroughObjectModel() {
  areStylesRouted = true;
  const createElement = document.createElement.bind(document), { setAttribute } = Element.prototype;
  document.createElement = (/** @type {string} */ tag) => {
    if (tag !== "style") return createElement(tag);
    const sheet = new CSSStyleSheet();
    document.adoptedStyleSheets.push(sheet);
    return Object.defineProperty(createElement("template"), "textContent", { set: (css) => sheet.replaceSync(css) });
  };
  HTMLElement.prototype.setAttribute = function (/** @type {string} */ name, /** @type {string} */ value) {
    if (name === "style") this.style.cssText = value;
    else setAttribute.call(this, name, value);
  };
}
