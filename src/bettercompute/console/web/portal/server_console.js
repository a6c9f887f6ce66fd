// @ts-check
/** A server's screen and its serial console. They need neither its network nor SSH. */
import { h } from "../dom.js";
import { screenOf } from "../guest_screen.js";
import { OPERATOR } from "../instance_dialog.js";
import { driverHint, drivesView } from "../instance_media.js";
import { quiet } from "../lists.js";
import { serialConsole } from "../serial_console.js";
import { panel } from "../parts.js";
import { buttonUnless, tabLink, tabUrl, unavailableNotice, whyUnchangeable } from "./server_facts.js";
import { sentence } from "./sentence.js";

/** @typedef {import("./server_facts.js").Server} Server */

/** @param {Server} server @param {string} [part] */
export function consoleTab(server, part) {
  const isSerial = part === "serial", why = whyUnchangeable(server, OPERATOR);
  if (why) {
    return panel("Console", {}, unavailableNotice(server.suspended ? "A suspended server has no console." : why));
  }
  /** @param {string} name @param {string} tab @param {boolean} isCurrent */
  const kind = (name, tab, isCurrent) =>
    h("a", { href: tabUrl(server, tab), "aria-current": isCurrent && "true" }, name);
  const kinds = [kind("Screen", "console", !isSerial), kind("Serial console", "console/serial", isSerial)];
  return panel(
    "Console",
    {
      lead: ["It works without a network. To log in, you need a ", tabLink(server, "rescue", "password"), "."],
      actions: h("nav", { class: "switcher", "aria-label": "kinds of console" }, kinds),
    },
    isSerial ? serialConsole(server) : screenView(server),
  );
}

/** @param {Server} server */
function screenView(server) {
  const guestScreen = screenOf(server), { endMessage, status } = guestScreen;
  const hint = status === "connecting" ? "Connecting…" : "Connected · Ctrl+. moves the focus out";
  return h(
    "div",
    { key: "screen", class: "part" },
    guestScreen.view("div", { class: "screen picture" }),
    // It stands outside the screen, where no guest can imitate it.
    h(
      "div",
      { key: "state", class: "apart line" },
      h("p", { "aria-live": "polite", class: !endMessage && "quiet" }, endMessage ? sentence(endMessage) : hint),
      h(
        "div",
        { class: "actions" },
        !endMessage ? guestScreen.buttons() : guestScreen.isInstalled && server.state === "running" &&
          buttonUnless("Reconnect", "", () => guestScreen.retry()),
      ),
    ),
    !isSecureContext && quiet("This connection is not encrypted."),
    server.isos.length > 0 && [drivesView(server), driverHint(server)],
  );
}
