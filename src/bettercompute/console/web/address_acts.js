// @ts-check
/** What staff do about an IP address in trouble: null-route it during an attack, or replace it when it is on a blocklist. */
import { ask } from "./api.js";
import { checkbox, field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { offer, refusal } from "./frame.js";
import { duration_ms } from "./inputs.js";
import { actDialog, filled, OPERATOR } from "./instance_dialog.js";
import { quiet, readAll, section, stateBadge, table, time, withCode } from "./lists.js";
import { shellLine } from "./run_request.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */

const ADMIN = { needs: "admin", whole: true };

/** @param {string} prefix */
const addressOf = (prefix) => prefix.split("/")[0];

/** Without an address, the dialog asks for one. */
export const blockButton = (address = "") =>
  offer(address ? "Block…" : "Block an address…", ADMIN, () => blockDialog(address));

/** @param {string} prefix */
const unblockButton = (prefix) => offer("Unblock…", ADMIN, () => unblockDialog(addressOf(prefix)));

/** The buttons beside one of an instance's public addresses.
 * @param {Detail} instance @param {{address: string, prefix: string}} record as `GET /v1/reverse-dns` lists it */
export const addressActs = (instance, { address, prefix }) => [
  instance.blocks.some((/** @type {any} */ block) => block.prefix === prefix)
    ? unblockButton(prefix)
    : blockButton(address),
  instance.addresses.includes(address) && offer("Replace…", OPERATOR, () => replaceDialog(instance, address)),
];

/** All null routes, and whether their hosts have confirmed them. Shows nothing if there is none. */
export function blockedAddresses() {
  const blocks = readAll("/v1/address-blocks").value ?? [];
  return blocks.length > 0 && section(
    "Blocked addresses",
    table(blocks, "prefix", {
      address: ({ prefix }) => prefix.replace(/\/32$/, ""),
      state: ({ state, message }) => [stateBadge(state), message && quiet(withCode(message))],
      VM: ({ instance_id, instance_name }) =>
        instance_id && h("a", { class: "link", href: `/console/instances/${instance_id}` }, instance_name),
      why: ({ reason }) => reason,
      by: ({ blocked_by }) => blocked_by,
      until: ({ since, until }) => since && (time(until) ?? "it is lifted"),
      "": ({ since, prefix }) => since && unblockButton(prefix),
    }),
  );
}

/** @param {string} known */
function blockDialog(known) {
  const values = { address: known, reason: "", lasts: "" };
  formDialog(`Block ${known || "an address"}`, {
    button: "Block",
    content: () => [
      h(
        "p",
        null,
        `No traffic passes from or to ${values.address.includes(":") ? "its whole IPv6 prefix" : "this address"}.`,
        " Its VM keeps running.",
      ),
      !known && field("IP address", values, "address", { required: true }),
      field("Why", values, "reason", { required: true, placeholder: "the customer reads it" }),
      field("For how long", values, "lasts", { placeholder: "e.g. 2h; empty: until it is lifted" }),
    ],
    command() {
      const { address = "ADDRESS", reason = "REASON", lasts } = filled(values);
      const options = ["--why", reason, ...lasts ? ["--for", lasts] : []];
      return shellLine(["better-compute", "addresses", "block", address, ...options]);
    },
    submit(key) {
      const { lasts, ...body } = filled(values);
      return ask("/v1/address-blocks", { method: "POST", body: { ...body, duration_ms: duration_ms(lasts) }, key });
    },
  });
}

/** @param {string} address */
const unblockDialog = (address) =>
  formDialog(`Unblock ${address}`, {
    button: "Unblock",
    content: () => h("p", null, "Its traffic passes again, including an attack that is still going on."),
    command: () => shellLine(["better-compute", "addresses", "unblock", address]),
    submit: (key) => ask("/v1/address-blocks/lift", { method: "POST", body: { address }, key }),
  });

/** @param {Detail} instance @param {string} former */
function replaceDialog(instance, former) {
  const values = { address: "", retire: false, why: "" }, version = former.includes(":") ? 6 : 4;
  const restart = instance.state !== "stopped";
  actDialog(instance, "change-address", {
    title: `Replace ${former} of ${instance.name}`,
    button: "Replace",
    content: () => [
      h(
        "p",
        null,
        restart && h("b", null, "The VM restarts. "),
        "A guest with neither cloud-init nor DHCP has no network until you enter the new address at its console.",
      ),
      field("New address", values, "address", { placeholder: "empty: the next free one" }),
      version === 4 && !refusal(ADMIN) && checkbox(`Retire ${former}, so that nobody gets it again`, values, "retire"),
      field("Why", values, "why", { placeholder: "for the audit log; the customer does not see it" }),
    ],
    body: () => ({
      ...values.address.trim() ? { addresses: [values.address.trim()] } : { next_versions: [version] },
      ...filled({ restart, retire: values.retire }),
    }),
    why: () => values.why.trim(),
  });
}
