// @ts-check
/** The ways back into a server: a new password, a rescue system and ISO files, and the firmware that they boot with. */
import { callApi } from "../api.js";
import { choice, field, fold } from "../dialog.js";
import { h } from "../dom.js";
import { actionDialog, instancePath, OPERATOR, SELF_SERVICE } from "../instance_dialog.js";
import { driverHint, drivesView, imageOption, insertDialog } from "../instance_media.js";
import { passwordDialog, showBootPassword } from "../instance_password.js";
import { platformDialog } from "../instance_platform.js";
import { quiet } from "../lists.js";
import { chargeDialog, quotePath } from "./charges.js";
import { keyProblem } from "./key_files.js";
import { panel, settingRow, whenLoaded } from "../parts.js";
import {
  buttonUnless,
  imageNamed,
  imageTitle,
  nameOf,
  readImages,
  unavailableNotice,
  whyDisksUnchangeable,
} from "./server_facts.js";
import { mountHint } from "./server_login.js";
import { readKeys } from "./ssh_keys.js";
import { needsUnsoldLicence } from "./systems.js";

/** @typedef {import("./server_facts.js").Server} Server */
/** @typedef {import("./server_facts.js").Image} Image */

// The value of the option "Paste another key". No saved key can have this name.
const PASTED = "/";

/** @param {Server} server */
export function rescueTab(server) {
  const why = whyDisksUnchangeable(server, OPERATOR, { duringBackup: true }), isWindows = server.os === "windows";
  const platform = [
    `Secure Boot is ${server.secure_boot ? "on" : "off"}.`,
    server.tpm ? "It has a TPM 2.0." : "It has no TPM.",
    server.devices === "compatible" && "Its devices need no virtio drivers.",
    `Its clock is in ${server.timezone || "UTC"}.`,
  ];
  return [
    unavailableNotice(why),
    panel(
      "Regain access",
      {},
      settingRow(
        "Password",
        `Get a new password for ${isWindows ? "Administrator" : "root"}, to log in on the console.`,
        buttonUnless("Reset the password…", why, () => passwordDialog(server)),
      ),
      settingRow(
        "Rescue system",
        server.rescue_image
          ? `The server runs ${imageTitle(server.rescue_image)}. End the rescue mode to boot from its own disk again.`
          : "Boot a fresh system with this server's disks attached, to repair one that does not start.",
        !server.rescue_image &&
          buttonUnless("Boot a rescue system…", whyDisksUnchangeable(server, OPERATOR), () => rescueDialog(server)),
      ),
      server.rescue_image && mountHint(),
    ),
    isoPanel(server, why),
    panel("Firmware and devices", {
      lead: platform.filter(Boolean).join(" "),
      actions: buttonUnless(
        "Change the firmware…",
        whyDisksUnchangeable(server, SELF_SERVICE, { duringBackup: true }),
        () => platformDialog(server, { withProfile: false }),
      ),
    }),
  ];
}

/** @param {Server} server @param {string} why */
function isoPanel(server, why) {
  const hasDrives = server.isos.length > 0, isOffered = readImages().value?.some(({ format }) => format === "iso");
  return panel(
    "ISO files",
    {
      lead: "Insert an installer or a tool as a CD, and boot from it.",
      actions: !hasDrives && isOffered && buttonUnless("Insert an ISO…", why, () => insertDialog(server)),
    },
    hasDrives
      ? [drivesView(server), driverHint(server)]
      : whenLoaded(readImages(), () => quiet(isOffered ? "No ISO is inserted." : "No ISO files are available.")),
  );
}

/** @param {Server} server */
function rescueDialog(server) {
  const values = { image: "", key: "", pasted: "" };
  /** @param {Image} image */
  const isLinuxCloudImage = ({ format, backup_of, os, cloud_init }) =>
    !backup_of && !["iso", "ramdisk"].includes(format) && cloud_init && os !== "windows";
  /** @param {Image[]} images */
  function systemChoice(images) {
    // The server's own image cannot rescue it: the two disks would have the same file system ids.
    const ownHashes = [server.image, server.system_image].map((name) => imageNamed(name)?.sha256);
    const usable = images.filter((image) =>
      !needsUnsoldLicence(server, image) && isLinuxCloudImage(image) && !ownHashes.includes(image.sha256)
    );
    values.image ||= (usable.find(({ licences }) => !licences.length) ?? usable[0])?.name ?? "";
    if (!usable.length) return quiet("No rescue system is available for this server.");
    return choice("Rescue system", values, "image", usable.map(imageOption));
  }
  function keyFields() {
    /** @type {{name: string}[]} */ const saved = readKeys().value?.items ?? [];
    const options = [
      { value: "", text: server.has_ssh_keys ? "The server's own keys" : "None" },
      ...saved.map(({ name }) => ({ value: name, text: name })),
      { value: PASTED, text: "Paste another key" },
    ];
    return [
      choice("SSH key", values, "key", options),
      values.key === PASTED && field("Public key", values, "pasted", { rows: 3, placeholder: "ssh-ed25519 AAAA…" }),
    ];
  }
  function body() {
    const { image, key, pasted } = values;
    if (key !== PASTED) return { image, ssh_key_names: key ? [key] : [] };
    if (keyProblem(pasted)) throw new Error(keyProblem(pasted));
    return { image, ssh_keys: [pasted] };
  }
  chargeDialog(`Boot a rescue system on ${nameOf(server)}`, {
    button: "Boot the rescue system",
    isUsuallyFree: true,
    content: () => [
      h(
        "p",
        null,
        h("b", null, "The server restarts"),
        " into a fresh system, with a new password and the SSH key that you choose. Its own disks are attached unchanged.",
      ),
      whenLoaded(readImages(), systemChoice),
      keyFields(),
      fold("How to mount the disk", mountHint()),
    ],
    quote: () => values.image && quotePath(`${instancePath(server)}/quote`, { rescue_image: values.image }),
    submit: (key) =>
      callApi(`${instancePath(server)}/rescue`, { method: "POST", body: body(), key }).then(showBootPassword),
  });
}

/** @param {Server} server */
export const endRescueDialog = (server) =>
  actionDialog(server, "rescue", {
    title: `End the rescue mode of ${nameOf(server)}`,
    button: "End rescue mode",
    content: () => h("p", null, "The server restarts from its own disk. The rescue system is discarded."),
    body: () => ({ off: true }),
  });
