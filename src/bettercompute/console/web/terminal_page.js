// @ts-check
/** `terminal?node=ID`: a shell on a node. With `&logs` it follows the journal, and with `&root` it runs as root. */
import { h, render } from "./dom.js";
import { openScreen } from "./terminal_screen.js";
import { SIGNED_OUT, Tunnel } from "./tunnel.js";

const params = new URLSearchParams(location.search);
const node = params.get("node")?.trim() ?? "";
const isLogs = params.has("logs");
const isRoot = ["", "1", "true"].includes(params.get("root") ?? "no");
const title = `${isLogs ? "Logs of" : "Terminal on"} ${node || "no node"}${isRoot ? " as root" : ""}`;
const request = {
  op: "exec",
  why: "web console",
  argv: isLogs ? ["journalctl", "-n", "500", "-f"] : [],
  root: isRoot,
  environment: { TERM: "xterm-256color", COLORTERM: "truecolor", LANG: "C.UTF-8" },
};

/** @type {Tunnel | undefined} */
let tunnel;

function paint() {
  const state = tunnel?.state;
  document.title = `${state === "ended" ? "Ended: " : ""}${title}`;
  render(
    document.body,
    h(
      "header",
      null,
      h(
        "h1",
        null,
        h("a", { href: node ? `/console/nodes/${encodeURIComponent(node)}` : "/console/", target: "_blank" }, title),
      ),
      tunnel && controls(),
      isSecureContext ? null : h("span", { class: "alarm" }, "not encrypted"),
      h("span", { role: "status", class: state === "no connection" ? "alarm" : "quiet" }, state),
    ),
    h("main", { keepChildren: true }),
    tunnel?.endMessage && endFooter(tunnel.endMessage),
  );
}

function controls() {
  const onchange = (/** @type {any} */ event) => terminal?.announceOutput(event.target.checked);
  return [
    h("span", { class: "quiet hint" }, "Ctrl+Shift+C copies · Ctrl+. moves the focus out"),
    h("label", { class: "quiet" }, h("input", { type: "checkbox", onchange }), "Screen reader"),
  ];
}

/** The footer is outside the terminal, so that no program can imitate or erase it. @param {string} endMessage */
function endFooter(endMessage) {
  return h(
    "footer",
    { mounted: (/** @type {HTMLElement} */ footer) => footer.querySelector("button")?.focus() },
    alertView(endMessage),
    endMessage === SIGNED_OUT && h("a", { href: "/console/", target: "_blank" }, "Sign in"),
    h("button", { type: "button", class: "main", onclick: connect }, "Reconnect"),
  );
}

/** An alert, in which text between backticks is shown as code. @param {string} text */
function alertView(text) {
  return h("p", { role: "alert" }, text.split("`").map((part, index) => index % 2 ? h("code", null, part) : part));
}

function connect() {
  if (!terminal) return;
  terminal.begin();
  tunnel = new Tunnel(`/v1/nodes/${encodeURIComponent(node)}`, { ...request, terminal: terminal.size }, {
    output: (data) => terminal.write(data),
    changed: () => {
      // The size may have changed while the tunnel opened.
      sendSize();
      paint();
    },
  });
  paint();
}

function sendSize() {
  if (terminal) tunnel?.resize(terminal.size);
}

// Ask before the tab closes: people press Ctrl+W to erase a word in the shell.
addEventListener("beforeunload", (event) => {
  if (tunnel?.isOpen && !isLogs) event.preventDefault();
});

paint();
const main = /** @type {HTMLElement} */ (document.querySelector("main"));
const terminal = !node ? null : await openScreen(main, {
  input: (data) => tunnel?.write(data),
  resized: sendSize,
  left: () => document.querySelector("a")?.focus(),
});
if (terminal) connect();
else if (!node) render(main, alertView("The address names no node: end it with `?node=ID`."));
else {
  // People paste this command into a shell, so a name from a crafted link must not get into it.
  const name = /^\w[\w.-]*$/.test(node) ? node : "NODE";
  const program = isLogs ? ` -- ${request.argv.join(" ")}` : "";
  const command = `better-compute exec -it ${isRoot ? "--root " : ""}${name}${program}`;
  render(main, alertView(`This installation has no terminal for the browser; \`${command}\` opens the same one.`));
}
