// @ts-check
/** The operating system in the forms that create and rebuild: an image or an installer's ISO, and what follows from
 * it. */
import { read } from "./api.js";
import { choice, field, fieldRow } from "./dialog.js";
import { h } from "./dom.js";
import { imageOption, isosOf, readIsos } from "./instance_media.js";
import { arePricesKnown, licenceNote } from "./licences.js";
import { loadingOrError, quiet, readAllPages, withCode } from "./lists.js";

/** @typedef {Record<string, any>} Values */
/** @typedef {import("./instance_media.js").Image} Image */

const ZONES = ["UTC", ...Intl.supportedValuesOf("timeZone")];
const BACKUPS_EVERY_MS = 30_000;

const readDiskImages = () => read("/v1/images?backups=false&limit=500");

/** @param {string} owner @returns {Image[]} */
const backupsOf = (owner) =>
  readAllPages(`/v1/images?backups=true&owner=${encodeURIComponent(owner)}`, BACKUPS_EVERY_MS).value ?? [];

/** The images that an owner's instance may use, and with `installers` the ISO files. It chooses the first if the chosen
 * one is not among them, but never a backup, which has somebody's data.
 * @param {Values} values @param {string} owner */
export function imageChoice(values, owner, { except = "", installers = false } = {}) {
  const reading = readDiskImages(), isoReading = installers ? readIsos() : reading;
  if (!reading.value) return loadingOrError(reading);
  if (!isoReading.value) return loadingOrError(isoReading);
  const isTooLongToList = reading.value.next;
  if (isTooLongToList) return field("Image", values, "image", { required: true });
  const images = /** @type {Image[]} */ (reading.value.items)
    .filter((image) => (!image.owner || image.owner === owner) && image.name !== except && image.format !== "ramdisk");
  const isos = (installers ? isosOf(owner) : []).map(imageOption);
  const imagesAndIsos = [
    ...images.map(imageOption),
    ...isos.map(({ value, text }) => ({ value, text: `ISO: ${text}` })),
  ];
  const backups = backupsOf(owner).filter(({ name }) => name !== except).map(({ name }) => ({
    value: name,
    text: `backup ${name}`,
  }));
  // The list may be older than the backup that is being cloned.
  if (values.clone_of && !backups.some(({ value }) => value === values.clone_of)) {
    backups.push({ value: values.clone_of, text: `backup ${values.clone_of}` });
  }
  if (![...imagesAndIsos, ...backups].some(({ value }) => value === values.image)) {
    values.image = imagesAndIsos[0]?.value ?? "";
  }
  if (imagesAndIsos.length || backups.length) return choice("Image", values, "image", [...imagesAndIsos, ...backups]);
  return quiet(withCode(`There is no ${except ? "other " : ""}image. Add one under “Images”.`));
}

/** The image, backup or ISO of a name, once it is known. @param {string} [typed] @returns {Image | undefined} */
function imageNamed(typed = "") {
  const name = typed.trim(), disks = readDiskImages().value;
  if (!name || !disks) return undefined;
  const listed = [...disks.items, ...readIsos().value?.items ?? []].find((image) => image.name === name);
  return listed ?? read(`/v1/images/${encodeURIComponent(name)}`).value;
}

/** @param {Values} values */
const isInstaller = (values) => imageNamed(values.image)?.format === "iso";

/** @param {Values} values */
const isWindows = (values) => imageNamed(values.image)?.os === "windows";

/** Whether the chosen system reads SSH keys and user data. @param {Values} values */
export const hasCloudInit = (values) => imageNamed(values.image)?.cloud_init ?? true;

/** The licences that the choice brings. @param {Values} values @returns {string[]} */
export const licencesOf = (values) =>
  [values.image, isInstaller(values) ? values.second_iso : ""].flatMap((name) => imageNamed(name)?.licences ?? []);

/** Whether there is a choice, and the form has said what it costs. @param {Values} values */
export const isSystemChosen = (values) => Boolean(imageNamed(values.image)) && arePricesKnown(licencesOf(values));

