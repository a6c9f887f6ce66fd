// @ts-check
/** The MAC addresses to which the upstream has bound public IPv4 addresses. */
import { read } from "./api.js";
import { h } from "./dom.js";
import { refusal } from "./frame.js";
import { mark, nodeLink, query, quiet, readAll, table, withCode } from "./lists.js";
import { panel } from "./parts.js";

/** @param {string} instance_id @returns {Record<string, string>[]} */
export const macAddressesOf = (instance_id) =>
  refusal({ needs: "viewer", whole: true }) ? [] : read(query("/v1/mac-addresses", { instance_id })).value?.items ?? [];

/** Shows nothing if no address has one. */
export function macAddresses() {
  const bindings = readAll("/v1/mac-addresses").value ?? [];
  return bindings.length > 0 && panel(
    "Virtual MAC addresses",
    {},
    table(bindings, "address", {
      "IP address": ({ address }) => address,
      "MAC address": ({ mac_address }) => mac_address,
      "Bound to": ({ node_id }) => node_id ? nodeLink(node_id) : "Any host",
      VM: ({ instance_id, instance_name, problem }) => [
        problem && mark("warning"),
        instance_id && h("a", { class: "link", href: `/console/instances/${instance_id}` }, instance_name),
        problem && quiet(withCode(problem)),
      ],
    }),
  );
}
