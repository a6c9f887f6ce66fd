// @ts-check
/** A new system on a server's disk: from an image, an installer's ISO or a backup. */
import { callApi } from "../api.js";
import { checkbox, choice, field, fold } from "../dialog.js";
import { h } from "../dom.js";
import { confirmField, instancePath, isConfirmed, OPERATOR, snapshotLoss, wording } from "../instance_dialog.js";
import { installerFields, platformFold } from "../instance_system.js";
import { quiet } from "../lists.js";
import { systemBody } from "../system_request.js";
import { size } from "../words.js";
import { chargeDialog, quotePath } from "./charges.js";
import { panel, tiles, whenLoaded } from "../parts.js";
import { passwordFields } from "./password_fields.js";
import { buttonUnless, nameOf, readImagesAndBackups, unavailableNotice, whyDisksUnchangeable } from "./server_facts.js";
import { addKeyDialog, readKeys } from "./ssh_keys.js";
import { needsUnsoldLicence, titleOf } from "./systems.js";

/** @typedef {import("./server_facts.js").Server} Server */
/** @typedef {import("./server_facts.js").Image} Image */

/** What was chosen, and for which server. `keys` has a tick for each saved key. @type {Record<string, any>} */
let values = {};

/** @param {Server} server */
export function reinstallTab(server) {
  const why = whyDisksUnchangeable(server, OPERATOR) || whyProtected(server);
  if (values.id !== server.instance_id) {
    values = { id: server.instance_id, image: server.system_image, keys: {}, password: "" };
  }
  return panel(
    "Reinstall",
    { lead: "This erases the server's disk and installs a fresh system. It keeps its IP addresses and other disks." },
    unavailableNotice(why) || whenLoaded(readImagesAndBackups(), (images) => form(server, images)),
  );
}

/** Why its disk must not be replaced, or "". @param {Server} server */
function whyProtected(server) {
  if (server.protected) return wording.protection;
  return server.delete_protection ? "To replace its disk, first turn off its delete protection under “Delete”." : "";
}

/** Why an image does not fit a server, or "". @param {Server} server @param {Image} image */
function whyUnfit(server, image) {
  if (needsUnsoldLicence(server, image)) return "Order its licence in the client area first";
  return image.format !== "iso" && image.disk_bytes > server.disk_bytes
    ? `Needs a disk of ${size(image.disk_bytes)}`
    : "";
}

/** @param {Server} server @param {Image[]} images */
function form(server, images) {
  const systems = images.filter(({ backup_of, format }) => !backup_of && format !== "ramdisk")
    .sort((a, b) => Number(a.format === "iso") - Number(b.format === "iso"));
  // The server's own backups are restored in its tab Backups.
  const backups = images.filter(({ backup_of }) => backup_of && backup_of !== server.instance_id);
  const chosen = [...systems, ...backups].find((image) => image.name === values.image && !whyUnfit(server, image));
  /** @param {Image} image */
  const tile = (image) => ({
    value: image.name,
    name: titleOf(image),
    detail: [image.format === "iso" && "ISO", image.licences.length && "With a licence"].filter(Boolean).join(" · "),
    whyDisabled: whyUnfit(server, image),
  });
  /** @param {Image} backup */
  const option = (backup) => ({
    value: backup.name,
    text: titleOf(backup),
    disabled: Boolean(whyUnfit(server, backup)),
  });
  // The tiles and the list of backups share `values.image`, so "None" takes the value of the chosen tile.
  const noBackup = { value: chosen?.backup_of ? "" : values.image, text: "None" };
  return [
    systems.length
      ? tiles("Operating system", values, "image", systems.map(tile))
      : quiet("No operating system is available."),
    backups.length > 0 &&
    fold("Use a backup of another server", choice("Backup", values, "image", [noBackup, ...backups.map(option)])),
    chosen && h("div", { key: "system", class: "part" }, systemFields(server, chosen), platformFold(values)),
    h(
      "div",
      { key: "send" },
      chosen &&
        (unavailableNotice(whyLockedOut(server, chosen)) ||
          buttonUnless("Reinstall…", "", () => reinstallDialog(server, chosen), "main")),
    ),
  ];
}

/** @param {Image} image */
const takesKeys = ({ format, cloud_init }) => format !== "iso" && cloud_init;

/** A backup keeps its logins, and Windows gets its password when it has booted. @param {Image} image */
const needsLogin = (image) => takesKeys(image) && !image.backup_of && image.os !== "windows";

/** @param {Server} server @param {Image} image */
const usesPassword = (server, image) => needsLogin(image) && loginOf(server) === "password";

/** The chosen way to log in. Until one is chosen, it is the one that the server has now. @param {Server} server */
const loginOf = (server) => values.login ?? (server.ssh_password && !server.has_ssh_keys ? "password" : "keys");

/** What is missing to log in to the new system, or "". @param {Server} server @param {Image} image */
function whyLockedOut(server, image) {
  if (usesPassword(server, image)) {
    return [...values.password].length < 8 ? "To reinstall, enter a new password of at least 8 characters." : "";
  }
  const isLockedOut = needsLogin(image) && !server.has_ssh_keys && !chosenKeys().length;
  return isLockedOut ? "To reinstall, choose an SSH key or set a password. Otherwise you could not log in." : "";
}