/** What was typed, without the fields that the chosen system hides, and with its ISO files. @param {Values} values */
export const valuesForSystem = (values) => ({
  ...values,
  ...isInstaller(values) && { image: "", isos: [values.image.trim(), values.second_iso].filter(Boolean) },
  ...!hasCloudInit(values) && { ssh_keys: "", user_data: "" },
  ...!(hasCloudInit(values) && isWindows(values)) && { password: "" },
});

/** What the choice costs, and what an installer needs. @param {Values} values @param {string} owner */
export const systemFields = (values, owner) => [
  licenceNote(licencesOf(values)),
  isInstaller(values)
    ? installerFields(values, owner)
    : !hasCloudInit(values) && quiet("This system has no cloud-init, so it takes no SSH keys or user data."),
];

/** @param {Values} values @param {string} owner */
export function installerFields(values, owner) {
  const others = isosOf(owner).filter(({ name }) => name !== values.image), windows = isWindows(values);
  const isSecondIsoGone = values.second_iso && !others.some(({ name }) => name === values.second_iso);
  // The default is set once for each chosen installer, so that later drawings do not undo the user's choice.
  const hasInstallerChanged = values.second_iso_for !== values.image;
  if (hasInstallerChanged || isSecondIsoGone) {
    values.second_iso = windows && others.find(({ name }) => name.includes("virtio"))?.name || "";
    values.second_iso_for = values.image;
  }
  return [
    quiet(
      "The disk starts empty. You install the system on its screen, so there are no SSH keys or user data.",
      windows && " Windows 11 needs 2 vCPUs, 4 GiB of memory and a disk of 64 GiB; Windows Server a disk of 32 GiB.",
    ),
    choice("Second CD drive", values, "second_iso", [{ value: "", text: "empty" }, ...others.map(imageOption)]),
    windows && !values.second_iso && values.devices !== "compatible" && h(
      "p",
      { role: "alert" },
      "Windows Setup finds no disk without the virtio drivers. Choose their ISO here, or compatible devices below.",
    ),
  ];
}

/** For a prepared Windows image, whose cloudbase-init takes it. @param {Values} values */
export const firstPasswordField = (values) =>
  isWindows(values) && hasCloudInit(values) && field("Password of Administrator", values, "password", {
    type: "password",
    autocomplete: "new-password",
    placeholder: "three of: capitals, small letters, digits, signs",
  });

/** Secure Boot, the TPM, the devices and the clock. `unset`: the text of an option that leaves each to the system.
 * `hasKeptDevices`: an imported VM keeps its devices. `hostDecides`: nested virtualization may stay unset.
 * @param {Values} values @param {{unset?: string, hasKeptDevices?: boolean, hostDecides?: boolean}} [options] */
export function platformFields(values, { unset = "", hasKeptDevices = false, hostDecides = false } = {}) {
  const unsetOption = unset ? [{ value: "", text: unset }] : [];
  return [
    fieldRow(
      choice("Secure Boot", values, "secure_boot", [...unsetOption, "on", "off"]),
      choice("TPM 2.0", values, "tpm", [...unsetOption, "on", "off"]),
      choice("Nested virtualization", values, "nested", [
        ...hostDecides ? [{ value: "", text: "default" }] : unsetOption,
        "on",
        "off",
      ]),
    ),
    fieldRow(
      !hasKeptDevices && choice("Disks and NIC", values, "devices", [
        ...unsetOption,
        { value: "virtio", text: "virtio: fast" },
        { value: "compatible", text: "compatible: needs no drivers" },
      ]),
      field("Time zone of its clock", values, "timezone", { placeholder: "e.g. Europe/Berlin", list: "zones" }),
    ),
    h("datalist", { id: "zones" }, ZONES.map((zone) => h("option", { value: zone }))),
    quiet("Windows expects its own time zone here. Other systems expect UTC."),
  ];
}

/** The same fields for a new system, which are in sight for Windows. @param {Values} values */
export const platformFold = (values) =>
  h(
    "details",
    { open: isWindows(values) },
    h("summary", null, "Secure Boot, TPM, devices and time zone"),
    h(
      "div",
      { class: "part" },
      platformFields(values, { unset: "default" }),
      quiet("By default, Windows gets Secure Boot and a TPM."),
    ),
  );
