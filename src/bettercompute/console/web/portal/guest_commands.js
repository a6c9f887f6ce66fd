// @ts-check
/** The shell commands that give a Linux server a further IP address. */

/** @param {string} file @param {string} device @param {string[]} settings */
export function netplan(file, device, settings) {
  const path = `/etc/netplan/60-${file}.yaml`;
  return [
    `sudo install -m 600 /dev/stdin ${path} <<'EOF'`,
    ...["network:", "  version: 2", "  ethernets:", `    ${device}:`, ...settings.map((line) => `      ${line}`)],
    "EOF",
    "sudo netplan apply",
  ].join("\n");
}

/** @param {{address: string, guest_command: string}} floating @param {string} file a name for its settings */
export function addressCommands({ address, guest_command }, file) {
  const [family, cidr] = address.includes(":") ? ["ipv6", `${address}/128`] : ["ipv4", `${address}/32`];
  // An IPv6 address must be deprecated, or the server sends from it, and reaches nothing once it is unassigned.
  const netplanAddress = family === "ipv6" ? `{"${cidr}": {lifetime: 0}}` : `"${cidr}"`;
  return {
    ip: `sudo ${guest_command}`,
    netplan: netplan(file, "eth0", [`addresses: [${netplanAddress}]`]),
    nmcli: family === "ipv6" ? dispatcherScript(file, cidr) : changeProfile(`+ipv4.addresses ${cidr}`),
  };
}

/** A NetworkManager profile cannot deprecate an address, so a script adds it before the network is online. It goes on
 * `lo`, because reconfiguring eth0 would remove it there. The host routes it through the server's first address.
 * @param {string} file @param {string} cidr */
function dispatcherScript(file, cidr) {
  const path = `/etc/NetworkManager/dispatcher.d/pre-up.d/60-${file}`;
  return [
    `sudo install -D -m 755 /dev/stdin ${path} <<'EOF'`,
    "#!/bin/sh",
    `exec ip address replace ${cidr} dev lo preferred_lft 0`,
    "EOF",
    `sudo ${path}`,
    changeProfile(`-ipv6.addresses ${cidr}`), // if the profile has the address too, the server still sends from it
  ].join("\n");
}

/** @param {string} setting */
const changeProfile = (setting) =>
  `sudo nmcli connection modify "$(nmcli -g GENERAL.CONNECTION device show eth0)" ${setting}\n` +
  "sudo nmcli device reapply eth0";
