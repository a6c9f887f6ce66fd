// @ts-check
/** Signing in: an API token or a company account gives a session, which this browser keeps. */
import { base, callApi, RETRY_MS, session } from "./api.js";
import { closeButton, formDialog, openDialog } from "./dialog.js";
import { h } from "./dom.js";
import { draw, frame } from "./frame.js";

const LOOPBACK = /^(localhost|127(\.\d+){3}|\[::1\])$/;
const OIDC = "/v1/sessions/oidc", OIDC_ATTEMPT_KEY = "better-compute.sign-in";
/** `issuer` is the host of the single sign-on (OIDC): null if there is none, and undefined until the API has answered.
 * `asked_ms` is when the API was last asked for it.
 * @type {{error: string, busy: boolean, issuer?: string | null, asked_ms: number}} */
const state = { error: "", busy: false, asked_ms: -Infinity };
const redirectUrl = () => `${location.origin}/console/`;

/** The token in the URL, as `better-compute dev` prints it. It leaves the URL at once. A link from elsewhere
 * must not sign anybody in, so it is taken only from this machine. */
export function takeTokenFromAddress() {
  const token = /^#token=(\w+)$/.exec(location.hash)?.[1] ?? "";
  if (token) history.replaceState(null, "", location.pathname + location.search);
  return LOOPBACK.test(location.hostname) ? token : "";
}

/** @param {string} token */
export const signIn = (token) => runStep(() => callApi("/v1/sessions", { method: "POST", token }).then(storeSession));

/** The code of a shop's link in the URL. It leaves the URL at once. */
export function takeLinkFromAddress() {
  const code = /^#link=(\w+)$/.exec(location.hash)?.[1] ?? "";
  if (code) history.replaceState(null, "", location.pathname + location.search);
  return code;
}

/** Follow a shop's sign-in link. A user who is signed in to another account is asked first: an attacker could send a
 * link to the attacker's own account. @param {string} code */
export async function followLink(code) {
  const before = frame.me;
  const hasWorked = await runStep(async () => {
    const { token } = await callApi("/v1/sessions/link", { method: "POST", body: { code }, token: "none" });
    const me = await callApi("/v1/me", { token });
    if (before && before.owner !== me.owner) return switchAccountDialog(token, { from: before.owner, to: me.owner });
    session.token = token;
    frame.me = me;
  });
  if (hasWorked || !before) return;
  const problem = state.error;
  state.error = "";
  openDialog("The sign-in link did not work", () => [
    h("p", { role: "alert" }, problem),
    h("p", null, `You are still signed in to the account ${before.owner}.`),
    h("div", { class: "buttons" }, closeButton()),
  ]);
}

/** @param {string} token @param {{from?: string, to: string}} accounts */
const switchAccountDialog = (token, { from, to }) =>
  formDialog("Switch to another account?", {
    button: "Switch",
    content: () => h("p", null, `You are signed in to the account ${from}. This link is for the account ${to}.`),
    submit: () => storeSession({ token }).then(() => location.assign(base)),
  });

/** The error of the last step of signing in, and whether one is running. @returns {{error: string, busy: boolean}} */
export const signInState = () => state;

/** @param {{token: string}} made */
async function storeSession({ token }) {
  session.token = token;
  frame.me = await callApi("/v1/me");
}

const goToIssuer = () =>
  runStep(async () => {
    const { url, ...begun } = await callApi(OIDC, { method: "POST", body: { redirect: redirectUrl() } });
    sessionStorage.setItem(OIDC_ATTEMPT_KEY, JSON.stringify({ ...begun, view: location.pathname + location.search }));
    location.assign(url);
  });

/** Finish a sign-in if the URL is the issuer's answer. The code leaves the URL at once. */
export async function returnFromIssuer() {
  const answer = new URLSearchParams(location.search);
  if (location.pathname !== "/console/" || !(answer.has("code") || answer.has("error"))) return;
  const begun = JSON.parse(sessionStorage.getItem(OIDC_ATTEMPT_KEY) ?? "null");
  sessionStorage.removeItem(OIDC_ATTEMPT_KEY);
  // Accept only the answer to a sign-in that this tab began. Otherwise a crafted link could sign its reader in as the
  // attacker, or put the attacker's words on this page.
  const isOurs = begun !== null && answer.get("state") === begun.state;
  history.replaceState(null, "", isOurs ? begun.view : "/console/");
  await runStep(async () => {
    if (!isOurs) throw new Error("This sign-in did not begin in this tab. Sign in again.");
    if (answer.has("error")) {
      throw new Error(`The issuer has refused the sign-in: ${answer.get("error_description") ?? answer.get("error")}`);
    }
    const body = { redirect: redirectUrl(), code: answer.get("code"), nonce: begun.nonce, verifier: begun.verifier };
    await storeSession(await callApi(OIDC, { method: "POST", body }));
  });
}

/** The host of the single sign-on. Until that is known, this asks the API and returns undefined. */
function issuer() {
  if (state.issuer === undefined && Date.now() - state.asked_ms > RETRY_MS) {
    state.asked_ms = Date.now();
    callApi(OIDC).then(({ issuer_host }) => state.issuer = issuer_host).then(draw, () => null);
  }
  return state.issuer;
}

/** Run a step of signing in, and show its error if it fails.
 * @param {() => Promise<void>} step @returns {Promise<boolean>} whether it has worked */
async function runStep(step) {
  state.error = "";
  state.busy = true;
  draw();
  try {
    await step();
  } catch (error) {
    state.error = /** @type {Error} */ (error).message;
  }
  state.busy = false;
  draw();
  return state.error === "";
}

export const signOut = () => signOutTo(base);

/** @param {string} next the URL to show afterwards */
export async function signOutTo(next) {
  const id = frame.me?.session_id;
  if (id) await callApi(`/v1/sessions/${id}`, { method: "DELETE" }).catch(() => null);
  session.token = "";
  location.assign(next);
}

/** @param {() => void} done called when somebody has signed in */
export const signInView = (done) =>
  h(
    "form",
    {
      class: "sign-in",
      onsubmit: async (/** @type {any} */ event) => {
        event.preventDefault();
        if (await signIn(event.target.elements.token.value.trim())) done();
      },
    },
    h("h1", null, frame.me ? "Your session has ended" : "Sign in"),
    issuer() &&
      h(
        "button",
        { key: "company", type: "button", class: "main", title: issuer(), disabled: state.busy, onclick: goToIssuer },
        "Continue with your company account",
      ),
    h(
      "label",
      { key: "token" },
      issuer() ? "Or use an API token" : "API token",
      h("input", { id: "token", type: "password", autocomplete: "current-password", required: true, autofocus: true }),
    ),
    state.error ? h("p", { role: "alert" }, state.error) : null,
    h("button", { class: !issuer() && "main", disabled: state.busy }, "Sign in"),
    !issuer() && h(
      "p",
      { class: "quiet" },
      "The first administrator's token is in the file ",
      h("code", null, "operator-token"),
      " of the control plane's state folder. ",
      h("code", null, "better-compute api-tokens create NAME"),
      " makes more.",
    ),
  );
