// @ts-check
/** The dialog that sets the PTR name of a public address. */
import { callApi } from "./api.js";
import { field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { quiet } from "./lists.js";

/** @param {Record<string, any>} record as `GET /v1/reverse-dns` lists it
 * @param {{command?: (typed: {address: string, name: string}) => string}} [options] */
export function reverseNameDialog(record, { command } = {}) {
  const values = { address: record.address, name: record.custom ? record.name : "" };
  const typed = () => ({ address: values.address.trim(), name: values.name.trim() });
  formDialog("Set reverse DNS", {
    button: "Save",
    content: () => [
      record.address.includes(":")
        ? field(`An address in ${record.prefix}`, values, "address")
        : h("p", null, record.address),
      field("Name", values, "name", { placeholder: "e.g. mail.example.com" }),
      quiet("Leave it empty for the default. Mail servers also expect the name to resolve to this address."),
    ],
    isReady: () => typed().address !== "",
    command: command && (() => command(typed())),
    submit() {
      const { address, name } = typed();
      const path = `/v1/reverse-dns/${encodeURIComponent(address)}`;
      return callApi(path, name ? { method: "PUT", body: { name } } : { method: "DELETE" });
    },
  });
}
