// @ts-check
/** The browser's end of a tunnel. See docs/internals/protocol-tunnels.md, "A client of your own". */
import { callApi, session } from "./api.js";
import { ALIVE, DATA_BYTES_MAX, decodeFrame, encodeData, encodeResize } from "./tunnel_frames.js";

export const SIGNED_OUT = "You are not signed in, or your session has ended.";
const LOST = "The connection was lost. That ends the programs of this terminal.";

export class Tunnel {
  /** @type {"connecting" | "live" | "no connection" | "ended"} */
  state = "connecting";
  /** Why it ended, as a sentence. */
  endMessage = "";
  /** The reason with which the other side ended it; empty for an orderly end. @type {string | undefined} */
  reason;
  #socket;
  #listener;
  #clock = new Worker(new URL("tunnel_clock.js", import.meta.url));

  /** @param {string} path of the node or the instance @param {object} request
   * @param {{output: (data: Uint8Array) => void, changed: () => void}} listener */
  constructor(path, request, listener) {
    const address = `${location.origin.replace("http", "ws")}${path}/tunnel`;
    const socket = new WebSocket(address, ["bc.tunnel.v1", `bc.token.${session.token}`]);
    socket.binaryType = "arraybuffer";
    socket.onopen = () => socket.send(JSON.stringify(request));
    socket.onmessage = ({ data }) => this.#receive(new Uint8Array(data));
    // Without a protocol, the upgrade was refused.
    socket.onclose = async () => this.#end(socket.protocol ? LOST : await explainRefusal(path));
    this.#socket = socket;
    this.#listener = listener;
    this.#clock.onmessage = () => this.#tick();
  }

  get isOpen() {
    return this.state === "live" || this.state === "no connection";
  }

  /** @param {Uint8Array} data */
  write(data) {
    for (let at = 0; at < data.length; at += DATA_BYTES_MAX) {
      this.#send(encodeData(data.subarray(at, at + DATA_BYTES_MAX)));
    }
  }

  /** @param {{rows: number, columns: number}} size */
  resize(size) {
    this.#send(encodeResize(size));
  }

  close() {
    this.#end("You have disconnected.");
  }

  /** @param {Uint8Array<ArrayBuffer>} frame */
  #send(frame) {
    if (this.isOpen) this.#socket.send(frame);
  }

  /** @param {Uint8Array} message */
  #receive(message) {
    let frame;
    try {
      frame = decodeFrame(message);
    } catch {
      return this.#end("This page cannot read what has arrived. Reload the page.");
    }
    const { data, closed, input_end } = frame;
    // The node would wait for this side to end too, and a screen would stay as it was when its guest stopped.
    if (input_end) {
      this.reason = "";
      return this.#end("The other side has closed the connection.");
    }
    if (closed) {
      this.reason = closed.reason;
      if (closed.reason) return this.#end(closed.message || closed.reason);
      return this.#end(`The program ended with exit code ${closed.exit_code}. ${closed.message || ""}`.trim());
    }
    this.#setState("live");
    if (data) this.#listener.output(data);
  }

  /** Send a keep-alive, and probe the API with a request, because a script does not see the pings of a WebSocket. */
  async #tick() {
    if (!this.isOpen) return;
    this.#send(ALIVE);
    const status = await callApi("/v1/me").then(() => 200, (failure) => failure.status);
    if (status === 401) this.#end(SIGNED_OUT);
    else this.#setState(status ? "live" : "no connection");
  }

  /** The first reason counts. @param {string} sentence */
  #end(sentence) {
    this.endMessage ||= sentence;
    this.#clock.terminate();
    this.#socket.close();
    this.#setState("ended");
  }

  /** @param {Tunnel["state"]} state */
  #setState(state) {
    if (this.state === state || this.state === "ended") return;
    this.state = state;
    this.#listener.changed();
  }
}

/** Browsers hide the answer to a refused upgrade, so ordinary requests find the reason. @param {string} path */
async function explainRefusal(path) {
  try {
    const { node_id, lock, revoked, quarantined } = await callApi(path);
    if (revoked || quarantined) return `The identity of ${node_id} is revoked. Its page says why.`;
    if (lock) return `${node_id} is locked by ${lock.by} (${lock.reason}). An operator can unlock it on its page.`;
    // This plain GET fails too. Its error names the missing right, or else what a proxy must pass on.
    await callApi(`${path}/tunnel`);
    return LOST;
  } catch (failure) {
    const { status, message } = /** @type {import("./api.js").Failure} */ (failure);
    return status === 401 ? SIGNED_OUT : message;
  }
}
