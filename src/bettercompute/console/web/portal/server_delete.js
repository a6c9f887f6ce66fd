// @ts-check
/** Deleting a server, and the protection against it. */
import { callApi } from "../api.js";
import { runAction } from "../dialog.js";
import { h } from "../dom.js";
import { base, hasSelfService, navigate } from "../frame.js";
import { actionDialog, instancePath, RIGHT_TO_DELETE, SELF_SERVICE, wording } from "../instance_dialog.js";
import { counted } from "../words.js";
import { panel, settingRow } from "../parts.js";
import { buttonUnless, RIGHT_TO_CHANGE_PRICE, unavailableNotice, whyUnchangeable } from "./server_facts.js";

/** @typedef {import("./server_facts.js").Server} Server */

/** @param {Server} server */
export function protectionSetting(server) {
  const isOn = server.delete_protection;
  if (!isOn && !hasSelfService()) return null;
  const flip = () =>
    runAction(() => callApi(instancePath(server), { method: "PATCH", body: { delete_protection: !isOn } }));
  return settingRow(
    "Delete protection",
    isOn
      ? "Enabled. This server cannot be deleted, reinstalled or restored."
      : "Disabled. Turn it on to prevent an accidental deletion.",
    buttonUnless(
      isOn ? "Turn off protection" : "Turn on protection",
      whyUnchangeable(server, isOn ? RIGHT_TO_DELETE : SELF_SERVICE),
      flip,
    ),
  );
}

/** The provider sets `protected`, and the customer `delete_protection`. @param {Server} server */
function whyProtected(server) {
  if (server.protected) return wording.protection;
  return server.delete_protection ? "To delete this server, first turn off its delete protection." : "";
}

/** @param {Server} server */
export function deleteTab(server) {
  const why = whyUnchangeable(server, { ...RIGHT_TO_CHANGE_PRICE, ...RIGHT_TO_DELETE }) || whyProtected(server);
  const billing = server.shop_billed ? "Cancelling its order deletes it" : "Billing for it ends";
  return [
    panel(
      "Delete this server",
      { lead: `${billing}. This cannot be undone.` },
      consequences(server),
      unavailableNotice(why, "To cancel this server"),
      h("div", { class: "actions" }, buttonUnless("Delete server…", why, () => deleteDialog(server), "danger")),
    ),
    hasSelfService() && panel("", {}, protectionSetting(server)),
  ];
}

/** @param {Server} server */
function consequences({ volumes, boot_volume, snapshots, floating_addresses, shop_billed }) {
  const extraDisks = volumes.filter((/** @type {any} */ volume) => volume.delete_with_instance);
  const keepsVolumes = volumes.length > extraDisks.length;
  const keepsRoot = boot_volume && !boot_volume.delete_with_instance;
  const disks = [!keepsRoot && "disk", extraDisks.length && counted(extraDisks.length, "extra disk")]
    .filter(Boolean).join(" and ");
  const lines = [
    disks
      ? [h("b", null, `Everything on its ${disks} is lost`), snapshots.length ? ", and so are its snapshots." : "."]
      : snapshots.length > 0 && "Its snapshots are lost.",
    keepsRoot && "Its boot volume stays under Volumes, keeps its data, and is still billed.",
    floating_addresses.length > 0 ? "Its own IP addresses are released." : "Its IP addresses are released.",
    keepsVolumes && "What you attached under Volumes is detached, keeps its data, and is still billed.",
    floating_addresses.length > 0 && !shop_billed && "Its floating IPs stay in your account, and are still billed.",
    shop_billed && "Its backups may be deleted too.",
    !shop_billed && hasSelfService() && [
      "Its backups stay, and are billed, until you delete them under ",
      h("a", { href: `${base}account/backups`, target: "_blank" }, "Account"),
      ".",
    ],
  ];
  return h("ul", { class: "points" }, lines.filter(Boolean).map((line) => h("li", null, line)));
}

/** @param {Server} server */
const deleteDialog = (server) =>
  actionDialog(server, "delete", {
    button: "Delete",
    content: () => consequences(server),
    destroys: () => true,
    done: () => navigate(base),
  });
