// @ts-check
/** Customers used the console before there was a portal. Their bookmarks still lead there. */
import { base, CONSOLE, PORTAL, session, sessionKey } from "./api.js";

/** The path below /portal/ that replaces this URL of the console, or null if customers had no such view. */
function formerView() {
  const [, , view, id] = location.pathname.split("/");
  if (view === "instances") return id ? `servers/${id}` : "";
  return ["gpus", "networks", "account"].includes(view) ? view : null;
}

/** The portal's path that replaces this URL of the console. */
export const inPortal = () => PORTAL + (formerView() ?? "");

/** Whether such a view was opened by somebody who is signed in to the portal only. */
export const isCustomersBookmark = () =>
  base === CONSOLE && !session.token && !location.hash && formerView() !== null &&
  localStorage.getItem(sessionKey(PORTAL)) !== null;
