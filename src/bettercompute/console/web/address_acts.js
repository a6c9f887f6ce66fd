// @ts-check
/** What staff do about an IP address in trouble: null-route it during an attack, or replace it when it is on a
 * blocklist. */
import { callApi } from "./api.js";
import { checkbox, field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed, isAllowed } from "./frame.js";
import { parseDuration_ms } from "./inputs.js";
import { actionDialog, nonEmpty, OPERATOR, wording } from "./instance_dialog.js";
import { reasonField } from "./instance_fields.js";
import { quiet, readAllPages, table, time, withCode } from "./lists.js";
import { badge, panel } from "./parts.js";
import { shellLine } from "./run_request.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */

const ADMIN = { needs: "admin", unscoped: true };
const STATE_LABELS = new Map(Object.entries({
  blocking: "Applying",
  blocked: "Null-routed",
  failed: "Failed",
  withheld: "Withheld",
  unblocking: "Lifting",
  unblocked: "Lifted",
}));

/** States such as `blocking` still wait for a host. @param {string} state */
function toneOf(state) {
  if (state.endsWith("ing")) return "busy";
  return state === "unblocked" ? "plain" : "bad";
}

/** @param {string} prefix */
const addressOf = (prefix) => prefix.split("/")[0];

/** A single IPv4 address is written without its length. @param {string} prefix */
export const addressName = (prefix) => prefix.replace(/\/32$/, "");

/** Without an address, the dialog asks for one. */
export const nullRouteButton = (address = "") =>
  buttonIfAllowed(address ? "Null-route…" : "Null-route an IP address…", ADMIN, () => blockDialog(address));

/** @param {string} prefix */
export const liftButton = (prefix) =>
  buttonIfAllowed("Lift null route…", ADMIN, () => unblockDialog(addressOf(prefix)));

/** @param {Detail} instance @param {string} address one of its own */
export const replaceButton = (instance, address) =>
  buttonIfAllowed("Replace…", OPERATOR, () => replaceDialog(instance, address));

/** All null routes, and whether their hosts have confirmed them. Shows nothing if there is none. */
export function nullRoutesPanel() {
  const blocks = readAllPages("/v1/address-blocks").value ?? [];
  return blocks.length > 0 && panel(
    "Null routes",
    {},
    table(blocks, "prefix", {
      "IP address": ({ prefix }) => addressName(prefix),
      Status: ({ state, message }) => [
        badge(toneOf(state), STATE_LABELS.get(state) ?? state),
        message && quiet(withCode(message)),
      ],
      VM: ({ instance_id, instance_name }) =>
        instance_id && h("a", { class: "link", href: `/console/instances/${instance_id}` }, instance_name),
      Reason: ({ reason }) => reason,
      By: ({ blocked_by }) => blocked_by,
      // A null route that was lifted has no `since`.
      Until: ({ since, until }) => since && (time(until) ?? "Lifted by hand"),
      "": ({ since, prefix }) => since && liftButton(prefix),
    }),
  );
}

/** @param {string} knownAddress the IP address, or "" to ask for one */
function blockDialog(knownAddress) {
  const values = { address: knownAddress, reason: "", duration: "" };
  formDialog(`Null-route ${knownAddress || "an IP address"}`, {
    button: "Null-route",
    content: () => [
      h(
        "p",
        null,
        `No traffic passes from or to ${values.address.includes(":") ? "its whole IPv6 prefix" : "this address"}.`,
        " Its VM keeps running.",
      ),
      !knownAddress && field("IP address", values, "address", { required: true }),
      field("Reason", values, "reason", { required: true, placeholder: "The customer sees it" }),
      field("Duration", values, "duration", { placeholder: "e.g. 2h; empty: until it is lifted" }),
    ],
    command() {
      const { address = "ADDRESS", reason = "REASON", duration } = nonEmpty(values);
      const options = ["--why", reason, ...duration ? ["--for", duration] : []];
      return shellLine(["better-compute", "addresses", "block", address, ...options]);
    },
    submit(key) {
      const { duration, ...body } = nonEmpty(values);
      const duration_ms = parseDuration_ms(duration);
      return callApi("/v1/address-blocks", { method: "POST", body: { ...body, duration_ms }, key });
    },
  });
}

/** @param {string} address */
const unblockDialog = (address) =>
  formDialog(`Lift the null route of ${address}`, {
    button: "Lift",
    content: () => h("p", null, "Its traffic passes again, including an attack that is still going on."),
    command: () => shellLine(["better-compute", "addresses", "unblock", address]),
    submit: (key) => callApi("/v1/address-blocks/lift", { method: "POST", body: { address }, key }),
  });

/** @param {Detail} instance @param {string} former */
function replaceDialog(instance, former) {
  const values = { address: "", retire: false, why: "" };
  const version = former.includes(":") ? 6 : 4;
  const restart = instance.state !== "stopped";
  actionDialog(instance, "change-address", {
    title: `Replace ${former} of ${wording.nameOf(instance)}`,
    button: "Replace",
    content: () => [
      h(
        "p",
        null,
        restart && h("b", null, "The VM restarts. "),
        "A guest with neither cloud-init nor DHCP has no network until you enter the new address at its console.",
      ),
      field("New IP address", values, "address", { placeholder: "The next free one" }),
      version === 4 && isAllowed(ADMIN) && checkbox(`Retire ${former}, so that nobody gets it again`, values, "retire"),
      reasonField(values),
    ],
    body: () => ({
      // `next_versions` asks for the next free address of that IP version.
      ...values.address.trim() ? { addresses: [values.address.trim()] } : { next_versions: [version] },
      ...nonEmpty({ restart, retire: values.retire }),
    }),
    why: () => values.why.trim(),
  });
}
