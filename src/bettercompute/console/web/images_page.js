// @ts-check
/** The images, ISO files and templates that instances and machines start from, and the backups. */
import { callApi, read } from "./api.js";
import { copyable } from "./copy.js";
import { customerLink } from "./customer_names.js";
import { checkbox, choice, closeButton, closeDialog, field, fieldRow, formDialog, openDialog } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed, isAllowed, mainButtonIfAllowed } from "./frame.js";
import { priceButton, templateButton } from "./image_offers.js";
import { splitList } from "./inputs.js";
import { licenceList } from "./licences.js";
import { loadingOrError, pagedList, quiet, table, tabs, time, withCode } from "./lists.js";
import { pageHead, panel } from "./parts.js";
import { shellLine } from "./run_request.js";
import { size } from "./words.js";

const OPERATOR = { needs: "operator", unscoped: true };

const FIRST_PAGE = "/v1/images?kind=all&backups=false&limit=100";

/** The names of the catalog that are ticked. @type {Record<string, boolean>} */
const ticked = {};

export const imagesPage = () => [
  pageHead("Images", { actions: mainButtonIfAllowed("Add an image…", OPERATOR, addImageDialog) }),
  tabs({ Images: imagesTab, Backups: backupsTab }),
];

/** @param {import("./instance_media.js").Image} image */
const nameOf = ({ name, title }) => [h("b", { class: "anywhere" }, title || name), title && quiet(name)];

const backupsTab = () =>
  panel(
    "",
    {},
    pagedList("/v1/images?backups=true&limit=100", "No backups yet.", (backups) =>
      table(backups, "name", {
        Backup: nameOf,
        VM: (backup) =>
          h(
            "a",
            { class: "link wraps", href: `/console/instances/${backup.backup_of}?tab=backups` },
            backup.backup_of_title || backup.backup_of_name || "Deleted VM",
          ),
        ...licenceColumn(backups),
        Customer: ({ owner }) => customerLink(owner),
        "Disk size": ({ disk_bytes }) => disk_bytes && size(disk_bytes),
        Created: ({ created_at }) => time(created_at),
        "": rowActions,
      })),
  );

const imagesTab = () =>
  isAllowed(OPERATOR) && read(FIRST_PAGE).value?.items.length === 0
    ? panel("Start from the catalog", { lead: "No images yet." }, catalogView())
    : panel("", {}, pagedList(FIRST_PAGE, "No images yet.", imageTable));

/** @param {any[]} images */
const imageTable = (images) =>
  table(images, "name", {
    Image: nameOf,
    Type: kindOf,
    ...licenceColumn(images),
    "Available to": ({ owner }) => customerLink(owner) || "Everybody",
    "Disk size": ({ disk_bytes }) => disk_bytes && size(disk_bytes),
    Updated: ({ created_at }) => time(created_at),
    Source: sourceCell,
    "": rowActions,
  });

/** @param {any[]} images */
const licenceColumn = (images) =>
  images.some(({ licences }) => licences.length) &&
  { Licences: (/** @type {any} */ image) => licenceList(image.licences) };

/** @param {any} image */
const rowActions = (image) =>
  h(
    "div",
    { class: "acts" },
    templateButton(image),
    priceButton(image),
    buttonIfAllowed("Remove…", image.format === "ramdisk" ? { needs: "admin" } : OPERATOR, () => removeDialog(image)),
  );

/** @param {import("./instance_media.js").Image} image */
function kindOf({ format, firmware, template, os }) {
  if (format === "ramdisk") return "Ramdisk for machines";
  const kind = template ? "Template" : format === "iso" ? "ISO" : format;
  return `${kind}, ${os === "windows" ? "Windows" : firmware.toUpperCase()}`;
}

/** Where an image came from, and whether the backup storage has its file. @param {any} image */
function sourceCell({ url, source, template }) {
  const origin = template ? h("span", null, "A backup") : originView(source?.url ?? url);
  return [origin, quiet(template || isInBackupStorage(url) ? "Copy in backup storage" : "No copy kept")];
}

