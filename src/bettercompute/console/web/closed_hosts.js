// @ts-check
/** The lines on the pages Fleet and Instances about closed hosts: those that are disabled, draining, drained or
 * lost. */
import { buttonIfAllowed } from "./frame.js";
import { ADMIN, enableDialog } from "./host_acts.js";
import { closedState } from "./instances.js";
import { nodeLinks, stateDot } from "./lists.js";

const NAMES_MAX = 4;

/** The content of one line for each way in which some of these hosts are closed.
 * @param {import("./instances.js").Host[]} hosts */
export const closedHostLines = (hosts) =>
  [...Map.groupBy(hosts.filter(closedState), closedState)].map(([state, closed]) => {
    const ids = closed.map(({ node_id }) => node_id).sort();
    return [
      stateDot(state),
      nodeLinks(ids, undefined, NAMES_MAX),
      ` ${ids.length === 1 ? "is" : "are"} ${state}`,
      (state === "drained" || state === "disabled") &&
      buttonIfAllowed("Enable…", ADMIN, () => enableDialog(ids.length === 1 ? ids[0] : undefined)),
    ];
  });
