// @ts-check
/** The dialogs of private networks. */
import { callApi } from "../api.js";
import { checkbox, choice, field, fieldRow, formDialog } from "../dialog.js";
import { h } from "../dom.js";
import { changeInstance } from "../firewall_dialogs.js";
import { splitList } from "../inputs.js";
import { quiet } from "../lists.js";
import { nameOrTitle } from "../names.js";
import { listed } from "../words.js";
import { chargeDialog } from "./charges.js";
import { privateSetupDialog, setupButton } from "./guest_setup.js";
import { actionButton, rowButtons, SELF_SERVICE, titleOf } from "./networking.js";
import { notice } from "../parts.js";

/** @typedef {Record<string, any>} Values */

/** The server's NIC in a network, if it has one. @param {Values} server @param {Values} network */
export const nicIn = (server, network) =>
  server.private_networks.find((/** @type {Values} */ nic) => nic.name === network.name);

/** @param {Values} server @param {Values} network */
export const memberButtons = (server, network) => {
  const subject = `${titleOf(server)} in ${titleOf(network)}`;
  return rowButtons(
    setupButton(subject, () => privateSetupDialog(server, network)),
    actionButton("Firewall…", SELF_SERVICE, () => filterDialog(server, network), { subject, server }),
    disconnectButton(server, network),
  );
};

/** @param {Values} server @param {Values} network */
export const disconnectButton = (server, network) =>
  actionButton("Disconnect…", SELF_SERVICE, () => leaveDialog(server, network), {
    subject: `${titleOf(server)} in ${titleOf(network)}`,
    server,
  });

/** A running server gains or loses a NIC only by a restart. @param {Values} server */
const needsRestart = ({ state }) => !["stopped", "stopping", "off"].includes(state);

/** @param {Values} server */
const restartNotice = (server) =>
  needsRestart(server) && notice("warn", `${titleOf(server)} restarts now, because its network interfaces change.`);

/** @param {(network: Values) => unknown} [onCreated] */
export function createNetworkDialog(onCreated) {
  const values = { name: "", range: "10.0.0.0/24", filtered: false };
  const body = () => ({ ...nameOrTitle(values.name), range: values.range.trim(), filtered: values.filtered });
  chargeDialog("Create a private network", {
    button: "Create network",
    content: () => [
      fieldRow(field("Name", values, "name", { placeholder: "e.g. backend" }), field("IP range", values, "range")),
      checkbox("Apply the servers' firewalls inside this network", values, "filtered"),
      quiet("Only the servers that you connect reach each other in it. Its traffic is free."),
    ],
    quote: () => "/v1/quotes/private-network",
    isReady: () => values.name.trim() !== "" && body().range !== "",
    async submit(key) {
      const created = await callApi("/v1/private-networks", { method: "POST", body: body(), key });
      onCreated?.(created);
    },
  });
}

/** @param {Values} network one without a range, as OpenStack's tools create them */
export function setRangeDialog(network) {
  const values = { range: "10.0.0.0/24" };
  formDialog(`Set the IP range of ${titleOf(network)}`, {
    button: "Set IP range",
    content: () => [
      field("IP range", values, "range"),
      quiet("Its first IP address is kept for a router. A server gets it only if you ask for it."),
    ],
    submit: (key) => changeRange(network, values.range.trim(), key),
  });
}

/** @param {Values} network one without members */
export const removeRangeDialog = (network) =>
  formDialog(`Remove the IP range of ${titleOf(network)}`, {
    button: "Remove IP range",
    content: () => h("p", null, "No server can be connected until you set another. Any charge for it goes on."),
    submit: (key) => changeRange(network, "", key),
  });

/** @param {Values} network @param {string} range @param {string} key */
const changeRange = ({ name }, range, key) =>
  callApi(`/v1/private-networks/${name}`, { method: "PATCH", body: { range }, key });

/** @param {Values} network one without members @param {{routers: Values[], reserved: Values[]}} its */
export const deleteNetworkDialog = (network, { routers, reserved }) =>
  formDialog(`Delete ${titleOf(network)}`, {
    button: "Delete network",
    destroys: () => true,
    content: () => [
      h("p", null, "No server is connected to it. Any charge for it ends now."),
      routers.map((router) => h("p", null, h("b", null, `Its router ${titleOf(router)} is deleted too.`))),
      reserved.length > 0 &&
      h(
        "p",
        null,
        h("b", null, `Its reserved IPs are deleted too: ${listed(reserved.map(({ address }) => address))}.`),
      ),
    ],
    submit: (key) => callApi(`/v1/private-networks/${network.name}?cascade=true`, { method: "DELETE", key }),
  });

/** Connect one of the servers to one of the networks. @param {Values[]} servers @param {Values[]} networks */
export function joinDialog(servers, networks) {
  const values = { server: servers[0].instance_id, network: networks[0].name, address: "" };
  const server = () => servers.find(({ instance_id }) => instance_id === values.server) ?? servers[0];
  const network = () => networks.find(({ name }) => name === values.network) ?? networks[0];
  formDialog("Connect to a private network", {
    button: () => needsRestart(server()) ? "Connect and restart" : "Connect",
    content: () => [
      fieldRow(
        choice("Server", values, "server", servers.map((vm) => ({ value: vm.instance_id, text: titleOf(vm) }))),
        choice("Network", values, "network", networks.map((item) => ({ value: item.name, text: titleOf(item) }))),
      ),
      field("IP address", values, "address", { placeholder: `The next free one of ${network().range}` }),
      h("p", null, "Afterwards you configure that IP address inside the server. The next step shows how."),
      restartNotice(server()),
    ],
    async submit(key) {
      // The API takes `NETWORK` or `NETWORK=ADDRESS`.
      const nic = [values.network, values.address.trim()].filter(Boolean).join("=");
      const chosenNetwork = network();
      const changedServer = await changeInstance(server(), { join: [nic], restart: needsRestart(server()) }, key);
      privateSetupDialog(changedServer, chosenNetwork);
    },
  });
}

/** @param {Values} server @param {Values} network */
function filterDialog(server, network) {
  const nic = nicIn(server, network), values = { filtered: nic.filtered, allowed: nic.allowed_addresses.join(", ") };
  formDialog(`Firewall of ${titleOf(server)} in ${titleOf(network)}`, {
    button: "Save",
    content: () => [
      checkbox("Apply its firewall inside this network", values, "filtered"),
      values.filtered && field("Additional IP addresses", values, "allowed", { placeholder: "e.g. 10.0.0.100" }),
      quiet(
        values.filtered
          ? "It can send only from its own IPv4 address and from these. Nothing restarts."
          : "All its ports are open to the other servers of this network.",
      ),
    ],
    submit(key) {
      // The API takes `NETWORK+filtered+ADDRESS+...`, also for a NIC that exists.
      const options = values.filtered ? ["filtered", ...splitList(values.allowed)] : ["unfiltered"];
      return changeInstance(server, { join: [[network.name, ...options].join("+")] }, key);
    },
  });
}

/** @param {Values} server @param {Values} network */
const leaveDialog = (server, network) =>
  formDialog(`Disconnect ${titleOf(server)} from ${titleOf(network)}`, {
    button: needsRestart(server) ? "Disconnect and restart" : "Disconnect",
    content: () => [
      h("p", null, `It loses ${nicIn(server, network).address.split("/")[0]}, which another of your servers may get.`),
      restartNotice(server),
    ],
    submit: (key) => changeInstance(server, { leave: [network.name], restart: needsRestart(server) }, key),
  });
