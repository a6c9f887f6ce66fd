// @ts-check
/** Signing in: an API token is exchanged for a session, which this browser keeps. */
import { ask, session } from "./api.js";
import { h } from "./dom.js";
import { draw, frame } from "./frame.js";

const LOOPBACK = /^(localhost|127(\.\d+){3}|\[::1\])$/;
const state = { error: "", busy: false };

/** The token in the address, as `better-compute dev` prints it. It leaves the address at once. A link from elsewhere
 * must not sign anybody in, so it is taken only from this machine. */
export function takeTokenFromAddress() {
  const token = /^#token=(\w+)$/.exec(location.hash)?.[1] ?? "";
  if (token) history.replaceState(null, "", location.pathname + location.search);
  return LOOPBACK.test(location.hostname) ? token : "";
}

/** @param {string} token @returns {Promise<boolean>} */
export async function signIn(token) {
  [state.error, state.busy] = ["", true];
  draw();
  try {
    session.token = (await ask("/v1/sessions", { method: "POST", token })).token;
    frame.me = await ask("/v1/me");
  } catch (error) {
    state.error = /** @type {Error} */ (error).message;
  }
  state.busy = false;
  draw();
  return state.error === "";
}

export async function signOut() {
  const id = frame.me?.session_id;
  if (id) await ask(`/v1/sessions/${id}`, { method: "DELETE" }).catch(() => null);
  session.token = "";
  location.assign("/console/");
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
    h(
      "label",
      null,
      "API token",
      h("input", { id: "token", type: "password", autocomplete: "current-password", required: true, autofocus: true }),
    ),
    state.error ? h("p", { role: "alert" }, state.error) : null,
    h("button", { class: "main", disabled: state.busy }, "Sign in"),
    h(
      "p",
      { class: "quiet" },
      "The first administrator's token is in the file ",
      h("code", null, "operator-token"),
      " of the control plane's state folder. ",
      h("code", null, "better-compute api-token create NAME"),
      " makes more.",
    ),
  );
