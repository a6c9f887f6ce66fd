// @ts-check
/** The pools from which instances get their addresses, and the way to each customer's networks. */
import { nullRouteButton, nullRoutesPanel } from "./address_acts.js";
import { callApi, read } from "./api.js";
import { customerName } from "./customer_names.js";
import { checkbox, field, fieldRow, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed, mainButtonIfAllowed, urlParam } from "./frame.js";
import { splitList } from "./inputs.js";
import { pagedList, quiet, table } from "./lists.js";
import { macAddresses } from "./mac_addresses.js";
import { ownerNetworks } from "./owner_networks.js";
import { badge, pageHead, panel } from "./parts.js";
import { shellLine } from "./run_request.js";
import { listed, number } from "./words.js";

const ADMIN = { needs: "admin", unscoped: true };
const RANGES_FIELD = { placeholder: "e.g. 203.0.113.10-203.0.113.50, 2001:db8:1::/48" };
const NAMESERVERS_FIELD = { placeholder: "Those of the host" };

/** @param {string} option @param {string[]} values */
const repeated = (option, values) => values.flatMap((value) => [option, value]);

export function networksPage() {
  if (!new URLSearchParams(location.search).has("owner")) {
    return [poolsView(), nullRoutesPanel(), ownersView(), macAddresses()];
  }
  const owner = urlParam("owner");
  const back = { name: "Networks", href: "/console/networks" };
  return [pageHead(owner ? `Networks of ${customerName(owner)}` : "Your own networks", { back }), ownerNetworks(owner)];
}

/** The owners that have a private network or a floating IP. Any other is reached from its customer's page. */
function ownersView() {
  /** @param {string} noun @returns {Record<string, string>[]} */
  const readList = (noun) => read(`/v1/${noun}?limit=500`).value?.items ?? [];
  const networks = readList("private-networks"), addresses = readList("addresses");
  // The empty owner is the provider itself, which always has a row.
  const owners = [...new Set(["", ...[...networks, ...addresses].map(({ owner }) => owner)])].sort();
  /** @param {Record<string, string>[]} all @param {string} whose */
  const ownedBy = (all, whose) => all.filter(({ owner }) => owner === whose);
  return panel(
    "Private networks and floating IPs",
    { lead: "Open a customer to manage them, with its routers and reverse DNS." },
    table(owners.map((owner) => ({ owner })), "owner", {
      Customer: ({ owner }) =>
        h(
          "a",
          { class: "link wraps", href: `/console/networks?${new URLSearchParams({ owner })}` },
          owner ? customerName(owner) : "Your own",
        ),
      "Private networks": ({ owner }) =>
        h("span", { class: "anywhere" }, listed(ownedBy(networks, owner).map(({ title, name }) => title || name))),
      "Floating IPs": ({ owner }) => listed(ownedBy(addresses, owner).map(({ address }) => address)),
    }),
  );
}

const poolsView = () => [
  pageHead("Networks", {
    actions: [nullRouteButton(), mainButtonIfAllowed("Add a network…", ADMIN, addNetworkDialog)],
  }),
  panel(
    "IP address pools",
    { lead: "Each VM gets its IP addresses from one of these networks." },
    pagedList("/v1/networks?limit=100", "No networks yet.", poolTable),
  ),
];

/** @param {Record<string, any>[]} networks */
const poolTable = (networks) =>
  table(networks, "name", {
    Name: ({ name }) => name,
    Type: ({ nat, public_ipv6 }) => public_ipv6 ? "NAT for IPv4, public IPv6" : nat ? "Private, with NAT" : "Public",
    "IP ranges": ({ ranges }) => ranges.map((/** @type {string} */ range) => h("div", null, range)),
    "In use": ({ addresses_used, addresses_blocked, addresses_total }) => [
      `${number(addresses_used)} of ${number(addresses_total)} `,
      addresses_used + addresses_blocked >= addresses_total && badge("warn", "Full"),
      addresses_blocked > 0 && quiet(`${number(addresses_blocked)} unused but null-routed`),
    ],
    Hosts: ({ selector }) => selector || "All",
    "Name servers": ({ nameservers }) => nameservers.join(", ") || NAMESERVERS_FIELD.placeholder,
    "": (network) =>
      h(
        "div",
        { class: "acts" },
        buttonIfAllowed("Change…", ADMIN, () => changeDialog(network)),
        !network.addresses_used && buttonIfAllowed("Remove…", ADMIN, () => removeDialog(network.name)),
      ),
  });

