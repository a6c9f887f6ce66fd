// @ts-check
/** A customer's volumes: disks that outlive its servers. */
import { ask } from "../api.js";
import { choice, field } from "../dialog.js";
import { h } from "../dom.js";
import { whole } from "../inputs.js";
import { quiet, readAll, table } from "../lists.js";
import {
  attachDialog,
  deleteDialog,
  detachDialog,
  nameOf,
  optionsOf,
  pathOf,
  relabel,
  renameDialog,
  volumeBadge,
} from "../volume_dialogs.js";
import { GIB, size } from "../words.js";
import { hasVolumes } from "./account.js";
import { chargeDialog, quotePath } from "./charges.js";
import { button, BUYER, DELETER, isChangeable, OPERATOR, readServers, rowButtons, serverCell } from "./networking.js";
import { deleteWhenUnused, obstaclesIn, serverObstacle } from "./obstacles.js";
import { emptyState, inlineCopy, loaded, notice, pageHead, panel } from "../parts.js";
import { tabLink } from "./server_facts.js";
import { labelBadges, labelsDialog } from "./server_labels.js";
import { sentence } from "./sentence.js";

/** @typedef {Record<string, any>} Values */

const PURPOSE = "A volume is a disk that outlives your servers. You can move it from one to another, and grow it, " +
  "without a restart.";
const NO_TARGET = "None of your servers supports volumes. Choose a plan that says “Supports volumes”.";

export function volumesPage() {
  const reading = readAll("/v1/volumes"), servers = readServers();
  const targets = targetsAmong(servers.value ?? []);
  const order = hasVolumes() && servers.value &&
    button("Create a volume…", BUYER, () => createDialog(targets), { kind: "main" });
  /** @param {Values[]} volumes */
  const view = (volumes) =>
    panel(
      "",
      {},
      servers.value && !targets.length && notice("plain", NO_TARGET),
      volumes.length
        ? loaded(servers, (all) => volumeTable(volumes, all))
        : emptyState("disc", "No volumes yet", PURPOSE, order),
    );
  return [pageHead("Volumes", { actions: Boolean(reading.value?.length) && order }), loaded(reading, view)];
}

/** The servers that can get a volume. @param {Values[]} servers */
const targetsAmong = (servers) => servers.filter((one) => one.takes_volumes && isChangeable(one));

/** @param {Values} volume @param {Values[]} servers */
const serverOf = (volume, servers) => servers.find(({ instance_id }) => instance_id === volume.instance_id);

/** @param {Values} volume @param {Values} [server] */
const isBootVolume = ({ volume_id }, server) => server?.boot_volume?.volume_id === volume_id;

/** @param {Values} volume */
const detachButton = (volume) =>
  button("Detach…", { ...OPERATOR, deletes: true }, () => detachDialog(volume), { of: nameOf(volume) });

/** What holds a volume now. @param {Values} opened the volume as it was when its button was pressed */
const holdersOf = (opened) =>
  obstaclesIn([readAll("/v1/volumes"), readAll("/v1/instances")], (/** @type {Values[]} */ volumes, servers) => {
    const volume = volumes.find(({ volume_id }) => volume_id === opened.volume_id);
    if (!volume?.instance_id) return [];
    const server = serverOf(volume, servers);
    if (!server || volume.state === "detaching") return [{ text: "Wait until it is detached." }];
    if (!isBootVolume(volume, server)) return [serverObstacle(server, "has it attached", detachButton(volume))];
    return [serverObstacle(server, "boots from it", tabLink(server, "delete", "Delete the server"))];
  });

/** @param {Values[]} volumes @param {Values[]} servers */
function volumeTable(volumes, servers) {
  const targets = targetsAmong(servers);
  /** @param {Values} one */
  function status(one) {
    const { state, message } = one, server = serverOf(one, servers);
    return [
      h("div", { class: "reverse-name" }, volumeBadge(one), server && serverCell(server, "")),
      isBootVolume(one, server) && h("div", { class: "quiet" }, "Boot volume"),
      message && h("div", { class: "quiet" }, sentence(message)),
      state === "detached" && h("div", { class: "quiet" }, "Not backed up while detached."),
    ];
  }
  /** @param {Values} one */
  function buttons(one) {
    const of = nameOf(one), isFree = !one.instance_id, isThere = one.state !== "failed";
    return one.state !== "detaching" && rowButtons(
      isThere && isFree && targets.length > 0 && button("Attach…", OPERATOR, () => attachDialog(one, targets), { of }),
      !isFree && !isBootVolume(one, serverOf(one, servers)) && detachButton(one),
      isThere && button("Grow…", BUYER, () => growDialog(one), { of }),
      button("Rename…", OPERATOR, () => renameDialog(one), { of }),
      button("Labels…", OPERATOR, () => labelsDialog(of, one, (body) => relabel(one, body)), { of }),
      button("Delete…", DELETER, () => deleteWhenUnused(of, () => holdersOf(one), () => deleteDialog(one)), { of }),
    );
  }
  return table([...volumes].sort((a, b) => nameOf(a).localeCompare(nameOf(b), "en", { numeric: true })), "volume_id", {
    Name: (one) => h("div", { class: "anywhere" }, nameOf(one), labelBadges(one)),
    Size: ({ size_bytes }) => size(size_bytes),
    Status: status,
    "Linux path": ({ device, instance_id }) => instance_id && inlineCopy(device),
    "": buttons,
  });
}

/** @param {Values[]} servers */
function createDialog(servers) {
  const values = { name: "", gib: "10", instance: servers[0]?.instance_id ?? "" };
  const bytes = () => (whole(values.gib) ?? 0) * GIB;
  const body = () => ({ title: values.name.trim(), size_bytes: bytes(), instance: values.instance || undefined });
  chargeDialog("Create a volume", {
    button: "Create volume",
    content: () => [
      field("Name", values, "name", { placeholder: "e.g. data" }),
      field("Size in GiB", values, "gib", { inputmode: "numeric", required: true }),
      servers.length === 0
        ? notice("warn", NO_TARGET)
        : choice("Attach to", values, "instance", [...optionsOf(servers), { value: "", text: "None" }]),
      quiet("It arrives empty: format and mount it in the system. It is billed until you delete it, attached or not."),
    ],
    quote: () => bytes() ? quotePath("/v1/quotes/volume", { size_bytes: bytes(), instance_id: body().instance }) : "",
    isReady: () => body().title !== "",
    submit: (key) => ask("/v1/volumes", { method: "POST", body: body(), key }),
  });
}

/** @param {Values} volume */
function growDialog(volume) {
  const values = { gib: "" }, bytes = () => (whole(values.gib) ?? 0) * GIB;
  const quote = () => quotePath("/v1/quotes/volume", { name: volume.volume_id, size_bytes: bytes() });
  chargeDialog(`Grow ${nameOf(volume)}`, {
    button: "Grow",
    content: () => [
      h("p", null, `It has ${size(volume.size_bytes)}, and cannot shrink again. Extend its file system afterwards.`),
      field("Size in GiB", values, "gib", { inputmode: "numeric", required: true }),
    ],
    quote: () => bytes() > volume.size_bytes ? quote() : "",
    submit: (key) => ask(`${pathOf(volume)}/grow`, { method: "POST", body: { size_bytes: bytes() }, key }),
  });
}
