// @ts-check
/** What a customer sees without a session. Passwords are the shop's, so the way in leads there. */
import { signedIn } from "../app.js";
import { h } from "../dom.js";
import { base, frame, setUrlParams, urlParam } from "../frame.js";
import { signIn, signInState, signOutTo } from "../sign_in.js";
import { brand, brandMark } from "./brand.js";
import { notice } from "../parts.js";
import { sentence } from "./sentence.js";

const SIGNED_OUT_PARAM = "signed-out";

export const leave = () => signOutTo(`${base}?${SIGNED_OUT_PARAM}=1`);

/** @param {() => void} done called when somebody has signed in */
export function signInPage(done) {
  if (signedIn.resuming) {
    return box("There is no connection", h("p", { class: "lead" }, "This page keeps trying, and you stay signed in."));
  }
  // A session or a link is being checked, and a form would only flash.
  if (!frame.me && !signedIn.hasBegun) return box("Signing in…");
  const { error } = signInState();
  return box(
    frame.me ? "Your session has ended" : urlParam(SIGNED_OUT_PARAM) ? "You are signed out" : "Sign in",
    h(
      "p",
      { class: "lead" },
      brand.shop_url
        ? "Sign in to the client area, and open your servers from there."
        : "Open a new sign-in link, or use an API token.",
    ),
    error && h("div", { key: "error", role: "alert" }, notice("bad", sentence(error))),
    brand.shop_url
      ? [
        h("a", { class: "button main", href: brand.shop_url }, "Go to the client area"),
        h("details", { key: "token" }, h("summary", null, "Use an API token"), tokenForm(done)),
      ]
      : tokenForm(done),
    brand.support_url &&
      h("p", { class: "quiet" }, "Need help? ", h("a", { href: brand.support_url }, "Contact support")),
  );
}

/** @param {string} title @param {...any} content */
const box = (title, ...content) =>
  h("section", { class: "sign-in" }, h("p", { class: "brand" }, brandMark()), h("h1", null, title), content);

/** @param {() => void} done */
function tokenForm(done) {
  /** @param {any} event */
  async function onsubmit(event) {
    event.preventDefault();
    if (!await signIn(event.target.elements.token.value.trim())) return;
    setUrlParams({ [SIGNED_OUT_PARAM]: "" });
    done();
  }
  const input = h("input", { id: "token", type: "password", autocomplete: "current-password", required: true });
  return h(
    "form",
    { key: "token", onsubmit },
    h("label", null, "API token", input),
    h("button", { class: !brand.shop_url && "main", disabled: signInState().busy }, "Sign in"),
  );
}
