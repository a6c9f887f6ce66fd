// @ts-check
/** The plans that are on sale, and the prices outside them. */
import { callApi, read } from "./api.js";
import { readBackupPlans } from "./backups_page.js";
import { checkbox, choice, field, fieldRow, fold, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed, mainButtonIfAllowed, setUrlParams } from "./frame.js";
import { parseBitRate, parseBytes, parseInteger, parsePercent } from "./inputs.js";
import { sizeFields } from "./instance_fields.js";
import { readPrices } from "./licences.js";
import { quiet, readAllPages, table, tabs } from "./lists.js";
import { locationsView, readLocations } from "./locations.js";
import { money, priceOf, sizeOf, throttleOf, trafficOf, unitPrice } from "./money.js";
import { readSalesPlans } from "./orders.js";
import { emptyState, pageHead, panel, whenLoaded } from "./parts.js";
import { shellLine } from "./run_request.js";
import { capitalized, exactRate, exactSize } from "./words.js";

/** @typedef {Record<string, any>} Values */

const ADMIN = { needs: "admin", unscoped: true };
/** @type {Record<string, string>} */
const PRICES = {
  volume_gib: "Volumes, GiB a month",
  snapshot_gib: "Snapshots, GiB a month",
  backup_gib: "Backups, GiB a month",
  address: "Public IPv4 a month",
  ipv6_prefix: "Floating IPv6 prefix a month",
  port: "Forwarded port a month",
  private_network: "Private network a month",
  traffic_tb: "Traffic, TB beyond the plan",
  vcpu: "No plan: vCPU a month",
  memory_gib: "No plan: memory, GiB a month",
  disk_gib: "No plan: disk, GiB a month",
};
/** The fields that hold a price for each name, such as a GPU model, as [label, command-line option]. */
const PRICE_LISTS = {
  gpus: ["GPUs an hour, by model", "--gpu"],
  machines: ["Machines a month, by label plan", "--machine"],
  licences: ["Licences a month, by name", "--licence"],
  pool_volume_gib: ["Volumes by pool, GiB a month", "--pool-volume-gib"],
};

const addButton = () => mainButtonIfAllowed("Add a plan…", ADMIN, () => salesPlanDialog(null));

export const plansPage = () => [
  pageHead("Plans", { actions: addButton() }),
  tabs({ Plans: plansView, Prices: pricesView, Locations: locationsView }),
];

const plansView = () =>
  panel(
    "",
    {},
    whenLoaded(readSalesPlans(), ({ items }) =>
      items.length
        ? planTable(items)
        : emptyState("shop", "No plans yet", "A plan is a size of VM with a price, which customers can order.")),
  );

/** @param {Values[]} plans */
const planTable = (plans) =>
  table(plans, "name", {
    Plan: ({ name, version, title }) => [
      h("b", { class: "anywhere" }, title || name),
      quiet(title && `${name}, `, h("span", { class: "unbroken" }, `${title ? "version" : "Version"} ${version}`)),
    ],
    Size: (plan) => sizeOf(plan) + (plan.pool && ` in the pool ${plan.pool}`),
    Price: priceOf,
    Traffic: (plan) => capitalized(trafficOf(plan)) + throttleOf(plan),
    Network: ({ network }) => network,
    Locations: ({ sites }) => sites.join(", ") || "All",
    Backups: backupsOf,
    "": (plan) =>
      h(
        "div",
        { class: "acts" },
        buttonIfAllowed("Change…", ADMIN, () => salesPlanDialog(plan)),
        buttonIfAllowed("Remove…", ADMIN, () => removeDialog(plan.name)),
      ),
  });

/** @param {Values} plan */
function backupsOf({ backup_plan, optional_backup_plan, backups_monthly, currency }) {
  const fee = backups_monthly ? `for ${money(backups_monthly, currency)} a month` : "without a fee";
  return [backup_plan && `${backup_plan} included`, optional_backup_plan && `${optional_backup_plan} ${fee}`]
    .filter(Boolean).join("; ");
}

