// @ts-check
/** A customer's volumes: disks that outlive its servers. */
import { callApi } from "../api.js";
import { choice, field } from "../dialog.js";
import { h } from "../dom.js";
import { parseInteger } from "../inputs.js";
import { quiet, readAllPages, table } from "../lists.js";
import {
  attachDialog,
  deleteDialog,
  detachDialog,
  nameOf,
  optionsOf,
  relabel,
  renameDialog,
  volumeBadge,
  volumePath,
} from "../volume_dialogs.js";
import { GIB, size } from "../words.js";
import { hasVolumes } from "./account.js";
import { chargeDialog, quotePath } from "./charges.js";
import {
  actionButton,
  isChangeable,
  OPERATOR,
  readServers,
  RIGHT_TO_DELETE,
  rowButtons,
  SELF_SERVICE,
  serverCell,
} from "./networking.js";
import { deleteWhenUnused, findWhenLoaded, serverObstacle } from "./obstacles.js";
import { emptyState, inlineCopy, notice, pageHead, panel, whenLoaded } from "../parts.js";
import { tabLink } from "./server_facts.js";
import { labelBadges, labelsDialog } from "./server_labels.js";
import { sentence } from "./sentence.js";

/** @typedef {Record<string, any>} Values */

const PURPOSE = "A volume is a disk that outlives your servers. You can move it from one to another, and grow it, " +
  "without a restart.";
const NO_TARGET = "None of your servers supports volumes. Choose a plan that says “Supports volumes”.";

export function volumesPage() {
  const reading = readAllPages("/v1/volumes"), servers = readServers();
  const targets = targetsAmong(servers.value ?? []);
  const createButton = hasVolumes() && servers.value &&
    actionButton("Create a volume…", SELF_SERVICE, () => createDialog(targets), { kind: "main" });
  /** @param {Values[]} volumes */
  const view = (volumes) =>
    panel(
      "",
      {},
      servers.value && !targets.length && notice("plain", NO_TARGET),
      volumes.length
        ? whenLoaded(servers, (all) => volumeTable(volumes, all))
        : emptyState("disc", "No volumes yet", PURPOSE, createButton),
    );
  return [pageHead("Volumes", { actions: Boolean(reading.value?.length) && createButton }), whenLoaded(reading, view)];
}

/** The servers that can get a volume. @param {Values[]} servers */
const targetsAmong = (servers) => servers.filter((server) => server.takes_volumes && isChangeable(server));

/** @param {Values} volume @param {Values[]} servers */
const serverOf = (volume, servers) => servers.find(({ instance_id }) => instance_id === volume.instance_id);

/** @param {Values} volume @param {Values} [server] */
const isBootVolume = ({ volume_id }, server) => server?.boot_volume?.volume_id === volume_id;

/** @param {Values} volume */
const detachButton = (volume) =>
  actionButton("Detach…", { ...OPERATOR, evenAtLimit: true }, () => detachDialog(volume), { subject: nameOf(volume) });

/** What prevents a volume's deletion now. @param {Values} opened the volume as it was when its button was pressed */
const readObstacles = (opened) =>
  findWhenLoaded(
    [readAllPages("/v1/volumes"), readAllPages("/v1/instances")],
    (/** @type {Values[]} */ volumes, servers) => {
      const volume = volumes.find(({ volume_id }) => volume_id === opened.volume_id);
      if (!volume?.instance_id) return [];
      const server = serverOf(volume, servers);
      if (!server || volume.state === "detaching") return [{ text: "Wait until it is detached." }];
      if (!isBootVolume(volume, server)) return [serverObstacle(server, "has it attached", detachButton(volume))];
      return [serverObstacle(server, "boots from it", tabLink(server, "delete", "Delete the server"))];
    },
  );

/** @param {Values[]} volumes @param {Values[]} servers */
function volumeTable(volumes, servers) {
  const targets = targetsAmong(servers);
  /** @param {Values} volume */
  function status(volume) {
    const { state, message } = volume, server = serverOf(volume, servers);
    return [
      h("div", { class: "reverse-name" }, volumeBadge(volume), server && serverCell(server, "")),
      isBootVolume(volume, server) && h("div", { class: "quiet" }, "Boot volume"),
      message && h("div", { class: "quiet" }, sentence(message)),
      state === "detached" && h("div", { class: "quiet" }, "Not backed up while detached."),
    ];
  }
  /** @param {Values} volume */
  function buttons(volume) {
    const subject = nameOf(volume), isDetached = !volume.instance_id, isUsable = volume.state !== "failed";
    return volume.state !== "detaching" && rowButtons(
      isUsable && isDetached && targets.length > 0 &&
        actionButton("Attach…", OPERATOR, () => attachDialog(volume, targets), { subject }),
      !isDetached && !isBootVolume(volume, serverOf(volume, servers)) && detachButton(volume),
      isUsable && actionButton("Grow…", SELF_SERVICE, () => growDialog(volume), { subject }),
      actionButton("Rename…", OPERATOR, () => renameDialog(volume), { subject }),
      actionButton("Labels…", OPERATOR, () => labelsDialog(subject, volume, (body) => relabel(volume, body)), {
        subject,
      }),
      actionButton(
        "Delete…",
        RIGHT_TO_DELETE,
        () => deleteWhenUnused(subject, () => readObstacles(volume), () => deleteDialog(volume)),
        { subject },
      ),
    );
  }
  return table([...volumes].sort((a, b) => nameOf(a).localeCompare(nameOf(b), "en", { numeric: true })), "volume_id", {
    Name: (volume) => h("div", { class: "anywhere" }, nameOf(volume), labelBadges(volume)),
    Size: ({ size_bytes }) => size(size_bytes),
    Status: status,
    "Linux path": ({ device, instance_id }) => instance_id && inlineCopy(device),
    "": buttons,
  });
}

/** @param {Values[]} servers */
function createDialog(servers) {
  const values = { name: "", gib: "10", instance: servers[0]?.instance_id ?? "" };
  const bytes = () => (parseInteger(values.gib) ?? 0) * GIB;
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
    submit: (key) => callApi("/v1/volumes", { method: "POST", body: body(), key }),
  });
}

/** @param {Values} volume */
function growDialog(volume) {
  const values = { gib: "" }, bytes = () => (parseInteger(values.gib) ?? 0) * GIB;
  const quote = () => quotePath("/v1/quotes/volume", { name: volume.volume_id, size_bytes: bytes() });
  chargeDialog(`Grow ${nameOf(volume)}`, {
    button: "Grow",
    content: () => [
      h("p", null, `It has ${size(volume.size_bytes)}, and cannot shrink again. Extend its file system afterwards.`),
      field("Size in GiB", values, "gib", { inputmode: "numeric", required: true }),
    ],
    quote: () => bytes() > volume.size_bytes ? quote() : "",
    submit: (key) => callApi(`${volumePath(volume)}/grow`, { method: "POST", body: { size_bytes: bytes() }, key }),
  });
}
