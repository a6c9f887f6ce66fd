// @ts-check
/** Who and what has access: tokens, sessions, open tunnels, secrets, webhooks, and releases of bcd. */
import { callApi } from "./api.js";
import { customerName } from "./customer_names.js";
import {
  checkbox,
  choice,
  closeButton,
  field,
  fieldRow,
  formDialog,
  openDialog,
  runAction,
  showOnce,
} from "./dialog.js";
import { h } from "./dom.js";
import {
  draw,
  frame,
  guardedButton,
  LOGINS,
  mainButtonIfAllowed,
  navigate,
  OWNER_LABEL,
  ROLES,
  whyForbidden,
} from "./frame.js";
import { base64, parseDuration_ms, parseLabels, splitList } from "./inputs.js";
import { nodeLink, pagedList, quiet, stateBadge, table, tabs, time } from "./lists.js";
import { pageHead, panel } from "./parts.js";
import { shellLine } from "./run_request.js";
import { counted, durationText, labelsText, size } from "./words.js";

const ADMIN = { needs: "admin" }, OPERATOR = { needs: "operator" };

export const settingsPage = () => [
  pageHead("Settings"),
  tabs({
    "API tokens": ifAllowed(ADMIN, apiTokens),
    Users: ifAllowed(ADMIN, users),
    Sessions: sessions,
    "Join tokens": ifAllowed(OPERATOR, joinTokens),
    Tunnels: ifAllowed({ ...OPERATOR, login: "user" }, tunnels),
    Secrets: ifAllowed(OPERATOR, secrets),
    Webhooks: ifAllowed(ADMIN, webhooks),
    Releases: releases,
  }, whyForbidden(ADMIN) ? "Sessions" : "API tokens"),
];

/** @param {import("./frame.js").Right} right @param {() => any} view */
const ifAllowed = (right, view) => () => whyForbidden(right) ? panel("", {}, quiet(whyForbidden(right))) : view();

/** A button that deletes `path` after a question.
 * @param {string} verb @param {import("./frame.js").Right} right @param {{name: string, path: string, effect: string}} what */
const removalButton = (verb, right, { name, path, effect }) =>
  guardedButton(
    `${verb}…`,
    right,
    () =>
      formDialog(`${verb} ${name}`, {
        button: verb,
        content: () => h("p", null, effect),
        destroys: () => true,
        submit: () => callApi(path, { method: "DELETE" }),
      }),
  );

/** @param {any} token */
function scopeText({ role, labels, self_service, customer_prefix }) {
  if (role === "shop") return `The customers ${customer_prefix}*`;
  const customer = labels?.[OWNER_LABEL];
  if (customer) return `The customer ${customerName(customer)}${self_service ? ", with self-service" : ""}`;
  return labelsText(labels) || "All nodes";
}

const apiTokens = () =>
  panel(
    "API tokens",
    {
      lead: "For people and programs that use the API, the command line or this page.",
      actions: mainButtonIfAllowed("New token…", ADMIN, tokenDialog),
    },
    pagedList("/v1/api-tokens", "There is no API token.", (tokens) =>
      table(tokens, "name", {
        Name: ({ name }) => name,
        Role: ({ role }) => role,
        "Login on nodes": ({ login }) => login,
        Scope: scopeText,
        Created: ({ created_at, created_by }) => [time(created_at), ` by ${created_by}`],
        Expires: ({ revoked_at, expires_at }) =>
          revoked_at ? ["Revoked ", time(revoked_at)] : time(expires_at) ?? "Never",
        "": ({ name, revoked_at }) =>
          !revoked_at && removalButton("Revoke", ADMIN, {
            name,
            path: `/v1/api-tokens/${encodeURIComponent(name)}`,
            effect: `${
              name === frame.me?.name ? "You are signed in with it. " : ""
            }Its sessions and terminals end, and its rollouts pause.`,
          }),
      }), { isUnpaged: true }),
  );