/** The sites in which a plan is sold. @param {Record<string, boolean>} chosen */
function siteBoxes(chosen) {
  const titles = new Map(Object.keys(chosen).map((site) => [site, site]));
  for (const { site, title } of readLocations().value?.items ?? []) titles.set(site, title);
  return (titles.size > 1 || Object.keys(chosen).length > 0) && h(
    "fieldset",
    { class: "boxes" },
    h("legend", null, "Sell it only in these locations. With none ticked, it is sold everywhere."),
    [...titles].sort().map(([site, title]) => checkbox(title, chosen, site)),
  );
}

/** @param {Values} values @param {string} currency */
function backupFields(values, currency) {
  const names = readBackupPlans().value?.items.map((/** @type {Values} */ plan) => plan.name) ?? [];
  return names.length > 0 && fieldRow(
    choice("Optional backups", values, "optional_backup_plan", [{ value: "", text: "Not offered" }, ...names]),
    values.optional_backup_plan &&
      field(`Backups, ${currency} a month`, values, "backups_monthly", { inputmode: "decimal", placeholder: "No fee" }),
  );
}

/** A plan's GPUs and limits, by their fields. An empty text is 0, which stands for none or no limit.
 * @type {Record<string, {label: string, option: string, read: (text: string) => number | undefined, shown: (value: number) => string}>} */
const LIMITS = {
  gpus: { label: "GPUs", option: "--gpus", read: parseInteger, shown: String },
  bandwidth_bits_per_second: { label: "Bandwidth", option: "--bandwidth", read: parseBitRate, shown: exactRate },
  cpu_percent: { label: "CPU limit", option: "--cpu-limit", read: parsePercent, shown: (value) => `${value}%` },
  disk_iops: { label: "Disk IOPS", option: "--disk-iops", read: parseInteger, shown: String },
};

/** @param {Values} values */
const limitFields = (values) =>
  fold(
    "GPUs and limits",
    fieldRow(
      Object.entries(LIMITS).map(([name, { label }]) => field(label, values, name, { placeholder: "None" })),
      field("GPU model", values, "gpu_model", { placeholder: "Any, or e.g. H100" }),
    ),
  );

