// @ts-check
/** A server's title and labels. Volumes use the same dialog for their labels. */
import { callApi } from "../api.js";
import { field, formDialog } from "../dialog.js";
import { h } from "../dom.js";
import { draw } from "../frame.js";
import { instancePath, isOpenStackLabel, OPERATOR, userLabels } from "../instance_dialog.js";
import { quiet } from "../lists.js";
import { settingRow } from "../parts.js";
import { buttonUnless, nameOf, whyUnchangeable } from "./server_facts.js";

/** @typedef {import("./server_facts.js").Server} Server */

/** @param {Server} server @param {object} body */
const change = (server, body) => callApi(`${instancePath(server)}/labels`, { method: "PATCH", body });

/** @param {Server} server */
export function renameDialog(server) {
  const values = { title: nameOf(server) };
  formDialog(`Rename ${nameOf(server)}`, {
    button: "Rename",
    content: () => [
      field("Name", values, "title", { maxlength: 255, placeholder: server.name }),
      quiet(`Nothing restarts, and its hostname stays ${server.hostname || server.name}.`),
    ],
    submit: () => change(server, { title: values.title.trim() }),
  });
}

/** @param {any} thing a server or a volume */
export function labelBadges(thing) {
  const texts = userLabels(thing).map(([key, value]) => value ? `${key}=${value}` : key);
  return texts.length > 0 && h("span", { class: "server-labels" }, texts.map((text) => h("span", null, text)));
}

/** @param {Server} server */
export function labelsSetting(server) {
  /** @param {object} body */
  const save = (body) => change(server, body);
  return settingRow(
    "Labels",
    labelBadges(server) || "Labels such as env=prod help you to find servers in the list.",
    buttonUnless("Edit labels…", whyUnchangeable(server, OPERATOR), () => labelsDialog(nameOf(server), server, save)),
  );
}

/** @param {string} name @param {any} thing @param {(change: object) => Promise<any>} save */
export function labelsDialog(name, thing, save) {
  const had = new Map(userLabels(thing));
  const rows = had.size ? [...had].map(([key, value]) => ({ key, value })) : [{ key: "", value: "" }];
  /** @param {{key: string, value: string}} row @param {number} index */
  const rowView = (row, index) =>
    h(
      "div",
      { class: "label-row", role: "group", "aria-label": `Label ${index + 1}` },
      field("Key", row, "key", { maxlength: 128, placeholder: "env", required: row.value !== "" }),
      field("Value", row, "value", { maxlength: 255, placeholder: "prod" }),
      h("button", { type: "button", onclick: () => [rows.splice(index, 1), draw()] }, "Remove"),
    );
  /** @param {any} event */
  function add({ target }) {
    rows.push({ key: "", value: "" });
    draw();
    queueMicrotask(() => [...target.form.querySelectorAll("input")].at(-2).focus());
  }
  formDialog(`Labels of ${name}`, {
    button: "Save",
    content: () => [
      h("div", { class: "part" }, rows.map(rowView)),
      h("div", null, h("button", { type: "button", onclick: add }, "Add a label")),
    ],
    submit() {
      const pairs = rows.filter(({ key }) => key.trim()).map(({ key, value }) => [key.trim(), value.trim()]);
      const wanted = new Map(/** @type {[string, string][]} */ (pairs));
      if (wanted.size < pairs.length) throw new Error("Two labels have the same key. Remove one of them.");
      if ([...wanted.keys()].some(isOpenStackLabel)) throw new Error("Keys that begin with openstack/ are reserved.");
      // Only what differs, so that it undoes nothing that somebody else has changed meanwhile.
      return save({
        set: Object.fromEntries([...wanted].filter(([key, value]) => had.get(key) !== value)),
        remove: [...had.keys()].filter((key) => !wanted.has(key)),
      });
    },
  });
}
