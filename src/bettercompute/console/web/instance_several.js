// @ts-check
/** Start, stop or restart all the instances that the search has found. */
import { callApi } from "./api.js";
import { customerName } from "./customer_names.js";
import { choice, field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { draw } from "./frame.js";
import { quiet } from "./lists.js";
import { counted, listed, number } from "./words.js";

const INSTANCES_MAX = 500, FAILURES_SHOWN_MAX = 5;
/** @type {Record<string, string>} */
const VERBS = { start: "Start", stop: "Shut down", restart: "Restart" };

/** @param {import("./instances.js").Instance[]} found */
export function bulkPowerDialog(found) {
  const values = { verb: "start", typed: "" };
  const chosen = () => found.filter(({ state }) => values.verb !== "restart" || state === "running");
  let sent = 0;
  formDialog(`Start or stop ${counted(found.length, "instance")}`, {
    button: () => sent ? `${number(sent)} sent` : VERBS[values.verb],
    content() {
      const owners = [...new Set(chosen().map(({ owner }) => owner).filter(Boolean))];
      return [
        choice("Action", values, "verb", Object.entries(VERBS).map(([value, text]) => ({ value, text }))),
        h(
          "p",
          null,
          listed(chosen().map(({ name, title }) => title || name), 12),
          owners.length > 0 &&
            h("b", null, ` of ${listed(owners.map((owner, at) => at < 4 ? customerName(owner) : ""), 4)}`),
        ),
        values.verb === "restart" && quiet("Only those that are running are restarted."),
        found.length > INSTANCES_MAX
          ? h("p", { role: "alert" }, `The limit is ${INSTANCES_MAX} at once. Narrow the search.`)
          : field("Type the number of instances to confirm", values, "typed", {
            inputmode: "numeric",
            placeholder: String(chosen().length),
          }),
      ];
    },
    isReady: () => found.length <= INSTANCES_MAX && values.typed.trim() === String(chosen().length),
    async submit(key) {
      const { verb } = values, failures = [];
      for (const { id, name } of chosen()) {
        try {
          // With an idempotency key for each instance, a second press repeats only what has failed.
          await callApi(`/v1/instances/${id}/${verb}`, { method: "POST", key: `${key}-${verb}-${id}` });
        } catch (failure) {
          failures.push(`${name}: ${/** @type {Error} */ (failure).message}`);
        }
        sent++;
        draw();
      }
      sent = 0;
      if (failures.length) {
        throw new Error(`${number(failures.length)} failed. ${listed(failures, FAILURES_SHOWN_MAX)}`);
      }
    },
  });
}