/** Such a file's URL is `image:SHA256`. @param {string} url */
const isInBackupStorage = (url) => url.startsWith("image:");

/** Shows only the host, because a whole URL would squeeze the other columns. @param {string} url */
function originView(url) {
  const [_scheme, _empty, host] = url.split("/");
  return h("span", { title: url }, isInBackupStorage(url) ? "An upload" : host);
}

/** An HTTP store with a shared password cannot sign URLs for hosts. @param {any} store */
const canHoldImages = (store) => !(store.kind === "http" && store.login);

/** The catalog of systems. The control plane downloads nothing from their publishers, so this view adds no image: it
 * shows a command to run on the provider's own computer. */
function catalogView() {
  const catalog = read("/console/image-catalog.json", Infinity), stores = read("/v1/stores"), images = read(FIRST_PAGE);
  if (!catalog.value) return loadingOrError(catalog);
  if (!stores.value) return loadingOrError(stores);
  /** @type {{name: string, title: string, x86_level: number}[]} */
  const offered = catalog.value.filter((/** @type {any} */ { name }) =>
    !images.value?.items.some((/** @type {any} */ image) => image.name === name)
  );
  const names = offered.map(({ name }) => name).filter((name) => ticked[name]);
  const canCopy = stores.value.items.some(canHoldImages);
  return h(
    "div",
    { class: "image-catalog" },
    h("p", null, "Tick the systems that you want to sell, and run the command. It downloads and checks their images."),
    h(
      "div",
      { class: "systems", role: "group", "aria-label": "systems" },
      offered.map(({ name, title, x86_level }) =>
        checkbox(x86_level > 1 ? `${title} (x86-64-v${x86_level})` : title, ticked, name)
      ),
    ),
    names.length > 0 &&
      copyable(shellLine(["better-compute", "images", "add", ...names, ...canCopy ? [] : ["--no-copy"]])),
    canCopy
      ? quiet(withCode("A copy goes to your backup storage. `better-compute images refresh` gets new builds."))
      : quiet(
        "No backup storage can keep a copy, so new VMs fail whenever a publisher replaces its file. Before you sell, ",
        h("a", { class: "link", href: "/console/backups", onclick: closeDialog }, "add backup storage"),
        " with signed URLs.",
      ),
  );
}

export const addImageDialog = () =>
  openDialog("Add an image", () => [
    catalogView(),
    quiet(
      withCode("`better-compute images add NAME --file FILE` uploads an installer's ISO, or an image of your own."),
    ),
    h(
      "div",
      { class: "buttons" },
      h("button", { type: "button", class: "aside", onclick: addUrlDialog }, "Add by URL…"),
      closeButton(),
    ),
  ]);

/** A blank field is left out of the request, so that a replacement keeps its licences. @param {string} text */
function parseLicences(text) {
  const names = splitList(text);
  if (names.length === 0) return undefined;
  return text.trim().toLowerCase() === "none" ? [] : names;
}

