// @ts-check
/** The plans that back instances up, and the storage that holds their backups. */
import { ask, read } from "./api.js";
import { checkbox, choice, field, fields, fold, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { mainOffer, offer } from "./frame.js";
import { bitRate, duration_ms, whole } from "./inputs.js";
import { quiet, table, withCode } from "./lists.js";
import { badge, emptyState, loaded, pageHead, panel } from "./parts.js";
import { shellLine } from "./run_request.js";
import { exactRate, number, size, speed } from "./words.js";

/** @typedef {Record<string, any>} Values */

const ADMIN = { needs: "admin", whole: true };
const PERIODS = ["daily", "weekly", "monthly"];
// Each counts all backups or instances.
const EVERY_MS = 10_000;
/** @type {Record<string, {text: string, url: string, login: string, holds: string}>} */
const KINDS = {
  s3: { text: "S3", url: "--s3", login: "--login", holds: "ACCESS_KEY:SECRET_KEY" },
  "signed-http": {
    text: "nginx, signed URLs",
    url: "--http",
    login: "--link-key",
    holds: "the key that signs the URLs",
  },
  http: { text: "HTTP, shared password", url: "--http", login: "--login", holds: "USER:PASSWORD" },
};

export const readPlans = () => read("/v1/backup-plans?limit=500", EVERY_MS);
const readStores = () => read("/v1/stores?limit=500", EVERY_MS);

/** In the largest unit that is exact. @param {number} ms */
function span(ms) {
  const [unit_ms, unit] = /** @type {const} */ ([[86_400_000, "d"], [3_600_000, "h"], [60_000, "m"]])
    .find(([unit_ms]) => ms % unit_ms === 0) ?? [1_000, "s"];
  return ms ? `${ms / unit_ms}${unit}` : "0";
}

export function backupsPage() {
  const plans = readPlans(), stores = readStores(), hasStore = stores.value?.items.length > 0;
  const addPlan = hasStore && mainOffer("Add a plan…", ADMIN, () => planDialog(null));
  const addStore = (hasStore ? offer : mainOffer)("Add backup storage…", ADMIN, addStoreDialog);
  return [
    pageHead("Backups", {
      lead: "To restore a backup, open its VM.",
      actions: h("a", { class: "button", href: "/console/images?tab=backups" }, "List all backups"),
    }),
    panel(
      "Backup plans",
      { lead: "A plan backs up each VM that has it, once a day.", actions: addPlan },
      loaded(
        plans,
        ({ items }) =>
          items.length ? plansTable(items) : quiet(hasStore ? "No plans yet." : "Add backup storage first."),
      ),
    ),
    panel(
      "Backup storage",
      { actions: hasStore && addStore },
      loaded(
        stores,
        ({ items }) =>
          hasStore
            ? storesTable(items)
            : emptyState("backup", "No backup storage yet", "Backups go to an S3 bucket or a web server.", addStore),
      ),
    ),
  ];
}

/** @param {Values[]} plans */
const plansTable = (plans) =>
  table(plans, "name", {
    Name: ({ name }) => name,
    Instances: ({ instances, overdue }) => [
      `${number(instances)} `,
      overdue > 0 && h("a", { href: "/console/health" }, badge("warn", `${number(overdue)} overdue`)),
    ],
    "Each day at": ({ at, spread_ms }) => at + (spread_ms ? `, spread over ${span(spread_ms)}` : ""),
    Keeps: (plan) => PERIODS.flatMap((one) => plan[`keep_${one}`] ? `${plan[`keep_${one}`]} ${one}` : []).join(", "),
    Verification: ({ verify_every_ms }) => verify_every_ms ? `Every ${span(verify_every_ms)}` : "Never",
    "Bandwidth per host": ({ bandwidth_bits_per_second: bits }) => bits ? speed(bits) : "No limit",
    Storage: ({ store }) => store,
    "": (plan) =>
      h(
        "div",
        { class: "acts" },
        offer("Change…", ADMIN, () => planDialog(plan)),
        !plan.instances && offer("Remove…", ADMIN, () => removeDialog("backup-plans", plan.name, "Its backups stay.")),
      ),
  });

/** @param {Values[]} stores */
const storesTable = (stores) =>
  table(stores, "name", {
    Name: (store) => [store.name, " ", store.default && badge("plain", "Default")],
    Type: ({ kind }) => KINDS[kind]?.text ?? kind,
    Encryption: ({ recovery_key }) => recovery_key ? badge("good", "Encrypted") : badge("warn", "Not encrypted"),
    Backups: ({ backups }) => number(backups),
    Size: ({ size_bytes }) => size(size_bytes),
    URL: ({ url }) => h("span", { class: "quiet anywhere" }, url),
    "": (store) =>
      h(
        "div",
        { class: "acts" },
        !store.default && offer("Make default…", ADMIN, () => defaultDialog(store.name)),
        !store.backups && store.name !== "configured" &&
          offer("Remove…", ADMIN, () => removeDialog("stores", store.name, "It holds no backup.")),
      ),
  });

/** @param {Values | null} plan null: a new one */
function planDialog(plan) {
  /** @type {Values[]} */ const stores = readStores().value?.items ?? [];
  /** @type {Values} */ const values = {
    name: plan?.name ?? "",
    store: plan?.store ?? stores.find((one) => one.default)?.name,
    at: plan?.at ?? "02:00 UTC",
    spread: plan ? span(plan.spread_ms) : "2h",
    ...Object.fromEntries(PERIODS.map((one) => [one, String(plan?.[`keep_${one}`] ?? (one === "daily" ? 7 : 0))])),
    verify: plan ? plan.verify_every_ms ? span(plan.verify_every_ms) : "" : "30d",
    bandwidth: plan?.bandwidth_bits_per_second ? exactRate(plan.bandwidth_bits_per_second) : "",
  };
  /** @returns {Values} */
  const body = () => ({
    store: values.store,
    at: values.at.trim(),
    spread_ms: duration_ms(values.spread) ?? 0,
    ...Object.fromEntries(PERIODS.map((one) => [`keep_${one}`, whole(values[one]) ?? 0])),
    verify_every_ms: duration_ms(values.verify) ?? 0,
    bandwidth_bits_per_second: bitRate(values.bandwidth) ?? 0,
  });
  formDialog(plan ? `Change the plan ${plan.name}` : "Add a backup plan", {
    button: plan ? "Save" : "Add",
    content: () => [
      fields(
        !plan && field("Name", values, "name", { placeholder: "e.g. nightly" }),
        choice("Backup storage", values, "store", stores.map((one) => one.name)),
      ),
      fields(field("Each day at", values, "at"), field("Spread over", values, "spread")),
      fields(...PERIODS.map((one) => field(`Keep ${one}`, values, one, { inputmode: "numeric" }))),
      fields(
        field("Verify every", values, "verify", { placeholder: "Never" }),
        field("Bandwidth on each host", values, "bandwidth", { placeholder: "No limit" }),
      ),
      plan && quiet("If it keeps fewer, the surplus is deleted after each VM's next backup."),
    ],
    isReady: () => values.name.trim() !== "",
    command() {
      const given = body(), bits = given.bandwidth_bits_per_second;
      return shellLine([
        ...["better-compute", "backup-plans", plan ? "set" : "add", values.name.trim() || "NAME"],
        ...["--store", given.store, "--at", given.at, "--spread", span(given.spread_ms)],
        ...PERIODS.flatMap((one) => [`--keep-${one}`, String(given[`keep_${one}`])]),
        ...["--verify-every", span(given.verify_every_ms), "--bandwidth", bits ? exactRate(bits) : "none"],
      ]);
    },
    submit: (key) =>
      plan
        ? ask(`/v1/backup-plans/${plan.name}`, { method: "PATCH", body: body() })
        : ask("/v1/backup-plans", { method: "POST", body: { ...body(), name: values.name.trim() }, key }),
  });
}

function addStoreDialog() {
  const values = { name: "", kind: "s3", url: "", region: "", login: "", recovery_key: "", allow_overwrites: false };
  const body = () => ({
    ...values,
    name: values.name.trim(),
    url: values.url.trim(),
    region: values.kind === "s3" && values.region.trim() || undefined,
    login: values.login.trim(),
    // The whole file of age-keygen may have been pasted, and its secret line must not be sent.
    recovery_key: /\bage1[a-z0-9]+/.exec(values.recovery_key)?.[0] ?? "",
  });
  formDialog("Add backup storage", {
    button: "Test and add",
    content: () => [
      fields(
        field("Name", values, "name", { placeholder: "e.g. offsite" }),
        choice("Type", values, "kind", Object.entries(KINDS).map(([value, { text }]) => ({ value, text }))),
        values.kind === "s3" && field("Region", values, "region", { placeholder: "us-east-1" }),
      ),
      field("URL", values, "url", { placeholder: "https://s3.example.com/backups", type: "url" }),
      field("Login", values, "login", { placeholder: "secret://NAME" }),
      quiet(
        `First save ${KINDS[values.kind].holds} as a secret, under `,
        h("a", { class: "link", href: "/console/settings?tab=secrets", target: "_blank" }, "Settings"),
        ".",
      ),
      field("Recovery key", values, "recovery_key", { placeholder: "age1…" }),
      quiet(withCode("`age-keygen -o recovery.key` prints it. Keep that file offline: it opens every backup.")),
      fold("For old servers", checkbox("Accept one that ignores conditional writes", values, "allow_overwrites")),
    ],
    isReady: () => Boolean(body().name && body().url && body().recovery_key),
    command() {
      const { name, kind, url, region, login, recovery_key, allow_overwrites } = body();
      return shellLine([
        ...["better-compute", "stores", "add", name || "NAME", KINDS[kind].url, url || "URL"],
        ...region ? ["--region", region] : [],
        ...login ? [KINDS[kind].login, login] : [],
        ...["--recovery-key", recovery_key || "KEY", ...allow_overwrites ? ["--allow-overwrites"] : []],
      ]);
    },
    submit: (key) => ask("/v1/stores", { method: "POST", body: body(), key }),
  });
}

/** @param {string} name */
const defaultDialog = (name) =>
  formDialog(`Make ${name} the default backup storage`, {
    button: "Make default",
    content: () => h("p", null, "Cold migrations, and backups without a plan, use it from now on."),
    command: () => shellLine(["better-compute", "stores", "set", name, "--default"]),
    submit: () => ask(`/v1/stores/${name}`, { method: "PATCH", body: { default: true } }),
  });

/** @param {string} noun @param {string} name @param {string} says */
const removeDialog = (noun, name, says) =>
  formDialog(`Remove ${name}`, {
    button: "Remove",
    content: () => h("p", null, says),
    command: () => shellLine(["better-compute", noun, "remove", name]),
    submit: () => ask(`/v1/${noun}/${name}`, { method: "DELETE" }),
  });
