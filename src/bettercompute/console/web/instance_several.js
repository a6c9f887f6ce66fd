// @ts-check
/** Start, stop or restart all the instances that the box has found. */
import { ask } from "./api.js";
import { choice, field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { draw } from "./frame.js";
import { counted, listed, number } from "./words.js";

const INSTANCES_MAX = 500, FAILURES_SHOWN_MAX = 5;
const VERBS = { start: "Start them", stop: "Shut them down", restart: "Restart those that run" };

/** @param {import("./instances.js").Instance[]} found */
export function severalDialog(found) {
  const values = { verb: "start", typed: "" };
  const chosen = () => found.filter(({ state }) => values.verb !== "restart" || state === "running");
  let sent = 0;
  formDialog(counted(found.length, "instance"), {
    button: () => sent ? `Sent ${number(sent)}` : "Send",
    content() {
      const owners = [...new Set(chosen().map(({ owner }) => owner).filter(Boolean))];
      return [
        choice("What to do", values, "verb", Object.entries(VERBS).map(([value, text]) => ({ value, text }))),
        h(
          "p",
          null,
          listed(chosen().map(({ name }) => name), 12),
          owners.length > 0 && h("b", null, ` of ${listed(owners)}`),
        ),
        found.length > INSTANCES_MAX
          ? h("p", { role: "alert" }, `At most ${INSTANCES_MAX} go at once: narrow the search.`)
          : field("Type their number to confirm", values, "typed", {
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
          // A second press repeats only what has failed.
          await ask(`/v1/instances/${id}/${verb}`, { method: "POST", key: `${key}-${verb}-${id}` });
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
