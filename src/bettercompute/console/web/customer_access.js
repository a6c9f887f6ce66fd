// @ts-check
/** A customer's saved SSH keys, spread groups and named firewalls. */
import { h } from "./dom.js";
import { deleteFirewallDialog, firewallRulesDialog, newFirewallDialog } from "./firewall_dialogs.js";
import { openPorts } from "./firewall_rules.js";
import { buttonIfAllowed } from "./frame.js";
import { OPERATOR } from "./instance_dialog.js";
import { pagedList, quiet, table, time, withCode, withQuery } from "./lists.js";
import { badge, panel } from "./parts.js";
import { addGroupDialog, groupTable, PURPOSE } from "./spread_groups.js";

/** @param {string} owner */
export const spreadView = (owner) =>
  panel(
    "Spread groups",
    { lead: PURPOSE, actions: buttonIfAllowed("Add a spread group…", OPERATOR, () => addGroupDialog(owner)) },
    pagedList(withQuery("/v1/spread-groups", { owner, limit: "100" }), "No spread groups.", (groups) =>
      groupTable(groups, OPERATOR)),
  );

/** @param {string} owner */
export const keysView = (owner) =>
  panel(
    "SSH keys",
    { lead: "The customer saves these in the portal, and chooses among them for a new VM." },
    pagedList(withQuery("/v1/ssh-keys", { owner, limit: "100" }), "No SSH keys.", (keys) =>
      table(keys, "key_id", {
        Name: ({ name }) => h("span", { class: "anywhere" }, name),
        Type: ({ type }) => type,
        Fingerprint: ({ fingerprint }) => h("code", { class: "anywhere" }, fingerprint),
        Created: ({ created_at }) => time(created_at),
      })),
  );

/** @param {string} owner */
export const firewallsView = (owner) =>
  panel(
    "Firewalls",
    {
      lead: "Sets of rules that several VMs can share. A VM's own rules are on its page.",
      actions: buttonIfAllowed("Add a firewall…", OPERATOR, () => newFirewallDialog({ owner })),
    },
    pagedList(withQuery("/v1/firewalls", { owner, limit: "100" }), "No firewalls.", firewallTable),
  );

/** @param {Record<string, any>[]} firewalls */
const firewallTable = (firewalls) =>
  table(firewalls, "firewall_id", {
    Name: ({ name, title, description, outdated }) => [
      h("span", { class: "anywhere", title: name }, title || name),
      description && quiet(description),
      outdated &&
      quiet(badge("warn", "Read-only"), withCode(" since a database restore: run `better-compute firewalls recover`.")),
    ],
    Inbound: ({ inbound }) => openPorts(inbound),
    Instances: ({ member_count }) => String(member_count),
    "": (firewall) =>
      h(
        "div",
        { class: "acts" },
        !firewall.outdated && buttonIfAllowed("Rules…", OPERATOR, () => firewallRulesDialog(firewall)),
        !firewall.member_count && buttonIfAllowed("Delete…", OPERATOR, () => deleteFirewallDialog(firewall)),
      ),
  });
