// @ts-check
/** What is done to an instance that exists. Each dialog says what the guest and its disks will go through. */
import { ask } from "./api.js";
import { copyable } from "./copy.js";
import { attempt, checkbox, closeButton, field, fields, formDialog, openDialog } from "./dialog.js";
import { h } from "./dom.js";
import { customer, offer } from "./frame.js";
import { PROVIDER } from "./instance_create.js";
import { imageChoice, keysField, limitFields, ruleFields, sizeFields, userDataField } from "./instance_fields.js";
import { changeBody, instanceCommand, seedOf, typedOf } from "./instance_request.js";
import { quiet } from "./lists.js";
import { counted } from "./words.js";

/** An instance as `GET /v1/instances/ID` answers it. @typedef {Record<string, any>} Detail */

const OPERATOR = { needs: "operator" };

/** @param {Detail} instance */
export const isGone = ({ state }) => state === "deleting" || state === "deleted";

/** The buttons that fit the instance's state and the token's rights. @param {Detail} instance */
export function instanceActs(instance) {
  const { state, suspended, rescue_image } = instance;
  if (isGone(instance) || suspended && customer()) return null;
  const isWanted = state !== "stopped" && state !== "stopping", canBoot = !suspended && state !== "lost";
  /** @param {string} name @param {import("./frame.js").Right} right @param {(instance: Detail) => unknown} open */
  const button = (name, right, open) => offer(name, right, () => open(instance));
  const more = [
    button("Change…", PROVIDER, changeDialog),
    canBoot && [
      button("Rebuild…", OPERATOR, rebuildDialog),
      button("Password…", OPERATOR, passwordDialog),
      rescue_image ? button("End rescue…", OPERATOR, endRescueDialog) : button("Rescue…", OPERATOR, rescueDialog),
    ],
    button("Delete…", PROVIDER, deleteDialog),
  ].flat().filter(Boolean);
  return [
    canBoot && state !== "running" && state !== "starting" &&
    button("Start", OPERATOR, () => attempt(() => ask(`${pathOf(instance)}/start`, { method: "POST" }))),
    canBoot && isWanted && button("Stop…", OPERATOR, stopDialog),
    canBoot && state === "running" && button("Restart…", OPERATOR, restartDialog),
    more.length > 0 && [h("button", { popovertarget: "more" }, "More"), h("div", { id: "more", popover: true }, more)],
  ];
}

/** @param {Detail} instance */
export const pathOf = ({ instance_id }) => `/v1/instances/${instance_id}`;

/** `destroys`: whether the name must be typed.
 * @param {Detail} instance @param {string} verb of the route and the command line
 * @param {{button: string, title?: string, content: () => any, body?: () => any, isReady?: () => boolean, destroys?: () => boolean}} form */
function actDialog(instance, verb, { button, title, content, body, isReady = () => true, destroys = () => false }) {
  const { name, instance_id, host_away_since } = instance, values = { typed: "" };
  const method = { set: "PATCH", delete: "DELETE" }[verb] ?? "POST";
  const path = pathOf(instance) + (method === "POST" ? `/${verb}` : "");
  formDialog(title ?? `${button} ${name}`, {
    button,
    content: () => [
      content(),
      host_away_since && h("p", null, h("b", null, "Its host is away. This takes effect when the host is back.")),
      destroys() && field(`Type ${name} to confirm`, values, "typed", { key: "confirm" }),
    ],
    isReady: () => isReady() && (!destroys() || values.typed.trim().toLowerCase() === name),
    // By its id: another owner's instance may have the same name.
    command: () => instanceCommand(verb, instance_id, body?.()),
    submit: async (key) => {
      const { password } = await ask(path, { method, body: body?.(), key: method === "POST" ? key : undefined });
      if (verb === "password" || verb === "rescue" && !body?.().off) showPassword(name, password);
    },
  });
}

/** @param {string} name @param {string | null} password */
const showPassword = (name, password) =>
  openDialog(`The password of root on ${name}`, () => [
    password
      ? [h("p", null, "It is shown only now, and works on the console when the guest has started."), copyable(password)]
      : h("p", { role: "alert" }, "It was set, but the answer that had it was lost. Set another one."),
    h("div", { class: "buttons" }, closeButton()),
  ]);

/** @param {string} text */
const says = (text) => () => h("p", null, text);

