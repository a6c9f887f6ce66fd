// @ts-check
/** What may reach an instance, with the dialogs that the portal shares, and what it may not send. */
import { chooseFirewallsDialog, ownRulesDialog, sshTunnelDialog } from "./firewall_dialogs.js";
import { openPorts } from "./firewall_rules.js";
import { buttonIfAllowed } from "./frame.js";
import { splitList } from "./inputs.js";
import { actionDialog, OPERATOR, wording } from "./instance_dialog.js";
import { denyField, reasonField } from "./instance_fields.js";
import { instanceCommand } from "./instance_request.js";
import { facts, quiet } from "./lists.js";
import { panel } from "./parts.js";

/** @typedef {import("./instance_dialog.js").Detail} Detail */

/** @param {Detail} instance */
export const outboundButton = (instance) =>
  buttonIfAllowed("Block outbound ports…", OPERATOR, () => outboundDialog(instance));

/** @param {Detail} instance */
function outboundDialog(instance) {
  const values = { deny_out: instance.deny_out.join(", "), why: "" };
  actionDialog(instance, "set", {
    title: `Block outbound ports of ${wording.nameOf(instance)}`,
    button: "Save",
    content: () => [
      quiet("The VM cannot connect to these ports of other servers. tcp/25 stops spam, and mail still comes in."),
      denyField(values),
      reasonField(values),
    ],
    body: () => ({ deny_out: splitList(values.deny_out) }),
    why: () => values.why.trim(),
    isReady: () => splitList(values.deny_out).join() !== instance.deny_out.join(),
  });
}

/** @param {Detail} instance */
export function firewallPanel(instance) {
  const { instance_id, inbound, firewalls, allow, deny_out, ssh_host_only } = instance;
  const options = { command: (/** @type {any} */ body) => instanceCommand("set", instance_id, body) };
  const actions = [
    !firewalls.length && buttonIfAllowed("Edit rules…", OPERATOR, () => ownRulesDialog(instance, options)),
    buttonIfAllowed(
      "Choose firewalls…",
      { ...OPERATOR, unscoped: true },
      () => chooseFirewallsDialog(instance, options),
    ),
    buttonIfAllowed(
      `${ssh_host_only ? "Unblock" : "Block"} direct SSH…`,
      OPERATOR,
      () => sshTunnelDialog(instance, options),
    ),
    outboundButton(instance),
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
