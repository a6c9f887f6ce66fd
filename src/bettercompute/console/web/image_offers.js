// @ts-check
/** What a provider makes of its images: a template from a backup, and a price for a licence. */
import { callApi } from "./api.js";
import { customerName } from "./customer_names.js";
import { checkbox, choice, field, fieldRow, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed, navigate } from "./frame.js";
import { splitList } from "./inputs.js";
import { nonEmpty } from "./instance_dialog.js";
import { readPrices } from "./licences.js";
import { quiet } from "./lists.js";
import { shellLine } from "./run_request.js";

/** @typedef {import("./instance_media.js").Image} Image */

/** Only a full backup can become a template. @param {Image} image */
export const templateButton = (image) =>
  image.backup_of && image.backup && !image.backup.incremental &&
  buttonIfAllowed("Make a template…", { needs: "operator", unscoped: true }, () => templateDialog(image));

/** @param {Image} backup */
function templateDialog(backup) {
  const values = {
    name: "",
    title: "",
    owner: backup.owner,
    licences: "",
    cloud_init: "", // "yes", "no", or empty for the same as the backup's VM
    agreed: false,
  };
  const changesOwner = () => backup.owner !== "" && values.owner.trim() !== backup.owner;
  /** @returns {Record<string, any>} */
  const body = () => ({
    ...nonEmpty({
      name: values.name,
      title: values.title,
      // Naming the present owner confirms to the API that this customer's data may go to others.
      from_customer: changesOwner() && values.agreed && backup.owner,
    }),
    owner: values.owner.trim(),
    // An empty list would drop the licences of the backup.
    licences: values.licences.trim() ? splitList(values.licences) : undefined,
    ...values.cloud_init && { cloud_init: values.cloud_init === "yes" },
  });
  formDialog(`Make a template of ${backup.name}`, {
    button: "Make",
    content: () => [
      h(
        "p",
        null,
        h("b", null, "Every VM from it gets all that is on this root disk, also passwords and keys."),
        " Remove those before the backup; on Windows, run Sysprep with BitLocker off. Each VM gets a new TPM, and no volumes.",
      ),
      h(
        "p",
        null,
        `The template replaces the backup, so ${backup.backup_of_name ?? "its VM"} can no longer be restored from it.`,
      ),
      fieldRow(
        field("Name", values, "name", { required: true, placeholder: "e.g. windows-2025" }),
        field("Title", values, "title", { placeholder: "e.g. Windows Server 2025" }),
      ),
      fieldRow(
        field("Only for the customer", values, "owner", { placeholder: "Everybody" }),
        field("Further licences to bill", values, "licences", { placeholder: "e.g. windows" }),
      ),
      backup.licences.length > 0 && quiet(`It keeps the licences of its VM: ${backup.licences.join(", ")}.`),
      choice("Has cloud-init or cloudbase-init", values, "cloud_init", [
        { value: "", text: "Like its VM: yes, unless that was installed from an ISO" },
        { value: "yes", text: "Yes" },
        { value: "no", text: "No" },
      ]),
      changesOwner() &&
      checkbox(`Give the data of ${customerName(backup.owner)} to others. This needs an admin.`, values, "agreed"),
    ],
    isReady: () => values.name.trim() !== "" && (!changesOwner() || values.agreed),
    command() {
      const { name, licences = [], cloud_init, ...textOptions } = body(); // title, from_customer and owner
      return shellLine([
        ...["better-compute", "images", "publish", backup.name, "--name", name ?? "NAME"],
        ...Object.entries(textOptions).flatMap(([option, text]) => text ? [`--${option.replace("_", "-")}`, text] : []),
        ...licences.flatMap((/** @type {string} */ licence) => ["--licence", licence]),
        ...cloud_init === undefined ? [] : [cloud_init ? "--cloud-init" : "--no-cloud-init"],
      ]);
    },
    async submit(key) {
      await callApi(`/v1/images/${backup.name}/publish`, { method: "POST", body: body(), key });
      navigate("/console/images");
    },
  });
}

/** @param {Image} image */
export const priceButton = ({ licences, backup_of }) =>
  licences.length > 0 && !backup_of && readPrices().value &&
  buttonIfAllowed("Price…", { needs: "admin", unscoped: true }, () => priceDialog(licences, readPrices().value));

/** @param {string[]} names @param {{currency: string, licences: Record<string, string>}} prices */
function priceDialog(names, { currency, licences }) {
  const values = Object.fromEntries(names.map((name) => [name, Object.hasOwn(licences, name) ? licences[name] : ""]));
  // A price of null removes the price, so the licence is free.
  const enteredPrices = () => names.map((name) => [name, values[name].trim() || null]);
  formDialog(`Price of ${names.join(" and ")}`, {
    button: "Save",
    content: () => [
      fieldRow(
        names.map((name) =>
          field(`${name}, ${currency} a month`, values, name, { inputmode: "decimal", placeholder: "Free" })
        ),
      ),
      quiet("It applies from now on to every VM that has this licence, from whichever image or ISO."),
    ],
    command: () =>
      shellLine([
        "better-compute",
        "prices",
        "set",
        ...enteredPrices().flatMap(([name, price]) => ["--licence", `${name}=${price ?? "none"}`]),
      ]),
    submit: () => callApi("/v1/prices", { method: "PATCH", body: { licences: Object.fromEntries(enteredPrices()) } }),
  });
}
