// @ts-check
/** The first password of a new system, in an order and in a reinstall. */
import { checkbox, field } from "../dialog.js";
import { h } from "../dom.js";
import { draw } from "../frame.js";
import { quiet } from "../lists.js";

// Without the characters that are mistaken for others when a password is typed on a console.
const PASSWORD_CHARACTERS = "abcdefghijkmnopqrstuvwxABCDEFGHJKLMNPQRSTUVWX23456789";

/** @param {{values: Record<string, any>, isWindows?: boolean}} form */
export function passwordFields({ values, isWindows }) {
  function generate() {
    const part = () =>
      Array.from(
        crypto.getRandomValues(new Uint32Array(6)),
        (random) => PASSWORD_CHARACTERS[random % PASSWORD_CHARACTERS.length],
      ).join("");
    // Windows wants three kinds of characters, of which the hyphen is one.
    do {
      values.password = [part(), part(), part()].join("-");
    } while (!/[a-z]/.test(values.password) || !/[A-Z]/.test(values.password));
    values.shows_password = true;
    draw();
  }
  return h(
    "div",
    { class: "part" },
    h(
      "div",
      { class: "row password" },
      field(isWindows ? "Password of Administrator" : "Password of root", values, "password", {
        type: values.shows_password ? "text" : "password",
        autocomplete: "new-password",
      }),
      checkbox("Show", values, "shows_password"),
      h("button", { type: "button", onclick: generate }, "Generate"),
    ),
    quiet(
      isWindows
        ? "Use 8 to 20 characters, with three of these: capitals, small letters, digits and punctuation."
        : "Use at least 8 characters. It works for SSH and on the console, so make it hard to guess.",
      " Keep it now: it cannot be shown later.",
    ),
  );
}
