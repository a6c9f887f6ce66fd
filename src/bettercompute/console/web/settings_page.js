// @ts-check
/** Who and what has access: tokens, sessions, open tunnels, secrets, webhooks, and releases of bcd. */
import { ask } from "./api.js";
import { attempt, checkbox, choice, closeButton, field, fields, formDialog, openDialog, showOnce } from "./dialog.js";
import { h } from "./dom.js";
import { act, draw, frame, go, LOGINS, OWNER_LABEL, refusal, ROLES } from "./frame.js";
import { base64, duration_ms, entries, labels } from "./inputs.js";
import { nodeLink, pages, quiet, stateBadge, table, tabs, time, top } from "./lists.js";
import { shellLine } from "./run_request.js";
import { counted, labelled, lasting, size } from "./words.js";

const ADMIN = { needs: "admin" }, OPERATOR = { needs: "operator" };

export const settingsPage = () => [
  top("Settings"),
  tabs({
    "API tokens": only(ADMIN, apiTokens),
    Users: only(ADMIN, users),
    Sessions: sessions,
    "Join tokens": only(OPERATOR, joinTokens),
    Tunnels: only({ ...OPERATOR, login: "user" }, tunnels),
    Secrets: only(OPERATOR, secrets),
    Webhooks: only(ADMIN, webhooks),
    Releases: releases,
  }, refusal(ADMIN) ? "Sessions" : "API tokens"),
];

/** @param {import("./frame.js").Right} right @param {() => any} view */
const only = (right, view) => () => refusal(right) ? quiet(refusal(right)) : view();

/** @param {any} words @param {any} [button] */
const about = (words, button) => h("div", { class: "apart" }, quiet(words), button);

/** A button that deletes `path` after a question.
 * @param {string} verb @param {import("./frame.js").Right} right @param {{name: string, path: string, effect: string}} what */
const removal = (verb, right, { name, path, effect }) =>
  act(
    `${verb}…`,
    right,
    () =>
      formDialog(`${verb} ${name}`, {
        button: verb,
        content: () => h("p", null, effect),
        submit: () => ask(path, { method: "DELETE" }),
      }),
  );

const apiTokens = () => [
  about(
    "For people and programs that use the API, the command line or this page.",
    act("New token…", ADMIN, tokenDialog),
  ),
  pages("/v1/api-tokens", "There is no API token.", (tokens) =>
    table(tokens, "name", {
      name: ({ name }) => name,
      role: ({ role }) => role,
      login: ({ login }) => login,
      for: ({ role, labels, self_service, customer_prefix }) =>
        role === "shop"
          ? `the customers ${customer_prefix}*`
          : labels?.[OWNER_LABEL]
          ? `the customer ${labels[OWNER_LABEL]}${self_service ? ", with self-service" : ""}`
          : labelled(labels) || "all nodes",
      made: ({ created_at, created_by }) => [time(created_at), ` by ${created_by}`],
      ends: ({ revoked_at, expires_at }) => revoked_at ? ["revoked ", time(revoked_at)] : time(expires_at) ?? "never",
      "": ({ name, revoked_at }) =>
        !revoked_at && removal("Revoke", ADMIN, {
          name,
          path: `/v1/api-tokens/${encodeURIComponent(name)}`,
          effect: `${
            name === frame.me?.name ? "You are signed in with it. " : ""
          }Its sessions and terminals end, and its rollouts pause.`,
        }),
    }), { whole: true }),
];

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
  const body = () => {
    const { name, role, login, lasts } = values, owner = values.owner.trim();
    /** @type {{customer_prefix?: string, owner?: string, self_service?: boolean, login?: string | null, labels?: Record<string, string>}} */
    const scope = role === "shop"
      ? { customer_prefix: values.prefix.trim() }
      : role === "detector"
      ? {}
      : owner
      ? { owner, self_service: values.self_service }
      : { login: login || null, labels: labels(values.labels) };
    return { name: name.trim(), role, ttl_ms: duration_ms(lasts), ...scope };
  };
  formDialog("New API token", {
    button: "Create",
    content: () => [
      field("Name", values, "name", { required: true }),
      fields(
        choice("Role", values, "role", [...ROLES, "shop", "detector"]),
        field("For how long", values, "lasts", { placeholder: "90d; empty: until it is revoked" }),
      ),
      values.role === "shop" && [
        field("Its customers' names begin with", values, "prefix", {
          required: true,
          pattern: ".*\\S.*",
          placeholder: "e.g. whmcs-",
        }),
        quiet("It manages only these customers and their instances."),
      ],
      values.role === "detector" && quiet("It only blocks IP addresses, for at most a day."),
      ROLES.includes(values.role) && field("Only for the customer", values, "owner", {
        placeholder: "empty for a token of the provider",
      }),
      !ROLES.includes(values.role) ? null : values.owner.trim()
        ? [
          quiet(
            "It sees this customer's instances and no node. As an operator it also starts, stops, rebuilds and enters them.",
          ),
          checkbox("Self-service: it may order and delete, and sees its cost", values, "self_service"),
        ]
        : fields(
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
        ttl: ttl_ms && lasting(ttl_ms),
      });
      return shellLine([
        ...["better-compute", "api-token", "create", name || "NAME"],
        ...options.flatMap(([option, value]) => value ? [`--${option}`, value] : []),
        ...Object.entries(labels).flatMap((pair) => ["--label", pair.join("=")]),
        ...self_service ? ["--self-service"] : [],
      ]);
    },
    submit: async () => {
      const { token } = await ask("/v1/api-tokens", { method: "POST", body: body() });
      showOnce(`The token of ${values.name.trim()}`, token);
    },
  });
}