/** @param {Server} server @param {Image} image */
function systemFields(server, image) {
  if (image.format === "iso") return installerFields(values, server.owner);
  if (!takesKeys(image)) return quiet("This system has no cloud-init, so it takes no SSH keys or user data.");
  /** @type {{name: string}[]} */ const keys = readKeys().value?.items ?? [];
  const currentKeys = server.ssh_key_names.length ? ` (${server.ssh_key_names.join(", ")})` : "";
  const hint = chosenKeys().length
    ? "The ticked keys replace any that it has."
    : server.has_ssh_keys
    ? `It keeps its current keys${currentKeys}, unless you tick others.`
    : "It has no SSH key.";
  const ways = [
    { value: "keys", name: "SSH keys", detail: "Recommended" },
    { value: "password", name: "Password", detail: "A new one for root" },
  ];
  return [
    needsLogin(image) && [
      h("h3", null, "Login"),
      tiles("Log in with", { login: loginOf(server) }, "login", ways, (way) => values.login = way),
    ],
    usesPassword(server, image) ? passwordFields({ values }) : h(
      "div",
      { key: "keys", role: "group", "aria-label": "SSH keys", class: "key-choice" },
      h("h3", null, "SSH keys"),
      quiet(hint),
      h(
        "div",
        { class: "actions" },
        keys.map(({ name }) => checkbox(name, values.keys, `key ${name}`)),
        buttonUnless("Add an SSH key…", "", () => addKeyDialog(({ name }) => values.keys[`key ${name}`] = true)),
      ),
    ),
    fold("Hostname", field("Full hostname", values, "hostname", { placeholder: server.hostname || server.name })),
    fold("Cloud-init", field("User data", values, "user_data", { rows: 6, placeholder: "empty: as before" })),
  ];
}

/** @returns {string[]} */
const chosenKeys = () =>
  /** @type {{name: string}[]} */ (readKeys().value?.items ?? []).map(({ name }) => name)
    .filter((name) => values.keys[`key ${name}`]);

/** @param {Server} server @param {Image} image */
function reinstallDialog(server, image) {
  const hasPassword = usesPassword(server, image);
  const keys = takesKeys(image) && !hasPassword ? chosenKeys() : [];
  const body = {
    ...systemBody({
      ...values,
      ...image.format === "iso" && { image: "", isos: [image.name, values.second_iso].filter(Boolean) },
      ...!takesKeys(image) && { user_data: "" },
    }),
    ...keys.length > 0 && { ssh_key_names: keys },
    ...takesKeys(image) && values.hostname?.trim() && { hostname: values.hostname.trim() },
    ...hasPassword && { password: values.password, ssh_keys: [] },
    ...needsLogin(image) && { ssh_password: hasPassword },
  };
  rebuildDialog(server, {
    verb: "Reinstall",
    loss: () => `Everything on its disk is lost, and replaced with ${titleOf(image)}.`,
    content: () => takesKeys(image) && !image.backup_of && h("p", null, loginChange(server, image, keys)),
    body: () => body,
    done: () => values = {},
  });
}

/** @param {Server} server @param {Image} image @param {string[]} keys */
function loginChange(server, image, keys) {
  if (image.os === "windows") {
    return "Its password is erased too. To log in afterwards, reset it under “Rescue and ISO”.";
  }
  if (usesPassword(server, image)) {
    return "You log in as root, with the new password. No earlier SSH key is installed, unless user data add it.";
  }
  const which = keys.length ? `only these SSH keys: ${keys.join(", ")}` : "its current SSH keys";
  return `The new system gets ${which}. It has no password.`;
}

/** Replace the disk, after stating what is lost and what the server then costs.
 * @param {Server} server
 * @param {{verb: string, loss: () => string, content?: () => any, body: () => Record<string, any>, done?: () => unknown}} form */
export function rebuildDialog(server, { verb, loss, content, body, done }) {
  const confirmation = { typed: "" };
  chargeDialog(`${verb} ${nameOf(server)}`, {
    button: verb,
    isUsuallyFree: true,
    content: () => [
      h("p", null, h("b", null, loss()), snapshotLoss(server), " It keeps its IP addresses, and restarts if it runs."),
      server.host_away_since && h("p", null, h("b", null, wording.offline)),
      whyProtected(server)
        ? h("p", { role: "alert" }, whyProtected(server))
        : [content?.(), confirmField(server, confirmation)],
    ],
    quote() {
      const { image, isos, volumes } = body();
      return quotePath(`${instancePath(server)}/quote`, { image, isos, rebuild: true, restore_volumes: volumes });
    },
    isReady: () => !whyProtected(server) && isConfirmed(server, confirmation),
    destroys: () => true,
    submit: (key) => callApi(`${instancePath(server)}/rebuild`, { method: "POST", body: body(), key }).then(done),
  });
}
