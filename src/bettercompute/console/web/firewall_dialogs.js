// @ts-check
/** The dialogs that change what may reach an instance. Each first shows what is open now and afterwards. */
import { callApi, read } from "./api.js";
import { checkbox, field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import {
  covers,
  draftOf,
  openPorts,
  portsInBrief,
  PRESETS,
  ruleInWords,
  rulesEditor,
  rulesOf,
} from "./firewall_rules.js";
import { wording } from "./instance_dialog.js";
import { loadingOrError, quiet } from "./lists.js";
import { nameFrom, nameHint, nameOrTitle } from "./names.js";
import { Preview } from "./preview.js";
import { listed } from "./words.js";

/** @typedef {Record<string, any>} Values */
/** @typedef {import("./firewall_rules.js").Inbound} Inbound */
/** @typedef {{name: string, before: Inbound, after: Inbound, closes_ssh: boolean, opens_everything: boolean, os?: string}} Change */
/** `command`: the command line that sends the same request. @typedef {{command?: (body: any) => string}} Options */

const GROUPS_MAX = 5;

/** @param {Values} firewall */
export const firewallPath = ({ firewall_id }) => `/v1/firewalls/${firewall_id}`;

/** @param {Values} firewall */
const titleOf = ({ title, name }) => title || name;

/** @param {string} owner */
const firewallsPath = (owner) => `/v1/firewalls?${new URLSearchParams({ owner })}&limit=100`;

/** @param {Values} instance @returns {string[]} */
export const firewallIds = ({ firewalls }) => firewalls.map((/** @type {Values} */ firewall) => firewall.firewall_id);

/** @param {Values} instance @param {Values} body @returns {Promise<Change[]>} */
export async function previewInstance(instance, body) {
  const { instance_id, os } = instance;
  const change = await callApi("/v1/firewall-previews", { method: "POST", body: { instance: instance_id, ...body } });
  return [{ ...change, name: wording.nameOf(instance), os }];
}

/** @param {Values} instance @param {Values} body @param {string} key */
export const changeInstance = ({ instance_id }, body, key) =>
  callApi(`/v1/instances/${instance_id}`, { method: "PATCH", body, key });

/** @param {Values} firewall @param {Values} body @returns {Promise<Change[]>} */
export const previewFirewall = async (firewall, body) =>
  (await callApi(firewallPath(firewall), { method: "PATCH", body: { ...body, dry_run: true } })).changes;

/** A form whose button works only once the preview of its very request is shown, and a warning in it is accepted.
 * `body` throws a sentence while the form cannot be read, and is null while there is nothing to send.
 * @param {string} title
 * @param {Options & {button: string, content: () => any, body: () => any, preview: (body: any) => Promise<Change[]>, submit: (body: any, key: string) => Promise<unknown>}} form */
export function inboundDialog(title, { button, content, body, preview, submit, command }) {
  const effects = new Preview(body, async (request) => ({ changes: request ? await preview(request) : null }));
  /** The ticked warnings, by their sentences: a warning whose text changes must be ticked again. @type {Values} */
  const accepted = {};
  formDialog(title, {
    button,
    content() {
      const view = effects.view(({ changes }) => changes && changesView(changes));
      const warnings = warningsOf(effects.value?.changes ?? []).map(({ sentence, consent }) =>
        h("div", { class: "caution" }, h("p", { role: "alert" }, sentence), checkbox(consent, accepted, sentence))
      );
      return [content(), h("div", { key: "warnings", class: "part" }, warnings), view];
    },
    isReady() {
      const changes = effects.current?.changes;
      return !!changes && warningsOf(changes).every(({ sentence }) => accepted[sentence]);
    },
    command: command && (() => command(body() ?? {})),
    submit: (key) => submit(body(), key),
  });
}

/** Whether the change closes Remote Desktop to a VM that uses it. Unless the VM is known to run Windows, only a rule
 * for exactly that port counts as use. @param {Change} change */
function closesRdp({ before, after, os }) {
  const services = (/** @type {Inbound} */ { open, published }) =>
    [...open, ...published ?? []].map((rule) => rule.split("@")[0]);
  const admits = (/** @type {Inbound} */ inbound) => services(inbound).some((service) => covers(service, PRESETS.RDP));
  return (os === "windows" ? admits(before) : services(before).includes(PRESETS.RDP)) && !admits(after);
}

/** @param {Change[]} changes */
function warningsOf(changes) {
  /** @param {(change: Change) => boolean} test */
  const names = (test) => listed(changes.filter(test).map(({ name }) => name));
  const lockedOut = names((change) => change.closes_ssh), exposed = names((change) => change.opens_everything);
  const closingSsh = {
    sentence: `This closes port 22 of ${lockedOut}. Nobody can log in by SSH from the internet afterwards.`,
    consent: "Close SSH anyway",
  };
  const opening = {
    sentence: `This opens all ports of ${exposed} to everybody, also those of databases and other internal services.`,
    consent: "Open all ports anyway",
  };
  const desktops = names(closesRdp);
  const closingRdp = {
    sentence: `This closes port 3389 of ${desktops}. Nobody can log in by Remote Desktop from the internet afterwards.`,
    consent: "Close Remote Desktop anyway",
  };
  return [...lockedOut ? [closingSsh] : [], ...desktops ? [closingRdp] : [], ...exposed ? [opening] : []];
}

/** Instances with the same change are shown together. @param {Change[]} changes */
function changesView(changes) {
  const groups = [...Map.groupBy(changes, ({ before, after }) => JSON.stringify([before, after])).values()];
  if (!groups.length) return quiet("No port opens or closes.");
  const rest = groups.slice(GROUPS_MAX).flat().map(({ name }) => name);
  return [groups.slice(0, GROUPS_MAX).map(groupView), rest.length > 0 && quiet(`It also changes ${listed(rest)}.`)];
}

/** @param {Change[]} group */
function groupView(group) {
  const [{ before, after }] = group;
  // A port that stays open to some sources does not close.
  const closing = before.open.filter((rule) => !after.open.some((kept) => covers(kept.split("@")[0], rule)));
  return h(
    "div",
    { class: "inbound-change" },
    h("b", null, listed(group.map(({ name }) => name))),
    h("span", null, "Open now"),
    openPorts(before, { compared: after, changedClass: "closing" }),
    h("span", null, "Afterwards"),
    openPorts(after, { compared: before, changedClass: "opening" }),
    before.everything && !after.everything
      ? h("p", null, "All other ports close.")
      : closing.length > 0 && h("p", null, `No longer open: ${listed(closing.map(ruleInWords))}.`),
    after.published?.length > 0 &&
      h("p", null, `Forwarded ports stay open to everybody: ${after.published.map(ruleInWords).join(", ")}.`),
    before.ssh === "open" && after.ssh === "restricted" &&
      h("p", null, "SSH then works only from these sources. Check that your own IP address is among them."),
  );
}

/** An instance's own rules, as the editor shows them. At a public address, the API writes "all open" as no rules, and
 * "all closed" as only `icmp`. In the editor no rules mean "all closed", as in a named firewall, so that adding a rule
 * never closes a port and removing one never opens any.
 * @param {Values} instance @returns {string[]} */
export function ownRules({ allow, inbound }) {
  if (!inbound.public) return allow;
  return allow.length ? allow.filter((/** @type {string} */ rule) => rule !== "icmp") : ["all"];
}

/** The reverse of `ownRules`. @param {Values} instance @param {string[]} rules */
function allowOf({ inbound }, rules) {
  if (!inbound.public) return rules;
  // No rules are better than the rule `all`: the host then neither tracks nor limits the instance's connections.
  if (rules.join() === "all") return [];
  return rules.length ? rules : ["icmp"];
}

/** @param {Values} instance @param {Options} [options] */
export function ownRulesDialog(instance, { command } = {}) {
  const rows = draftOf(ownRules(instance));
  inboundDialog(`Rules of ${wording.nameOf(instance)}`, {
    button: "Save rules",
    content: () => [
      quiet(
        "Only what a rule allows can come in.",
        ownRules(instance).join() === "all" && " To close ports, remove the rule for any protocol.",
      ),
      rulesEditor(rows),
    ],
    body: () => ({ allow: allowOf(instance, rulesOf(rows).map(({ rule }) => rule)) }),
    preview: (body) => previewInstance(instance, body),
    submit: (body, key) => callApi(`/v1/instances/${instance.instance_id}/rules`, { method: "POST", body, key }),
    command,
  });
}

/** `without`: a firewall to remove. The dialog then offers no other choice.
 * @param {Values} instance @param {Options & {without?: Values}} [options] */
export function chooseFirewallsDialog(instance, { command, without } = {}) {
  const attached = firewallIds(instance), values = { removesRules: false };
  /** @type {Values} */ const ticked = Object.fromEntries(attached.map((id) => [id, id !== without?.firewall_id]));
  const chosen = () => Object.keys(ticked).filter((id) => ticked[id]);
  const losesLastFirewall = () => attached.length > 0 && chosen().length === 0;
  const ownRulesChoice = () =>
    losesLastFirewall() && h(
      "div",
      null,
      h("p", null, `Without a firewall, ${wording.nameOf(instance)} keeps the current rules as its own.`),
      checkbox("Remove these rules too", values, "removesRules"),
    );
  inboundDialog(
    without
      ? `Remove ${titleOf(without)} from ${wording.nameOf(instance)}`
      : `Firewalls of ${wording.nameOf(instance)}`,
    {
      button: without ? "Remove firewall" : "Save",
      content() {
        if (without) return ownRulesChoice();
        const reading = read(firewallsPath(instance.owner));
        if (!reading.value) return loadingOrError(reading);
        /** @param {Values} firewall */
        const option = (firewall) =>
          h("div", null, checkbox(titleOf(firewall), ticked, firewall.firewall_id), portsInBrief(firewall.inbound));
        const replacesRules = !attached.length && instance.allow.length > 0;
        return h(
          "div",
          { class: "part" },
          quiet(
            "A port is open if any chosen firewall allows it.",
            replacesRules && " They replace the current rules.",
          ),
          h("div", { class: "tick-list" }, reading.value.items.map(option)),
          !reading.value.items.length && quiet("There are no firewalls yet."),
          ownRulesChoice(),
        );
      },
      body() {
        if (chosen().join() === attached.join()) return null;
        return { firewalls: chosen(), ...losesLastFirewall() && values.removesRules && { allow: [] } };
      },
      preview: (body) => previewInstance(instance, body),
      submit: (body, key) => changeInstance(instance, body, key),
      command,
    },
  );
}

/** @param {Values} instance @param {Options} [options] */
export function sshTunnelDialog(instance, { command } = {}) {
  const blocks = !instance.ssh_host_only, verb = blocks ? "Block" : "Unblock";
  const effect = blocks
    ? "Port 22 closes, whatever the rules allow. SSH then works only through a tunnel of the API."
    : "The rules decide again who reaches port 22.";
  inboundDialog(`${verb} direct SSH to ${wording.nameOf(instance)}`, {
    button: `${verb} SSH`,
    content: () => h("p", null, effect),
    body: () => ({ ssh_host_only: blocks }),
    preview: (body) => previewInstance(instance, body),
    submit: (body, key) => changeInstance(instance, body, key),
    command,
  });
}

/** Only the difference is sent, so that a rule which somebody adds meanwhile stays.
 * @param {import("./firewall_rules.js").Rule[]} before @param {import("./firewall_rules.js").Rule[]} after */
function difference(before, after) {
  const add_rules = after.filter((wanted) =>
    !before.some(({ rule, description }) => rule === wanted.rule && description === wanted.description)
  );
  const remove_rules = before.map(({ rule }) => rule).filter((rule) => !after.some((kept) => kept.rule === rule));
  return add_rules.length + remove_rules.length > 0 ? { add_rules, remove_rules } : null;
}

/** @param {Values} firewall */
export function outboundRulesDialog(firewall) {
  const rows = draftOf(firewall.outbound_rules);
  const rules = () => rulesOf(rows).map((typed) => ({ ...typed, rule: `out:${typed.rule}` })), before = rules();
  formDialog(`Outbound rules of ${titleOf(firewall)}`, {
    button: "Save rules",
    content: () => [
      quiet("Only what a rule allows can go out. To look up names, a server needs port 53 over UDP and TCP."),
      rulesEditor(rows, { descriptions: true, peersHeading: "Destinations" }),
    ],
    submit: async (key) =>
      await callApi(firewallPath(firewall), { method: "PATCH", body: difference(before, rules()) ?? {}, key }),
  });
}

/** @param {Values} firewall */
export function firewallRulesDialog(firewall) {
  const rows = draftOf(firewall.rules), before = rulesOf(rows);
  inboundDialog(`Rules of ${titleOf(firewall)}`, {
    button: "Save rules",
    content: () => [
      quiet("Only what a rule allows can come in.", !firewall.member_count && " This firewall is not in use yet."),
      rulesEditor(rows, { descriptions: true }),
    ],
    body: () => difference(before, rulesOf(rows)),
    preview: (body) => previewFirewall(firewall, body),
    submit: (body, key) => callApi(firewallPath(firewall), { method: "PATCH", body, key }),
  });
}

/** @param {Values} values */
export const firewallNameField = (values) => field("Name", values, "name", { placeholder: "e.g. web-servers" });

/** @param {{owner: string, onCreated?: (firewall: Values) => unknown}} options */
export function newFirewallDialog({ owner, onCreated }) {
  const values = { name: "" }, rows = draftOf([PRESETS.SSH]);
  const body = () => ({ ...nameOrTitle(values.name), owner: owner || undefined, rules: rulesOf(rows) });
  formDialog("Create a firewall", {
    button: "Create firewall",
    content: () => [
      firewallNameField(values),
      rulesEditor(rows, { descriptions: true }),
      quiet("Only what a rule allows can come in. Nothing changes until you apply the firewall."),
    ],
    isReady: () => values.name.trim() !== "",
    async submit(key) {
      const created = await callApi("/v1/firewalls", { method: "POST", body: body(), key });
      onCreated?.(created);
    },
  });
}

/** @param {Values} firewall */
export function renameFirewallDialog(firewall) {
  const values = { name: firewall.name, title: firewall.title, description: firewall.description };
  const body = () => ({
    name: nameFrom(values.name),
    title: values.title.trim(),
    description: values.description.trim(),
  });
  formDialog(`Rename ${titleOf(firewall)}`, {
    button: "Save",
    content: () => [
      firewallNameField(values),
      h("div", null, nameHint(values.name, body().name)),
      field("Title", values, "title", { placeholder: "Optional: any text, which is shown instead" }),
      field("Description", values, "description"),
    ],
    isReady: () => body().name !== "",
    submit: (key) => callApi(firewallPath(firewall), { method: "PATCH", body: body(), key }),
  });
}

/** The API refuses this while an instance has the firewall.
 * @param {Values} firewall @param {{onDeleted?: () => unknown}} [options] */
export const deleteFirewallDialog = (firewall, { onDeleted } = {}) =>
  formDialog(`Delete ${titleOf(firewall)}`, {
    button: "Delete firewall",
    destroys: () => true,
    content: () => h("p", null, "Its rules are lost. It is not in use, so no port opens or closes."),
    async submit(key) {
      await callApi(firewallPath(firewall), { method: "DELETE", key });
      onDeleted?.();
    },
  });
