// @ts-check
/** The doctor's checks, failed ones first, and the gateways. */
import { callApi, read, rereadAll } from "./api.js";
import { formDialog, runAction } from "./dialog.js";
import { h } from "./dom.js";
import { affectedLine, CHECKS_IN_TROUBLES, fixLinkOf, troubleList, troubles } from "./findings.js";
import { guardedButton } from "./frame.js";
import { killSwitch } from "./kill_switch.js";
import { expandable, facts, loadingOrError, pagedList, quiet, stateBadge, table, time, withCode } from "./lists.js";
import { badge, pageHead, panel } from "./parts.js";
import { counted, number } from "./words.js";

// The doctor reads the whole fleet and serves one caller at a time, so it is asked less often than other routes.
const EVERY_MS = 30_000, AFFECTED_SHOWN = 5;

export function healthPage() {
  const reading = read("/v1/doctor", EVERY_MS);
  /** @type {import("./findings.js").Check[]} */ const checks = reading.value?.checks ?? [];
  const { failed = [], warning = [], ok = [] } = Object.groupBy(checks, ({ level }) => level);
  const bad = [...failed, ...warning];
  return [
    pageHead("Health", {
      beside: reading.value && [
        failed.length > 0 && badge("bad", `${number(failed.length)} failed`),
        warning.length > 0 && badge("warn", counted(warning.length, "warning")),
        !bad.length && badge("good", "All checks pass"),
      ],
      lead: reading.value &&
        h("span", null, `${counted(checks.length, "check")}, last run at `, time(reading.value.at)),
      actions: [h("button", { onclick: rereadAll }, "Check again"), killSwitch()],
    }),
    reading.value ? bad.map(findingPanel) : loadingOrError(reading),
    panel("Gateways", {}, pagedList("/v1/gateways", "No gateway has started, so no node can connect.", gatewayTable)),
    ok.length > 0 &&
    panel("Passed checks", {}, facts(Object.fromEntries(ok.map(({ name, sentence }) => [name, withCode(sentence)])))),
  ];
}

/** @param {import("./findings.js").Check} check */
function findingPanel(check) {
  const { name, level, sentence, cure: fix, nodes } = check;
  const list = (/** @type {typeof nodes} */ some) =>
    h("ul", null, some.map((node) => h("li", null, affectedLine(name, node))));
  const rest = nodes.slice(AFFECTED_SHOWN);
  // Some checks also have a line for each affected object, with its own link. Those lines replace the general fix.
  const lines = CHECKS_IN_TROUBLES.includes(name) ? troubles().filter((trouble) => trouble.check === name) : [];
  const fixLink = !lines.length && fixLinkOf(name);
  return panel(
    name,
    { lead: stateBadge(level), actions: fixLink && h("a", { class: "button", href: fixLink.href }, fixLink.action) },
    h("p", null, h("b", null, withCode(sentence))),
    lines.length ? troubleList(lines) : nodes.length > 0 && list(nodes.slice(0, AFFECTED_SHOWN)),
    !lines.length && rest.length > 0 && expandable(`check ${name}`, `${number(rest.length)} more`, () => list(rest)),
    !lines.length && quiet("Fix: ", withCode(fix)),
  );
}

/** @param {any} gateway */
function gatewayState({ retired_at, live, draining, drain_requested_at }) {
  if (retired_at) return "retired";
  return !live ? "lost" : draining || drain_requested_at ? "draining" : "live";
}

/** @param {any[]} all */
const gatewayTable = (all) =>
  table(all.toSorted((a, b) => b.live - a.live), "gateway_id", {
    Gateway: ({ gateway_id }) => gateway_id,
    Status: (gateway) => stateBadge(gatewayState(gateway)),
    Sessions: ({ sessions, sessions_max }) => `${number(sessions)} of ${number(sessions_max)}`,
    "Last seen": ({ renewed_at }) => time(renewed_at),
    Address: ({ advertise_url }) => advertise_url,
    Version: ({ version }) => version,
    "": (gateway) =>
      gateway.live &&
      drainButton(
        gateway,
        all.some((other) => serverOf(other) !== serverOf(gateway) && gatewayState(other) === "live"),
      ),
  });

/** The processes of one server drain together. @param {any} gateway */
const serverOf = (gateway) => gateway.server || gateway.gateway_id;

/** @param {any} gateway @param {boolean} hasOtherServer */
function drainButton({ gateway_id, server, drain_requested_at }, hasOtherServer) {
  const path = `/v1/gateways/${gateway_id}/drain`;
  if (drain_requested_at) {
    return guardedButton(
      "End drain",
      { needs: "operator" },
      () => runAction(() => callApi(path, { method: "DELETE" })),
    );
  }
  return guardedButton("Drain…", { needs: "operator" }, () =>
    formDialog(`Drain ${gateway_id}`, {
      button: "Drain",
      content: () => [
        h("p", null, "Its nodes reconnect to other gateways."),
        Boolean(server) && h("p", null, "All gateway processes of its server are drained, because they share a port."),
        !hasOtherServer && h("p", { class: "alarm" }, "No other gateway is there to take them."),
      ],
      submit: () => callApi(path, { method: "POST" }),
    }));
}
