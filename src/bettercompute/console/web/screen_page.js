// @ts-check
/** `screen?instance=ID`: a guest's screen in a window of its own. A customer is sent on to the portal's. */
import { callApi, pageEvents, PORTAL, session, sessionKey } from "./api.js";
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
/** @type {import("./guest_screen.js").GuestScreen | null} */ let guestScreen = null;
/** Why the instance cannot be read, as a sentence. */
let problem = id ? "" : "The address names no instance: end it with `?instance=ID`.";
/** Whether the CD drives are in sight. At first they are if one holds an ISO. @type {boolean | undefined} */
let showsDrives;

function paint() {
  const title = `Screen of ${instance?.title || instance?.name || "a VM"}`;
  if (instance && !problem) guestScreen = screenOf(instance);
  const endMessage = guestScreen?.status === "live" ? "" : problem || guestScreen?.endMessage;
  document.title = title;
  render(
    document.body,
    h(
      "header",
      null,
      h("h1", null, h("a", { href: `/console/instances/${id}`, target: "_blank" }, title)),
      guestScreen?.buttons(),
      instance && h(
        "button",
        { type: "button", "aria-expanded": String(showsDrives), onclick: () => [showsDrives = !showsDrives, paint()] },
        "CD drives",
      ),
      !isSecureContext && h("span", { class: "alarm" }, "not encrypted"),
      h("span", { role: "status", class: "quiet" }, endMessage ? "ended" : guestScreen?.status ?? "connecting"),
    ),
    instance && mediaBar(),
    guestScreen ? guestScreen.view("main") : h("main", null),
    endMessage && endFooter(endMessage),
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

/** The footer is outside the guest's screen, so that no guest can imitate it. @param {string} endMessage */
const endFooter = (endMessage) =>
  h(
    "footer",
    null,
    h("p", { role: "alert" }, withCode(endMessage)),
    endMessage === SIGNED_OUT && h("a", { href: "/console/", target: "_blank" }, "Sign in"),
    id && guestScreen?.isInstalled !== false &&
      h("button", { type: "button", class: "main", onclick: () => [guestScreen?.retry(), refresh()] }, "Reconnect"),
  );

async function refresh() {
  if (guestScreen?.status === "live" && document.hidden) return;
  try {
    frame.me ??= await callApi("/v1/me");
    instance = await callApi(`/v1/instances/${id}`);
    showsDrives ??= instance.isos.some(Boolean);
    // The last request failed and this one worked, so the control plane is back: reconnect the screen.
    if (problem) guestScreen?.retry();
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
  // A view may call `draw` during `paint`, so the next painting waits until this one has ended.
  pageEvents.addEventListener("change", () => queueMicrotask(paint));
  pageEvents.addEventListener("acted", refresh);
  setInterval(refresh, EVERY_MS);
  await refresh();
}