/** @param {Values | null} plan null: a new one */
function salesPlanDialog(plan) {
  /** @type {Values} */ const values = {
    name: plan?.name ?? "",
    title: plan?.title ?? "",
    description: plan?.description ?? "",
    pool: plan?.pool ?? "",
    vcpus: String(plan?.vcpus ?? 1),
    memory_bytes: plan ? exactSize(plan.memory_bytes) : "1GiB",
    disk_bytes: plan ? exactSize(plan.disk_bytes) : "10GiB",
    network: plan?.network ?? "nat",
    selector: plan?.selector ?? "",
    traffic: (plan?.traffic_bytes ?? null) === null ? "" : `${plan?.traffic_bytes / 1e12}TB`,
    throttle: plan?.throttle_bits_per_second ? exactRate(plan.throttle_bits_per_second) : "",
    hourly: plan?.hourly ?? "",
    monthly: plan?.monthly ?? "",
    optional_backup_plan: plan?.optional_backup_plan ?? "",
    backups_monthly: plan?.backups_monthly ?? "",
    gpu_model: plan?.gpu_model ?? "",
    ...Object.fromEntries(
      Object.entries(LIMITS).map(([name, { shown }]) => [name, plan?.[name] ? shown(plan[name]) : ""]),
    ),
  };
  const sites = Object.fromEntries((plan?.sites ?? []).map((/** @type {string} */ site) => [site, true]));
  /** @returns {Values} */
  const body = () => ({
    title: values.title.trim(),
    description: values.description.trim(),
    pool: values.pool,
    vcpus: parseInteger(values.vcpus),
    memory_bytes: parseBytes(values.memory_bytes),
    disk_bytes: parseBytes(values.disk_bytes),
    network: values.network,
    selector: values.selector.trim(),
    traffic_bytes: parseBytes(values.traffic, "TB") ?? null,
    throttle_bits_per_second: parseBitRate(values.throttle) ?? 0,
    hourly: values.hourly.trim() || null,
    monthly: values.monthly.trim() || null,
    sites: Object.keys(sites).filter((site) => sites[site]),
    optional_backup_plan: values.optional_backup_plan,
    backups_monthly: values.optional_backup_plan && values.backups_monthly.trim() || null,
    gpu_model: values.gpu_model.trim(),
    ...Object.fromEntries(Object.entries(LIMITS).map(([name, limit]) => [name, limit.read(values[name]) ?? 0])),
  });
  formDialog(plan ? `Change the plan ${plan.name}` : "Add a plan", {
    button: plan ? "Save" : "Add",
    content: () => {
      const networks = read("/v1/networks?limit=500").value?.items.map((/** @type {Values} */ network) => network.name);
      const pools = readAllPages("/v1/pools").value?.map((/** @type {Values} */ pool) => pool.name) ?? [];
      const currency = readPrices().value?.currency ?? "";
      return [
        !plan && field("Name", values, "name", { placeholder: "e.g. small" }),
        fieldRow(
          field("Title", values, "title", { placeholder: "Customers see it, e.g. Starter" }),
          field("Description", values, "description", { placeholder: "e.g. For small websites" }),
        ),
        sizeFields(values),
        pools.length > 0 &&
        choice("Storage pool", values, "pool", [{ value: "", text: "None: local disks" }, ...pools]),
        fieldRow(
          field(`${currency} an hour`, values, "hourly", { inputmode: "decimal", placeholder: "e.g. 0.008" }),
          field(`${currency} a month`, values, "monthly", { inputmode: "decimal", placeholder: "e.g. 5" }),
          field("Included traffic", values, "traffic", { placeholder: "Unlimited, or e.g. 2TB" }),
        ),
        fieldRow(
          field("Speed beyond that traffic", values, "throttle", { placeholder: "Billed, or e.g. 10Mbit" }),
          choice("Network", values, "network", networks ?? [values.network]),
          field("Only on hosts with", values, "selector", { placeholder: "e.g. site=fra" }),
        ),
        siteBoxes(sites),
        backupFields(values, currency),
        plan && quiet("Existing VMs keep their version of the plan, with its price."),
        limitFields(values),
      ];
    },
    isReady: () => values.name.trim() !== "",
    command: () => planCommand(values.name.trim() || "NAME", body(), plan),
    async submit(key) {
      if (plan) return callApi(`/v1/plans/${plan.name}`, { method: "PATCH", body: body() });
      await callApi("/v1/plans", { method: "POST", body: { ...body(), name: values.name.trim() }, key });
      setUrlParams({ tab: "plans" });
    },
  });
}

/** The command line that adds a plan or changes `saved`.
 * @param {string} planName @param {Values} given the request's body @param {Values | null} saved */
function planCommand(planName, given, saved) {
  const isSetOrCleared = (/** @type {string} */ name) => given[name] || saved?.[name];
  const changedLimits = Object.entries(LIMITS).filter(([name]) => given[name] !== (saved?.[name] ?? 0));
  const throttle = given.throttle_bits_per_second ? exactRate(given.throttle_bits_per_second) : "none";
  return shellLine([
    ...["better-compute", "plans", saved ? "set" : "add", planName, "--vcpus", String(given.vcpus ?? 1)],
    ...["memory", "disk"].flatMap((name) =>
      given[`${name}_bytes`] ? [`--${name}`, exactSize(given[`${name}_bytes`])] : []
    ),
    ...["--network", given.network, "--traffic", String(given.traffic_bytes ?? "unlimited")],
    ...isSetOrCleared("throttle_bits_per_second") ? ["--throttle", throttle] : [],
    ...["title", "description", "gpu_model"].filter(isSetOrCleared)
      .flatMap((name) => [`--${name.replace("_", "-")}`, given[name]]),
    ...changedLimits.flatMap(([name, { option, shown }]) => {
      // A count is removed with 0, and a rate or a share with `none`.
      const isCount = shown === String;
      return [option, given[name] || isCount ? shown(given[name]) : "none"];
    }),
    ...["pool", "selector", "hourly", "monthly", "optional_backup_plan", "backups_monthly"].filter(isSetOrCleared)
      .flatMap((name) => [`--${name.replaceAll("_", "-")}`, given[name] || "none"]),
    ...given.sites.length || saved?.sites.length ? ["--site", given.sites.join() || "all"] : [],
  ]);
}

