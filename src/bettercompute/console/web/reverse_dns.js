// @ts-check
/** The PTR names of public addresses. */
import { read } from "./api.js";
import { h } from "./dom.js";
import { buttonIfAllowed, whyForbidden } from "./frame.js";
import { OPERATOR } from "./instance_dialog.js";
import { quiet, table } from "./lists.js";
import { panel } from "./parts.js";
import { reverseNameDialog } from "./reverse_name.js";
import { shellLine } from "./run_request.js";

const ROWS_MAX = 500;

/** @param {Record<string, any>} record as `GET /v1/reverse-dns` lists it */
export const reverseName = ({ name, custom }) =>
  h("span", { class: custom ? "anywhere" : "anywhere quiet" }, name ?? "None");

/** @param {Record<string, any>} record */
export const reverseNameButton = (record) =>
  buttonIfAllowed("Reverse DNS…", OPERATOR, () => reverseNameDialog(record, { command }));

/** Shows nothing if there is no public address. @param {{owner: string}} filter */
export function reverseNames(filter) {
  if (whyForbidden({ needs: "viewer", unscoped: true })) return null;
  const { value } = read(`/v1/reverse-dns?${new URLSearchParams(filter)}&limit=${ROWS_MAX}`);
  return value?.items.length > 0 && panel(
    "Reverse DNS",
    {},
    table(value.items, "address", {
      "IP address": ({ address }) => address,
      "Used by": ({ holder }) => holder,
      Name: reverseName,
      "": reverseNameButton,
    }),
    value.next && quiet(`Only the first ${ROWS_MAX} addresses are shown.`),
  );
}

/** @param {{address: string, name: string}} typed */
const command = ({ address, name }) =>
  shellLine(["better-compute", "reverse-dns", ...name ? ["set", address, name] : ["remove", address]]);
