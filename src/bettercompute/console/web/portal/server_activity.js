// @ts-check
/** What has happened to a server, in words, and who did it. */
import { read } from "../api.js";
import { h } from "../dom.js";
import { urlParam } from "../frame.js";
import { instancePath } from "../instance_dialog.js";
import { pageLinks, quiet, time, withQuery } from "../lists.js";
import { withLocalTimes } from "../words.js";
import { brand } from "./brand.js";
import { badge, panel, whenLoaded } from "../parts.js";
import { imageTitle } from "./server_facts.js";
import { outagesPanel } from "./server_outages.js";

const IMAGE_NAME = /(?<=^(?:Created|Reinstalled) it from )[^\s,]+/;

/** @param {import("./server_facts.js").Server} server */
export function activityTab(server) {
  const reading = read(withQuery(`${instancePath(server)}/activity`, { limit: "50", after: urlParam("after") }));
  const activity = panel(
    "Activity",
    {},
    whenLoaded(reading, ({ items, next }) => [
      items.length
        ? h("ol", { class: "activity" }, items.map(entry))
        : quiet(next ? "Nothing on this page." : "No recent activity."),
      pageLinks(next),
    ]),
  );
  return [!urlParam("after") && outagesPanel(server), activity];
}

/** @param {{id: string, at: string, text: string, by: string, actor: string, failed: boolean}} item */
const entry = ({ id, at, text, by, actor, failed }) =>
  h(
    "li",
    { key: id },
    time(at, { seconds: true }),
    h("span", null, withLocalTimes(text.replace(IMAGE_NAME, imageTitle)), " ", failed && badge("bad", "Failed")),
    by !== "system" && h("span", { class: "quiet" }, by === "provider" ? brand.name : actor),
  );
