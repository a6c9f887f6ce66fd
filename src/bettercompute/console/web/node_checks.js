// @ts-check
/** The quick and the full check of a host: their last results, and how to repeat them. */
import { read } from "./api.js";
import { failureLines, findingsTable, outcomeBadge } from "./checks.js";
import { copyable } from "./copy.js";
import { h } from "./dom.js";
import { guardedButton, urlWith } from "./frame.js";
import { disableDialog } from "./host_acts.js";
import { OPERATOR } from "./instance_dialog.js";
import { quiet, stateBadge, time, withCode, withQuery } from "./lists.js";
import { notice, panel } from "./parts.js";
import { runDialog } from "./run_dialog.js";
import { shellLine } from "./run_request.js";

const QUICK = "capacity.check";

/** @param {string} node_id */
const lastFull = (node_id) => read(`/v1/capacity/${node_id}`).value?.last_check;

/** The command with its result, which lists leave out. @param {string} node_id */
function lastQuick(node_id) {
  const listed = read(withQuery("/v1/commands", { node_id, kind: QUICK, limit: "1" })).value?.items[0];
  return listed && read(`/v1/commands/${listed.id}`).value;
}

/** @param {string} node_id */
const quickButton = (node_id) =>
  guardedButton("Run quick check…", OPERATOR, () => runDialog([node_id], { kind: QUICK }));

/** @param {string} node_id @param {import("./instances.js").Host | undefined} host */
export function checkNotices(node_id, host) {
  const full = host?.check_failed && lastFull(node_id), quick = lastQuick(node_id);
  /** @param {string} name @param {import("./checks.js").Finding[]} findings @param {any} [again] */
  const failure = (name, findings, again) =>
    notice(
      "bad",
      h(
        "p",
        null,
        h("b", null, `The ${name} check has failed.`),
        host?.enabled && " The host stays open for new VMs until you disable it.",
      ),
      failureLines(findings),
      h(
        "div",
        { class: "actions" },
        host?.enabled && guardedButton("Disable…", OPERATOR, () => disableDialog(node_id)),
        again,
        h("a", { class: "button", href: urlWith({ tab: "checks", after: "" }) }, "Show the results"),
      ),
    );
  return [
    quick?.state === "failed" && failure("quick", quick.result?.checks ?? [], quickButton(node_id)),
    full && failure("full", full.checks),
  ];
}

/** @param {string} node_id */
export function checksView(node_id) {
  const full = lastFull(node_id), quick = lastQuick(node_id);
  return [
    panel(
      "Quick check",
      { lead: "Boots a tiny VM and sends test packets.", actions: quickButton(node_id) },
      quick
        ? [
          h("p", null, stateBadge(quick.state), " ", time(quick.created_at)),
          quick.result?.checks ? findingsTable(quick.result.checks) : quick.message && quiet(withCode(quick.message)),
        ]
        : quiet("There is no recent result."),
    ),
    panel(
      "Full check",
      {
        lead:
          "Does what a customer will do: boots your image, logs in, backs up, restores, migrates and tries each GPU.",
      },
      full
        ? [h("p", null, outcomeBadge(full.outcome), " ", time(full.checked_at)), findingsTable(full.checks)]
        : quiet("This host has had no full check."),
      quiet("It logs in to the test VM from outside, so an admin runs it on their own computer:"),
      copyable(shellLine(["better-compute", "capacity", "check", node_id, "--full"])),
    ),
  ];
}
