// @ts-check
/** An instance's CD drives. A page that shows them draws again at the API's `change`, and includes `dialogView()`. */
import { callApi, read } from "./api.js";
import { checkbox, choice, runAction } from "./dialog.js";
import { h } from "./dom.js";
import { isAllowed } from "./frame.js";
import {
  actionDialog,
  canBoot,
  instancePath,
  isOn,
  nonEmpty,
  OPERATOR,
  shutdownFields,
  wording,
} from "./instance_dialog.js";
import { isoChargeOf } from "./licences.js";
import { loadingOrError, quiet, stateDot, withCode } from "./lists.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */
/** An image as `GET /v1/images` lists it. @typedef {Record<string, any>} Image */

const DRIVES = [0, 1];
const BOOTS_NOTE = "It boots the ISO before its disk until you stop or restart it.";
/** The state's dot and the headline for an ISO's download, by the instance's `reason`.
 * @type {Map<string, [string, string]>} */
const DOWNLOADS = new Map([
  ["iso-pending", ["waiting", "A CD drive is not ready yet"]],
  ["iso-failed", ["failed", "An ISO could not be inserted"]],
  ["iso-hash", ["failed", "An ISO is damaged"]],
]);

export const readIsos = () => read("/v1/images?kind=iso&limit=500");

/** The ISO files that a customer's instance may use. @param {string} owner @returns {Image[]} */
export const isosOf = (owner) =>
  readIsos().value?.items.filter((/** @type {Image} */ iso) => !iso.owner || iso.owner === owner) ?? [];

/** @param {Image} image */
export const imageOption = ({ name, title }) => ({ value: name, text: title ? `${title} (${name})` : name });

/** @param {Detail} instance */
const mayChange = (instance) => canBoot(instance) && isAllowed(OPERATOR);

/** Both drives, with the buttons that the token may press. @param {Detail} instance */
export const drivesView = (instance) =>
  h("div", { class: "drives" }, DRIVES.map((drive) => driveView(instance, drive)));

/** @param {Detail} instance @param {number} drive */
function driveView(instance, drive) {
  const name = instance.isos[drive], label = `CD drive ${drive + 1}`, isFirst = drive === 0;
  /** @param {string} text @param {() => unknown} onclick */
  const button = (text, onclick) => h("button", { type: "button", onclick }, text);
  return h(
    "div",
    { role: "group", "aria-label": label, class: "acts" },
    h(
      "p",
      null,
      h("span", { class: "quiet" }, `${label} `),
      name ? h("b", null, name) : "empty",
      name && isFirst && instance.boots_iso && ", boots first",
    ),
    mayChange(instance) && [
      button(name ? "Change…" : "Insert…", () => insertDialog(instance, drive)),
      name && button("Eject", () => runAction(() => changeDrive(instance, drive, ""))),
      name && isFirst && button(`${bootVerb(instance)} from this ISO…`, () => bootDialog(instance)),
    ],
  );
}

/** The state of the host's download, while there is something to say. @param {Detail} instance */
export function downloadNote({ state, reason, message }) {
  const [sign, headline] = DOWNLOADS.get(reason) ?? [];
  return sign &&
    [
      stateDot(sign),
      headline,
      state === "failed" && `. Eject it, and the ${wording.noun} starts.`,
      quiet(withCode(message)),
    ];
}

/** Windows Setup has no virtio driver, and does not say so. @param {Detail} instance */
export function driverHint({ os, devices, isos, from_iso, boots_iso }) {
  if (os !== "windows" || devices !== "virtio" || !(from_iso || boots_iso) || !isos[0]) return false;
  return quiet(withCode(
    `If Windows Setup shows no disk, ${isos[1] ? "" : "insert the virtio-win ISO into drive 2, "}` +
      "choose “Load driver” and browse the virtio-win CD to `amd64\\w11`, or for Windows Server to `amd64\\2k25` or " +
      "`amd64\\2k22`. The network driver is in `NetKVM`. After Setup, run `virtio-win-guest-tools.exe` from that CD.",
  ));
}

/** The ISOs of both drives, with `name` in one. An empty name ejects.
 * @param {Detail} instance @param {number} drive @param {string} name */
const withIso = ({ isos }, drive, name) => DRIVES.map((index) => index === drive ? name : isos[index] ?? "");

/** @type {Promise<unknown>} */
let lastChange = Promise.resolve();

/** A request names the media of both drives. So it waits for the one before it, and reads the other drive first: two
 * quick ejects would otherwise insert one ISO again.
 * @param {Detail} instance @param {number} drive @param {string} name */
const changeDrive = (instance, drive, name, restart = false) =>
  lastChange = lastChange.catch(() => {}).then(async () => {
    const body = { isos: withIso(await callApi(instancePath(instance)), drive, name), restart };
    await callApi(`${instancePath(instance)}/media`, { method: "POST", body });
  });

/** @param {Detail} instance */
const bootVerb = (instance) => isOn(instance) || instance.state === "starting" ? "Restart" : "Start";

/** @param {Detail} instance @param {Record<string, any>} values */
const bootFields = (instance, values) => [
  bootVerb(instance) === "Restart" ? shutdownFields(instance, values, BOOTS_NOTE) : h("p", null, BOOTS_NOTE),
  instance.secure_boot && quiet("Secure Boot is on, so only an ISO with a signed boot loader starts."),
];

/** @param {Detail} instance */
function bootDialog(instance) {
  const values = { boot_iso: instance.isos[0], force: false }, verb = bootVerb(instance);
  actionDialog(instance, verb.toLowerCase(), {
    title: `${verb} ${wording.nameOf(instance)} from ${values.boot_iso}`,
    button: verb,
    content: () => bootFields(instance, values),
    body: () => nonEmpty(values),
  });
}

/** @param {Detail} instance */
export function insertDialog(instance, drive = 0) {
  const values = { iso: instance.isos[drive] ?? "", boots: false, force: false }, verb = bootVerb(instance);
  const hasDrives = instance.isos.length > 0, needsRestart = !hasDrives && verb === "Restart";
  const chosen = () => isosOf(instance.owner).find(({ name }) => name === values.iso);
  actionDialog(instance, () => values.boots ? verb.toLowerCase() : "media", {
    title: `Insert an ISO into drive ${drive + 1} of ${wording.nameOf(instance)}`,
    button: () => values.boots || needsRestart ? `Insert and ${verb.toLowerCase()}` : "Insert",
    content() {
      if (!readIsos().value) return loadingOrError(readIsos());
      const isos = isosOf(instance.owner);
      if (!isos.length) return quiet(wording.noIso);
      if (!chosen()) values.iso = (isos.find(({ name }) => !instance.isos.includes(name)) ?? isos[0]).name;
      return [
        choice("ISO file", values, "iso", isos.map(imageOption)),
        isoChargeOf(instance, chosen()).note,
        drive === 0 && checkbox(`${verb} from it`, values, "boots"),
        values.boots
          ? bootFields(instance, values)
          : needsRestart && h("p", null, h("b", null, `The ${wording.noun} restarts once to get its two CD drives.`)),
      ];
    },
    body: () =>
      values.boots
        ? nonEmpty({ boot_iso: values.iso, force: values.force })
        : nonEmpty({ isos: withIso(instance, drive, values.iso), restart: needsRestart }),
    // `changeDrive` builds its own request from the drives' present state. `body` then serves only "Copy as command".
    send: (path, options) =>
      values.boots ? callApi(path, options) : changeDrive(instance, drive, values.iso, needsRestart),
    isReady: () => Boolean(chosen()) && isoChargeOf(instance, chosen()).isKnown,
  });
}
