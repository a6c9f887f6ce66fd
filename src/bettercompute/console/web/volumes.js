// @ts-check
/** Volumes, for the staff: those of an instance, of a customer, or all. */
import { callApi } from "./api.js";
import { customerLink, customerName } from "./customer_names.js";
import { checkbox, choice, field, fieldRow, formDialog, runAction } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed, whyForbidden } from "./frame.js";
import { parseBytes } from "./inputs.js";
import { isGone, OPERATOR } from "./instance_dialog.js";
import "./instance_wording.js";
import { loadingOrError, pagedList, quiet, readAllPages, table, withCode, withQuery } from "./lists.js";
import { panel, whenLoaded } from "./parts.js";
import { shellLine } from "./run_request.js";
import {
  attachDialog,
  deleteDialog,
  detachDialog,
  nameOf,
  optionsOf,
  renameDialog,
  volumeBadge,
  volumePath,
} from "./volume_dialogs.js";
import { exactSize, size } from "./words.js";

/** @typedef {Record<string, any>} Values */

const POOLS_EVERY_MS = 30_000;
const PURPOSE = "A volume is a disk in a storage pool. It outlives VMs, and is billed whether it is attached or not.";

/** Undefined while loading, and empty for a token with a label scope, which cannot read the pools.
 * @returns {string[] | undefined} */
export const poolNames = () =>
  whyForbidden({ unscoped: true }) ? [] : readAllPages("/v1/pools", POOLS_EVERY_MS).value?.map(({ name }) => name);

/** An empty owner selects what belongs to no customer. @param {string} noun @param {string} owner */
const readOwned = (noun, owner) => readAllPages(`/v1/${noun}?${new URLSearchParams({ owner })}`);

/** @param {Values} instance */
const takesVolumes = (instance) => instance.takes_volumes && !isGone(instance) && instance.state !== "importing";

/** @param {Values} volume @param {Values} instance */
const fits = (volume, instance) => takesVolumes(instance) && instance.pool === volume.pool;

/** With `instance`, list its volumes and those that it could get; an instance on a local disk has no panel.
 * With only `owner`, list that customer's volumes ("" is the provider). With neither, list all, page by page.
 * @param {{owner?: string, instance?: Values}} whose */
export function volumesPanel({ instance, owner = instance?.owner }) {
  if (instance && !instance.takes_volumes) return null;
  const canCreate = instance ? takesVolumes(instance) : Boolean(poolNames()?.length);
  const actions = canCreate && buttonIfAllowed("Create a volume…", OPERATOR, () => createDialog(owner, instance));
  /** @param {Values} volume */
  const belongs = (volume) =>
    !instance || volume.instance_id === instance.instance_id || !volume.instance_id && fits(volume, instance);
  /** @param {Values[]} all */
  function view(all) {
    const volumes = all.filter(belongs).sort((a, b) => nameOf(a).localeCompare(nameOf(b), "en", { numeric: true }));
    return volumes.length ? volumeTable(volumes, { owner, instance }) : quiet("No volumes.");
  }
  return panel(
    "Volumes",
    { lead: PURPOSE, actions },
    owner === undefined
      ? pagedList("/v1/volumes?limit=50", "No volumes.", view)
      : whenLoaded(readOwned("volumes", owner), view),
  );
}

/** @param {Values[]} volumes @param {{owner?: string, instance?: Values}} whose */
const volumeTable = (volumes, { owner, instance }) =>
  table(volumes, "volume_id", {
    Name: (volume) => h("span", { class: "anywhere", title: volume.name }, nameOf(volume)),
    ...owner === undefined && { Customer: (/** @type {Values} */ volume) => customerLink(volume.owner) },
    Size: ({ size_bytes }) => size(size_bytes),
    Status: (volume) => [volumeBadge(volume), volume.message && quiet(withCode(volume.message))],
    ...!instance && {
      VM: (/** @type {Values} */ { instance_id, instance_name }) =>
        instance_id && h("a", { class: "link wraps", href: `/console/instances/${instance_id}` }, instance_name),
      Pool: (/** @type {Values} */ { pool }) => pool,
    },
    "": (volume) => buttons(volume, instance),
  });

/** @param {Values} volume @returns {import("./volume_dialogs.js").Command} */
const commandOf = ({ volume_id }) => (verb, ...words) =>
  shellLine(["better-compute", "volumes", verb, volume_id, ...words]);

