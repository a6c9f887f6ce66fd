// @ts-check
/** An instance's title and labels. */
import { callApi } from "./api.js";
import { field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { instancePath, userLabels, wording } from "./instance_dialog.js";
import { quiet } from "./lists.js";
import { shellLine } from "./run_request.js";

/** @param {Record<string, string>} labels */
const asLines = (labels) => Object.entries(labels).map((pair) => pair.join("="));

/** @param {Record<string, string>} labels */
export const labelList = (labels) =>
  Object.keys(labels).length > 0 && asLines(labels).map((text) => h("div", null, text));

/** One on each line, because a value may have commas and spaces. @param {string} text */
const parseLabelLines = (text) =>
  new Map(
    text.split("\n").filter((line) => line.trim()).map((line) => {
      const [key, ...value] = line.split("=");
      if (!value.length) throw new Error(`"${line}" is no label: write it as env=prod.`);
      return [key.trim(), value.join("=").trim()];
    }),
  );

/** @param {import("./instance_dialog.js").Detail} instance */
export function labelsDialog(instance) {
  const values = { title: instance.title, labels: asLines(Object.fromEntries(userLabels(instance))).join("\n") };
  const before = JSON.stringify(values), had = parseLabelLines(values.labels);
  /** Only what differs, so that it undoes nothing that the customer has changed meanwhile. */
  function body() {
    const wanted = parseLabelLines(values.labels);
    return {
      title: values.title === instance.title ? undefined : values.title.trim(),
      set: Object.fromEntries([...wanted].filter(([key, value]) => had.get(key) !== value)),
      remove: [...had.keys()].filter((key) => !wanted.has(key)),
    };
  }
  formDialog(`Title and labels of ${wording.nameOf(instance)}`, {
    button: "Save",
    content: () => [
      field("Title", values, "title", { maxlength: 255, placeholder: "e.g. Shop, Berlin" }),
      field("Labels", values, "labels", { rows: 4, placeholder: "env=prod, one on each line" }),
      quiet("The customer sees both, and can change them. Nothing restarts."),
    ],
    isReady: () => JSON.stringify(values) !== before,
    command() {
      const { title, set, remove } = body();
      return shellLine([
        ...["better-compute", "instances", "label", instance.instance_id],
        ...[...asLines(set), ...remove.map((key) => `${key}-`)],
        ...title === undefined ? [] : ["--title", title],
      ]);
    },
    submit: () => callApi(`${instancePath(instance)}/labels`, { method: "PATCH", body: body() }),
  });
}
