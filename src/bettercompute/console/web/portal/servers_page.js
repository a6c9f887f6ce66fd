// @ts-check
/** The customer's servers, with a search and a filter by label. The URL keeps both. */
import { h } from "../dom.js";
import { base, draw, frame, hasSelfService, isAllowed, setUrlParams, urlParam, urlWith } from "../frame.js";
import { icon } from "../icons.js";
import { SELF_SERVICE, userLabels } from "../instance_dialog.js";
import { readAllPages, table } from "../lists.js";
import { counted, number, size } from "../words.js";
import { ordersInShop } from "./account.js";
import { brand } from "./brand.js";
import { emptyState, inlineCopy, pageHead, panel, whenLoaded } from "../parts.js";
import { planTitle } from "./server_facts.js";
import { mainAddress } from "./server_login.js";
import { stateBadges, statesOf } from "./server_state.js";
import { isAtLimit } from "./spending_limit.js";
import { titleOf } from "./systems.js";

// An answer has 2 KB for each server, so a long list is read less often.
const FEW = 20, FEW_EVERY_MS = 2_000, MANY_EVERY_MS = 5_000, IMAGES_EVERY_MS = 300_000;
const ROWS_STEP = 200, ROW_LABELS_MAX = 3;

let every_ms = FEW_EVERY_MS, rowsMax = ROWS_STEP;

export function serversPage() {
  const servers = readAllPages("/v1/instances", every_ms);
  const images = readAllPages("/v1/images?kind=all&backups=false", IMAGES_EVERY_MS);
  const count = servers.value?.length ?? 0;
  every_ms = count > FEW ? MANY_EVERY_MS : FEW_EVERY_MS;
  const titles = new Map(images.value?.map(({ name, title }) => [name, title]));
  return [
    pageHead("Servers", { actions: count > 0 && createButton("Create a server") }),
    whenLoaded(servers, (all) => count ? listView(all, titles) : panel("", {}, nothingYet())),
  ];
}

/** @param {string} text */
const createButton = (text) =>
  isAllowed(SELF_SERVICE) && !ordersInShop() && !isAtLimit() &&
  h("a", { class: "button main", href: `${base}create` }, icon("plus"), text);

function nothingYet() {
  /** @param {string} text @param {any} [action] */
  const empty = (text, action) => emptyState("server", "You have no servers yet", text, action);
  const create = createButton("Create your first server");
  if (create) return empty("Choose an operating system and a plan. You see the price before you order.", create);
  if (hasSelfService() && !ordersInShop() || frame.me?.suspended) {
    return empty("Your servers will appear here.");
  }
  const shop = brand.shop_url && h("a", { class: "button main", href: brand.shop_url }, "Go to the client area");
  return empty("The servers that you order will appear here.", shop);
}

/** @param {any[]} servers @param {Map<string, string>} titles of images, by name */
function listView(servers, titles) {
  const systemOf = (/** @type {any} */ server) =>
    titleOf({ name: server.system_image ?? "", title: titles.get(server.system_image) });
  const words = urlParam("find").toLowerCase().split(/\s+/), label = urlParam("label");
  const hasLabel = (/** @type {any} */ server) => !label || labelsOf(server).includes(label);
  /** @param {any} server */
  function hasWords(server) {
    const text = [...searchableTexts(server), systemOf(server)].join(" ").toLowerCase();
    return words.every((word) => text.includes(word));
  }
  const found = servers.filter(hasLabel).filter(hasWords).reverse();
  const showMore = () => [rowsMax += ROWS_STEP, draw()];
  return [
    filterBar(servers, found.length),
    h(
      "div",
      { key: "servers", class: "servers" },
      panel("", {}, found.length ? serverTable(found.slice(0, rowsMax), systemOf) : noMatch()),
    ),
    found.length > rowsMax && h("button", { type: "button", onclick: showMore }, "Show more"),
  ];
}

/** @param {any} server @returns {string[]} */
const searchableTexts = (server) => [
  server.title,
  server.name,
  server.hostname,
  server.system_image,
  server.location,
  planTitle(server.plan),
  ...statesOf(server).map(([, text]) => text),
  ...server.addresses,
  ...[...server.floating_addresses, ...server.private_networks].map((entry) => entry.address),
  ...labelsOf(server),
];

/** @param {any} server */
const labelsOf = (server) => userLabels(server).map(([key, value]) => value ? `${key}=${value}` : key);

/** @param {any[]} servers @param {number} foundCount */
function filterBar(servers, foundCount) {
  // The chosen label stays a choice when its last server has lost it.
  const labels = [...new Set([urlParam("label"), ...servers.flatMap(labelsOf)])].filter(Boolean).sort();
  const setter = (/** @type {string} */ name) => (/** @type {any} */ event) =>
    setUrlParams({ [name]: event.target.value });
  return h(
    "div",
    { key: "filters", class: "server-filters", role: "search" },
    h(
      "label",
      null,
      icon("search"),
      h("input", {
        type: "search",
        "aria-label": "Search servers",
        placeholder: "Search by name, IP address or label",
        spellcheck: "false",
        autocomplete: "off",
        value: urlParam("find"),
        oninput: setter("find"),
      }),
    ),
    labels.length > 0 && h(
      "select",
      { "aria-label": "Label", value: urlParam("label"), onchange: setter("label") },
      h("option", { value: "" }, "All labels"),
      labels.map((value) => h("option", { key: value, value }, value)),
    ),
    h(
      "p",
      { class: "quiet", "aria-live": "polite" },
      foundCount < servers.length && `${number(foundCount)} of `,
      counted(servers.length, "server"),
    ),
  );
}

const noMatch = () =>
  emptyState("search", "No server matches", "", h("a", { class: "button", href: base }, "Show all servers"));

/** @param {any[]} servers @param {(server: any) => string} systemOf */
const serverTable = (servers, systemOf) =>
  table(servers, "instance_id", {
    Name: (server) => [
      h("a", { class: "name", href: `${base}servers/${server.instance_id}` }, server.title || server.name),
      labelLinks(labelsOf(server)),
    ],
    Status: stateBadges,
    "IP address": (server) => mainAddress(server) && inlineCopy(mainAddress(server)),
    "Operating system": systemOf,
    Location: ({ location }) => location,
    Plan: ({ plan, vcpus, memory_bytes }) => [
      planTitle(plan),
      h("small", null, `${counted(vcpus, "vCPU")} · ${size(memory_bytes)}`),
    ],
  });

/** Links that filter by a label. Tab skips them, as the filter bar has the same choices. @param {string[]} labels */
const labelLinks = (labels) =>
  labels.length > 0 && h(
    "div",
    { class: "labels" },
    labels.slice(0, ROW_LABELS_MAX).map((label) => h("a", { href: urlWith({ label }), tabindex: -1 }, label)),
    labels.length > ROW_LABELS_MAX && h("span", null, `+${labels.length - ROW_LABELS_MAX}`),
  );
