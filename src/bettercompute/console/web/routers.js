// @ts-check
/** Routers and reserved IP addresses, for the console and the portal. OpenStack's clients, such as Terraform, create
 * them; the pages list, detach and delete them. */
import { callApi } from "./api.js";
import { formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed } from "./frame.js";
import { RIGHT_TO_DELETE, wording } from "./instance_dialog.js";
import { readAllPages, table } from "./lists.js";
import { badge, inlineCopy } from "./parts.js";

/** @typedef {Record<string, any>} Values */

const EVERY_MS = 10_000;

/** An empty owner selects what belongs to no customer. @param {string} path */
const readerOf = (path) => (/** @type {string} */ owner) =>
  readAllPages(`${path}?${new URLSearchParams({ owner })}`, EVERY_MS);

export const readRouters = readerOf("/v1/routers"), readReserved = readerOf("/v1/reserved-addresses");

/** @param {Values} named */
const titleOf = ({ title, name }) => title || name;

/** @param {Values} one a router or a reserved address @param {Values[]} networks */
const networkOf = ({ network_id, network }, networks) =>
  titleOf(networks.find((candidate) => candidate.network_id === network_id) ?? { name: network });

/** @param {Values} router */
export const routerButtons = (router) => [
  router.network && buttonIfAllowed("Detach…", RIGHT_TO_DELETE, () => detachRouterDialog(router)),
  buttonIfAllowed("Delete…", RIGHT_TO_DELETE, () => deleteRouterDialog(router)),
];

/** @param {Values[]} routers @param {Values[]} networks of their customer, for the titles */
export const routersTable = (routers, networks) =>
  table(routers, "router_id", {
    Name: (router) => h("b", { class: "anywhere" }, titleOf(router)),
    Network: (router) =>
      router.network
        ? [
          h("span", { class: "anywhere" }, networkOf(router, networks)),
          h("div", { class: "quiet" }, router.ranges.join(", ")),
        ]
        : badge("plain", "Detached"),
    "Outbound NAT": ({ nat }) => nat ? "Enabled" : "Disabled",
    "": (router) => h("div", { class: "acts" }, routerButtons(router)),
  });

/** The API deletes only an address that no instance has. @param {Values} reserved */
export const deleteReservedButton = (reserved) =>
  !reserved.instance_id && buttonIfAllowed("Delete…", RIGHT_TO_DELETE, () => deleteReservedDialog(reserved));

/** For an address that an instance has, `holder` draws that instance, and `release` the button that disconnects it.
 * @param {Values[]} reserved @param {Values[]} networks of their customer, for the titles
 * @param {{holder: (reserved: Values) => any, release?: (reserved: Values) => any}} views */
export const reservedTable = (reserved, networks, { holder, release }) =>
  table(reserved, "reservation_id", {
    "IP address": ({ address, title }) => [inlineCopy(address), h("div", { class: "quiet anywhere" }, title)],
    Network: (reservation) => h("span", { class: "anywhere" }, networkOf(reservation, networks)),
    "Used by": (reservation) => reservation.instance_id ? holder(reservation) : badge("plain", "Not in use"),
    "": (reservation) =>
      h(
        "div",
        { class: "acts" },
        deleteReservedButton(reservation) || reservation.instance_id && release?.(reservation),
      ),
  });

/** @param {Values} router */
const routerPath = ({ router_id }) => `/v1/routers/${router_id}`;

/** @param {Values} router */
const detach = (router) => callApi(routerPath(router), { method: "PATCH", body: { network: "" } });

/** @param {Values} router */
const lossOf = ({ network, nat }) =>
  network && nat &&
  h(
    "p",
    null,
    h("b", null, `Each ${wording.noun} that reaches the internet only through this router loses that access.`),
  );

/** @param {Values} router */
const detachRouterDialog = (router) =>
  formDialog(`Detach ${titleOf(router)}`, {
    button: "Detach router",
    content: () => [lossOf(router), h("p", null, "The router and its network both stay. Nothing restarts.")],
    submit: () => detach(router),
  });

/** @param {Values} router */
const deleteRouterDialog = (router) =>
  formDialog(`Delete ${titleOf(router)}`, {
    button: "Delete router",
    destroys: () => true,
    content: () => [
      lossOf(router),
      h(
        "p",
        null,
        router.network ? "It is detached first, and its network stays." : "It is not attached to a network.",
      ),
    ],
    async submit() {
      if (router.network) await detach(router);
      await callApi(routerPath(router), { method: "DELETE" });
    },
  });

/** @param {Values} reserved */
const deleteReservedDialog = ({ reservation_id, address }) =>
  formDialog(`Delete the reservation of ${address}`, {
    button: "Delete reservation",
    destroys: () => true,
    content: () => h("p", null, `Any ${wording.noun} that joins its network may then get this IP address.`),
    submit: () => callApi(`/v1/reserved-addresses/${reservation_id}`, { method: "DELETE" }),
  });
