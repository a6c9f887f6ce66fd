// @ts-check
/** Secure Boot, the TPM, the devices and the clock of an instance that exists, and the fixes for their lost state. */
import { choice } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed } from "./frame.js";
import { actionDialog, canBoot, protectionAlert, SELF_SERVICE, wording } from "./instance_dialog.js";
import { platformFields } from "./instance_system.js";
import { platformBody } from "./system_request.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */

const BITLOCKER_WARNING =
  "BitLocker then asks for its recovery key. Without that key the disk stays locked, so find it, or suspend BitLocker first.";

/** @param {Detail} instance */
const needsRestart = ({ state }) => ["running", "starting"].includes(state);

/** @param {Detail} instance */
const restartNote = (instance) => needsRestart(instance) && h("p", null, h("b", null, `The ${wording.noun} restarts.`));

/** `withProfile`: also offer the choice of Windows or other systems, which only staff may change.
 * @param {Detail} instance */
export function platformDialog(instance, { withProfile = true } = {}) {
  /** @type {Record<string, string>} */
  const before = {
    os: instance.os || "other",
    secure_boot: instance.secure_boot ? "on" : "off",
    tpm: instance.tpm ? "on" : "off",
    nested: instance.nested ? "on" : instance.nested === false ? "off" : "",
    devices: instance.devices,
    timezone: instance.timezone || "UTC",
  };
  const values = { ...before };
  function changes() {
    const typed = { ...values, timezone: values.timezone.trim() || "UTC" };
    return platformBody(Object.fromEntries(Object.entries(typed).filter(([name, value]) => value !== before[name])));
  }
  actionDialog(instance, "set", {
    title: `Firmware and devices of ${wording.nameOf(instance)}`,
    button: needsRestart(instance) ? "Save and restart" : "Save",
    content: () => [
      withProfile &&
      choice("Profile", values, "os", [{ value: "windows", text: "Windows" }, {
        value: "other",
        text: "Other systems",
      }]),
      platformFields(values, { hasKeptDevices: instance.devices === "imported", hostDecides: !before.nested }),
      "devices" in changes() &&
      h("p", null, "The guest sees other disks and another NIC, and boots only if it has their drivers."),
      instance.tpm && "tpm" in changes() && h("p", null, h("b", null, "Every key in its TPM is lost.")),
      instance.tpm && ["secure_boot", "tpm", "devices"].some((name) => name in changes()) &&
      h("p", { role: "alert" }, BITLOCKER_WARNING),
      h(
        "div",
        { class: "acts" },
        instance.tpm && newTpmButton(instance),
        instance.secure_boot && resetUefiButton(instance),
      ),
    ],
    body: () => ({ ...changes(), restart: true }),
    isReady: () => Object.keys(changes()).length > 0,
  });
}

/** The button that fixes a failed start, if the TPM or the UEFI variables are its cause. @param {Detail} instance */
export const platformFixButton = (instance) =>
  canBoot(instance) &&
  (instance.reason === "tpm-gone"
    ? newTpmButton(instance)
    : instance.reason === "variables-unfit" && resetUefiButton(instance));

/** @param {Detail} instance */
const newTpmButton = (instance) =>
  buttonIfAllowed("New TPM…", SELF_SERVICE, () =>
    actionDialog(instance, "set", {
      title: `Give ${wording.nameOf(instance)} a new TPM`,
      button: "Replace the TPM",
      content: () => [
        h("p", null, h("b", null, "Every key in its TPM is lost."), ` ${BITLOCKER_WARNING}`),
        protectionAlert(instance) || restartNote(instance),
      ],
      body: () => ({ new_tpm: true, restart: true }),
      isReady: () => !instance.protected,
      destroys: () => !instance.protected,
    }));

/** @param {Detail} instance */
const resetUefiButton = (instance) =>
  buttonIfAllowed("New UEFI variables…", SELF_SERVICE, () =>
    actionDialog(instance, "set", {
      title: `Reset the UEFI variables of ${wording.nameOf(instance)}`,
      button: "Reset",
      content: () => [
        h(
          "p",
          null,
          h("b", null, "Its boot entries and the keys that you have enrolled are lost."),
          ` ${BITLOCKER_WARNING}`,
        ),
        restartNote(instance),
      ],
      body: () => ({ new_variables: true, restart: true }),
      destroys: () => true,
    }));
