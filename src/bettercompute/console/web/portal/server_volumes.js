// @ts-check
/** A server's further disks. */
import { callApi } from "../api.js";
import { field } from "../dialog.js";
import { h } from "../dom.js";
import { base } from "../frame.js";
import { parseInteger } from "../inputs.js";
import { actionDialog, instancePath, protectionAlert, RIGHT_TO_DELETE } from "../instance_dialog.js";
import { quiet, table } from "../lists.js";
import { GIB, size } from "../words.js";
import { chargeDialog, quotePath, readQuote } from "./charges.js";
import { panel } from "../parts.js";
import { buttonUnless, nameOf, RIGHT_TO_CHANGE_PRICE, whyDisksUnchangeable } from "./server_facts.js";

/** @typedef {import("./server_facts.js").Server} Server */
/** @typedef {{volume_id: string, size_bytes: number, standalone: boolean}} Volume */

/** @param {Server} server */
export function volumesPanel(server) {
  const why = whyDisksUnchangeable(server, RIGHT_TO_CHANGE_PRICE);
  return panel(
    "Extra disks",
    {
      lead: "A disk that you add here stays with this server, and is deleted with it.",
      actions: buttonUnless("Add a disk…", why, () => sizeDialog(server)),
    },
    server.volumes.length === 0 ? quiet("No extra disks.") : table(server.volumes, "volume_id", {
      "Serial number": ({ volume_id }) => volume_id,
      Size: ({ size_bytes }) => size(size_bytes),
      "": (volume) =>
        volume.standalone ? h("a", { class: "link", href: `${base}volumes` }, "Manage under Volumes") : h(
          "div",
          { class: "acts" },
          buttonUnless("Grow…", why, () => sizeDialog(server, volume)),
          buttonUnless("Delete…", whyDisksUnchangeable(server, { ...RIGHT_TO_CHANGE_PRICE, ...RIGHT_TO_DELETE }), () =>
            deleteDialog(server, volume)),
        ),
    }),
  );
}

/** @param {Server} server */
const isOff = ({ state }) => ["stopped", "off"].includes(state);

/** Add a volume, or grow one. @param {Server} server @param {Volume} [volume] */
function sizeDialog(server, volume) {
  const values = { gib: volume ? "" : "10" }, bytes = () => (parseInteger(values.gib) ?? 0) * GIB;
  const quote = () => volume ? { grow_volumes: `${volume.volume_id}=${bytes()}` } : { add_volumes: bytes() };
  const change = () => volume ? { grow_volumes: { [volume.volume_id]: bytes() } } : { add_volumes: [bytes()] };
  const path = () => bytes() > (volume?.size_bytes ?? 0) ? quotePath(`${instancePath(server)}/quote`, quote()) : "";
  const restarts = () => !volume || Boolean(path()) && readQuote(path()).quote?.grows_without_restart === false;
  chargeDialog(volume ? `Grow the disk ${volume.volume_id}` : `Add a disk to ${nameOf(server)}`, {
    button: volume ? "Grow" : "Add",
    content: () => [
      h(
        "p",
        null,
        volume
          ? `It has ${size(volume.size_bytes)}, and cannot shrink again. Extend its file system afterwards.`
          : "It arrives empty: format and mount it in the system.",
        !isOff(server) && restarts() && h("b", null, " The server restarts."),
      ),
      field("Size in GiB", values, "gib", { inputmode: "numeric", required: true }),
    ],
    quote: path,
    submit: (key) =>
      callApi(instancePath(server), { method: "PATCH", body: { ...change(), restart_if_needed: true }, key }),
  });
}

/** @param {Server} server @param {Volume} volume */
const deleteDialog = (server, { volume_id }) =>
  actionDialog(server, "set", {
    title: `Delete the disk ${volume_id}`,
    button: "Delete",
    content: () => [
      h("p", null, h("b", null, "Everything on it is lost."), " A system that still mounts it may not boot."),
      protectionAlert(server) || !isOff(server) && h("p", { role: "alert" }, "Shut the server down first."),
    ],
    body: () => ({ remove_volumes: [volume_id] }),
    isReady: () => !server.protected && isOff(server),
    destroys: () => !server.protected && isOff(server),
  });
