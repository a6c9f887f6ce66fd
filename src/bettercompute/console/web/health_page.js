// @ts-check
/** The doctor's checks, failed ones first, and the gateways. */
import { ask, read, reread } from "./api.js";
import { attempt, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { affectedLine, placeOf, REPORTED, troubleList, troubles } from "./findings.js";
import { act } from "./frame.js";
import { killSwitch } from "./kill_switch.js";
import { facts, missing, opened, pages, quiet, stateBadge, table, time, withCode } from "./lists.js";
import { badge, pageHead, panel } from "./parts.js";
import { counted, number } from "./words.js";

// The doctor reads the whole fleet, for one caller at a time.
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
      actions: [h("button", { onclick: reread }, "Check again"), killSwitch()],
    }),
    reading.value ? bad.map(finding) : missing(reading),
    panel("Gateways", {}, pages("/v1/gateways", "No gateway has started, so no node can connect.", gateways)),
    ok.length > 0 &&
    panel("Passed checks", {}, facts(Object.fromEntries(ok.map(({ name, sentence }) => [name, withCode(sentence)])))),
  ];
}

/** @param {import("./findings.js").Check} check */
function finding(check) {
  const { name, level, sentence, cure, nodes } = check;
  const list = (/** @type {typeof nodes} */ some) =>
    h("ul", null, some.map((one) => h("li", null, affectedLine(name, one))));
  const rest = nodes.slice(AFFECTED_SHOWN);
  const objects = REPORTED.includes(name) ? troubles().filter((one) => one.check === name) : [];
  const place = !objects.length && placeOf(name);
  return panel(
    name,
    { lead: stateBadge(level), actions: place && h("a", { class: "button", href: place.href }, place.action) },
    h("p", null, h("b", null, withCode(sentence))),
    objects.length ? troubleList(objects) : nodes.length > 0 && list(nodes.slice(0, AFFECTED_SHOWN)),
    !objects.length && rest.length > 0 && opened(`check ${name}`, `${number(rest.length)} more`, () => list(rest)),
    !objects.length && quiet("Fix: ", withCode(cure)),
  );
}

/** @param {any} gateway */
function state({ retired_at, live, draining, drain_requested_at }) {
  if (retired_at) return "retired";
  return !live ? "lost" : draining || drain_requested_at ? "draining" : "live";
}

/** @param {any[]} all */
const gateways = (all) =>
  table(all.toSorted((a, b) => b.live - a.live), "gateway_id", {
    Gateway: ({ gateway_id }) => gateway_id,
    Status: (gateway) => stateBadge(state(gateway)),
    Sessions: ({ sessions, sessions_max }) => `${number(sessions)} of ${number(sessions_max)}`,
    "Last seen": ({ renewed_at }) => time(renewed_at),
    Address: ({ advertise_url }) => advertise_url,
    Version: ({ version }) => version,
    "": (gateway) =>
      gateway.live &&
      drainButton(gateway, all.some((other) => serverOf(other) !== serverOf(gateway) && state(other) === "live")),
  });

/** The processes of one server drain together. @param {any} gateway */
const serverOf = (gateway) => gateway.server || gateway.gateway_id;

/** @param {any} gateway @param {boolean} hasOther */
function drainButton({ gateway_id, server, drain_requested_at }, hasOther) {
  const path = `/v1/gateways/${gateway_id}/drain`;
  if (drain_requested_at) {
    return act("End drain", { needs: "operator" }, () => attempt(() => ask(path, { method: "DELETE" })));
  }
  return act("Drain…", { needs: "operator" }, () =>
    formDialog(`Drain ${gateway_id}`, {
      button: "Drain",
      content: () => [
        h("p", null, "Its nodes reconnect to other gateways."),
        Boolean(server) && h("p", null, "All gateway processes of its server are drained, because they share a port."),
        !hasOther && h("p", { class: "alarm" }, "No other gateway is there to take them."),
      ],
      submit: () => ask(path, { method: "POST" }),
    }));
}
