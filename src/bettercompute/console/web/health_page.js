// @ts-check
/** The doctor's checks, failed ones first, and the gateways. */
import { ask, read, reread } from "./api.js";
import { attempt, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { act } from "./frame.js";
import { killSwitch } from "./kill_switch.js";
import { facts, missing, nodeLink, opened, pages, section, stateBadge, table, time, top, withCode } from "./lists.js";
import { counted, number } from "./words.js";

// The doctor reads the whole fleet, for one caller at a time.
const EVERY_MS = 30_000;

export function healthPage() {
  const reading = read("/v1/doctor", EVERY_MS);
  /** @type {any[]} */ const checks = reading.value?.checks ?? [];
  const { failed = [], warning = [], ok = [] } = Object.groupBy(checks, ({ level }) => String(level));
  const bad = [...failed, ...warning];
  const headline = bad.length
    ? [h("b", null, bad.length), ` of ${checks.length} checks ${bad.length === 1 ? "needs" : "need"} attention`]
    : `All ${checks.length} checks pass`;
  return [
    top(
      reading.value ? headline : "Health",
      h("span", { class: "quiet" }, reading.value && ["checked at ", time(reading.value.at)]),
      h("button", { onclick: reread }, "Check again"),
      killSwitch(),
    ),
    reading.value ? bad.map(finding) : missing(reading),
    section("Gateways", pages("/v1/gateways", "No gateway has started, so no node can connect.", gateways)),
    ok.length > 0 &&
    section("Passed", facts(Object.fromEntries(ok.map(({ name, sentence }) => [name, withCode(sentence)])))),
  ];
}

/** @param {{name: string, level: string, sentence: string, cure: string, nodes: any[]}} check */
const finding = ({ name, level, sentence, cure, nodes }) =>
  h(
    "section",
    { key: name, class: "finding narrow" },
    h("h2", null, stateBadge(level), `: ${name}`),
    h("p", null, withCode(sentence)),
    h("p", { class: "quiet" }, withCode(cure)),
    nodes.length > 0 &&
      opened(
        `check ${name}`,
        counted(nodes.length, "node"),
        () => h("ul", null, nodes.map(({ node_id, about }) => h("li", null, nodeLink(node_id), ` ${about}`))),
      ),
  );

/** @param {any} gateway */
function state({ retired_at, live, draining, drain_requested_at }) {
  if (retired_at) return "retired";
  return !live ? "lost" : draining || drain_requested_at ? "draining" : "live";
}

/** @param {any[]} all */
const gateways = (all) =>
  table(all.toSorted((a, b) => b.live - a.live), "gateway_id", {
    gateway: ({ gateway_id }) => gateway_id,
    state: (gateway) => stateBadge(state(gateway)),
    sessions: ({ sessions, sessions_max }) => `${number(sessions)} of ${number(sessions_max)}`,
    "lease renewed": ({ renewed_at }) => time(renewed_at),
    address: ({ advertise_url }) => advertise_url,
    version: ({ version }) => version,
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
        h("p", null, "Its nodes are asked to move to other gateways."),
        Boolean(server) && h("p", null, "All gateway processes of its server are drained, because they share a port."),
        !hasOther && h("p", { class: "alarm" }, "No other gateway is there to take them."),
      ],
      submit: () => ask(path, { method: "POST" }),
    }));
}
