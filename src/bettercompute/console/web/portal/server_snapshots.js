// @ts-check
/** A server's snapshots. */
import { callApi } from "../api.js";
import { field, formDialog } from "../dialog.js";
import { h } from "../dom.js";
import {
  actionDialog,
  instancePath,
  nonEmpty,
  OPERATOR,
  protectionAlert,
  RIGHT_TO_DELETE,
  SELF_SERVICE,
} from "../instance_dialog.js";
import { quiet, table } from "../lists.js";
import { nameFrom, nameHint } from "../names.js";
import { counted, dayAndTime, size } from "../words.js";
import { hasZeroQuota, notIncludedHint } from "./account.js";
import { chargeDialog, quotePath } from "./charges.js";
import { badge, panel } from "../parts.js";
import { buttonUnless, nameOf, whyDisksUnchangeable } from "./server_facts.js";

/** @typedef {import("./server_facts.js").Server} Server */

const SNAPSHOTS_MAX = 3;
/** @type {Record<string, string>} */
const BUSY = { taking: "Being taken", reverting: "Being restored", removing: "Being deleted" };

/** @param {Server} server */
export function snapshotsPanel(server) {
  const { snapshots, included_snapshots: included } = server,
    why = whyDisksUnchangeable(server, SELF_SERVICE),
    isFull = snapshots.length >= SNAPSHOTS_MAX;
  return panel(
    "Snapshots",
    {
      lead: `A quick way back before a risky change. A server can have ${SNAPSHOTS_MAX}, and they are lost with it.`,
      actions: !isFull && (snapshots.length < included || !hasZeroQuota("snapshots")) &&
        buttonUnless("Take a snapshot…", why, () => takeDialog(server)),
    },
    snapshots.length === 0 ? quiet("No snapshots yet.") : table(snapshots, "name", {
      Name: (
        { name, state },
      ) => [h("span", { class: "anywhere" }, name, " "), BUSY[state] && badge("busy", BUSY[state])],
      Taken: ({ taken_at }) => dayAndTime(taken_at),
      Size: ({ size_bytes }) => size(size_bytes),
      "": (snapshot) =>
        h(
          "div",
          { class: "acts" },
          snapshot.state === "taken" &&
            buttonUnless("Revert…", whyDisksUnchangeable(server, OPERATOR), () => revertDialog(server, snapshot)),
          snapshot.state !== "removing" &&
            buttonUnless("Delete…", whyDisksUnchangeable(server, RIGHT_TO_DELETE), () =>
              deleteDialog(server, snapshot.name)),
        ),
    }),
    included
      ? quiet(`Your order includes ${counted(included, "snapshot")}.`)
      : notIncludedHint("snapshots", "snapshots"),
  );
}

/** @param {Server} server */
function takeDialog(server) {
  const values = { name: "" }, name = () => nameFrom(values.name, /^[a-z0-9][a-z0-9._-]{0,62}$/);
  chargeDialog(`Take a snapshot of ${nameOf(server)}`, {
    button: "Take the snapshot",
    content: () => [
      h(
        "p",
        null,
        "It saves all disks as they are now, but not the memory. It is stored with the server, so it does not replace a backup.",
      ),
      field("Name", values, "name", { maxlength: 63, placeholder: "Optional, e.g. before-upgrade" }),
      nameHint(values.name, name()),
    ],
    quote: () => quotePath(`${instancePath(server)}/quote`, { snapshot: true }),
    submit(key) {
      const body = nonEmpty({ name: name() });
      return callApi(`${instancePath(server)}/snapshots`, { method: "POST", body, key });
    },
  });
}

/** @param {Server} server @param {{name: string, taken_at: string}} snapshot */
const revertDialog = (server, { name, taken_at }) =>
  actionDialog(server, "revert", {
    title: `Revert ${nameOf(server)} to ${name}`,
    button: "Revert",
    content: () => [
      h(
        "p",
        null,
        h("b", null, `What was written to its disks since ${dayAndTime(taken_at)} is lost.`),
        " A running server restarts.",
      ),
      protectionAlert(server),
    ],
    body: () => ({ snapshot: name }),
    isReady: () => !server.protected,
    destroys: () => !server.protected,
  });

/** @param {Server} server @param {string} name */
const deleteDialog = (server, name) =>
  formDialog(`Delete the snapshot ${name}`, {
    button: "Delete",
    content: () => h("p", null, "The disks stay as they are now, and cannot be reverted to it afterwards."),
    destroys: () => true,
    submit: () => callApi(`${instancePath(server)}/snapshots/${encodeURIComponent(name)}`, { method: "DELETE" }),
  });
