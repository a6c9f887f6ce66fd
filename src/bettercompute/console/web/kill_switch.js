// @ts-check
/** The buttons that pause and resume dispatch. */
import { callApi, read } from "./api.js";
import { field, fieldRow, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed } from "./frame.js";
import { parseDuration_ms } from "./inputs.js";
import { shellLine } from "./run_request.js";

const OPERATOR = { needs: "operator", unscoped: true };

export function killSwitch() {
  /** @type {{kind: string | null}[]} */ const pauses = read("/v1/dispatch").value?.pauses ?? [];
  return [
    pauses.map(({ kind }) => buttonIfAllowed(`Resume ${kind ?? "dispatch"}…`, OPERATOR, () => resumeDialog(kind))),
    pauses.every(({ kind }) => kind) && buttonIfAllowed("Pause dispatch…", OPERATOR, pauseDialog),
  ];
}

function pauseDialog() {
  const values = { why: "", kind: "", ttl: "" };
  formDialog("Pause dispatch", {
    button: "Pause",
    content: () => [
      h("p", null, "No more commands are sent to any node. Commands and VMs that are running continue."),
      field("Reason", values, "why", { placeholder: "Shown to everybody whose command waits" }),
      fieldRow(
        field("Kind of command", values, "kind", { placeholder: "All, or e.g. node.reboot" }),
        field("Duration", values, "ttl", { placeholder: "Until resumed, or e.g. 2h" }),
      ),
    ],
    isReady: () => values.why.trim() !== "",
    command: () =>
      shellLine([
        ..."better-compute dispatch pause".split(" "),
        ...Object.entries(values).flatMap(([name, value]) => value.trim() ? [`--${name}`, value.trim()] : []),
      ]),
    submit() {
      const body = {
        reason: values.why.trim(),
        kind: values.kind.trim() || null,
        ttl_ms: parseDuration_ms(values.ttl),
      };
      return callApi("/v1/dispatch/pause", { method: "POST", body });
    },
  });
}

/** @param {string | null} kind */
const resumeDialog = (kind) =>
  formDialog(`Resume ${kind ?? "dispatch"}`, {
    button: "Resume",
    content: () =>
      h("p", null, "The commands that have waited are sent at once. First cancel those that must not run."),
    command: () => shellLine(["better-compute", "dispatch", "resume", ...kind ? ["--kind", kind] : []]),
    submit: () => callApi("/v1/dispatch/resume", { method: "POST", body: { kind } }),
  });
