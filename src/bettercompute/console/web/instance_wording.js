// @ts-check
/** The staff's words for the modules that the portal shares. Importing this file puts them into `wording`. */
import { h } from "./dom.js";
import { buttonIfAllowed } from "./frame.js";
import { actionDialog, OPERATOR, wording } from "./instance_dialog.js";
import { instanceCommand } from "./instance_request.js";
import { shellLine } from "./run_request.js";

/** @param {import("./instance_dialog.js").Detail} instance */
const activityOf = ({ instance_id }) => `/console/instances/${instance_id}?tab=activity`;

/** @param {import("./instance_dialog.js").Detail} instance */
export const unprotectDialog = (instance) =>
  actionDialog(instance, "set", {
    title: `Remove the protection of ${wording.nameOf(instance)}`,
    button: "Remove protection",
    content: () => [
      h(
        "p",
        null,
        "Staff have protected it. ",
        h("a", { class: "link", href: activityOf(instance) }, "See who, and why"),
      ),
      h("p", null, "It can then be deleted, rebuilt and restored again, also by its customer or a shop."),
    ],
    body: () => ({ protected: false }),
    needsHost: false,
  });

/** @type {typeof wording} */
const STAFF = {
  noun: "VM",
  nameOf: ({ title, name }) => title && title !== name ? `${title} (${name})` : name,
  textToConfirm: ({ name }) => name,
  offline: "Its host is offline. This takes effect when the host is back.",
  protection: "This VM is protected.",
  unprotect: (instance) => buttonIfAllowed("Remove protection…", OPERATOR, () => unprotectDialog(instance)),
  noIso: "There is no ISO file. Add one under “Images”.",
  notInstalled: (thing, command) =>
    `This installation has no ${thing} for the browser; use \`better-compute instances ${command}\`.`,
  // By its id: another owner's instance may have the same name.
  command: (verb, { instance_id }, body, why) =>
    instanceCommand(verb, instance_id, body) + (why && ` ${shellLine(["--why", why])}`),
};

Object.assign(wording, STAFF);
