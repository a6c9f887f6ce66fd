// @ts-check
/** Volumes, for the staff: those of an instance, of a customer, or all. */
import { ask } from "./api.js";
import { customerLink, customerName } from "./customer_names.js";
import { attempt, checkbox, choice, field, fields, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { offer, refusal } from "./frame.js";
import { bytes } from "./inputs.js";
import { isGone, OPERATOR } from "./instance_dialog.js";
import "./instance_wording.js";
import { missing, pages, query, quiet, readAll, table, withCode } from "./lists.js";
import { loaded, panel } from "./parts.js";
import { shellLine } from "./run_request.js";
import {
  attachDialog,
  deleteDialog,
  detachDialog,
  nameOf,
  optionsOf,
  pathOf,
  renameDialog,
  volumeBadge,
} from "./volume_dialogs.js";
import { exactSize, size } from "./words.js";

/** @typedef {Record<string, any>} Values */

const POOLS_EVERY_MS = 30_000;
const PURPOSE = "A volume is a disk in a storage pool. It outlives VMs, and is billed whether it is attached or not.";

/** A token with a label scope cannot read the pools. @returns {string[] | undefined} */
export const poolNames = () =>
  refusal({ whole: true }) ? [] : readAll("/v1/pools", POOLS_EVERY_MS).value?.map(({ name }) => name);

/** An empty owner stands for what has none. @param {string} noun @param {string} owner */
const readOwned = (noun, owner) => readAll(`/v1/${noun}?${new URLSearchParams({ owner })}`);

/** @param {Values} instance */
const takesVolumes = (instance) => instance.takes_volumes && !isGone(instance) && instance.state !== "importing";

/** @param {Values} volume @param {Values} instance */
const fits = (volume, instance) => takesVolumes(instance) && instance.pool === volume.pool;

/** With `instance`, its volumes and those that it could get; an instance on a local disk has no panel.
 * With `owner` alone, that owner's. With neither, all, page by page.
 * @param {{owner?: string, instance?: Values}} whose */
export function volumesPanel({ instance, owner = instance?.owner }) {
  if (instance && !instance.takes_volumes) return null;
  const canCreate = instance ? takesVolumes(instance) : Boolean(poolNames()?.length);
  const actions = canCreate && offer("Create a volume…", OPERATOR, () => createDialog(owner, instance));
  /** @param {Values} one */
  const belongs = (one) =>
    !instance || one.instance_id === instance.instance_id || !one.instance_id && fits(one, instance);
  /** @param {Values[]} all */
  function view(all) {
    const volumes = all.filter(belongs).sort((a, b) => nameOf(a).localeCompare(nameOf(b), "en", { numeric: true }));
    return volumes.length ? volumeTable(volumes, { owner, instance }) : quiet("No volumes.");
  }
  return panel(
    "Volumes",
    { lead: PURPOSE, actions },
    owner === undefined
      ? pages("/v1/volumes?limit=50", "No volumes.", view)
      : loaded(readOwned("volumes", owner), view),
  );
}

/** @param {Values[]} volumes @param {{owner?: string, instance?: Values}} whose */
const volumeTable = (volumes, { owner, instance }) =>
  table(volumes, "volume_id", {
    Name: (one) => h("span", { class: "anywhere", title: one.name }, nameOf(one)),
    ...owner === undefined && { Customer: (/** @type {Values} */ one) => customerLink(one.owner) },
    Size: ({ size_bytes }) => size(size_bytes),
    Status: (one) => [volumeBadge(one), one.message && quiet(withCode(one.message))],
    ...!instance && {
      VM: (/** @type {Values} */ { instance_id, instance_name }) =>
        instance_id && h("a", { class: "link wraps", href: `/console/instances/${instance_id}` }, instance_name),
      Pool: (/** @type {Values} */ { pool }) => pool,
    },
    "": (one) => buttons(one, instance),
  });

/** @param {Values} volume @returns {import("./volume_dialogs.js").Command} */
const commandOf = ({ volume_id }) => (verb, ...words) =>
  shellLine(["better-compute", "volumes", verb, volume_id, ...words]);

/** @param {Values} volume @param {Values} [instance] */
function buttons(volume, instance) {
  const isFree = !volume.instance_id, isThere = volume.state !== "failed", command = commandOf(volume);
  const attach = () => instance ? attachDialog(volume, [instance], command) : attempt(() => chooseInstance(volume));
  return volume.state !== "detaching" && h(
    "div",
    { class: "acts wraps" },
    isThere && isFree && offer("Attach…", OPERATOR, attach),
    !isFree && offer("Detach…", OPERATOR, () => detachDialog(volume, command)),
    isThere && offer("Grow…", OPERATOR, () => growDialog(volume)),
    offer("Rename…", OPERATOR, () => renameDialog(volume)),
    isFree && offer("Delete…", OPERATOR, () => deleteDialog(volume, command)),
  );
}

/** The owner's instances are read only now, because a list of all volumes has many owners. @param {Values} volume */
async function chooseInstance(volume) {
  const path = `/v1/instances?${new URLSearchParams({ owner: volume.owner, limit: "500" })}`, targets = [];
  for (let after = ""; after !== null;) {
    const { items, next } = await ask(query(path, { after }));
    targets.push(...items.filter((/** @type {Values} */ one) => fits(volume, one)));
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
    size_bytes: bytes(values.size),
    owner: values.owner.trim() || undefined,
    ...values.instance ? { instance: values.instance } : { pool: values.pool },
    over_quota: values.over_quota,
  });
  /** @param {string} whose */
  function targetChoice(whose) {
    const reading = readOwned("instances", whose), targets = reading.value?.filter(takesVolumes);
    if (!targets) return missing(reading);
    return choice("Attach to", values, "instance", [{ value: "", text: "No VM" }, ...optionsOf(targets)]);
  }
  const target = instance?.name ?? (owner && customerName(owner));
  formDialog(target ? `Create a volume for ${target}` : "Create a volume", {
    button: "Create",
    content: () => [
      fields(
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
    submit: (key) => ask("/v1/volumes", { method: "POST", body: body(), key }),
  });
}

/** @param {Values} volume */
function growDialog(volume) {
  const values = { size: exactSize(volume.size_bytes), over_quota: false };
  const body = () => ({ size_bytes: bytes(values.size), over_quota: values.over_quota });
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
    submit: (key) => ask(`${pathOf(volume)}/grow`, { method: "POST", body: body(), key }),
  });
}
