// @ts-check
/** What the console and the portal share about volumes: their states, and the dialogs that need no price. */
import { callApi } from "./api.js";
import { choice, field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { wording } from "./instance_dialog.js";
import { badge, inlineCopy } from "./parts.js";
import { capitalized } from "./words.js";

/** @typedef {Record<string, any>} Values */
/** Writes "Copy as command" for the staff. @typedef {(verb: string, ...words: string[]) => string} Command */

/** The other states wait for an agent or a host. @type {Record<string, import("./parts.js").Tone>} */
const TONES = { detached: "plain", attached: "good", failed: "bad" };

/** @param {Values} volume */
export const volumeBadge = ({ state }) => badge(TONES[state] ?? "busy", capitalized(state));

/** @param {Values} volume */
export const volumePath = ({ volume_id }) => `/v1/volumes/${volume_id}`;

/** @param {Values} volume @returns {string} */
export const nameOf = ({ title, name }) => title || name;

/** @param {Values} volume @param {object} body */
export const relabel = (volume, body) => callApi(`${volumePath(volume)}/labels`, { method: "PATCH", body });

/** @param {Values[]} instances */
export const optionsOf = (instances) => instances.map((vm) => ({ value: vm.instance_id, text: wording.nameOf(vm) }));

/** @param {Values} volume */
export function renameDialog(volume) {
  const values = { title: nameOf(volume) };
  formDialog(`Rename ${nameOf(volume)}`, {
    button: "Rename",
    content: () => field("Name", values, "title", { maxlength: 255, placeholder: volume.name }),
    submit: () => relabel(volume, { title: values.title.trim() }),
  });
}

/** @param {Values} volume @param {Values[]} instances @param {Command} [command] */
export function attachDialog(volume, instances, command) {
  const values = { instance: instances[0].instance_id };
  formDialog(`Attach ${nameOf(volume)}`, {
    button: "Attach",
    content: () => [
      choice(capitalized(wording.noun), values, "instance", optionsOf(instances)),
      h("p", null, "Nothing restarts. Linux finds the volume at ", inlineCopy(volume.device)),
    ],
    command: command && (() => command("attach", values.instance)),
    submit: (key) => callApi(`${volumePath(volume)}/attach`, { method: "POST", body: values, key }),
  });
}

/** @param {Values} volume @param {Command} [command] */
export const detachDialog = (volume, command) =>
  formDialog(`Detach ${nameOf(volume)}`, {
    button: "Detach",
    content: () => [
      h("p", null, h("b", null, `First unmount it in ${volume.instance_name},`), " and take it out of /etc/fstab."),
      h("p", null, `It keeps its data and is still billed. New backups of the ${wording.noun} will not include it.`),
    ],
    command: command && (() => command("detach")),
    submit: (key) => callApi(`${volumePath(volume)}/detach`, { method: "POST", key }),
  });

/** @param {Values} volume @param {Command} [command] */
export const deleteDialog = (volume, command) =>
  formDialog(`Delete ${nameOf(volume)}`, {
    button: "Delete volume",
    destroys: () => true,
    content: () => h("p", null, h("b", null, "Everything on it is lost."), " Any charge for it ends now."),
    command: command && (() => command("delete")),
    submit: () => callApi(volumePath(volume), { method: "DELETE" }),
  });