/** @param {string} name */
const removeDialog = (name) =>
  formDialog(`Remove the plan ${name}`, {
    button: "Remove",
    content: () => h("p", null, "Customers can no longer order it. Existing VMs keep it, at its price."),
    command: () => shellLine(["better-compute", "plans", "remove", name]),
    submit: () => callApi(`/v1/plans/${name}`, { method: "DELETE" }),
  });

/** @param {Values} named */
const pairs = (named) => Object.entries(named).map(([name, price]) => `${name}=${price ?? "none"}`);

function pricesView() {
  const reading = readPrices(), prices = reading.value;
  return panel(
    "Prices outside the plans",
    {
      lead: "What has no price is free, but still appears in the bill.",
      actions: prices && buttonIfAllowed("Change the prices…", ADMIN, () => pricesDialog(prices)),
    },
    whenLoaded(reading, priceTable),
  );
}

/** @param {Values} prices */
function priceTable(prices) {
  const rows = [
    ...Object.entries(PRICES).map(([name, label]) => ({ label, price: prices[name] })),
    ...Object.entries(PRICE_LISTS).flatMap(([list, [label]]) =>
      Object.entries(prices[list]).map(([name, price]) => ({
        label: `${label}: ${name === "*" ? "any other" : name}`,
        price,
      }))
    ),
  ];
  return table(rows, "label", {
    Item: ({ label }) => h("span", { class: "anywhere" }, label),
    Price: ({ price }) => price ? unitPrice(price, prices.currency) : h("span", { class: "quiet" }, "Free"),
  }, { numbers: ["Price"] });
}

/** @param {Values} prices */
function pricesDialog(prices) {
  /** @type {Values} */ const values = {
    ...prices,
    ...Object.fromEntries(Object.keys(PRICE_LISTS).map((list) => [list, pairs(prices[list]).join("\n")])),
  };
  /** Read the typed `NAME=PRICE` lines. A price without a name is for any other (`*`). A name whose line was deleted
   * gets null, which removes its price. @param {string} list */
  const parseList = (list) =>
    Object.fromEntries([
      ...Object.keys(prices[list]).map((name) => [name, null]),
      ...String(values[list]).split("\n").filter((line) => line.trim()).map((line) => {
        const at = line.lastIndexOf("=");
        return [line.slice(0, Math.max(at, 0)).trim() || "*", line.slice(at + 1).trim()];
      }),
    ]);
  /** @returns {Values} */
  const body = () => ({
    ...Object.fromEntries(Object.keys(PRICES).map((name) => [name, values[name]?.trim() || null])),
    currency: values.currency.trim(),
    ...Object.fromEntries(Object.keys(PRICE_LISTS).map((list) => [list, parseList(list)])),
  });
  formDialog("Change the prices", {
    button: "Save",
    content: () => [
      fieldRow(
        field("Currency", values, "currency"),
        ...Object.entries(PRICES).map(([name, label]) =>
          field(label, values, name, { inputmode: "decimal", placeholder: "Free" })
        ),
      ),
      fieldRow(
        field(PRICE_LISTS.gpus[0], values, "gpus", { rows: 3, placeholder: "H100=2.50" }),
        field(PRICE_LISTS.machines[0], values, "machines", { rows: 3, placeholder: "epyc-64=199" }),
        field(PRICE_LISTS.licences[0], values, "licences", { rows: 3, placeholder: "windows=20" }),
        field(PRICE_LISTS.pool_volume_gib[0], values, "pool_volume_gib", { rows: 3, placeholder: "fast=0.10" }),
      ),
      quiet("New prices apply from now on, also to what customers already have. GPU bookings keep their prices."),
    ],
    command() {
      const given = body();
      return shellLine([
        ...["better-compute", "prices", "set"],
        ...["currency", ...Object.keys(PRICES)].flatMap((
          name,
        ) => [`--${name.replace("_", "-")}`, given[name] ?? "none"]),
        ...Object.entries(PRICE_LISTS).flatMap(([name, [, option]]) =>
          pairs(given[name]).flatMap((pair) => [option, pair])
        ),
      ]);
    },
    submit: () => callApi("/v1/prices", { method: "PATCH", body: body() }),
  });
}
