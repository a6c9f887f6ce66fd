// @ts-check
/** The account's API tokens, and the sessions that sign-in links have begun. */
import { callApi, read } from "../api.js";
import { copyable } from "../copy.js";
import { choice, closeButton, field, formDialog, openDialog } from "../dialog.js";
import { h } from "../dom.js";
import { buttonIfAllowed, frame, isAllowed } from "../frame.js";
import { SELF_SERVICE } from "../instance_dialog.js";
import { table, time } from "../lists.js";
import { nameFrom, nameHint } from "../names.js";
import { when } from "../words.js";
import { SELF_SERVICE_EVEN_IF_SUSPENDED } from "./account.js";
import { badge, emptyState, panel, settingRow, tiles, whenLoaded } from "../parts.js";
import { saveFile } from "./save_file.js";
import { supportLink } from "./server_facts.js";

/** @typedef {{name: string, actor: string, role: string, created_at: string, expires_at: string | null, revoked_at: string | null, ends_with: string | null}} Token */

const EVERY_MS = 10_000, HOUR_MS = 3_600_000, DAY_MS = 24 * HOUR_MS;
/** @type {Record<string, {name: string, detail: string}>} */
const ROLES = {
  operator: { name: "Read and write", detail: "It can order, change and delete." },
  viewer: { name: "Read only", detail: "It can change nothing." },
};
const LIFETIMES = [
  ...[1, 4, 8].map((hours) => ({ ms: hours * HOUR_MS, text: hours === 1 ? "1 hour" : `${hours} hours` })),
  ...[7, 30, 90, 365].map((days) => ({ ms: days * DAY_MS, text: `${days} days` })),
];

/** The API appends the account to the name that its customer has given. @param {Token} token */
const nameOf = ({ name }) => name.split(":")[0];

/** Whether the API created the token for sign-in links. Nobody has its secret, and revoking it ends their sessions.
 * @param {Token} token */
const isLinkToken = ({ name }) => name.startsWith("link+");

/** @param {Token} token */
const revoke = ({ actor }) => callApi(`/v1/api-tokens/${encodeURIComponent(actor)}`, { method: "DELETE" });

export const tokensTab = () =>
  whenLoaded(read("/v1/api-tokens", EVERY_MS), (/** @type {Token[]} */ all) => {
    const valid = all.filter((token) => !token.revoked_at), linkTokens = valid.filter(isLinkToken);
    return [
      tokensPanel(valid),
      frame.me?.openstack && isAllowed(SELF_SERVICE) && panel(
        "",
        {},
        settingRow(
          "Terraform, Ansible and Packer",
          "We support OpenStack’s clients. They sign in with the file clouds.yaml, which holds a new token.",
          h("button", { type: "button", onclick: () => cloudsDialog(valid) }, "Download clouds.yaml…"),
        ),
      ),
      linkTokens.length > 0 && panel(
        "",
        {},
        settingRow(
          "Sign out everywhere",
          "Signs out everybody who came here by a sign-in link.",
          buttonIfAllowed(
            "Sign out everywhere…",
            SELF_SERVICE_EVEN_IF_SUSPENDED,
            () => signOutDialog(linkTokens, valid),
          ),
        ),
      ),
    ];
  });

/** @param {Token[]} valid */
function tokensPanel(valid) {
  const tokens = valid.filter((token) => !isLinkToken(token));
  const create = isAllowed(SELF_SERVICE) &&
    h("button", { type: "button", class: "main", onclick: () => createDialog(valid) }, "Create a token…");
  const use = "A token lets a script or another program act for your account.";
  if (!tokens.length) return panel("", {}, emptyState("key", "No API tokens yet", use, create));
  return panel(
    "API tokens",
    { lead: use, actions: create },
    table(tokens, "actor", {
      Name: (token) => h("b", { class: "anywhere" }, nameOf(token)),
      Access: ({ role }) => (ROLES[role] ?? ROLES.operator).name,
      Created: ({ created_at }) => time(created_at),
      Expires: ({ expires_at }) =>
        !expires_at ? "Never" : Date.parse(expires_at) < Date.now() ? badge("plain", "Expired") : time(expires_at),
      "": (token) => buttonIfAllowed("Revoke…", SELF_SERVICE_EVEN_IF_SUSPENDED, () => revokeDialog(token, valid)),
    }),
  );
}

/** The latest moment at which a new token expires, and a sentence about it. @param {Token[]} valid */
function expiryLimit(valid) {
  const days = frame.me?.portal_token_days;
  const signInToken = valid.find(({ actor }) => actor === frame.me?.name);
  const endOf = (/** @type {string | null | undefined} */ time) => time ? Date.parse(time) : Infinity;
  // Only if the provider sets `portal_token_days` may a token outlast the session that creates it.
  if (!days || !frame.me?.session_id) {
    const end = endOf(frame.me?.expires_at);
    return { end, text: end < Infinity && `It expires with your sign-in at the latest, ${when(end)}.` };
  }
  const end = Math.min(Date.now() + days * DAY_MS, endOf(signInToken?.expires_at));
  const cause = signInToken && !isLinkToken(signInToken)
    ? `the token ${nameOf(signInToken)} is revoked`
    : "you sign out everywhere";
  return { end, text: `It expires ${when(end)} at the latest, and also ends if ${cause}.` };
}

