// @ts-check
/** How to log in to a server: the line for `ssh`, or the address for Remote Desktop. */
import { copyable } from "../copy.js";
import { h } from "../dom.js";
import { quiet } from "../lists.js";
import { panel } from "../parts.js";
import { tabLink } from "./server_facts.js";

/** @typedef {import("./server_facts.js").Server} Server */

const SSH_PORT = 22, RDP_PORT = 3389;
const PRIVATE = /^(10|192\.168|172\.(1[6-9]|2\d|3[01])|100\.(6[4-9]|[7-9]\d|1[01]\d|12[0-7]))\.|^f[cd]/;

/** The IP address by which it is best known: a public one if it has any. @param {Server} server @returns {string} */
export function mainAddress({ addresses, floating_addresses }) {
  const floating = floating_addresses.map((/** @type {any} */ ip) => ip.address);
  const all = [...addresses, ...floating.filter((/** @type {string} */ address) => !address.includes("/"))];
  return all.find((address) => !PRIVATE.test(address)) ?? all[0] ?? "";
}

/** @param {Server} server */
export function loginPanel(server) {
  const { protocol, command, text } = server.login, isSsh = protocol === "ssh";
  return panel(
    "Log in",
    {},
    !command
      ? unreachable(server, isSsh ? SSH_PORT : RDP_PORT)
      : !server.login.console_only && [copyable(command), isSsh ? sshHints(server) : rdpHint()],
    quiet(
      `${text} `,
      !server.rescue_image && server.ssh_key_names.length > 0 && `SSH keys: ${server.ssh_key_names.join(", ")}. `,
      "Locked out? Use the ",
      tabLink(server, "console", "console"),
      ", or ",
      tabLink(server, "rescue", "reset the password"),
      ".",
    ),
    server.rescue_image && mountHint(),
  );
}

export const mountHint = () => [
  quiet(
    "The server's own disk has the serial number “root”. As root, find its largest partition and mount it, like this:",
  ),
  copyable("lsblk -o NAME,SERIAL,SIZE,FSTYPE"),
  copyable("mount /dev/vdb1 /mnt"),
];

/** @param {Server} server @param {number} port */
const unreachable = (server, port) =>
  h(
    "p",
    null,
    `This server has no public IP address. Forward port ${port} under `,
    tabLink(server, "networking", "Networking"),
    ", or use the ",
    tabLink(server, "console", "console"),
    ".",
  );

/** @param {Server} server */
function sshHints(server) {
  const { ssh } = server.inbound, networking = tabLink(server, "networking", "Networking");
  return [
    ssh === "closed" && h("p", null, h("b", null, "Port 22 is closed."), " Open it under ", networking, "."),
    ssh === "restricted" && quiet("Only some IP addresses reach port 22: see ", networking, "."),
  ];
}

const rdpHint = () =>
  quiet(`Enter this address in Remote Desktop. That must be turned on in Windows, and port ${RDP_PORT} must be open.`);