const users = () => [
  about("People who have signed in with a company account, with the rights of their latest sign-in."),
  pages("/v1/users", "Nobody has signed in with a company account.", (all) =>
    table(all, "name", {
      name: ({ name }) => name,
      "role, login": ({ role, login }) => `${role}, ${login}`,
      nodes: (user) => user.labels ? labelled(user.labels) : "all",
      "signed in": ({ signed_in_at }) => time(signed_in_at),
      revoked: ({ revoked_at }) => revoked_at && time(revoked_at),
      "": ({ name, revoked_at }) => {
        const verb = revoked_at ? "Restore" : "Revoke";
        const path = `/v1/users/${encodeURIComponent(name.replace("user/", ""))}/${verb.toLowerCase()}`;
        const effect = revoked_at
          ? "This person can sign in again."
          : "This person's sessions and terminals end, rollouts pause, and signing in is refused.";
        return act(`${verb}…`, ADMIN, () =>
          formDialog(`${verb} ${name}`, {
            button: verb,
            content: () => h("p", null, effect),
            submit: () => ask(path, { method: "POST", body: {} }),
          }));
      },
    }), { whole: true }),
];

const sessions = () => [
  about("Browsers and command lines that are signed in. An admin sees everybody's."),
  pages("/v1/sessions", "Nobody is signed in.", (all) =>
    table(all, "session_id", {
      who: ({ name, session_id }) => session_id === frame.me?.session_id ? `${name} (this browser)` : name,
      begun: ({ created_at }) => time(created_at),
      ends: ({ expires_at }) => time(expires_at),
      "": ({ name, session_id }) =>
        removal("End", {}, {
          name: `a session of ${name}`,
          path: `/v1/sessions/${session_id}`,
          effect: "Its browser or command line must sign in again.",
        }),
    }), { cursor: "session_id" }),
];

const joinTokens = () => [
  about("A machine becomes a node with one of these.", act("Add a node", OPERATOR, () => go("/console/join"))),
  pages("/v1/tokens", "There is no join token.", (tokens) =>
    table(tokens, "token_id", {
      node: ({ used_node_id, node_id }) => used_node_id ? nodeLink(used_node_id) : node_id ?? "any",
      state: ({ state, uses, uses_left }) => uses > 1 ? `${state}, ${uses_left} of ${uses} left` : state,
      "site, role": ({ site, role }) => `${site}, ${role}`,
      labels: (token) => labelled(token.labels),
      made: ({ created_at, created_by }) => [time(created_at), ` by ${created_by}`],
      ends: ({ expires_at }) => time(expires_at),
      "": ({ token_id, state }) =>
        ["unused", "partly-used"].includes(state) &&
        removal("Revoke", OPERATOR, {
          name: "this join token",
          path: `/v1/tokens/${token_id}`,
          effect: "No further machine joins with it.",
        }),
    })),
];

const tunnels = () => [
  about("Terminals, copies and forwarded ports that are open now."),
  pages("/v1/tunnels?open=true", "No tunnel is open.", (all) =>
    table(all, "tunnel_id", {
      node: ({ node_id }) => nodeLink(node_id),
      what: ({ op, root, instance_id }) => [
        root ? `${op} as root` : op,
        instance_id && [" into ", h("a", { class: "link", href: `/console/instances/${instance_id}` }, "an instance")],
      ],
      opened: ({ started_at, opened_by }) => [time(started_at), ` by ${opened_by}`],
      why: ({ why }) => why,
      "": ({ tunnel_id, node_id, opened_by }) =>
        removal("End", OPERATOR, {
          name: `the tunnel into ${node_id}`,
          path: `/v1/tunnels/${tunnel_id}`,
          effect: `${opened_by} loses the connection.`,
        }),
    })),
];

