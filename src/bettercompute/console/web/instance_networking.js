// @ts-check
/** An instance's tab Networking: its IP addresses, its firewall, and its private networks. */
import { addressName, liftButton, nullRouteButton, replaceButton } from "./address_acts.js";
import { customerUrl } from "./customer_names.js";
import { h } from "./dom.js";
import { isAllowed } from "./frame.js";
import { firewallPanel } from "./instance_firewall.js";
import { quiet, readAllPages, table, withQuery } from "./lists.js";
import { macAddressesOf } from "./mac_addresses.js";
import { badge, inlineCopy, panel, whenLoaded } from "./parts.js";
import { reverseName, reverseNameButton } from "./reverse_dns.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */
/** @typedef {Record<string, any>} Values */

/** @param {Detail} instance */
export function networkingView(instance) {
  const { instance_id, network, dhcp, ports, private_networks, owner } = instance;
  const isUnscoped = isAllowed({ unscoped: true });
  const manage = isUnscoped && owner &&
    h("a", { class: "button", href: `${customerUrl(owner)}&tab=networks` }, "Customer's networks");
  return [
    panel(
      "IP addresses",
      { lead: `In the network ${network}${dhcp ? ", with DHCP" : ""}.`, actions: manage },
      isUnscoped
        ? whenLoaded(
          readAllPages(withQuery("/v1/reverse-dns", { instance_id })),
          (records) => addressTable(instance, records),
        )
        : addressTable(instance, null),
    ),
    firewallPanel(instance),
    ports.length > 0 && panel(
      "Forwarded ports",
      {},
      table(
        ports.map((/** @type {Values} */ port) => ({ ...port, inside: `${port.protocol}/${port.guest_port}` })),
        "inside",
        {
          "Public address": ({ address, port }) => inlineCopy(`${address}:${port}`),
          "Port of the VM": ({ inside }) => inside,
        },
      ),
    ),
    private_networks.length > 0 && panel(
      "Private networks",
      {},
      table(private_networks, "mac_address", {
        Network: ({ name }) => name,
        "IP address": ({ address }) => address,
        "MAC address": ({ mac_address }) => mac_address,
      }),
    ),
  ];
}

/** Its addresses with their kinds. Only a public one has a reverse DNS record, and an IPv6 prefix may have several.
 * @param {Detail} instance @param {Values[] | null} records null: the token cannot read them */
function rowsOf({ addresses, floating_addresses }, records) {
  /** @param {string} address */
  const recordOf = (address) => records?.find((record) => record.address === address || record.prefix === address);
  /** @param {string} address */
  function primaryKind(address) {
    const version = address.includes(":") ? "IPv6" : "IPv4";
    if (!records) return version;
    return `${recordOf(address) ? "Public" : "Private"} ${version}`;
  }
  const orderedFirst = /** @type {Values[]} */ (floating_addresses).toSorted((a, b) => b.ordered - a.ordered);
  const rows = [
    ...addresses.map((/** @type {string} */ address) => ({ address, kind: primaryKind(address), isPrimary: true })),
    ...orderedFirst.map(({ address, name, ordered }) => ({
      address,
      kind: ordered ? "Extra IPv4, ordered with the VM" : `Floating IP ${name}`,
    })),
  ].map((row) => ({ ...row, record: recordOf(row.address) }));
  const furtherRecords = (records ?? []).filter((other) => !rows.some(({ record }) => record === other));
  return [
    ...rows,
    ...furtherRecords.map((record) => ({ address: record.address, kind: `In ${record.prefix}`, record })),
  ];
}

/** @param {Detail} instance @param {Values[] | null} records */
function addressTable(instance, records) {
  const bindings = macAddressesOf(instance.instance_id);
  /** @param {Values} row */
  const nullRouteOf = ({ address, record }) =>
    instance.blocks.find((/** @type {Values} */ { prefix }) =>
      prefix === record?.prefix || addressName(prefix) === address
    );
  /** @param {Values} row */
  function typeCell({ address, kind, record, isPrimary }) {
    const binding = bindings.find((candidate) => candidate.address === address);
    return [
      kind,
      isPrimary && address.includes(":") && record && quiet(record.prefix),
      binding && quiet(`Virtual MAC ${binding.mac_address} on ${binding.node_id || "any host"}`),
    ];
  }
  /** @param {Values} row */
  const buttons = (row) =>
    h(
      "div",
      { class: "acts wraps" },
      row.record && [
        reverseNameButton(row.record),
        nullRouteOf(row) ? liftButton(nullRouteOf(row).prefix) : nullRouteButton(row.record.address),
        row.isPrimary && replaceButton(instance, row.address),
      ],
    );
  return table(rowsOf(instance, records), "address", {
    "IP address": (row) => [inlineCopy(row.address), nullRouteOf(row) && [" ", badge("bad", "Null-routed")]],
    Type: typeCell,
    ...records?.length && { "Reverse DNS": (/** @type {Values} */ { record }) => record && reverseName(record) },
    "": buttons,
  });
}
