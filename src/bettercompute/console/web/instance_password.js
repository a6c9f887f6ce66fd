// @ts-check
/** A new password for a guest: by cloud-init with a restart, or by the guest agent while it runs. */
import { read } from "./api.js";
import { copyable } from "./copy.js";
import { closeButton, field, openDialog } from "./dialog.js";
import { h } from "./dom.js";
import { actionDialog, nonEmpty, wording } from "./instance_dialog.js";
import { quiet, withCode } from "./lists.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */

const EVERY_MS = 1_000;

/** @param {Detail} instance */
export function passwordDialog(instance) {
  const title = `New password for ${wording.nameOf(instance)}`, { noun } = wording;
  if (!instance.password_by_agent) {
    return actionDialog(instance, "password", {
      title,
      button: "Set and restart",
      content: () =>
        h("p", null, `Root gets a new random password, which you see once. The ${noun} restarts to apply it.`),
      done: showBootPassword,
    });
  }
  const isWindows = instance.os === "windows", runs = instance.state === "running";
  const values = { user: isWindows ? "Administrator" : "root" };
  actionDialog(instance, "password", {
    title,
    button: "Set",
    content: () => [
      h(
        "p",
        null,
        `The guest agent gives this user a new random password, which you see once. The ${noun} keeps running.`,
      ),
      field("User", values, "user", { required: true }),
      isWindows
        ? quiet(
          withCode("`virtio-win-guest-tools.exe` on the virtio-win ISO installs the agent. "),
          "After a reset, Windows cannot open that user's EFS files and saved passwords.",
        )
        : quiet(withCode("The agent is in the package `qemu-guest-agent`.")),
      !runs && h("p", { role: "alert" }, `The agent answers only while the ${noun} runs. Start it first.`),
    ],
    body: () => nonEmpty(values),
    isReady: () => runs && values.user.trim() !== "",
    needsHost: false,
    done: (answer) => showPassword(answer, () => agentOutcome(answer)),
  });
}

/** The password that a guest takes at its next boot. @param {Detail} answer */
export const showBootPassword = (answer) =>
  showPassword(answer, () => [
    h("p", null, `It is shown only now, and works when the ${wording.noun} has started.`),
    copyable(answer.password),
    quiet(answer.login.text),
  ]);

/** @param {Detail} answer @param {() => any} content */
const showPassword = (answer, content) =>
  openDialog(`The password of ${answer.user || "root"} on ${wording.nameOf(answer)}`, () => [
    answer.password ? content() : h("p", { role: "alert" }, "The password was lost in transit. Please reset it again."),
    h("div", { class: "buttons" }, closeButton()),
  ]);

/** The password stays in sight unless it is certain that the guest does not have it. @param {Detail} answer */
function agentOutcome({ operation_id, password }) {
  const { state = "running", reason, message } =
    read(`/v1/operations/${encodeURIComponent(operation_id)}`, EVERY_MS).value ?? {};
  if (state === "running" || state === "succeeded") {
    const progress = state === "running" ? "Waiting for the guest agent…" : "The guest has taken it.";
    return [h("p", { "aria-live": "polite" }, `${progress} It is shown only now.`), copyable(password)];
  }
  const isUnknown = reason === "password-unknown";
  return [
    h("p", { role: "alert" }, isUnknown ? "The guest may or may not have taken it." : "It was not set."),
    h("p", null, withCode(message || reason)),
    isUnknown && copyable(password),
  ];
}
