// @ts-check
/** All that is true of a node's state, as badges. */
import { failedBadge } from "./checks.js";
import { h } from "./dom.js";
import { flagWords, hasCondition, OFFLINE_STATES } from "./fleet.js";
import { closedState } from "./instances.js";
import { stateBadge, toneOf } from "./lists.js";
import { badge } from "./parts.js";
import { capitalized, listed } from "./words.js";

/** @param {string} state as the API names it */
export const connectionBadge = (state) =>
  OFFLINE_STATES.has(state)
    ? badge(toneOf(state), state === "unreachable" ? "Offline, unreachable" : "Offline")
    : stateBadge(state);

/** @param {import("./fleet.js").FleetNode} node @param {import("./instances.js").Host | undefined} host */
export const nodeBadges = (node, host) =>
  h(
    "span",
    { class: "badges" },
    connectionBadge(node.state),
    flagWords(node).map((word) => badge(word === "locked" ? "warn" : "bad", capitalized(word))),
    closedState(host) && stateBadge(closedState(host)),
    host?.check_failed && failedBadge(),
    hasCondition(node) && badge("warn", listed(node.conditions ?? [], 1)),
  );
