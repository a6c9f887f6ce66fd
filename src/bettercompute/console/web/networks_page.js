// @ts-check
/** The pools from which instances get their addresses. */
import { ask } from "./api.js";
import { checkbox, field, fields, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { offer } from "./frame.js";
import { entries } from "./inputs.js";
import { mark, pages, quiet, table, top } from "./lists.js";
import { shellLine } from "./run_request.js";
import { number } from "./words.js";

const ADMIN = { needs: "admin", whole: true };
const RANGES = { placeholder: "e.g. 203.0.113.10-203.0.113.50, 2001:db8:1::/48" };
const SERVERS = { placeholder: "those of the host" };

/** @param {string} option @param {string[]} values */
const each = (option, values) => values.flatMap((value) => [option, value]);

export const networksPage = () => [
  top("Networks", offer("Add a network…", ADMIN, addNetworkDialog)),
  pages("/v1/networks?limit=100", "There is no network.", (networks) =>
    table(networks, "name", {
      name: ({ name }) => name,
      kind: ({ nat }) => nat ? "private, with NAT" : "public",
      ranges: ({ ranges }) => ranges.join(", "),
      "in use": ({ addresses_used, addresses_total }) => [
        addresses_used >= addresses_total && mark("warning"),
        `${number(addresses_used)} of ${number(addresses_total)}`,
      ],
      hosts: ({ selector }) => selector || "all",
      "name servers": ({ nameservers }) => nameservers.join(", ") || SERVERS.placeholder,
      "": (one) =>
        h(
          "div",
          { class: "acts" },
          offer("Change…", ADMIN, () => changeDialog(one)),
          !one.addresses_used && offer("Remove…", ADMIN, () => removeDialog(one.name)),
        ),
    })),
];

export function addNetworkDialog() {
  const values = { name: "", ranges: "", selector: "", nameservers: "", nat: false };
  const body = () => ({
    name: values.name.trim(),
    ranges: rangesOf(values.ranges),
    selector: values.selector.trim(),
    nameservers: entries(values.nameservers),
    nat: values.nat,
  });
  formDialog("Add a network", {
    button: "Add",
    content: () => [
      field("Name", values, "name", { placeholder: "e.g. public" }),
      field("Ranges", values, "ranges", RANGES),
      quiet("Every address of a range is given out. On the hosts' own LAN, write the free ones as FIRST-LAST."),
      fields(
        field("Only hosts with", values, "selector", { placeholder: "e.g. site=fra" }),
        field("Name servers", values, "nameservers", SERVERS),
      ),
      checkbox("The addresses are private: guests leave by their host's address", values, "nat"),
    ],
    isReady: () => body().name !== "" && body().ranges.length > 0,
    command() {
      const { name, ranges, selector, nameservers, nat } = body();
      return shellLine([
        ...["better-compute", "networks", "add", name || "NAME", ...each("--range", ranges)],
        ...[...each("--selector", selector ? [selector] : []), ...each("--nameserver", nameservers)],
        ...nat ? ["--nat"] : [],
      ]);
    },
    submit: (key) => ask("/v1/networks", { method: "POST", body: body(), key }),
  });
}

/** @param {string} text */
const rangesOf = (text) => entries(text.replaceAll(/\s*[-–]\s*/g, "-"));

/** @param {{name: string, ranges: string[], nameservers: string[]}} network */
function changeDialog({ name, ranges, nameservers }) {
  const values = { ranges: ranges.join(", "), nameservers: nameservers.join(", ") };
  formDialog(`Change ${name}`, {
    button: "Save",
    content: () => [
      quiet("Existing instances keep what they have. A range can go only if none has an address of it."),
      field("Ranges", values, "ranges", RANGES),
      field("Name servers", values, "nameservers", SERVERS),
    ],
    submit(key) {
      const wanted = rangesOf(values.ranges), servers = entries(values.nameservers);
      const body = {
        add_ranges: wanted.filter((range) => !ranges.includes(range)),
        remove_ranges: ranges.filter((range) => !wanted.includes(range)),
        nameservers: servers.join() === nameservers.join() ? undefined : servers,
      };
      return ask(`/v1/networks/${name}`, { method: "PATCH", body, key });
    },
  });
}

/** @param {string} name */
const removeDialog = (name) =>
  formDialog(`Remove ${name}`, {
    button: "Remove",
    content: () => h("p", null, "No instance has an address in it."),
    command: () => shellLine(["better-compute", "networks", "remove", name]),
    submit: (key) => ask(`/v1/networks/${name}`, { method: "DELETE", key }),
  });
