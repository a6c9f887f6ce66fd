// @ts-check
/** The plans that back instances up, and the storage that holds their backups. */
import { callApi, read } from "./api.js";
import { checkbox, choice, field, fieldRow, fold, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed, mainButtonIfAllowed } from "./frame.js";
import { parseBitRate, parseDuration_ms, parseInteger } from "./inputs.js";
import { quiet, table, withCode } from "./lists.js";
import { badge, emptyState, pageHead, panel, whenLoaded } from "./parts.js";
import { shellLine } from "./run_request.js";
import { exactRate, number, size, speed } from "./words.js";

/** @typedef {Record<string, any>} Values */

const ADMIN = { needs: "admin", unscoped: true };
const PERIODS = ["daily", "weekly", "monthly"];
const STORE_OF_CONFIG_FILE = "configured";
// Poll slowly, because the API counts all backups or instances for each answer.
const EVERY_MS = 10_000;
/** The kinds of storage. `url` and `login` are options of the command line, and `holds` is the secret's content.
 * @type {Record<string, {text: string, url: string, login: string, holds: string}>} */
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

export const readBackupPlans = () => read("/v1/backup-plans?limit=500", EVERY_MS);
const readStores = () => read("/v1/stores?limit=500", EVERY_MS);

/** In the largest unit that is exact. @param {number} ms */
function durationText(ms) {
  const units = /** @type {const} */ ([[86_400_000, "d"], [3_600_000, "h"], [60_000, "m"]]);
  const [unit_ms, unit] = units.find(([unit_ms]) => ms % unit_ms === 0) ?? [1_000, "s"];
  return ms ? `${ms / unit_ms}${unit}` : "0";
}

export function backupsPage() {
  const plans = readBackupPlans(), stores = readStores();
  const hasStore = stores.value?.items.length > 0;
  const addPlan = hasStore && mainButtonIfAllowed("Add a plan…", ADMIN, () => planDialog(null));
  const storeButton = hasStore ? buttonIfAllowed : mainButtonIfAllowed; // the page has one main button
  const addStore = storeButton("Add backup storage…", ADMIN, addStoreDialog);
  return [
    pageHead("Backups", {
      lead: "To restore a backup, open its VM.",
      actions: h("a", { class: "button", href: "/console/images?tab=backups" }, "List all backups"),
    }),
    panel(
      "Backup plans",
      { lead: "A plan backs up each VM that has it, once a day.", actions: addPlan },
      whenLoaded(
        plans,
        ({ items }) =>
          items.length ? plansTable(items) : quiet(hasStore ? "No plans yet." : "Add backup storage first."),
      ),
    ),
    panel(
      "Backup storage",
      { actions: hasStore && addStore },
      whenLoaded(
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
    "Each day at": ({ at, spread_ms }) => at + (spread_ms ? `, spread over ${durationText(spread_ms)}` : ""),
    Keeps: (plan) =>
      PERIODS.flatMap((period) => plan[`keep_${period}`] ? `${plan[`keep_${period}`]} ${period}` : []).join(", "),
    Verification: ({ verify_every_ms }) => verify_every_ms ? `Every ${durationText(verify_every_ms)}` : "Never",
    "Bandwidth per host": ({ bandwidth_bits_per_second: bits }) => bits ? speed(bits) : "No limit",
    Storage: ({ store }) => store,
    "": (plan) =>
      h(
        "div",
        { class: "acts" },
        buttonIfAllowed("Change…", ADMIN, () => planDialog(plan)),
        !plan.instances &&
          buttonIfAllowed("Remove…", ADMIN, () => removeDialog("backup-plans", plan.name, "Its backups stay.")),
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
        !store.default && buttonIfAllowed("Make default…", ADMIN, () => makeDefaultDialog(store.name)),
        !store.backups && store.name !== STORE_OF_CONFIG_FILE &&
          buttonIfAllowed("Remove…", ADMIN, () => removeDialog("stores", store.name, "It holds no backup.")),
      ),
  });

/** @param {Values | null} plan null: a new one */
function planDialog(plan) {
  /** @type {Values[]} */ const stores = readStores().value?.items ?? [];
  const verifyEvery = plan?.verify_every_ms ? durationText(plan.verify_every_ms) : ""; // empty: never
  /** @type {Values} */ const values = {
    name: plan?.name ?? "",
    store: plan?.store ?? stores.find((store) => store.default)?.name,
    at: plan?.at ?? "02:00 UTC",
    spread: plan ? durationText(plan.spread_ms) : "2h",
    ...Object.fromEntries(
      PERIODS.map((period) => [period, String(plan?.[`keep_${period}`] ?? (period === "daily" ? 7 : 0))]),
    ),
    verify: plan ? verifyEvery : "30d",
    bandwidth: plan?.bandwidth_bits_per_second ? exactRate(plan.bandwidth_bits_per_second) : "",
  };
  /** @returns {Values} */
  const body = () => ({
    store: values.store,
    at: values.at.trim(),
    spread_ms: parseDuration_ms(values.spread) ?? 0,
    ...Object.fromEntries(PERIODS.map((period) => [`keep_${period}`, parseInteger(values[period]) ?? 0])),
    verify_every_ms: parseDuration_ms(values.verify) ?? 0,
    bandwidth_bits_per_second: parseBitRate(values.bandwidth) ?? 0,
  });
  formDialog(plan ? `Change the plan ${plan.name}` : "Add a backup plan", {
    button: plan ? "Save" : "Add",
    content: () => [
      fieldRow(
        !plan && field("Name", values, "name", { placeholder: "e.g. nightly" }),
        choice("Backup storage", values, "store", stores.map((store) => store.name)),
      ),
      fieldRow(field("Each day at", values, "at"), field("Spread over", values, "spread")),
      fieldRow(...PERIODS.map((period) => field(`Keep ${period}`, values, period, { inputmode: "numeric" }))),
      fieldRow(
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
        ...["--store", given.store, "--at", given.at, "--spread", durationText(given.spread_ms)],
        ...PERIODS.flatMap((period) => [`--keep-${period}`, String(given[`keep_${period}`])]),
        ...["--verify-every", durationText(given.verify_every_ms), "--bandwidth", bits ? exactRate(bits) : "none"],
      ]);
    },
    submit: (key) =>
      plan
        ? callApi(`/v1/backup-plans/${plan.name}`, { method: "PATCH", body: body() })
        : callApi("/v1/backup-plans", { method: "POST", body: { ...body(), name: values.name.trim() }, key }),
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
      fieldRow(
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
    submit: (key) => callApi("/v1/stores", { method: "POST", body: body(), key }),
  });
}

/** @param {string} name */
const makeDefaultDialog = (name) =>
  formDialog(`Make ${name} the default backup storage`, {
    button: "Make default",
    content: () => h("p", null, "Cold migrations, and backups without a plan, use it from now on."),
    command: () => shellLine(["better-compute", "stores", "set", name, "--default"]),
    submit: () => callApi(`/v1/stores/${name}`, { method: "PATCH", body: { default: true } }),
  });

/** `noun` is both the API's path and the command's name.
 * @param {string} noun @param {string} name @param {string} effect */
const removeDialog = (noun, name, effect) =>
  formDialog(`Remove ${name}`, {
    button: "Remove",
    content: () => h("p", null, effect),
    command: () => shellLine(["better-compute", noun, "remove", name]),
    submit: () => callApi(`/v1/${noun}/${name}`, { method: "DELETE" }),
  });
