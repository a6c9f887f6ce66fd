// @ts-check
/** The servers that the customer rents whole: their list, and one server's power and serial console.
 * The URL's parameters `power` and `console` hold the ids of the last requests, so a reload goes on following them. */
import { callApi, read } from "../api.js";
import { formDialog, runAction } from "../dialog.js";
import { h } from "../dom.js";
import { base, buttonIfAllowed, hasSelfService, isAllowed, setUrlParams, urlParam } from "../frame.js";
import { SELF_SERVICE } from "../instance_dialog.js";
import { facts, pageLinks, pre, table, time, withQuery } from "../lists.js";
import { money } from "../money.js";
import { serialText } from "../serial_text.js";
import { brand } from "./brand.js";
import { readQuote } from "./charges.js";
import { badge, columns, emptyState, notice, pageHead, panel, progress, settingRow, whenLoaded } from "../parts.js";
import { imageTitle, planTitle, supportLink } from "./server_facts.js";

/** A server as `GET /v1/servers/NAME` answers it. @typedef {Record<string, any>} Server */

const LIST = `${base}dedicated`;
const REQUEST_EVERY_MS = 1_000, LOCATIONS_EVERY_MS = 120_000;
const LOSS = "The power is cut at once, and unsaved data is lost.";
/** By the action of the API. @type {Record<string, {verb: string, effect: string}>} */
const INTERRUPTIONS = {
  "soft-off": { verb: "Shut down", effect: "Its system is asked to shut down, as by the power button." },
  cycle: { verb: "Restart", effect: `${LOSS} Then it is switched on.` },
  off: { verb: "Power off", effect: LOSS },
};

/** What the console of one request has shown so far. */
let serial = { request_id: "", offset: 0, chunks: /** @type {{data_base64: string}[]} */ ([]), text: "" };

export function dedicatedPage(name = "") {
  if (hasSelfService()) return name ? serverPage(name) : listPage();
  return [
    pageHead("Dedicated servers"),
    panel("", {}, emptyState("dedicated", "We manage these servers for you", ["For any change, ", supportLink(), "."])),
  ];
}

/** @param {Server} server */
const powerOf = ({ power }) =>
  power === "on" ? badge("good", "On") : badge("plain", power === "off" ? "Off" : "Power not checked");

/** @param {Server} server */
function locationOf({ site }) {
  /** @type {{site: string, title: string}[]} */
  const locations = read("/v1/locations", LOCATIONS_EVERY_MS).value?.items ?? [];
  return locations.find((location) => location.site === site)?.title ?? site;
}

function listPage() {
  const order = brand.shop_url && h("a", { class: "button", href: brand.shop_url }, "Order in the client area");
  /** @param {Server[]} servers */
  const list = (servers) =>
    table(servers, "name", {
      Name: ({ name }) => h("a", { class: "link", href: `${LIST}/${name}` }, h("b", null, name)),
      Power: powerOf,
      Location: locationOf,
      Plan: ({ plan }) => plan && planTitle(plan),
      Since: ({ since }) => time(since),
    });
  const none = emptyState("dedicated", "No dedicated servers", "A server appears here when it is ready for you.");
  return [
    pageHead("Dedicated servers", { actions: order }),
    whenLoaded(
      read(withQuery("/v1/servers", { after: urlParam("after") })),
      ({ items, next }) => [panel("", {}, items.length ? list(items) : none), pageLinks(next)],
    ),
  ];
}

/** @param {string} name */
function serverPage(name) {
  const reading = read(`/v1/servers/${name}`), back = { name: "Dedicated servers", href: LIST };
  /** @type {Server | undefined} */ const server = reading.value;
  if (!server) {
    const unknown = reading.failure?.isRefusal &&
      panel("", {}, emptyState("search", "This server does not exist in your account", ""));
    return [pageHead("Dedicated server", { back }), unknown || whenLoaded(reading, () => null)];
  }
  const { quote } = readQuote(`/v1/servers/${name}/quote`), mayUse = isAllowed(SELF_SERVICE);
  const details = facts({
    Location: locationOf(server),
    Plan: server.plan && planTitle(server.plan),
    System: server.image && imageTitle(server.image),
    Price: quote?.lines[0].price && `${money(quote.monthly, quote.currency)} a month, on or off`,
    Since: time(server.since),
  });
  return [
    pageHead(server.name, { back, beside: powerOf(server) }),
    columns(panel("Details", {}, details), powerPanel(server, mayUse)),
    mayUse && consolePanel(server),
    panel("", {}, settingRow("Reinstall or cancel", ["We do this for you. Please ", supportLink(), "."])),
  ];
}

