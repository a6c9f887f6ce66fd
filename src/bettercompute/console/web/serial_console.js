// @ts-check
/** The terminal on an instance's serial line. It begins with the end of the line's log, so that a prompt or a panic is
 * in sight at once. A guest serves one console, so drawing this ends any other. */
import { pageEvents } from "./api.js";
import { h } from "./dom.js";
import { draw } from "./frame.js";
import { instancePath, wording } from "./instance_dialog.js";
import { quiet, withCode } from "./lists.js";
import { openScreen } from "./terminal_screen.js";
import { Tunnel } from "./tunnel.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */

const STYLES = new URL("terminal/xterm/css/xterm.css", import.meta.url).href;

/** @type {SerialConsole | null} */
let openConsole = null;

/** @param {Detail} instance */
export function serialConsole(instance) {
  if (!openConsole || openConsole.id !== instance.instance_id) {
    openConsole?.close();
    openConsole = new SerialConsole(instance.instance_id);
  }
  return openConsole.view(instance);
}

// After each drawing: the console ends when its place has left the page.
pageEvents.addEventListener("change", () =>
  setTimeout(() => {
    if (!openConsole?.place || openConsole.place.isConnected) return;
    openConsole.close();
    openConsole = null;
  }));

/** xterm.js's style sheet is loaded on first use, because no other view needs it. @type {Promise<unknown> | undefined} */
let stylesLoaded;
const loadStyles = () =>
  stylesLoaded ??= new Promise((done) =>
    document.head.append(
      Object.assign(document.createElement("link"), { rel: "stylesheet", href: STYLES, onload: done, onerror: done }),
    )
  );

class SerialConsole {
  /** @type {HTMLElement | null} */ place = null;
  /** Undefined while xterm.js loads, and null if this installation lacks it.
   * @type {import("./terminal_screen.js").TerminalScreen | null | undefined} */
  #terminal;
  /** First the log, then the line. @type {Tunnel | undefined} */ #tunnel;
  #isOnSerialLine = false;
  /** Why nothing more will come, as a sentence. */
  #endMessage = "";
  /** The instance's `state_since` at the last attempt. If the guest has started since then, the console reconnects. */
  #stateSinceAtLastTry = "";
  #isClosed = false;

  /** @param {string} id */
  constructor(id) {
    this.id = id;
  }

  /** @param {Detail} instance */
  view(instance) {
    const hasStartedSince = instance.state === "running" && instance.state_since !== this.#stateSinceAtLastTry;
    // "replaced": somebody else has taken the console over, and reconnecting would take it back.
    const shouldConnect = !this.#tunnel || (this.#endMessage && hasStartedSince && this.#tunnel.reason !== "replaced");
    if (this.#terminal && shouldConnect) this.#connect(instance);
    if (this.#terminal === null) return quiet(withCode(wording.notInstalled("terminal", `console ${this.id}`)));
    const onchange = (/** @type {any} */ event) => this.#terminal?.announceOutput(event.target.checked);
    const state = this.#tunnel?.state, hint = "Ctrl+Shift+C copies · Ctrl+. moves the focus out";
    const status = state === "no connection"
      ? "No connection."
      : this.#isOnSerialLine && state === "live"
      ? `Connected. Press Enter for a prompt · ${hint}`
      : "Connecting…";
    return [
      h(
        "div",
        { key: this, class: "screen" },
        h("div", { keepChildren: true, mounted: (/** @type {HTMLElement} */ place) => this.#open(place) }),
      ),
      // It stands outside the screen, where no guest can imitate or erase it.
      h(
        "div",
        { key: "state", class: "apart line" },
        h("p", { "aria-live": "polite", class: !this.#endMessage && "quiet" }, withCode(this.#endMessage || status)),
        this.#endMessage && h("button", { type: "button", onclick: () => this.#connect(instance) }, "Reconnect"),
        h("label", { class: "check quiet" }, h("input", { type: "checkbox", onchange }), "Screen reader"),
      ),
    ];
  }

  /** @param {HTMLElement} place */
  async #open(place) {
    this.place = place;
    await loadStyles();
    const terminal = await openScreen(place, {
      input: (data) => this.#isOnSerialLine && this.#tunnel?.write(data),
      // A serial line has no size.
      resized: () => {},
      left: () => /** @type {HTMLElement | null} */ (document.querySelector(".line input"))?.focus(),
    });
    if (this.#isClosed) return terminal?.close();
    this.#terminal = terminal;
    terminal?.begin();
    document.querySelector(".line")?.scrollIntoView({ block: "nearest" });
    draw();
  }

  /** @param {Detail} instance */
  #connect(instance) {
    this.#terminal?.erase();
    this.#stateSinceAtLastTry = instance.state_since;
    this.#endMessage = "";
    const whyNoLine = instance.state !== "running" && `The console connects when the ${wording.noun} runs.`;
    const dialLine = () => this.#dial(instance, "serial", () => "The guest has closed its serial console.");
    this.#dial(instance, "log", () => {
      if (whyNoLine) return `This is the end of the log. ${whyNoLine}`;
      // Draw the log first: xterm.js answers the escape sequences in it, and the guest must not get that as input.
      this.#terminal?.whenDrawn(dialLine);
      return "";
    });
  }

  /** Open a tunnel into the terminal. @param {Detail} instance @param {string} name "log" or "serial"
   * @param {() => string} completed called at an orderly end; it returns the sentence to show */
  #dial(instance, name, completed) {
    if (this.#isClosed) return;
    const changed = () => {
      if (tunnel.state === "ended") this.#endMessage = tunnel.reason === "" ? completed() : tunnel.endMessage;
      draw();
    };
    const output = (/** @type {Uint8Array} */ data) => this.#isClosed || this.#terminal?.write(data);
    const tunnel = new Tunnel(instancePath(instance), { op: "console", name, why: "web console" }, { output, changed });
    this.#tunnel = tunnel;
    this.#isOnSerialLine = name === "serial";
    draw();
  }

  close() {
    this.#isClosed = true;
    this.#tunnel?.close();
    this.#terminal?.close();
  }
}
