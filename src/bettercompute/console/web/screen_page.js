// @ts-check
/** `screen?instance=ID`: a guest's screen in a window of its own. A customer is sent on to the portal's. */
import { ask, news, PORTAL, session, sessionKey } from "./api.js";
import { dialogView } from "./dialog.js";
import { h, render } from "./dom.js";
import { frame } from "./frame.js";
import { screenOf } from "./guest_screen.js";
import { downloadNote, driverHint, drivesView } from "./instance_media.js";
import "./instance_wording.js";
import { withCode } from "./lists.js";
import { SIGNED_OUT } from "./tunnel.js";

const EVERY_MS = 2_000;

const id = encodeURIComponent(new URLSearchParams(location.search).get("instance")?.trim() ?? "");

/** @type {any} */ let instance = null;
/** @type {import("./guest_screen.js").GuestScreen | null} */ let screen = null;
/** Why the instance cannot be read, as a sentence. */
let problem = id ? "" : "The address names no instance: end it with `?instance=ID`.";
/** Whether the CD drives are in sight. At first they are if one holds an ISO. @type {boolean | undefined} */
let showsDrives;

function paint() {
  const title = `Screen of ${instance?.title || instance?.name || "a VM"}`;
  if (instance && !problem) screen = screenOf(instance);
  const ending = screen?.status === "live" ? "" : problem || screen?.ending;
  document.title = title;
  render(
    document.body,
    h(
      "header",
      null,
      h("h1", null, h("a", { href: `/console/instances/${id}`, target: "_blank" }, title)),
      screen?.buttons(),
      instance && h(
        "button",
        { type: "button", "aria-expanded": String(showsDrives), onclick: () => [showsDrives = !showsDrives, paint()] },
        "CD drives",
      ),
      !isSecureContext && h("span", { class: "alarm" }, "not encrypted"),
      h("span", { role: "status", class: "quiet" }, ending ? "ended" : screen?.status ?? "connecting"),
    ),
    instance && mediaBar(),
    screen ? screen.view("main") : h("main", null),
    ending && lastLine(ending),
    dialogView(),
  );
}

function mediaBar() {
  const note = downloadNote(instance);
  return (showsDrives || note) && h(
    "section",
    { class: "media", "aria-label": "CD drives" },
    showsDrives && [drivesView(instance), driverHint(instance)],
    note && h("div", { "aria-live": "polite" }, note),
  );
}

/** It stands outside the screen, where no guest can imitate it. @param {string} ending */
const lastLine = (ending) =>
  h(
    "footer",
    null,
    h("p", { role: "alert" }, withCode(ending)),
    ending === SIGNED_OUT && h("a", { href: "/console/", target: "_blank" }, "Sign in"),
    id && screen?.isInstalled !== false &&
      h("button", { type: "button", class: "main", onclick: () => [screen?.retry(), look()] }, "Reconnect"),
  );

async function look() {
  if (screen?.status === "live" && document.hidden) return;
  try {
    frame.me ??= await ask("/v1/me");
    instance = await ask(`/v1/instances/${id}`);
    showsDrives ??= instance.isos.some(Boolean);
    // A control plane that was away is tried again by itself.
    if (problem) screen?.retry();
    problem = "";
  } catch (error) {
    const { status, message } = /** @type {import("./api.js").Failure} */ (error);
    problem = status === 401 ? SIGNED_OUT : message;
  }
  paint();
}

paint();
if (id && !session.token && localStorage.getItem(sessionKey(PORTAL))) {
  location.replace(`${PORTAL}servers/${id}/console`);
} else if (id) {
  // A view may ask for a drawing while it is drawn.
  news.addEventListener("change", () => queueMicrotask(paint));
  news.addEventListener("acted", look);
  setInterval(look, EVERY_MS);
  await look();
}
