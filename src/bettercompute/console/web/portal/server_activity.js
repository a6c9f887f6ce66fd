// @ts-check
/** What has happened to a server, in words, and who did it. */
import { read } from "../api.js";
import { h } from "../dom.js";
import { asked } from "../frame.js";
import { pathOf } from "../instance_dialog.js";
import { pageLinks, query, quiet, time } from "../lists.js";
import { inZone } from "../words.js";
import { brand } from "./brand.js";
import { badge, loaded, panel } from "../parts.js";
import { imageTitle } from "./server_facts.js";
import { outagesPanel } from "./server_outages.js";

const IMAGE_NAME = /(?<=^(?:Created|Reinstalled) it from )[^\s,]+/;

/** @param {import("./server_facts.js").Server} server */
export function activityTab(server) {
  const reading = read(query(`${pathOf(server)}/activity`, { limit: "50", after: asked("after") }));
  const activity = panel(
    "Activity",
    {},
    loaded(reading, ({ items, next }) => [
      items.length
        ? h("ol", { class: "activity" }, items.map(entry))
        : quiet(next ? "Nothing on this page." : "No recent activity."),
      pageLinks(next),
    ]),
  );
  return [!asked("after") && outagesPanel(server), activity];
}

/** @param {{id: string, at: string, text: string, by: string, actor: string, failed: boolean}} item */
const entry = ({ id, at, text, by, actor, failed }) =>
  h(
    "li",
    { key: id },
    time(at, { seconds: true }),
    h("span", null, inZone(text.replace(IMAGE_NAME, imageTitle)), " ", failed && badge("bad", "Failed")),
    by !== "system" && h("span", { class: "quiet" }, by === "provider" ? brand.name : actor),
  );
