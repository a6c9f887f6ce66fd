// @ts-check
/** The answer to an abuse report: who had an IP address and a port at a time. See docs/vms/abuse.md. */
import { nullRouteButton } from "./address_acts.js";
import { callApi } from "./api.js";
import { customerLink } from "./customer_names.js";
import { h } from "./dom.js";
import { actionButton } from "./instance_acts.js";
import { isGone } from "./instance_dialog.js";
import { outboundButton } from "./instance_firewall.js";
import { statusBadge } from "./instance_status.js";
import { withQuery } from "./lists.js";
import { dayAndTime } from "./words.js";
import { parseWallClock } from "./zone.js";

/** @typedef {{address: string, port: string, time: string}} Report */
/** An entry of /v1/address-history. `instance` is null if it cannot be read any more.
 * @typedef {Record<string, any> & {instance: import("./instance_dialog.js").Detail | null}} Use */

const USES_MAX = 8, PORT_MAX = 65_535;
const OCTET = "(?:25[0-5]|2[0-4]\\d|1?\\d?\\d)";
// tcpdump writes a dot before the port.
const IPV4 = new RegExp(`^((?:${OCTET}\\.){3}${OCTET})(?:[:.](\\d+))?$`);
const IPV6 = /^\[([\da-f:.]+)\](?::(\d+))?$|^([\da-f:.]+)$/i;
const ISO_TIME = /^(\d{4}-\d\d-\d\d)[T ](\d\d:\d\d(?::\d\d)?)(?:\.\d+)? ?(Z|UTC|GMT|[+-]\d\d:?\d\d)?$/i;
const MAIL_TIME = /^(?:\w{3}, )?\d\d? [a-z]{3} \d{4} \d\d:\d\d(?::\d\d)? (?:UTC|GMT|[+-]\d{4})$/i;

/** The report in a text that begins with a whole IP address, or null. @param {string} text @returns {Report | null} */
export function parseReport(text) {
  // Reports write `[.]`, so that mail programs make no link.
  const [addressAndPort, ...timeWords] = text.trim().replaceAll("[.]", ".").split(/\s+/);
  const time = timeWords.join(" ");
  const ipv4 = IPV4.exec(addressAndPort);
  if (ipv4) return { address: ipv4[1], port: ipv4[2] ?? "", time };
  const [, bracketed, port = "", bare] = IPV6.exec(addressAndPort) ?? [];
  const address = bracketed ?? bare;
  const isValidIpv6 = address && URL.canParse(`http://[${address}]`);
  return isValidIpv6 ? { address, port, time } : null;
}

/** A time without a zone is in the page's. Forms that browsers would guess at are refused, because a wrong hour names
 * the wrong customer. @param {string} text */
export function parseReportTime(text) {
  const [, day, time, zone] = ISO_TIME.exec(text) ?? [];
  // `Date.parse` needs the zone as `Z` or `+01:00`, and would take February 30 for a day in March.
  const offset = zone?.replace(/^(utc|gmt|z)$/i, "Z").replace(/^([+-]\d\d):?/, "$1:");
  const isValidDay = day && new Date(day).toJSON()?.startsWith(day);
  let at = NaN;
  if (isValidDay) at = zone ? Date.parse(`${day}T${time}${offset}`) : parseWallClock(`${day}T${time}`);
  else if (MAIL_TIME.test(text)) at = Date.parse(text);
  if (Number.isNaN(at)) {
    throw new Error(`“${text}” is not a time. Write it like 2026-12-24 14:30 UTC, or 2026-12-24 15:30 +01:00.`);
  }
  return at;
}

/** @param {Report} report @returns {Promise<{uses: Use[], hasMore: boolean}>} */
export async function trace({ address, port, time }) {
  if (port && !(Number(port) >= 1 && Number(port) <= PORT_MAX)) throw new Error(`A port is from 1 to ${PORT_MAX}.`);
  const at = time && new Date(parseReportTime(time)).toISOString();
  const page = await callApi(withQuery("/v1/address-history", { address, port, at, limit: String(USES_MAX) }));
  /** @type {any[]} */ const items = page.items;
  const ids = [...new Set(items.map(({ instance_id }) => instance_id))];
  const found = await Promise.all(ids.map((id) => callApi(`/v1/instances/${id}`).catch(() => null)));
  const uses = items.map((use) => ({ ...use, instance: found[ids.indexOf(use.instance_id)] }));
  return { uses, hasMore: Boolean(page.next) };
}

/** @param {Use} use */
function usedPartText({ prefix, protocol, port, last_port }) {
  if (protocol === "nat") return `Source ports ${port} to ${last_port} of a shared address`;
  return protocol ? `Forwarded port ${protocol}/${port} of a shared address` : prefix.replace(/\/32$/, "");
}

/** @param {Use} use */
const isNullRouted = ({ instance, prefix }) =>
  instance?.blocks.some((/** @type {any} */ block) => block.prefix === prefix);

/** @param {Use} use */
export function useRow(use) {
  const { instance, instance_id, instance_name, owner, since, until, node_id } = use;
  const href = `/console/instances/${instance_id}`;
  const wasTransferred = instance && instance.owner !== owner;
  const title = wasTransferred ? "" : instance?.title; // after a transfer, the title is another customer's
  const name = h("b", null, title || instance_name);
  return h(
    "li",
    { class: "use" },
    h("p", { class: "apart" }, instance ? [h("a", { class: "link", href }, name), statusBadge(instance)] : name),
    h("p", null, "Customer: ", customerLink(owner) || "none"),
    h(
      "p",
      { class: "quiet" },
      `${usedPartText(use)}, `,
      until ? `${dayAndTime(since)} to ${dayAndTime(until)}` : `since ${dayAndTime(since)}`,
    ),
    wasTransferred && h("p", { class: "alarm" }, "This VM has been transferred to another customer since."),
    use.is_host_address &&
      h("p", null, `This is also the address of ${node_id}, so the host itself may be the sender.`),
    instance && !isGone(instance) && !wasTransferred && h(
      "p",
      { class: "actions" },
      // A null route of an address that is shared, or was given up, would hit other customers.
      !use.protocol && !until && !isNullRouted(use) && nullRouteButton(use.prefix.split("/")[0]),
      outboundButton(instance),
      actionButton(instance, "suspend"),
    ),
  );
}