/** @param {Detail} instance */
const stopDialog = (instance) =>
  actDialog(instance, "stop", {
    button: "Stop",
    content: says(
      "The guest is asked to shut down, and loses its power after 60 s. It keeps its disks, addresses and room.",
    ),
  });

/** @param {Detail} instance */
const restartDialog = (instance) =>
  actDialog(instance, "restart", {
    button: "Restart",
    content: says("The guest is asked to shut down, loses its power after 60 s, and starts again."),
  });

/** @param {Detail} instance */
const passwordDialog = (instance) =>
  actDialog(instance, "password", {
    title: `New password for ${instance.name}`,
    button: "Set and restart",
    content: says("Root gets a new random password, which you see once. The guest restarts to take it."),
  });

/** @param {Detail} instance */
function rescueDialog(instance) {
  const values = { image: "" };
  actDialog(instance, "rescue", {
    button: "Rescue",
    content: () => [
      h(
        "p",
        null,
        "The guest restarts from a fresh copy of another image, with its keys and a new password. Its own disks are attached unchanged.",
      ),
      imageChoice(values, instance.owner, instance.image),
    ],
    body: () => values,
    isReady: () => values.image !== "",
  });
}

/** @param {Detail} instance */
const endRescueDialog = (instance) =>
  actDialog(instance, "rescue", {
    title: `End the rescue of ${instance.name}`,
    button: "End rescue",
    content: says("The guest restarts from its own disk. The rescue system is discarded."),
    body: () => ({ off: true }),
  });

/** @param {Detail} instance */
const protection = (instance) =>
  instance.protected &&
  h(
    "p",
    { role: "alert" },
    `It is protected. ${customer() ? "Your provider can lift that." : "Lift that under Change first."}`,
  );

/** @param {Detail} instance */
function rebuildDialog(instance) {
  const values = { image: instance.image };
  actDialog(instance, "rebuild", {
    button: "Rebuild",
    content: () => [
      h("p", null, h("b", null, "Everything on its root disk is lost."), " It keeps its addresses and volumes."),
      protection(instance) ||
      [
        imageChoice(values, instance.owner),
        keysField(values, "empty: as before"),
        userDataField(values, "empty: as before"),
      ],
    ],
    body: () => ({ image: values.image, ...seedOf(values) }),
    isReady: () => !instance.protected && values.image !== "",
    destroys: () => !instance.protected,
  });
}

/** @param {Detail} instance */
function deleteDialog(instance) {
  const { volumes, owner } = instance,
    disks = `root disk${volumes.length ? ` and ${counted(volumes.length, "volume")}` : ""}`;
  actDialog(instance, "delete", {
    button: "Delete",
    content: () => [
      h(
        "p",
        null,
        h("b", null, `Everything on its ${disks} is lost.`),
        " Its addresses are given to others.",
        owner && ` It belongs to ${owner}.`,
      ),
      protection(instance),
    ],
    isReady: () => !instance.protected,
    destroys: () => !instance.protected,
  });
}

/** @param {Detail} instance */
function changeDialog(instance) {
  const values = typedOf(instance), isStopped = instance.state === "stopped";
  const ids = instance.volumes.map((/** @type {any} */ one) => one.volume_id);
  const before = JSON.stringify(values);
  actDialog(instance, "set", {
    title: `Change ${instance.name}`,
    button: "Save",
    content: () => [
      quiet(
        isStopped
          ? "Disks only grow."
          : "Sizes and volumes change only while it is stopped. The rest takes effect at once.",
      ),
      sizeFields(values, { disabled: !isStopped }),
      isStopped && [
        ids.map((/** @type {string} */ id) =>
          fields(
            field(`Volume ${id}`, values, `size of ${id}`),
            instance.protected
              ? quiet("Protected from removal.")
              : checkbox(`Remove ${id} with its data`, values, `remove ${id}`),
          )
        ),
        field("Add volumes", values, "volumes", { placeholder: "e.g. 100GiB, 1TiB" }),
      ],
      limitFields(values),
      ruleFields(values),
      h(
        "div",
        null,
        checkbox("Protected from delete and rebuild", values, "protected"),
        checkbox("Suspended: it stops, and its owner may only look at it", values, "suspended"),
      ),
    ],
    body: () => changeBody(instance, values),
    isReady: () => JSON.stringify(values) !== before,
    destroys: () => ids.some((/** @type {string} */ id) => values[`remove ${id}`]),
  });
}
