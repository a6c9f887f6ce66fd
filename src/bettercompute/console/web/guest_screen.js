// @ts-check
/** A guest's screen, which noVNC draws from a tunnel. The tunnel closes when the screen's element leaves the page. */
import { pageEvents } from "./api.js";
import { field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { draw } from "./frame.js";
import { instancePath, wording } from "./instance_dialog.js";
import { Tunnel } from "./tunnel.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */

const KEY_PAUSE_MS = 20, TEXT_MAX = 4_096;
const SHIFT = 0xffe1, KEYSYMS = new Map([["\n", 0xff0d], ["\t", 0xff09]]);
const CONTROLS = { ControlLeft: 0xffe3, ControlRight: 0xffe4 };
// QEMU turns a character into a key of the US layout, and presses no Shift for it.
const SHIFTED = /[A-Z~!@#$%^&*()_+{}|:"<>?]/;

/** @type {GuestScreen | null} */
let openScreen = null;

/** The screen of an instance. A view calls this whenever it is drawn. @param {Detail} instance */
export function screenOf(instance) {
  if (!openScreen || openScreen.id !== instance.instance_id) {
    openScreen?.close();
    openScreen = new GuestScreen(instance.instance_id);
  }
  openScreen.follow(instance);
  return openScreen;
}

// After each drawing, close the screen if its element has left the page.
pageEvents.addEventListener("change", () =>
  setTimeout(() => {
    if (!openScreen?.place || openScreen.place.isConnected) return;
    openScreen.close();
    openScreen = null;
  }));

// The next key is for the guest, not for the button that was pressed.
pageEvents.addEventListener("acted", () => setTimeout(() => openScreen?.focus()));

/** One instance's screen, from the first drawing of its view until that view leaves the page.
 *
 * When the element from `view` is mounted, `#open` loads noVNC and draws the page again. Each drawing calls `follow`,
 * which connects once for each start of the guest. After a disconnect, it waits for the next start or for `retry`.
 * `close` is final. Some handlers below are written as `() => [a(), b()]`, only to run several statements in order. */
export class GuestScreen {
  /** @type {HTMLElement | null} */ place = null;
  /** Why there is no screen, as a sentence. */
  endMessage = "";
  /** noVNC's class. Null: this installation has none. Undefined: not loaded yet, or closed. @type {any} */ #ViewerClass;
  /** noVNC's client, while there is a tunnel. @type {any} */ #viewer = null;
  #isLive = false;
  #isTyping = false;
  /** The guest's start time and allocation at the last attempt. When they change, `follow` connects again. */
  #triedStart = "";
  /** The allocation to which the tunnel leads. It changes with the host, which customers do not see. */
  #allocationId = "";

  /** @param {string} id */
  constructor(id) {
    this.id = id;
  }

  get status() {
    return this.#isTyping ? "typing" : this.#isLive ? "live" : this.endMessage ? "ended" : "connecting";
  }

  get isInstalled() {
    return this.#ViewerClass !== null;
  }

  /** Where the picture goes. @param {string} tag @param {Record<string, any>} [props] */
  view(tag, props) {
    const mounted = (/** @type {HTMLElement} */ place) => this.#open(place);
    return h(tag, { ...props, key: this, keepChildren: true, mounted });
  }

  buttons() {
    /** @param {string} name @param {() => unknown} onclick */
    const button = (name, onclick) => h("button", { type: "button", disabled: !this.#isLive, onclick }, name);
    return [
      button("Ctrl-Alt-Del", () => [this.#viewer.sendCtrlAltDel(), this.focus()]),
      button("Type text…", () => this.#textDialog()),
      button("Full screen", () => [this.place?.requestFullscreen(), this.focus()]),
    ];
  }

  /** Connect if the guest has started since the last attempt. Leave the old host after a migration.
   * @param {Detail} instance */
  follow(instance) {
    const { state, state_since, allocation_id, host_away_since, isos } = instance;
    const start = `${state_since} ${allocation_id} ${host_away_since}`;
    // After a live migration, the old host shows a frozen picture until it has removed its paused guest.
    if (allocation_id !== this.#allocationId) this.#viewer?.disconnect();
    // Skip a screen that is connected already, has no noVNC (yet), or is closed.
    if (this.#viewer || !this.#ViewerClass) return;
    if (state !== "running") {
      this.endMessage = `The ${wording.noun} is ${state}. The screen appears when it runs.`;
      if (state === "starting" && isos.some(Boolean)) this.endMessage += " An ISO may have to be downloaded first.";
    } else if (start !== this.#triedStart) {
      this.#triedStart = start;
      this.#connect(instance);
    }
  }

  /** Connect again at the next drawing. */
  retry() {
    this.#triedStart = "";
    draw();
  }

  focus() {
    this.#viewer?.focus();
  }

  close() {
    // There is no flag for a closed screen: without noVNC's class, `follow` never connects again.
    this.#ViewerClass = undefined;
    this.#viewer?.disconnect();
  }

  /** @param {HTMLElement} place */
  async #open(place) {
    this.place = place;
    // The guest takes Tab too, so the keyboard needs another way out. This listens before noVNC does.
    place.addEventListener("keydown", (event) => {
      if (!event.ctrlKey || event.key !== ".") return;
      event.stopPropagation();
      // Ctrl is released outside the screen, so the guest would hold it for good.
      for (const [code, keysym] of Object.entries(CONTROLS)) this.#viewer?.sendKey(keysym, code, false);
      /** @type {HTMLElement | null | undefined} */ (place.parentElement?.querySelector("button"))?.focus();
    }, { capture: true });
    const address = new URL("terminal/novnc/core/rfb.js", import.meta.url).href;
    const Viewer = await import(address).then((module) => module.default, () => null);
    // A screen that was closed while noVNC loaded must stay closed.
    if (openScreen === this) this.#ViewerClass = Viewer;
    if (!Viewer) this.endMessage = wording.notInstalled("screen", `vnc ${this.id}`);
    draw();
  }

  /** @param {Detail} instance */
  #connect(instance) {
    const channel = new Channel(instancePath(instance)), viewer = new this.#ViewerClass(this.place, channel);
    let securityFailure = "";
    this.endMessage = "";
    this.#viewer = viewer;
    this.#allocationId = instance.allocation_id;
    Object.assign(viewer, { scaleViewport: true, showDotCursor: true, background: "none" });
    viewer.addEventListener("connect", () => [this.#isLive = true, draw(), viewer.focus()]);
    viewer.addEventListener("securityfailure", (/** @type {any} */ event) => securityFailure = event.detail.reason);
    viewer.addEventListener("disconnect", () => {
      const { reason, endMessage: tunnelMessage } = channel.tunnel, endedOrderly = reason === "";
      const stopped = `The ${wording.noun} has stopped. Its screen returns when it starts.`;
      this.endMessage = securityFailure || (endedOrderly ? stopped : tunnelMessage) || "The screen has closed.";
      this.#viewer = null;
      this.#isLive = false;
      draw();
    });
  }

  #textDialog() {
    const values = { text: "" }, untypable = () => /[^ -~\n\t]/u.exec(values.text)?.[0];
    formDialog("Type text", {
      button: "Type",
      content: () => [
        field("The text is typed as on a US keyboard. A line break presses Enter.", values, "text", {
          rows: 6,
          maxlength: TEXT_MAX,
        }),
        untypable() && h("p", { role: "alert" }, `That keyboard has no ${untypable()}`),
      ],
      isReady: () => values.text !== "" && !untypable() && this.#isLive && !this.#isTyping,
      // The dialog closes at once, so that the screen is in sight while the text arrives.
      submit: () => Promise.resolve(void this.#type(values.text)),
    });
  }

  /** @param {string} characters */
  async #type(characters) {
    const viewer = this.#viewer;
    this.#isTyping = true;
    for (const character of characters) {
      // The rest of a password must not reach a guest that has started meanwhile.
      if (this.#viewer !== viewer) break;
      const isShifted = SHIFTED.test(character);
      if (isShifted) viewer.sendKey(SHIFT, "ShiftLeft", true);
      viewer.sendKey(KEYSYMS.get(character) ?? character.charCodeAt(0), null);
      if (isShifted) viewer.sendKey(SHIFT, "ShiftLeft", false);
      await new Promise((resolve) => setTimeout(resolve, KEY_PAUSE_MS));
    }
    this.#isTyping = false;
    draw();
  }
}

/** A tunnel in the shape of a WebSocket, which is what noVNC takes. */
class Channel {
  binaryType = "arraybuffer";
  protocol = "";
  /** @type {number} */ readyState = WebSocket.CONNECTING;
  /** @type {(event: any) => void} */ onopen = () => {};
  /** @type {(event: any) => void} */ onmessage = () => {};
  /** @type {(event: any) => void} */ onclose = () => {};
  /** @type {(event: any) => void} */ onerror = () => {};

  /** @param {string} path of the instance */
  constructor(path) {
    this.tunnel = new Tunnel(path, { op: "console", name: "vnc", why: "web console" }, {
      output: (data) => this.onmessage({ data: data.slice().buffer }),
      changed: () => this.#changed(),
    });
  }

  #changed() {
    if (this.tunnel.state === "ended") {
      this.readyState = WebSocket.CLOSED;
      this.onclose({ code: 1000, reason: "" });
    } else if (this.readyState === WebSocket.CONNECTING) {
      this.readyState = WebSocket.OPEN;
      this.onopen({});
    }
  }

  /** @param {Uint8Array} data */
  send(data) {
    this.tunnel.write(data);
  }

  close() {
    this.tunnel.close();
  }
}
