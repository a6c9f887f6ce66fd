// @ts-check
/** What may reach an instance, with the dialogs that the portal shares. */
import { chooseFirewallsDialog, ownRulesDialog, sshTunnelDialog } from "./firewall_dialogs.js";
import { openPorts } from "./firewall_rules.js";
import { offer } from "./frame.js";
import { OPERATOR } from "./instance_dialog.js";
import { instanceCommand } from "./instance_request.js";
import { facts } from "./lists.js";
import { panel } from "./parts.js";

/** @param {import("./instance_dialog.js").Detail} instance */
export function firewallPanel(instance) {
  const { instance_id, inbound, firewalls, allow, deny_out, ssh_host_only } = instance;
  const options = { command: (/** @type {any} */ body) => instanceCommand("set", instance_id, body) };
  const actions = [
    !firewalls.length && offer("Edit rules…", OPERATOR, () => ownRulesDialog(instance, options)),
    offer("Choose firewalls…", { ...OPERATOR, whole: true }, () => chooseFirewallsDialog(instance, options)),
    offer(`${ssh_host_only ? "Unblock" : "Block"} direct SSH…`, OPERATOR, () => sshTunnelDialog(instance, options)),
  ];
  return panel(
    "Firewall",
    { actions },
    facts({
      "Open now": openPorts(inbound),
      Firewalls: firewalls.map((/** @type {{name: string}} */ { name }) => name).join(", "),
      "Inbound rules": allow.join(", "),
      "Blocked outbound": deny_out.join(", "),
      SSH: ssh_host_only && "Only through a tunnel from its host",
    }),
  );
}