const secrets = () => [
  about(
    "Commands name them as secret://NAME. Their values are never shown.",
    act("Set a secret…", ADMIN, secretDialog),
  ),
  pages("/v1/secrets", "There is no secret.", (all) =>
    table(all, "name", {
      name: ({ name }) => name,
      nodes: ({ labels, login_of }) => login_of ? `none: the login of ${login_of}` : labelled(labels) || "all",
      set: ({ updated_at, updated_by }) => [time(updated_at), ` by ${updated_by}`],
      "": ({ name }) =>
        removal("Delete", ADMIN, {
          name,
          path: `/v1/secrets/${encodeURIComponent(name)}`,
          effect: "Commands that name it will fail.",
        }),
    })),
];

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
      const body = { value: base64(values.value), labels: values.labels.trim() ? labels(values.labels) : null };
      return ask(`/v1/secrets/${encodeURIComponent(values.name.trim())}`, { method: "PUT", body });
    },
  });
}

const FORMATS = [{ value: "json", text: "the event, for a program" }, {
  value: "slack",
  text: "a sentence, for a chat",
}];

/** @param {string} name */
const webhookPath = (name) => `/v1/webhooks/${encodeURIComponent(name)}`;

const webhooks = () => [
  about("Programs and chats to which events are posted.", act("New webhook…", ADMIN, newWebhookDialog)),
  pages("/v1/webhooks", "There is no webhook.", (all) =>
    table(all, "id", {
      name: ({ name }) => name,
      to: ({ origin, format }) => format === "slack" ? `${origin} (chat)` : origin,
      events: ({ events }) => events.join(", "),
      state: (webhook) => h("div", null, stateBadge(webhook.state), webhookTrouble(webhook)),
      delivered: ({ delivered, delivered_at }) =>
        delivered_at ? [`${counted(delivered, "event")}, last `, time(delivered_at)] : "nothing yet",
      "": (webhook) =>
        h(
          "div",
          { class: "acts" },
          act("Test", ADMIN, () => attempt(() => testWebhook(webhook.name))),
          act("Change…", ADMIN, () => changeWebhookDialog(webhook)),
          act("New secret…", ADMIN, () => rotationDialog(webhook.name)),
          removal("Remove", ADMIN, {
            name: webhook.name,
            path: webhookPath(webhook.name),
            effect: "Events that wait for it are not sent.",
          }),
        ),
    })),
];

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
  choice("Send", values, "format", FORMATS),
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
      const body = { ...values, events: entries(values.events) };
      const { name, secret } = await ask("/v1/webhooks", { method: "POST", body, key });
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
      checkbox("Paused: events wait", values, "paused"),
      failure && checkbox(`Skip the event ${failure.position}, which the receiver does not accept`, values, "skip"),
    ],
    submit: () => {
      const body = {
        url: values.url.trim() || null,
        events: entries(values.events),
        format: values.format,
        // Untouched, it must not undo a pause that began while the dialog was open.
        paused: values.paused === wasPaused ? null : values.paused,
        position: values.skip ? failure.position : null,
      };
      return ask(webhookPath(name), { method: "PATCH", body });
    },
  });
}

/** @param {string} name */
function rotationDialog(name) {
  const values = { overlap: "24h" };
  formDialog(`Replace the secret of ${name}`, {
    button: "Replace",
    content: () =>
      field("The former secret signs as well for", values, "overlap", {
        required: true,
        placeholder: "0s after a leak",
      }),
    submit: async (key) => {
      const body = { overlap_ms: duration_ms(values.overlap) };
      const { secret } = await ask(`${webhookPath(name)}/rotate`, { method: "POST", body, key });
      showOnce(`The signing secret of ${name}`, secret);
    },
  });
}

/** @param {string} name */
async function testWebhook(name) {
  let outcome = quiet("Waiting for the receiver, for 15 s at most…");
  openDialog(`Test of ${name}`, () => [outcome, h("div", { class: "buttons" }, closeButton())]);
  const { error, status, took_ms } = await ask(`${webhookPath(name)}/test`, { method: "POST", body: {} });
  outcome = error
    ? h("p", { key: "error", role: "alert" }, `The receiver has not accepted it: ${error}`)
    : h("p", null, `It was accepted with ${status} in ${took_ms} ms.`);
  draw();
}

const releases = () => [
  about([
    "Versions of bcd that Run… can upgrade to. ",
    h("code", null, "better-compute releases add"),
    " signs and adds one.",
  ]),
  pages("/v1/releases", "There is no release.", (all) =>
    table(all, "sha256", {
      version: ({ version }) => version,
      platform: ({ platform }) => platform,
      size: ({ size_bytes }) => size(size_bytes),
      added: ({ added_at, added_by }) => [time(added_at), ` by ${added_by}`],
      "": ({ version }) =>
        removal("Remove", ADMIN, {
          name: version,
          path: `/v1/releases/${encodeURIComponent(version)}`,
          effect: "It is removed for every platform, and its rollouts halt.",
        }),
    })),
];
