// @ts-check
/** The MAC addresses to which the upstream has bound public IPv4 addresses. */
import { read } from "./api.js";
import { h } from "./dom.js";
import { whyForbidden } from "./frame.js";
import { nodeLink, quiet, readAllPages, stateDot, table, withCode, withQuery } from "./lists.js";
import { panel } from "./parts.js";

/** @param {string} instance_id @returns {Record<string, string>[]} */
export const macAddressesOf = (instance_id) =>
  whyForbidden({ needs: "viewer", unscoped: true })
    ? []
    : read(withQuery("/v1/mac-addresses", { instance_id })).value?.items ?? [];

/** Shows nothing if no address has one. */
export function macAddresses() {
  const bindings = readAllPages("/v1/mac-addresses").value ?? [];
  return bindings.length > 0 && panel(
    "Virtual MAC addresses",
    {},
    table(bindings, "address", {
      "IP address": ({ address }) => address,
      "MAC address": ({ mac_address }) => mac_address,
      "Bound to": ({ node_id }) => node_id ? nodeLink(node_id) : "Any host",
      VM: ({ instance_id, instance_name, problem }) => [
        problem && stateDot("warning"),
        instance_id && h("a", { class: "link", href: `/console/instances/${instance_id}` }, instance_name),
        problem && quiet(withCode(problem)),
      ],
    }),
  );
}