function tokenDialog() {
  const values = {
    name: "",
    role: "viewer",
    login: "",
    labels: "",
    lasts: "",
    owner: "",
    self_service: false,
    prefix: "",
  };
  /** @returns {{customer_prefix?: string, owner?: string, self_service?: boolean, login?: string | null, labels?: Record<string, string>}} */
  function chosenScope() {
    if (values.role === "shop") return { customer_prefix: values.prefix.trim() };
    if (values.role === "detector") return {};
    if (values.owner.trim()) return { owner: values.owner.trim(), self_service: values.self_service };
    return { login: values.login || null, labels: parseLabels(values.labels) };
  }
  function body() {
    const scope = chosenScope();
    return { name: values.name.trim(), role: values.role, ttl_ms: parseDuration_ms(values.lasts), ...scope };
  }
  formDialog("New API token", {
    button: "Create",
    content: () => [
      field("Name", values, "name", { required: true }),
      fieldRow(
        choice("Role", values, "role", [...ROLES, "shop", "detector"]),
        field("Valid for", values, "lasts", { placeholder: "e.g. 90d; empty: until it is revoked" }),
      ),
      values.role === "shop" && [
        field("Its customers' names begin with", values, "prefix", {
          required: true,
          pattern: ".*\\S.*",
          placeholder: "e.g. whmcs-",
        }),
        quiet("It manages only these customers and their instances."),
      ],
      values.role === "detector" && quiet("It can only null-route IP addresses, for at most a day."),
      // `ROLES` are the ordinary ones, without "shop" and "detector". Their scope is a customer, or else nodes.
      ROLES.includes(values.role) && field("Only for the customer", values, "owner", {
        placeholder: "empty for a token of the provider",
      }),
      !ROLES.includes(values.role) ? null : values.owner.trim()
        ? [
          quiet(
            "It sees this customer's instances and no node. As an operator it also starts, stops, reinstalls and opens their consoles.",
          ),
          checkbox("Self-service: it may order and delete, and sees its cost", values, "self_service"),
        ]
        : fieldRow(
          choice("Login on nodes", values, "login", [{ value: "", text: "the default" }, ...LOGINS]),
          field("Only nodes with", values, "labels", { placeholder: "rack=7; empty: all" }),
        ),
    ],
    command: () => {
      const { name, role, ttl_ms, owner, self_service, login, customer_prefix, labels = {} } = body();
      const options = Object.entries({
        role,
        owner,
        login,
        "customer-prefix": customer_prefix,
        ttl: ttl_ms && durationText(ttl_ms),
      });
      return shellLine([
        ...["better-compute", "api-token", "create", name || "NAME"],
        ...options.flatMap(([option, value]) => value ? [`--${option}`, value] : []),
        ...Object.entries(labels).flatMap((pair) => ["--label", pair.join("=")]),
        ...self_service ? ["--self-service"] : [],
      ]);
    },
    submit: async () => {
      const { token } = await callApi("/v1/api-tokens", { method: "POST", body: body() });
      showOnce(`The token of ${values.name.trim()}`, token);
    },
  });
}

const users = () =>
  panel(
    "Users",
    { lead: "People who have signed in with a company account, with the rights of their latest sign-in." },
    pagedList("/v1/users", "Nobody has signed in with a company account.", (all) =>
      table(all, "name", {
        Name: ({ name }) => name,
        Role: ({ role }) => role,
        "Login on nodes": ({ login }) => login,
        Nodes: (user) => user.labels ? labelsText(user.labels) : "All",
        "Last sign-in": ({ signed_in_at }) => time(signed_in_at),
        Revoked: ({ revoked_at }) => revoked_at && time(revoked_at),
        "": ({ name, revoked_at }) => {
          const verb = revoked_at ? "Restore" : "Revoke";
          const path = `/v1/users/${encodeURIComponent(name.replace("user/", ""))}/${verb.toLowerCase()}`;
          const effect = revoked_at
            ? "This person can sign in again."
            : "This person's sessions and terminals end, rollouts pause, and signing in is refused.";
          return guardedButton(`${verb}…`, ADMIN, () =>
            formDialog(`${verb} ${name}`, {
              button: verb,
              content: () => h("p", null, effect),
              submit: () => callApi(path, { method: "POST", body: {} }),
            }));
        },
      }), { isUnpaged: true }),
  );

const sessions = () =>
  panel(
    "Sessions",
    { lead: "Browsers and command lines that are signed in. An admin sees everybody's." },
    pagedList("/v1/sessions", "Nobody is signed in.", (all) =>
      table(all, "session_id", {
        User: ({ name, session_id }) => session_id === frame.me?.session_id ? `${name} (this browser)` : name,
        "Signed in": ({ created_at }) => time(created_at),
        Expires: ({ expires_at }) => time(expires_at),
        "": ({ name, session_id }) =>
          removalButton("End", {}, {
            name: `a session of ${name}`,
            path: `/v1/sessions/${session_id}`,
            effect: "Its browser or command line must sign in again.",
          }),
      }), { cursorField: "session_id" }),
  );

