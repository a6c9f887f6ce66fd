// @ts-check
/** The servers that a customer rents: their power, and their serial consoles. */
import { callApi, read } from "./api.js";
import { choice, closeButton, closeDialog, formDialog, openDialog, runAction } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed } from "./frame.js";
import { loadingOrError, pagedList, pre, quiet, stateBadge, table, time, withQuery } from "./lists.js";
import { panel } from "./parts.js";
import { shellLine } from "./run_request.js";
import { serialText } from "./serial_text.js";

const ADMIN = { needs: "admin", unscoped: true };
const EVERY_MS = 1_000;
const ACTIONS = [
  { value: "cycle", text: "Power cycle" },
  { value: "soft-off", text: "Shut down (ACPI)" },
  { value: "off", text: "Power off" },
  { value: "on", text: "Power on" },
  { value: "status", text: "Only check the power state" },
];
/** @type {Record<string, string>} */
const STATES = {
  waiting: "Waiting for its turn, or for approval.",
  running: "In progress.",
  succeeded: "Done.",
  failed: "Failed.",
};

/** @param {string} name @param {string} text */
const machineLink = (name, text) =>
  h("a", { class: "link", href: `/console/machines/${name}`, onclick: closeDialog }, text);

/** @param {string} owner */
export const serversView = (owner) =>
  panel(
    "Dedicated servers",
    {},
    pagedList(
      withQuery("/v1/servers", { owner, limit: "100" }),
      "No server has been handed over yet.",
      (servers) =>
        table(servers, "name", {
          Name: ({ name }) => machineLink(name, name),
          Power: ({ power, power_at }) => power ? [stateBadge(power), quiet("Checked ", time(power_at))] : "Unknown",
          Site: ({ site }) => site,
          Plan: ({ plan }) => plan,
          "Billed since": ({ since }) => time(since),
          "": ({ name }) =>
            h(
              "div",
              { class: "acts" },
              buttonIfAllowed("Power…", ADMIN, () => powerDialog(name)),
              buttonIfAllowed("Console", ADMIN, () =>
                runAction(() =>
                  send(name, "console", `Serial console of ${name}`)
                )),
            ),
        }),
    ),
  );

/** @param {string} name */
function powerDialog(name) {
  const values = { action: "cycle" };
  formDialog(`Power of ${name}`, {
    button: "Send",
    content: () => [
      choice("Action", values, "action", ACTIONS),
      ["cycle", "off"].includes(values.action) &&
      h("p", null, h("b", null, "It loses what it has not written to its disks.")),
    ],
    command: () => shellLine(["better-compute", "servers", "power", name, values.action]),
    submit: (key) => send(name, "power", `Power of ${name}`, values, key),
  });
}

/** Send a request, and follow it in a dialog.
 * @param {string} name @param {string} route @param {string} title @param {any} [body] @param {string} [key] */
async function send(name, route, title, body, key) {
  const { request_id } = await callApi(`/v1/servers/${name}/${route}`, { method: "POST", body, key });
  openDialog(title, () => {
    const reading = read(`/v1/servers/${name}/requests/${request_id}`, EVERY_MS), request = reading.value;
    const isReading = route === "console" && request?.state === "running";
    return [
      request
        ? quiet(
          isReading ? "The console is read-only, and stays open for 10 minutes." : STATES[request.state],
          request.state === "failed" && [" ", machineLink(name, "See why")],
        )
        : loadingOrError(reading),
      request?.output.length > 0 && pre(serialText(request.output)),
      h("div", { class: "buttons" }, closeButton()),
    ];
  });
}
