// @ts-check
/** The dialogs that add machines: a pasted list, or one that has asked to boot. */
import { callApi } from "./api.js";
import { field, fieldRow, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { parseLabels } from "./inputs.js";
import { quiet, withCode } from "./lists.js";
import { Preview } from "./preview.js";
import { shellLine } from "./run_request.js";
import { counted, listed, number } from "./words.js";

const FAULTS_MAX = 50;

export function importDialog() {
  const values = { text: "", columns: "" };
  const renamings = () => values.columns.split(",").map((pair) => pair.trim()).filter(Boolean);
  const body = () => ({
    text: values.text,
    columns: Object.fromEntries(
      renamings().map((pair) => {
        const [, title, column] = /^(.*)=(.*)$/.exec(pair) ?? [];
        if (!title) throw new Error(`"${pair}" renames no column: write it as NIC1 MAC=mac.`);
        return [title.trim(), column.trim()];
      }),
    ),
  });
  const preview = new Preview(body, async (request) => {
    const list = await callApi("/v1/machine-lists", { method: "POST", body: request });
    if (list.faults.length) return list;
    return { ...list, ...await callApi("/v1/machines", { method: "POST", body: { ...request, dry_run: true } }) };
  });
  formDialog("Import machines", {
    button: "Add",
    content: () => [
      field("List", values, "text", {
        rows: 8,
        wrap: "off",
        placeholder: "name,mac,serial,label.rack\nrack7-u12,3c:ec:ef:10:20:12,S4521,7",
      }),
      field("Rename columns", values, "columns", { placeholder: "e.g. Hostname=name, NIC1 MAC=mac" }),
      values.text.trim() ? preview.view(listView) : quiet("Paste CSV, or cells of a spreadsheet with the header row."),
    ],
    isReady: () => preview.current?.faults.length === 0,
    // The list may hold passwords, which do not belong into a shell's history.
    command: () =>
      shellLine([
        ...["better-compute", "machines", "add", "--file", "machines.csv"],
        ...renamings().flatMap((pair) => ["--column", pair]),
      ]),
    submit: (key) => callApi("/v1/machines", { method: "POST", body: body(), key }),
  });
}

/** @param {any} list */
function listView({ faults, ignored_columns, added, updated, unchanged, needs_inspection }) {
  if (faults.length) {
    return [
      h("b", null, `Nothing is added while the list has ${counted(faults.length, "error")}`),
      h(
        "ul",
        { class: "scrolled", tabindex: 0 },
        faults.slice(0, FAULTS_MAX).map((/** @type {any} */ { line, message }) =>
          h("li", { class: "alarm" }, line > 0 && `line ${line}: `, withCode(message))
        ),
      ),
    ];
  }
  return [
    Object.entries({ new: added, changed: updated, unchanged }).map(([word, names]) =>
      names.length > 0 && h("p", null, h("b", null, `${number(names.length)} ${word}: `), listed(names))
    ),
    needs_inspection.length > 0 &&
    h(
      "p",
      { class: "alarm" },
      `A new MAC address or serial number resets the inspection of ${listed(needs_inspection)}.`,
    ),
    ignored_columns.length > 0 && quiet(`These columns are not stored: ${ignored_columns.join(", ")}`),
  ];
}

/** @param {{mac: string, site: string, agent: string}} unknown */
export function addDialog({ mac, site, agent }) {
  const values = { name: "", labels: "" };
  formDialog(`Add the machine ${mac}`, {
    button: "Add",
    content: () => [
      fieldRow(
        field("Name", values, "name", { required: true, placeholder: "e.g. rack7-u12" }),
        field("Labels", values, "labels", { placeholder: "e.g. rack=7" }),
      ),
      quiet("Its node gets this name and these labels. Nothing boots until you inspect it."),
    ],
    isReady: () => values.name.trim() !== "",
    command: () =>
      shellLine([
        ...["better-compute", "machines", "add", values.name.trim() || "NAME"],
        ...["--mac", mac, "--site", site, "--agent", agent],
        ...Object.entries(parseLabels(values.labels)).flatMap((pair) => ["--label", pair.join("=")]),
      ]),
    async submit(key) {
      const body = { machines: [{ name: values.name.trim(), mac, site, agent, labels: parseLabels(values.labels) }] };
      // The same request would give a machine of this name another address.
      const { updated } = await callApi("/v1/machines", { method: "POST", body: { ...body, dry_run: true } });
      if (updated.length) throw new Error(`There is a machine ${updated[0]} already: choose another name.`);
      await callApi("/v1/machines", { method: "POST", body, key });
    },
  });
}