/** @param {Values} volume @param {Values} [instance] */
function buttons(volume, instance) {
  const isDetached = !volume.instance_id, isUsable = volume.state !== "failed", command = commandOf(volume);
  const attach = () => instance ? attachDialog(volume, [instance], command) : runAction(() => chooseInstance(volume));
  return volume.state !== "detaching" && h(
    "div",
    { class: "acts wraps" },
    isUsable && isDetached && buttonIfAllowed("Attach…", OPERATOR, attach),
    !isDetached && buttonIfAllowed("Detach…", OPERATOR, () => detachDialog(volume, command)),
    isUsable && buttonIfAllowed("Grow…", OPERATOR, () => growDialog(volume)),
    buttonIfAllowed("Rename…", OPERATOR, () => renameDialog(volume)),
    isDetached && buttonIfAllowed("Delete…", OPERATOR, () => deleteDialog(volume, command)),
  );
}

/** The owner's instances are read only now, because a list of all volumes has many owners. @param {Values} volume */
async function chooseInstance(volume) {
  const path = `/v1/instances?${new URLSearchParams({ owner: volume.owner, limit: "500" })}`;
  const targets = [];
  for (let after = ""; after !== null;) {
    const { items, next } = await callApi(withQuery(path, { after }));
    targets.push(...items.filter((/** @type {Values} */ vm) => fits(volume, vm)));
    after = next;
  }
  if (!targets.length) {
    throw new Error(`Only a VM of the same customer in the pool ${volume.pool} can take this volume. There is none.`);
  }
  attachDialog(volume, targets, commandOf(volume));
}

/** @param {Values} values */
const quotaBox = (values) => checkbox("Exceed the customer's quota if necessary", values, "over_quota");

/** @param {string} [owner] @param {Values} [instance] */
function createDialog(owner, instance) {
  const pool = poolNames()?.[0];
  const values = {
    name: "",
    size: "10GiB",
    owner: owner ?? "",
    instance: instance?.instance_id ?? "",
    pool,
    over_quota: false,
  };
  const body = () => ({
    name: values.name.trim(),
    size_bytes: parseBytes(values.size),
    owner: values.owner.trim() || undefined,
    ...values.instance ? { instance: values.instance } : { pool: values.pool },
    over_quota: values.over_quota,
  });
  /** @param {string} account */
  function targetChoice(account) {
    const reading = readOwned("instances", account), targets = reading.value?.filter(takesVolumes);
    if (!targets) return loadingOrError(reading);
    return choice("Attach to", values, "instance", [{ value: "", text: "No VM" }, ...optionsOf(targets)]);
  }
  const target = instance?.name ?? (owner && customerName(owner));
  formDialog(target ? `Create a volume for ${target}` : "Create a volume", {
    button: "Create",
    content: () => [
      fieldRow(
        field("Name", values, "name", { maxlength: 63, placeholder: "e.g. data" }),
        field("Size", values, "size", { placeholder: "e.g. 100GiB" }),
      ),
      owner === undefined
        ? field("Customer", values, "owner", { placeholder: "Account name, or empty for your own" })
        : !instance && targetChoice(owner),
      !values.instance && choice("Storage pool", values, "pool", poolNames() ?? []),
      values.owner && quotaBox(values),
      quiet("It is empty, and must be formatted in the guest. It is billed until it is deleted."),
    ],
    isReady: () => Boolean(values.name.trim() && values.size.trim()),
    command: () =>
      shellLine([
        ...["better-compute", "volumes", "create", values.name.trim() || "NAME", "--size", values.size.trim()],
        ...values.instance ? ["--instance", values.instance] : ["--pool", values.pool ?? "POOL"],
        ...values.owner.trim() ? ["--owner", values.owner.trim()] : [],
        ...values.over_quota ? ["--over-quota"] : [],
      ]),
    submit: (key) => callApi("/v1/volumes", { method: "POST", body: body(), key }),
  });
}

/** @param {Values} volume */
function growDialog(volume) {
  const values = { size: exactSize(volume.size_bytes), over_quota: false };
  const body = () => ({ size_bytes: parseBytes(values.size), over_quota: values.over_quota });
  formDialog(`Grow ${nameOf(volume)}`, {
    button: "Grow",
    content: () => [
      h("p", null, `It has ${size(volume.size_bytes)}, and cannot shrink again. No VM restarts.`),
      field("New size", values, "size", { required: true }),
      volume.owner && quotaBox(values),
      quiet("Afterwards, extend its file system in the guest."),
    ],
    isReady: () => values.size.trim() !== exactSize(volume.size_bytes),
    command: () =>
      commandOf(volume)("grow", "--size", values.size.trim(), ...values.over_quota ? ["--over-quota"] : []),
    submit: (key) => callApi(`${volumePath(volume)}/grow`, { method: "POST", body: body(), key }),
  });
}
