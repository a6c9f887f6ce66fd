// @ts-check
/** The account: its SSH keys, API tokens, spread groups, backups, quotas and cost. */
import { callApi } from "../api.js";
import { formDialog } from "../dialog.js";
import { h } from "../dom.js";
import { base, buttonIfAllowed, frame, hasSelfService, isAllowed, signedInCustomer } from "../frame.js";
import { table, time } from "../lists.js";
import { SELF_SERVICE_EVEN_IF_SUSPENDED } from "./account.js";
import { backupsTab } from "./account_backups.js";
import { costTab } from "./account_cost.js";
import { quotasTab } from "./account_quotas.js";
import { tokensTab } from "./account_tokens.js";
import { emptyState, pageHead, panel, tabBar, whenLoaded } from "../parts.js";
import { spreadTab } from "./spread_views.js";
import { addKeyDialog, readKeys } from "./ssh_keys.js";

const OPERATOR = { needs: "operator" };
const TABS = [
  { path: "keys", name: "SSH keys", view: keysTab, isOffered: () => true },
  { path: "tokens", name: "API tokens", view: tokensTab, isOffered: () => isAllowed(SELF_SERVICE_EVEN_IF_SUSPENDED) },
  { path: "spread", name: "Spread groups", view: spreadTab, isOffered: hasSelfService },
  { path: "backups", name: "Backups", view: backupsTab, isOffered: hasSelfService },
  { path: "quotas", name: "Quotas", view: quotasTab, isOffered: hasSelfService },
  { path: "cost", name: "Cost", view: costTab, isOffered: hasSelfService },
];

export function accountPage(tab = "") {
  const offered = TABS.filter((entry) => entry.isOffered()),
    current = offered.find(({ path }) => path === (tab || "keys"));
  return [
    pageHead("Account", { lead: frame.me?.owner_title || signedInCustomer() }),
    tabBar(
      offered.map(({ path, name }) => ({ name, href: `${base}account/${path}`, isCurrent: path === current?.path })),
    ),
    current?.view() ?? panel("", {}, emptyState("search", "This page is not available to you", "Choose a tab above.")),
  ];
}

function keysTab() {
  const add = isAllowed(OPERATOR) &&
    h("button", { type: "button", class: "main", onclick: () => addKeyDialog() }, "Add an SSH key…");
  const use = "Choose a key when you create or reinstall a server, and log in without a password.";
  return whenLoaded(
    readKeys(),
    ({ items }) =>
      items.length === 0 ? panel("", {}, emptyState("key", "No SSH keys yet", use, add)) : panel(
        "SSH keys",
        { lead: use, actions: add },
        table(items, "key_id", {
          Name: ({ name }) => h("b", { class: "anywhere" }, name),
          Type: ({ type }) => type,
          Fingerprint: ({ fingerprint }) => h("code", { class: "anywhere" }, fingerprint),
          Added: ({ created_at }) => time(created_at),
          "": ({ name }) => buttonIfAllowed("Remove…", OPERATOR, () => removeKeyDialog(name)),
        }),
      ),
  );
}

/** @param {string} name */
const removeKeyDialog = (name) =>
  formDialog(`Remove the key ${name}`, {
    button: "Remove key",
    content: () => [
      h("p", null, "You can no longer choose it for a server."),
      h(
        "p",
        null,
        h("b", null, "Servers that have this key keep it."),
        " To lock it out of one, delete its line from ~/.ssh/authorized_keys there.",
      ),
    ],
    submit: () => callApi(`/v1/ssh-keys/${encodeURIComponent(name)}`, { method: "DELETE" }),
  });