export function addNetworkDialog() {
  const values = { name: "", ranges: "", selector: "", nameservers: "", nat: false, public_ipv6: false };
  const body = () => ({
    name: values.name.trim(),
    ranges: rangesOf(values.ranges),
    selector: values.selector.trim(),
    nameservers: splitList(values.nameservers),
    nat: values.nat,
    ...values.nat && values.public_ipv6 && { public_ipv6: true },
  });
  formDialog("Add a network", {
    button: "Add",
    content: () => [
      field("Name", values, "name", { placeholder: "e.g. public" }),
      field("IP ranges", values, "ranges", RANGES_FIELD),
      quiet("Every address of a range is given out. On the hosts' own LAN, write the free ones as FIRST-LAST."),
      fieldRow(
        field("Only on hosts with the labels", values, "selector", { placeholder: "e.g. site=fra" }),
        field("Name servers", values, "nameservers", NAMESERVERS_FIELD),
      ),
      checkbox("The addresses are private: VMs reach the internet by NAT on their host", values, "nat"),
      values.nat && checkbox("Only IPv4 is private: each VM gets a public IPv6 prefix", values, "public_ipv6"),
    ],
    isReady: () => body().name !== "" && body().ranges.length > 0,
    command() {
      const { name, ranges, selector, nameservers, nat, public_ipv6 } = body();
      return shellLine([
        ...["better-compute", "networks", "add", name || "NAME", ...repeated("--range", ranges)],
        ...[...repeated("--selector", selector ? [selector] : []), ...repeated("--nameserver", nameservers)],
        ...nat ? ["--nat"] : [],
        ...public_ipv6 ? ["--public-ipv6"] : [],
      ]);
    },
    submit: (key) => callApi("/v1/networks", { method: "POST", body: body(), key }),
  });
}

/** @param {string} text */
const rangesOf = (text) => splitList(text.replaceAll(/\s*[-–]\s*/g, "-"));

/** @param {{name: string} & Record<"ranges" | "nameservers" | "old_gateways" | "reserved", string[]>} network */
function changeDialog({ name, ranges, nameservers, old_gateways, reserved }) {
  const values = {
    ranges: ranges.join(", "),
    nameservers: nameservers.join(", "),
    old_gateways: old_gateways.join(", "),
    reserved: reserved.join(", "),
  };
  formDialog(`Change ${name}`, {
    button: "Save",
    content: () => [
      quiet(
        "Existing VMs keep their IP addresses and name servers. A range can be removed only while none of its IP addresses is in use.",
      ),
      field("IP ranges", values, "ranges", RANGES_FIELD),
      field("Name servers", values, "nameservers", NAMESERVERS_FIELD),
      field("Reserved for VMs that are yet to be imported", values, "reserved", { placeholder: "None" }),
      field("Old gateways of imported VMs", values, "old_gateways", { placeholder: "e.g. 203.0.113.1/24" }),
    ],
    async submit(key) {
      const newRanges = rangesOf(values.ranges), newNameservers = splitList(values.nameservers);
      const newReserved = rangesOf(values.reserved), newGateways = splitList(values.old_gateways);
      const body = {
        add_ranges: newRanges.filter((range) => !ranges.includes(range)),
        remove_ranges: ranges.filter((range) => !newRanges.includes(range)),
        nameservers: newNameservers.join() === nameservers.join() ? undefined : newNameservers,
        reserve: newReserved.filter((range) => !reserved.includes(range)),
        unreserve: reserved.filter((range) => !newReserved.includes(range)),
        old_gateways: newGateways.join() === old_gateways.join() ? undefined : newGateways,
      };
      const { not_updated } = await callApi(`/v1/networks/${name}`, { method: "PATCH", body, key });
      const problems = Object.values(not_updated);
      if (problems.length) throw new Error(`It is saved, but some instances lack the old gateways: ${problems[0]}`);
    },
  });
}

/** @param {string} name */
const removeDialog = (name) =>
  formDialog(`Remove ${name}`, {
    button: "Remove",
    content: () => h("p", null, "No instance has an address in it."),
    command: () => shellLine(["better-compute", "networks", "remove", name]),
    submit: (key) => callApi(`/v1/networks/${name}`, { method: "DELETE", key }),
  });
