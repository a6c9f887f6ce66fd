// @ts-check
/** The terminal on an instance's serial line. It begins with the end of the line's log, so that a prompt or a panic is
 * in sight at once. A guest serves one console, so drawing this ends any other. */
import { news } from "./api.js";
import { h } from "./dom.js";
import { draw } from "./frame.js";
import { pathOf, wording } from "./instance_dialog.js";
import { quiet, withCode } from "./lists.js";
import { openScreen } from "./terminal_screen.js";
import { Tunnel } from "./tunnel.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */

const STYLES = new URL("terminal/xterm/css/xterm.css", import.meta.url).href;

/** @type {SerialConsole | null} */
let open = null;

/** @param {Detail} instance */
export function serialConsole(instance) {
  if (!open || open.id !== instance.instance_id) {
    open?.close();
    open = new SerialConsole(instance.instance_id);
  }
  return open.view(instance);
}

// After each drawing: the console ends when its place has left the page.
news.addEventListener("change", () =>
  setTimeout(() => {
    if (!open?.place || open.place.isConnected) return;
    open.close();
    open = null;
  }));

/** The other views do without xterm.js and its styles. @type {Promise<unknown> | undefined} */
let styled;
const loadStyles = () =>
  styled ??= new Promise((done) =>
    document.head.append(
      Object.assign(document.createElement("link"), { rel: "stylesheet", href: STYLES, onload: done, onerror: done }),
    )
  );

class SerialConsole {
  /** @type {HTMLElement | null} */ place = null;
  /** Null: this installation has no xterm.js. @type {import("./terminal_screen.js").TerminalScreen | null | undefined} */
  #screen;
  /** First the log, then the line. @type {Tunnel | undefined} */ #tunnel;
  #isOnLine = false;
  /** Why nothing more will come, as a sentence. */
  #ending = "";
  /** The state of the guest at the last attempt. A guest that has started since then is connected again. */
  #tried = "";
  #isClosed = false;

  /** @param {string} id */
  constructor(id) {
    this.id = id;
  }

  /** @param {Detail} instance */
  view(instance) {
    const hasStarted = instance.state === "running" && instance.state_since !== this.#tried;
    const isDue = !this.#tunnel || this.#ending && hasStarted && this.#tunnel.reason !== "replaced";
    if (this.#screen && isDue) this.#connect(instance);
    if (this.#screen === null) return quiet(withCode(wording.notInstalled("terminal", `console ${this.id}`)));
    const onchange = (/** @type {any} */ event) => this.#screen?.announceOutput(event.target.checked);
    const state = this.#tunnel?.state, hint = "Ctrl+Shift+C copies · Ctrl+. moves the focus out";
    const status = state === "no connection"
      ? "No connection."
      : this.#isOnLine && state === "live"
      ? `Connected. Press Enter for a prompt · ${hint}`
      : "Connecting…";
    return [
      h(
        "div",
        { key: this, class: "screen" },
        h("div", { own: true, mounted: (/** @type {HTMLElement} */ place) => this.#open(place) }),
      ),
      // It stands outside the screen, where no guest can imitate or erase it.
      h(
        "div",
        { key: "state", class: "apart line" },
        h("p", { "aria-live": "polite", class: !this.#ending && "quiet" }, withCode(this.#ending || status)),
        this.#ending && h("button", { type: "button", onclick: () => this.#connect(instance) }, "Reconnect"),
        h("label", { class: "check quiet" }, h("input", { type: "checkbox", onchange }), "Screen reader"),
      ),
    ];
  }

  /** @param {HTMLElement} place */
  async #open(place) {
    this.place = place;
    await loadStyles();
    const screen = await openScreen(place, {
      input: (data) => this.#isOnLine && this.#tunnel?.write(data),
      // A serial line has no size.
      resized: () => {},
      left: () => /** @type {HTMLElement | null} */ (document.querySelector(".line input"))?.focus(),
    });
    if (this.#isClosed) return screen?.close();
    this.#screen = screen;
    screen?.begin();
    document.querySelector(".line")?.scrollIntoView({ block: "nearest" });
    draw();
  }

  /** @param {Detail} instance */
  #connect(instance) {
    this.#screen?.erase();
    [this.#tried, this.#ending] = [instance.state_since, ""];
    const hindrance = instance.state !== "running" && `The console connects when the ${wording.noun} runs.`;
    const line = () => this.#dial(instance, "serial", () => "The guest has closed its serial console.");
    this.#dial(instance, "log", () => {
      if (hindrance) return `This is the end of the log. ${hindrance}`;
      // The terminal answers the questions that programs once asked in the log. No guest may get that as input.
      this.#screen?.whenDrawn(line);
      return "";
    });
  }

  /** @param {Detail} instance @param {string} name
   * @param {() => string} completed called at an orderly end; it returns the sentence to show */
  #dial(instance, name, completed) {
    if (this.#isClosed) return;
    const changed = () => {
      if (tunnel.state === "ended") this.#ending = tunnel.reason === "" ? completed() : tunnel.ending;
      draw();
    };
    const output = (/** @type {Uint8Array} */ data) => this.#isClosed || this.#screen?.write(data);
    const tunnel = new Tunnel(pathOf(instance), { op: "console", name, why: "web console" }, { output, changed });
    [this.#tunnel, this.#isOnLine] = [tunnel, name === "serial"];
    draw();
  }

  close() {
    this.#isClosed = true;
    this.#tunnel?.close();
    this.#screen?.close();
  }
}
