// @ts-check
/** The step inside a server without which a private network or a floating IP does not answer. */
import { copyable } from "../copy.js";
import { choice, closeButton, openDialog } from "../dialog.js";
import { h } from "../dom.js";
import { facts, quiet } from "../lists.js";
import { addressCommands, netplan } from "./guest_commands.js";
import { titleOf } from "./networking.js";

/** @typedef {Record<string, any>} Values */
/** @typedef {{ip: string, netplan: string, nmcli: string}} Commands */

const TOOLS = [
  { value: "ip", text: "Commands for any Linux, until the next restart" },
  { value: "netplan", text: "Commands for netplan (Ubuntu, Debian), permanent" },
  { value: "nmcli", text: "Commands for NetworkManager (AlmaLinux, Rocky Linux), permanent" },
];

/** @param {Values} server @param {{why: string, settings: Values, commands: Commands, windows: string}} step */
function setupDialog(server, { why, settings, commands, windows }) {
  /** @type {{tool: keyof Commands}} */ const values = { tool: "ip" };
  openDialog(`Configure the IP address inside ${titleOf(server)}`, () => [
    h("p", null, why),
    facts(settings),
    server.os === "windows" ? h("p", null, windows) : [
      choice("Log in to the server, and run", values, "tool", TOOLS),
      h("div", { class: "commands" }, copyable(commands[values.tool])),
    ],
    quiet("You find this again under “Set up…”, in the server's Networking tab."),
    h("div", { class: "buttons" }, closeButton()),
  ]);
}

/** @param {Values} server @param {Values} network one that the server is in */
export function privateSetupDialog(server, network) {
  const { name, mtu } = network;
  const { address, mac_address } = server.private_networks.find((/** @type {Values} */ nic) => nic.name === name);
  const settings = [`match: {macaddress: "${mac_address}"}`, `mtu: ${mtu}`, `addresses: ["${address}"]`];
  setupDialog(server, {
    why: `The server has a network interface in ${titleOf(network)}. Unless it was created with this network, ` +
      "that interface has no IP address until you set it.",
    settings: { "IP address": address, "MAC address": mac_address, MTU: mtu },
    commands: {
      ip: [
        `nic=$(ip -brief link | awk '/${mac_address}/ {print $1}')`,
        `sudo ip link set "$nic" mtu ${mtu} up`,
        `sudo ip address add ${address} dev "$nic"`,
      ].join("\n"),
      netplan: netplan(`private-${name}`, `private-${name}`, settings),
      nmcli: `sudo nmcli connection add type ethernet con-name private-${name} ethernet.mac-address ${mac_address} ` +
        `ethernet.mtu ${mtu} ipv4.method manual ipv4.addresses ${address}`,
    },
    windows: "In Windows, give the network adapter with this MAC address the IP address and the MTU, and no gateway.",
  });
}

/** @param {Values} server @param {Values} floating */
export function floatingSetupDialog(server, floating) {
  const why =
    `The server answers at ${floating.address} only after you add that IP address to its first network interface.`;
  addressSetupDialog(server, floating, { why, file: `floating-${floating.name}` });
}

/** @param {Values} server @param {Values} extra an IP address of the server's order */
export function extraSetupDialog(server, extra) {
  const why =
    `If the server does not answer at ${extra.address}, add that IP address to its first network interface. ` +
    "That is needed if you have ordered it later, or installed the system from an ISO file.";
  addressSetupDialog(server, extra, { why, file: `extra-${extra.address}` });
}

/** @param {Values} server @param {Values} floating @param {{why: string, file: string}} texts */
function addressSetupDialog(server, { address, guest_command }, { why, file }) {
  const [family, cidr] = address.includes(":") ? ["ipv6", `${address}/128`] : ["ipv4", `${address}/32`];
  setupDialog(server, {
    why,
    settings: { "IP address": cidr, "MAC address": server.mac_address },
    commands: addressCommands({ address, guest_command }, file),
    windows: family === "ipv6"
      ? "In Windows, run this in PowerShell, with the name of the network adapter that has this MAC address: " +
        `New-NetIPAddress -InterfaceAlias NAME -IPAddress ${address} -PrefixLength 128 -SkipAsSource $true`
      : "In Windows, add it as an additional IP address of the network adapter with this MAC address. " +
        "That switches DHCP off, so enter the adapter's current IP address, gateway and DNS servers too.",
  });
}

/** The dialog only shows instructions, so its button needs no right.
 * @param {string} subject @param {() => unknown} onclick */
export const setupButton = (subject, onclick) =>
  h("button", { type: "button", "aria-description": subject, onclick }, "Set up…");
