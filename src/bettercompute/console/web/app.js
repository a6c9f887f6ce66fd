// @ts-check
/** How the console and the portal run: the session, links within the page, and when it is drawn. */
import {
  base,
  callApi,
  CONSOLE,
  noteActivity,
  pageEvents,
  PORTAL,
  rereadAll,
  RETRY_MS,
  session,
  SESSION_KEY,
  sessionKey,
} from "./api.js";
import { closeDialog } from "./dialog.js";
import { guardDrafts } from "./drafts.js";
import { inPortal, isCustomersBookmark } from "./former_views.js";
import { draw, frame, navigate, OWNER_LABEL } from "./frame.js";
import { followLink, returnFromIssuer, signIn, takeLinkFromAddress, takeTokenFromAddress } from "./sign_in.js";

/** `paint` draws the whole page. `prepare` reads what the page needs after a sign-in.
 * @typedef {{paint: () => void, prepare?: () => Promise<unknown>}} App */

export const signedIn = {
  /** The stored session, and any token or link in the URL, have been tried. */
  hasBegun: false,
  /** The session has ended while the page was open. */
  hasEnded: false,
  /** Null, unless the stored session is being checked. Then it is why the last try failed, or "".
   * @type {string | null} */
  resuming: null,
};

/** @type {App} */ let app;
let isDrawQueued = false;
/** The name of the first API token that was signed in since the page was loaded. */
let firstTokenName = "";
/** How far the page was scrolled at a URL, for the way back. @type {Map<string, number>} */
const scrollPositions = new Map();

/** The scroll handler of `main`. @param {any} event */
export const rememberScroll = ({ target }) => scrollPositions.set(location.href, target.scrollTop);

/** Draw the page from now on, and sign in with what the URL or the browser has. @param {App} given */
export async function runApp(given) {
  // Sign-in links are for customers, but those of an earlier release lead to the console.
  if (base === CONSOLE && location.hash.startsWith("#link=")) return location.replace(PORTAL + location.hash);
  if (isCustomersBookmark()) return location.replace(inPortal());
  app = given;
  addListeners();
  const token = takeTokenFromAddress(), link = takeLinkFromAddress();
  await returnFromIssuer();
  frame.me ??= await resumeSession();
  if (!frame.me && token) await signIn(token);
  if (link) await followLink(link);
  firstTokenName = tokenName();
  signedIn.hasBegun = true;
  draw();
}

/** Show the page after a sign-in, in this tab or another. */
export async function continueSignedIn() {
  firstTokenName ||= tokenName();
  // Somebody else has signed in. Reloading drops the answers that were cached for the former token.
  if (frame.me && tokenName() !== firstTokenName) return location.reload();
  if (!isInWrongApp()) await app.prepare?.();
  signedIn.hasEnded = false;
  rereadAll();
}

const tokenName = () => frame.me?.name ?? "";

/** Customers belong in the portal, and staff in the console. */
function isInWrongApp() {
  if (frame.me === null) return false;
  const isCustomer = Boolean(frame.me.labels?.[OWNER_LABEL]);
  return isCustomer !== (base === PORTAL);
}

/** Hand the session from the console to the portal, or the reverse, and go there. */
function moveToOtherApp() {
  const other = base === PORTAL ? CONSOLE : PORTAL;
  localStorage.setItem(sessionKey(other), session.token);
  session.token = "";
  pageEvents.removeEventListener("change", drawSoon);
  location.replace(other === PORTAL ? inPortal() : other);
}

/** Draw soon, once for everything that has changed meanwhile. */
function drawSoon() {
  if (isDrawQueued) return;
  isDrawQueued = true;
  queueMicrotask(() => {
    isDrawQueued = false;
    if (isInWrongApp()) moveToOtherApp();
    else app.paint();
  });
}

/** Who the kept session belongs to, or null if it has ended. Only a refusal says that, so anything else is tried again.
 * @returns {Promise<import("./api.js").Me | null>} */
async function resumeSession() {
  let me = null;
  signedIn.resuming = "";
  draw();
  while (session.token && !me) {
    try {
      me = await callApi("/v1/me");
    } catch (error) {
      const failure = /** @type {import("./api.js").Failure} */ (error);
      if (failure.isRefusal) break;
      signedIn.resuming = failure.status ? failure.message : "There is no connection to it.";
      draw();
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }
  signedIn.resuming = null;
  return me;
}

function noteSessionEnded() {
  signedIn.hasEnded = frame.me !== null;
  draw();
}

/** @param {MouseEvent} event */
function followWithinPage(event) {
  const link = /** @type {Element} */ (event.target).closest("a");
  const isOurs = link && link.origin === location.origin && link.pathname.startsWith(base) && !link.target;
  if (!isOurs || event.button || event.ctrlKey || event.metaKey || event.shiftKey) return;
  event.preventDefault();
  navigate(link.pathname + link.search);
}

function onHistoryNavigation() {
  const scrollTop = scrollPositions.get(location.href) ?? 0;
  closeDialog();
  // Scroll once the page has been drawn.
  queueMicrotask(() => document.querySelector("main")?.scrollTo(0, scrollTop));
}

/** Tabs share the session, so signing in or out in one does it in all. @param {StorageEvent} event */
async function followOtherTab({ key, newValue }) {
  if (key !== SESSION_KEY) return;
  const me = newValue && await resumeSession();
  if (!me) return noteSessionEnded();
  frame.me = me;
  continueSignedIn();
}

function addListeners() {
  document.addEventListener("click", followWithinPage);
  addEventListener("popstate", onHistoryNavigation);
  addEventListener("hashchange", () => location.hash.startsWith("#link=") && location.reload());
  addEventListener("resize", draw);
  addEventListener("storage", followOtherTab);
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", draw);
  pageEvents.addEventListener("change", drawSoon);
  pageEvents.addEventListener("ended", noteSessionEnded);
  for (const type of ["pointermove", "pointerdown", "wheel", "keydown", "input", "popstate", "visibilitychange"]) {
    addEventListener(type, noteActivity, { capture: true, passive: true });
  }
  document.addEventListener("visibilitychange", draw);
  guardDrafts();
  // Texts such as "5 s ago" change without any event, and drawing is also what makes views poll (`read`).
  setInterval(() => document.hidden || draw(), 1_000);
}