/** Send a request, and note it in the URL.
 * @param {Server} server @param {"power" | "console"} kind @param {any} [body] @param {string} [key] */
async function send({ name }, kind, body, key) {
  const { request_id } = await callApi(`/v1/servers/${name}/${kind}`, { method: "POST", body, key });
  if (location.pathname === `${LIST}/${name}`) setUrlParams({ [kind]: request_id });
}

/** Follow a request until it has ended, and all of its output is read.
 * @param {Server} server @param {string} request_id */
function readRequest({ name }, request_id, offset = 0) {
  const path = `/v1/servers/${name}/requests/${encodeURIComponent(request_id)}?from_offset=${offset}`;
  // With `Infinity`, this looks at the last answer without polling.
  const { value, failure } = read(path, Infinity), hasEnded = ["succeeded", "failed"].includes(value?.state);
  return hasEnded || failure ? { value, failure } : read(path, REQUEST_EVERY_MS);
}

const failureNotice = () => notice("bad", h("p", null, "That did not work. Try again, or ", supportLink(), "."));

/** @param {Server} server @param {boolean} mayUse */
function powerPanel(server, mayUse) {
  const request = mayUse && urlParam("power") ? readRequest(server, urlParam("power")).value : null;
  /** @param {string} name @param {string} action */
  const buttonWithoutDialog = (name, action) =>
    buttonIfAllowed(name, SELF_SERVICE, () => runAction(() => send(server, "power", { action })));
  return panel(
    "Power",
    {
      lead: server.power
        ? [`It was ${server.power} at the last check, `, time(server.power_at), "."]
        : "It was not checked yet.",
      actions: buttonWithoutDialog("Check", "status"),
    },
    request?.state === "waiting" && progress("Your request waits for its turn."),
    request?.state === "running" && progress("Your request is under way."),
    request?.state === "succeeded" && notice("good", "Your request is done."),
    request?.state === "failed" && failureNotice(),
    mayUse && h(
      "div",
      { key: "actions", class: "actions" },
      buttonWithoutDialog("Power on", "on"),
      Object.entries(INTERRUPTIONS).map(([action, { verb }]) =>
        buttonIfAllowed(`${verb}…`, SELF_SERVICE, () => powerDialog(server, action))
      ),
    ),
  );
}

/** @param {Server} server @param {string} action */
function powerDialog(server, action) {
  const { verb, effect } = INTERRUPTIONS[action];
  formDialog(`${verb} ${server.name}`, {
    button: verb,
    destroys: () => action !== "soft-off",
    content: () => h("p", null, effect),
    submit: (key) => send(server, "power", { action }, key),
  });
}

/** @param {Server} server */
function consolePanel(server) {
  const request_id = urlParam("console");
  if (serial.request_id !== request_id) serial = { request_id, offset: 0, chunks: [], text: "" };
  const reading = request_id ? readRequest(server, request_id, serial.offset) : null, request = reading?.value;
  if (request?.next_offset > serial.offset) {
    serial.chunks.push(...request.output);
    Object.assign(serial, { offset: request.next_offset, text: serialText(serial.chunks) });
  }
  // Each new offset is a new path, which has no answer at first. The request counts as running meanwhile.
  const state = request?.state ?? (reading && !reading.failure && "running");
  return panel(
    "Serial console",
    {
      lead: "Shows what the server prints, for 10 minutes. It takes no input.",
      actions: buttonIfAllowed("Watch", SELF_SERVICE, () => runAction(() => send(server, "console"))),
    },
    state === "waiting" && progress("Your request waits for its turn."),
    state === "running" && progress("Watching the console."),
    state === "succeeded" && notice("plain", "The console is closed."),
    state === "failed" && failureNotice(),
    serial.text && pre(serial.text),
  );
}