/** The form for a new token. @param {Token[]} valid @param {{title: string, button: string, name?: string}} words
 * @param {(body: object, key: string) => Promise<void>} create */
function tokenDialog(valid, { title, button, name = "" }, create) {
  const values = { name, role: "operator", ttl_ms: "" };
  const { end, text: limitText } = expiryLimit(valid);
  const roles = Object.entries(ROLES).map(([value, words]) => ({ value, ...words }));
  const shorter = LIFETIMES.filter(({ ms }) => Date.now() + ms < end).map(({ ms, text }) => ({ value: `${ms}`, text }));
  const validName = () => nameFrom(values.name, /^[A-Za-z0-9][\w.@-]{0,62}$/);
  formDialog(title, {
    button,
    isReady: () => validName() !== "",
    content: () => [
      h(
        "div",
        { class: "part" },
        field("Name", values, "name", { required: true, placeholder: "e.g. deploy" }),
        nameHint(values.name, validName()),
      ),
      h("div", { class: "wide-tiles" }, tiles("Access", values, "role", roles)),
      choice("Valid for", values, "ttl_ms", [{ value: "", text: "As long as possible" }, ...shorter]),
      limitText && h("p", { class: "quiet" }, `${limitText} For one that lasts longer, `, supportLink(), "."),
    ],
    submit: (key) => create({ name: validName(), role: values.role, ttl_ms: Number(values.ttl_ms) || undefined }, key),
  });
}

/** @param {Token[]} valid */
const createDialog = (valid) =>
  tokenDialog(valid, { title: "Create an API token", button: "Create token" }, async (body, key) => {
    showSecret(await callApi("/v1/api-tokens", { method: "POST", body, key }));
  });

/** @param {Token[]} valid */
function cloudsDialog(valid) {
  const taken = new Set(valid.map(nameOf));
  let name = "openstack";
  for (let number = 2; taken.has(name); number++) name = `openstack-${number}`;
  tokenDialog(valid, { title: "A token for clouds.yaml", button: "Create and download", name }, async (token, key) => {
    const body = { ...token, address: location.origin };
    showFile(await callApi("/v1/account/clouds-yaml", { method: "POST", body, key }));
  });
}

/** @param {{text: string, cloud: string, api_token: Token}} made */
function showFile({ text, cloud, api_token: { expires_at } }) {
  const save = () => saveFile("clouds.yaml", text, "application/yaml");
  save();
  openDialog("Your clouds.yaml", () => [
    h(
      "p",
      null,
      h("b", null, "Keep the file as secret as a password."),
      expires_at && ` Its token expires ${when(Date.parse(expires_at))}.`,
    ),
    h("p", null, "Put it into your project’s folder, or into ~/.config/openstack/. Then this lists your servers:"),
    copyable(`export OS_CLOUD='${cloud}'; openstack server list`),
    h("div", { class: "buttons" }, h("button", { type: "button", onclick: save }, "Download again"), closeButton()),
  ]);
}

/** Name the tokens that end with `revoked`: those that they have created, and so on down the chain.
 * @param {Token[]} revoked @param {Token[]} valid */
function alsoRevoked(revoked, valid) {
  const ended = new Set(revoked);
  // A set also iterates over what is added meanwhile.
  for (const { actor } of ended) for (const token of valid) if (token.ends_with === actor) ended.add(token);
  const names = [...ended].slice(revoked.length).map(nameOf).join(", ");
  return names && h("p", { class: "anywhere" }, h("b", null, "These API tokens are revoked too: "), names);
}

/** @param {Token & {token: string}} made */
const showSecret = (made) =>
  openDialog(`Your token ${nameOf(made)}`, () => [
    h("p", null, h("b", null, "Copy it now."), " It is not shown again. Keep it as secret as a password."),
    copyable(made.token),
    h("p", null, "With the token in the variable TOKEN, this lists your servers:"),
    copyable(`curl -H "Authorization: Bearer $TOKEN" ${location.origin}/v1/instances`),
    h("div", { class: "buttons" }, closeButton()),
  ]);

/** @param {Token} token @param {Token[]} valid */
const revokeDialog = (token, valid) =>
  formDialog(`Revoke the token ${nameOf(token)}`, {
    button: "Revoke token",
    destroys: () => true,
    content: () => [
      h("p", null, "Programs that use it are refused at once. This cannot be undone."),
      alsoRevoked([token], valid),
      token.actor === frame.me?.name && h("p", null, h("b", null, "You signed in with it, so you are signed out.")),
    ],
    submit: () => revoke(token),
  });

/** @param {Token[]} tokens @param {Token[]} valid */
function signOutDialog(tokens, valid) {
  const signInToken = tokens.find(({ actor }) => actor === frame.me?.name);
  formDialog("Sign out everywhere", {
    button: "Sign out everywhere",
    content: () => [
      h("p", null, `Everybody who came by a sign-in link needs a new one${signInToken ? ", and so do you" : ""}.`),
      alsoRevoked(tokens, valid) || h("p", null, "API tokens stay valid."),
    ],
    async submit() {
      // This session ends with its own token, so that one goes last.
      for (const token of tokens) if (token !== signInToken) await revoke(token);
      if (signInToken) await revoke(signInToken);
    },
  });
}