const joinTokens = () =>
  panel(
    "Join tokens",
    {
      lead: "A server needs one to join the fleet as a node.",
      actions: mainButtonIfAllowed("Add a node", OPERATOR, () => navigate("/console/join")),
    },
    pagedList("/v1/tokens", "There is no join token.", (tokens) =>
      table(tokens, "token_id", {
        Node: ({ used_node_id, node_id }) => used_node_id ? nodeLink(used_node_id) : node_id ?? "Any",
        Status: ({ state, uses, uses_left }) => [
          stateBadge(state.replace("-", " ")),
          uses > 1 && ` ${uses_left} of ${uses} left`,
        ],
        Site: ({ site }) => site,
        Role: ({ role }) => role,
        Labels: (token) => labelsText(token.labels),
        Created: ({ created_at, created_by }) => [time(created_at), ` by ${created_by}`],
        Expires: ({ expires_at }) => time(expires_at),
        "": ({ token_id, state }) =>
          ["unused", "partly-used"].includes(state) &&
          removalButton("Revoke", OPERATOR, {
            name: "this join token",
            path: `/v1/tokens/${token_id}`,
            effect: "No further machine joins with it.",
          }),
      })),
  );

const tunnels = () =>
  panel(
    "Tunnels",
    { lead: "Terminals, copies and forwarded ports that are open now." },
    pagedList("/v1/tunnels?open=true", "No tunnel is open.", (all) =>
      table(all, "tunnel_id", {
        Node: ({ node_id }) => nodeLink(node_id),
        Type: ({ op, root, instance_id }) => [
          root ? `${op} as root` : op,
          instance_id &&
          [" into ", h("a", { class: "link", href: `/console/instances/${instance_id}` }, "an instance")],
        ],
        Opened: ({ started_at, opened_by }) => [time(started_at), ` by ${opened_by}`],
        Reason: ({ why }) => why,
        "": ({ tunnel_id, node_id, opened_by }) =>
          removalButton("End", OPERATOR, {
            name: `the tunnel into ${node_id}`,
            path: `/v1/tunnels/${tunnel_id}`,
            effect: `${opened_by} loses the connection.`,
          }),
      })),
  );

const secrets = () =>
  panel(
    "Secrets",
    {
      lead: "Commands refer to them as secret://NAME. Their values are never shown.",
      actions: mainButtonIfAllowed("Set a secret…", ADMIN, secretDialog),
    },
    pagedList("/v1/secrets", "There is no secret.", (all) =>
      table(all, "name", {
        Name: ({ name }) => name,
        Nodes: ({ labels, login_of }) => login_of ? `None: the login of ${login_of}` : labelsText(labels) || "All",
        Updated: ({ updated_at, updated_by }) => [time(updated_at), ` by ${updated_by}`],
        "": ({ name }) =>
          removalButton("Delete", ADMIN, {
            name,
            path: `/v1/secrets/${encodeURIComponent(name)}`,
            effect: "Commands that use it will fail.",
          }),
      })),
  );

function secretDialog() {
  const values = { name: "", value: "", labels: "" };
  formDialog("Set a secret", {
    button: "Save",
    content: () => [
      field("Name", values, "name", { required: true }),
      field("Value", values, "value", { rows: 3, required: true }),
      field("Only nodes with", values, "labels", { placeholder: "rack=7; empty: as before, and for a new one all" }),
    ],
    submit: () => {
      const body = { value: base64(values.value), labels: values.labels.trim() ? parseLabels(values.labels) : null };
      return callApi(`/v1/secrets/${encodeURIComponent(values.name.trim())}`, { method: "PUT", body });
    },
  });
}

const FORMATS = [{ value: "json", text: "The event as JSON" }, { value: "slack", text: "A chat message" }];

/** @param {string} name */
const webhookPath = (name) => `/v1/webhooks/${encodeURIComponent(name)}`;

const webhooks = () =>
  panel(
    "Webhooks",
    { lead: "Events are posted to these URLs.", actions: mainButtonIfAllowed("New webhook…", ADMIN, newWebhookDialog) },
    pagedList("/v1/webhooks", "There is no webhook.", (all) =>
      table(all, "id", {
        Name: ({ name }) => name,
        URL: ({ origin, format }) => format === "slack" ? `${origin} (chat)` : origin,
        Events: ({ events }) => events.join(", "),
        Status: (webhook) => h("div", null, stateBadge(webhook.state), webhookTrouble(webhook)),
        Delivered: ({ delivered, delivered_at }) =>
          delivered_at ? [`${counted(delivered, "event")}, last `, time(delivered_at)] : "Nothing yet",
        "": (webhook) =>
          h(
            "div",
            { class: "acts" },
            guardedButton("Test", ADMIN, () => runAction(() => testWebhook(webhook.name))),
            guardedButton("Change…", ADMIN, () => changeWebhookDialog(webhook)),
            guardedButton("New secret…", ADMIN, () => rotationDialog(webhook.name)),
            removalButton("Remove", ADMIN, {
              name: webhook.name,
              path: webhookPath(webhook.name),
              effect: "Events that wait for it are not sent.",
            }),
          ),
      })),
  );