function addUrlDialog() {
  const values = {
    name: "",
    url: "",
    sha256: "",
    format: "qcow2",
    licences: "",
    owner: "",
    replace: false,
  };
  const replaced = () => {
    const images = values.replace ? read(FIRST_PAGE).value?.items : undefined;
    return images?.find((/** @type {any} */ image) => image.name === values.name.trim().toLowerCase());
  };
  /** Until the user chooses, the form shows the values of the image that is replaced.
   * @type {{os?: string, firmware?: string}} */
  const chosen = {};
  const system = {
    get os() {
      return chosen.os ?? replaced()?.os ?? "";
    },
    set os(value) {
      chosen.os = value;
    },
    get firmware() {
      return chosen.firmware ?? replaced()?.firmware ?? "bios";
    },
    set firmware(value) {
      chosen.firmware = value;
    },
  };
  const isWindows = () => chosen.os === "windows";
  const body = () => ({
    ...values,
    name: values.name.trim(),
    url: values.url.trim(),
    // It may be pasted with its file name, as sha256sum prints it.
    sha256: /\b[0-9a-f]{64}\b/.exec(values.sha256.toLowerCase())?.[0] ?? "",
    firmware: isWindows() ? "uefi" : system.firmware,
    os: chosen.os, // if it is left out, a replacement keeps its image's system
    licences: parseLicences(values.licences),
    owner: values.owner.trim(),
  });
  formDialog("Add an image by URL", {
    button: "Add",
    content: () => [
      h(
        "p",
        null,
        "Each host downloads the file when it first needs it, so the URL must keep serving the same unpacked file. ",
        h("b", null, "This form does not read it. "),
        withCode("`Copy as command` gives a command that does. With `--copy`, that also unpacks it and keeps a copy."),
      ),
      field("Name", values, "name", { placeholder: "e.g. ubuntu-24.04" }),
      field("URL", values, "url", { placeholder: "https://…", type: "url" }),
      field("SHA-256", values, "sha256", { placeholder: "From the file SHA256SUMS beside it" }),
      values.sha256.trim() && !body().sha256 && h("p", { role: "alert" }, "A SHA-256 has 64 hexadecimal digits."),
      !body().sha256 &&
      quiet(
        withCode(
          "Where only a SHA-512 is published, run `sha256sum` on the file, or use `Copy as command`, which finds the hash.",
        ),
      ),
      fieldRow(
        choice("Format", values, "format", ["qcow2", "raw", { value: "iso", text: "ISO" }]),
        choice("Operating system", system, "os", [{ value: "", text: "Linux or other" }, {
          value: "windows",
          text: "Windows",
        }]),
        !isWindows() &&
          choice("Firmware", system, "firmware", [{ value: "bios", text: "BIOS" }, { value: "uefi", text: "UEFI" }]),
      ),
      fieldRow(
        field("Licences to bill", values, "licences", {
          placeholder: values.replace ? "As before; type none to remove them" : "None, or e.g. windows",
        }),
        field("Only for the customer", values, "owner", { placeholder: "Everybody" }),
      ),
      checkbox("Replace the image of this name", values, "replace"),
    ],
    isReady: () => Boolean(body().name && body().url && body().sha256),
    command() {
      const { name, replace, os, licences, ...options } = body();
      // Without `--os`, a replacement would keep the old image's system.
      const osOption = ["os", os === "" && replace ? "other" : os];
      const licenceNames = licences?.length === 0 ? ["none"] : licences ?? [];
      const given = [...Object.entries(options), osOption, ...licenceNames.map((licence) => ["licence", licence])]
        .flatMap(([option, value]) => value ? [`--${option}`, value] : []);
      return shellLine(["better-compute", "images", "add", name || "NAME", ...given, ...replace ? ["--replace"] : []]);
    },
    submit: (key) => callApi("/v1/images", { method: "POST", body: body(), key }),
  });
}

/** @param {import("./instance_media.js").Image} image */
function removeDialog({ name, backup_of, template, format }) {
  const values = { typed: "" };
  // Any other image can be added again from its file.
  const losesData = Boolean(backup_of || template);
  formDialog(`Remove ${name}`, {
    button: "Remove",
    destroys: () => losesData,
    content: () => [
      h(
        "p",
        null,
        losesData && h("b", null, `The ${backup_of ? "backup" : "template"} is deleted from the backup storage. `),
        format === "iso"
          ? "It stays in the drives that hold it, until it is ejected."
          : "VMs that were created from it are not affected.",
      ),
      losesData && field(`Type ${name} to confirm`, values, "typed"),
    ],
    isReady: () => !losesData || values.typed.trim().toLowerCase() === name,
    command: () => shellLine(["better-compute", "images", "remove", name]),
    submit: (key) => callApi(`/v1/images/${name}`, { method: "DELETE", key }),
  });
}
