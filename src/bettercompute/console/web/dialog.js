// @ts-check
/** The one dialog of the page, and the fields of forms. */
import { rereadAll } from "./api.js";
import { copy, copyable } from "./copy.js";
import { h } from "./dom.js";
import { draw } from "./frame.js";
import { quiet, withCode } from "./lists.js";

/** @type {{title: string, content: () => any, opener: any} | null} */
let shown = null;

/** @param {string} title @param {() => any} content it is drawn again after each change */
export function openDialog(title, content) {
  // The opener gets the focus back later. A menu closes when the dialog opens, so its button stands in for its item.
  const menu = document.activeElement?.closest("[popover]");
  const opener = menu ? document.querySelector(`[popovertarget="${menu.id}"]`) : document.activeElement;
  shown = { title, content, opener: shown?.opener ?? opener };
  draw();
}

export function closeDialog() {
  const opener = shown?.opener;
  shown = null;
  draw();
  // An element behind a modal dialog cannot take the focus, so this waits until the drawing has removed the dialog.
  queueMicrotask(() => opener?.focus());
}

export const dialogView = () =>
  shown && h(
    "dialog",
    {
      key: shown,
      "aria-label": shown.title,
      mounted: (/** @type {HTMLDialogElement} */ element) => element.showModal(),
      onclose: closeDialog,
    },
    h("h2", null, shown.title),
    shown.content(),
  );

export const closeButton = () => h("button", { type: "button", onclick: closeDialog }, "Close");

/** A secret that cannot be read again. @param {string} title @param {string} secret */
export const showOnce = (title, secret, sentence = "It is shown only now.") =>
  openDialog(title, () => [h("p", null, sentence), copyable(secret), h("div", { class: "buttons" }, closeButton())]);

/** A panel beside the calendar or the picture of the hosts. A dialog would cover those.
 * @param {any} key @param {string} title @param {() => unknown} close @param {...any} content */
export const sidePanel = (key, title, close, ...content) =>
  h(
    "aside",
    {
      key,
      class: "create",
      "aria-label": title,
      // A handler that returned false would swallow the key.
      onkeydown: (/** @type {KeyboardEvent} */ event) => {
        if (event.key === "Escape") close();
      },
    },
    h("h2", { tabindex: -1 }, title),
    content,
  );

/** `submit` gets the form's one idempotency key, so a second click, or one after a lost answer, does nothing twice.
 * `command`: the command line that does the same; it throws if a field cannot be read.
 * `destroys`: whether data is lost, which colours the button.
 * @typedef {{button: string | (() => string), content: () => any, submit: (key: string) => Promise<unknown>, isReady?: () => boolean, command?: () => string, destroys?: () => boolean}} Form */

/** A dialog that changes something. It closes when `submit` succeeds, and says why if it throws.
 * @param {string} title @param {Form} form */
export function formDialog(title, form) {
  // If `submit` has opened another dialog, such as `showOnce`, that one stays open.
  const view = formView(form, () => shown?.content === view && closeDialog());
  openDialog(title, view);
}

/** Return the function that draws a form. @param {Form} form @param {() => unknown} close */
export function formView({ button, content, submit, isReady = () => true, command, destroys }, close) {
  const key = crypto.getRandomValues(new Uint32Array(4)).join("-");
  let error = "", isBusy = false, isCommandShown = false, isDraft = false;
  /** @param {Event} event */
  async function onsubmit(event) {
    event.preventDefault();
    if (isBusy) return;
    isBusy = true;
    error = "";
    draw();
    try {
      await submit(key);
      close();
    } catch (failure) {
      error = /** @type {Error} */ (failure).message;
    }
    isBusy = false;
    rereadAll();
  }
  /** @param {any} event */
  function oninput({ target }) {
    if (isDraft || !target.matches("textarea, input:not([type=checkbox])")) return;
    isDraft = true;
    draw();
  }
  /** @param {any} event */
  function copyCommand({ target }) {
    isCommandShown = true;
    draw();
    queueMicrotask(() => target.form.querySelectorAll(".copyable code").forEach(copy));
  }
  const buttonText = () => typeof button === "string" ? button : button();
  const scrollIntoView = (/** @type {Element} */ element) => element.scrollIntoView({ block: "nearest" });
  return () =>
    h(
      "form",
      { onsubmit, oninput, "data-draft": isDraft },
      content(),
      isCommandShown && command && h("div", { key: "command", mounted: scrollIntoView }, commandView(command)),
      error && h("p", { key: "error", role: "alert", mounted: scrollIntoView }, withCode(error)),
      h(
        "div",
        { key: "buttons", class: "buttons" },
        command && h("button", { type: "button", class: "aside", onclick: copyCommand }, "Copy as command"),
        h("button", { type: "button", onclick: close }, buttonText().startsWith("Cancel") ? "Close" : "Cancel"),
        h(
          "button",
          { class: destroys?.() ? "main danger" : "main", disabled: !isReady(), "aria-busy": String(isBusy) },
          buttonText(),
        ),
      ),
    );
}

/** @param {() => string} command */
function commandView(command) {
  try {
    return copyable(command());
  } catch (error) {
    return quiet(/** @type {Error} */ (error).message);
  }
}

/** Run an action without a confirmation, show its error in a dialog, and refresh the page's data.
 * @param {() => Promise<unknown>} work */
export async function runAction(work) {
  try {
    await work();
  } catch (failure) {
    openDialog("That did not work", () => [
      h("p", { role: "alert" }, /** @type {Error} */ (failure).message),
      h("div", { class: "buttons" }, closeButton()),
    ]);
  }
  rereadAll();
}

/** @typedef {Record<string, any>} Values */

/** The properties that tie a control to `values[name]`. @param {Values} values @param {string} name */
const bindingProps = (values, name, property = "value") => ({
  [property]: values[name] ?? "",
  oninput: (/** @type {any} */ event) => {
    values[name] = event.target[property];
    draw();
  },
});

/** A text box that edits `values[name]`; with `rows`, it has several lines.
 * @param {string} label @param {Values} values @param {string} name @param {Values} [props] */
export const field = (label, values, name, props = {}) =>
  h(
    "label",
    null,
    label,
    h(props.rows ? "textarea" : "input", {
      ...bindingProps(values, name),
      spellcheck: "false",
      autocomplete: "off",
      ...props,
    }),
  );

/** @param {string} label @param {Values} values @param {string} name */
export const checkbox = (label, values, name) =>
  h("label", { class: "check" }, h("input", { type: "checkbox", ...bindingProps(values, name, "checked") }), label);

/** @param {string} label @param {Values} values @param {string} name
 * @param {(string | {value: string, text: string, disabled?: boolean})[]} options */
export const choice = (label, values, name, options) =>
  h(
    "label",
    null,
    label,
    h(
      "select",
      bindingProps(values, name),
      options.map((option) =>
        typeof option === "string"
          ? h("option", null, option)
          : h("option", { value: option.value, disabled: option.disabled }, option.text)
      ),
    ),
  );

/** Fields that few need. @param {string} title @param {...any} content */
export const fold = (title, ...content) =>
  h("details", null, h("summary", null, title), h("div", { class: "part" }, content));

/** Fields side by side. @param {...any} children */
export const fieldRow = (...children) => h("div", { class: "fields" }, children);