/** @param {any} webhook */
function webhookTrouble({ paused_reason, failure, gap }) {
  if (paused_reason) return quiet(paused_reason);
  if (failure) return quiet("since ", time(failure.since), `: ${failure.error}`);
  return gap && quiet(`missed the events ${gap.after + 1} to ${gap.first_position - 1}, `, time(gap.at));
}

/** @param {Record<string, any>} values @param {Record<string, any>} url the properties of the URL's box */
const webhookFields = (values, url) => [
  field("URL", values, "url", url),
  field("Events", values, "events", { required: true, placeholder: "instance.*, rollout.halted" }),
  choice("Format", values, "format", FORMATS),
];

function newWebhookDialog() {
  const values = { name: "", url: "", events: "", format: "json" };
  formDialog("New webhook", {
    button: "Add",
    content: () => [
      field("Name", values, "name", { required: true }),
      webhookFields(values, { required: true, placeholder: "https://…; its path is never shown again" }),
    ],
    submit: async (key) => {
      const body = { ...values, events: splitList(values.events) };
      const { name, secret } = await callApi("/v1/webhooks", { method: "POST", body, key });
      showOnce(`The signing secret of ${name}`, secret);
    },
  });
}

/** @param {any} webhook */
function changeWebhookDialog({ name, origin, events, format, state, failure }) {
  const wasPaused = state === "paused";
  const values = { url: "", events: events.join(", "), format, paused: wasPaused, skip: false };
  formDialog(`Change ${name}`, {
    button: "Save",
    content: () => [
      webhookFields(values, { placeholder: `empty: as before, at ${origin}` }),
      checkbox("Pause delivery, and queue the events", values, "paused"),
      failure && checkbox(`Skip the event ${failure.position}, which the receiver does not accept`, values, "skip"),
    ],
    submit: () => {
      const body = {
        url: values.url.trim() || null,
        events: splitList(values.events),
        format: values.format,
        // Null changes nothing, so an untouched box cannot undo a pause that began while the dialog was open.
        paused: values.paused === wasPaused ? null : values.paused,
        position: values.skip ? failure.position : null,
      };
      return callApi(webhookPath(name), { method: "PATCH", body });
    },
  });
}

/** @param {string} name */
function rotationDialog(name) {
  const values = { overlap: "24h" };
  formDialog(`Replace the secret of ${name}`, {
    button: "Replace",
    content: () =>
      field("Keep signing with the old secret for", values, "overlap", {
        required: true,
        placeholder: "0s after a leak",
      }),
    submit: async (key) => {
      const body = { overlap_ms: parseDuration_ms(values.overlap) };
      const { secret } = await callApi(`${webhookPath(name)}/rotate`, { method: "POST", body, key });
      showOnce(`The signing secret of ${name}`, secret);
    },
  });
}

/** @param {string} name */
async function testWebhook(name) {
  let outcome = quiet("Waiting for the receiver, for 15 s at most…");
  openDialog(`Test of ${name}`, () => [outcome, h("div", { class: "buttons" }, closeButton())]);
  const { error, status, took_ms } = await callApi(`${webhookPath(name)}/test`, { method: "POST", body: {} });
  outcome = error
    ? h("p", { key: "error", role: "alert" }, `The receiver has not accepted it: ${error}`)
    : h("p", null, `It was accepted with ${status} in ${took_ms} ms.`);
  draw();
}

const releases = () =>
  panel(
    "Releases",
    {
      lead: [
        "Versions of bcd that Run… can upgrade to. ",
        h("code", null, "better-compute releases add"),
        " signs and adds one.",
      ],
    },
    pagedList("/v1/releases", "There is no release.", (all) =>
      table(all, "sha256", {
        Version: ({ version }) => version,
        Platform: ({ platform }) => platform,
        Size: ({ size_bytes }) => size(size_bytes),
        Added: ({ added_at, added_by }) => [time(added_at), ` by ${added_by}`],
        "": ({ version }) =>
          removalButton("Remove", ADMIN, {
            name: version,
            path: `/v1/releases/${encodeURIComponent(version)}`,
            effect: "It is removed for every platform, and its rollouts halt.",
          }),
      })),
  );
