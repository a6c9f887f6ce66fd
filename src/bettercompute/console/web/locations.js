// @ts-check
/** The sites in which instances are sold, and what customers call them. */
import { callApi, read } from "./api.js";
import { h } from "./dom.js";
import { field, formDialog } from "./dialog.js";
import { buttonIfAllowed } from "./frame.js";
import { quiet, table } from "./lists.js";
import { emptyState, panel, whenLoaded } from "./parts.js";
import { shellLine } from "./run_request.js";

/** @typedef {{site: string, title: string, plans: string[], sold_out: string[]}} Location */

// The API reads all hosts for it.
const EVERY_MS = 30_000;

export const readLocations = () => read("/v1/locations?limit=500", EVERY_MS);

export const locationsView = () =>
  panel(
    "",
    {},
    whenLoaded(readLocations(), ({ items }) =>
      items.length ? locationTable(items) : emptyState(
        "location",
        "No locations yet",
        "A site becomes a location when its first host is enabled.",
        h("a", { class: "button", href: "/console/nodes" }, "Go to the fleet"),
      )),
  );

/** @param {Location[]} locations */
const locationTable = (locations) =>
  table(locations, "site", {
    Site: ({ site }) => site,
    Title: ({ title }) => h("span", { class: "anywhere" }, title),
    "Available plans": (/** @type {Location} */ { plans, sold_out }) =>
      plans.filter((plan) => !sold_out.includes(plan)).join(", "),
    "Sold out": ({ sold_out }) => sold_out.join(", "),
    "": (location) => buttonIfAllowed("Set title…", { needs: "admin", unscoped: true }, () => titleDialog(location)),
  });

/** @param {Location} location */
function titleDialog({ site, title }) {
  const values = { title: title === site ? "" : title };
  formDialog(`Title of ${site}`, {
    button: "Save",
    content: () => [
      field("Title", values, "title", { placeholder: "e.g. Frankfurt" }),
      quiet("Customers see it instead of the site's name."),
    ],
    command: () => shellLine(["better-compute", "locations", "set", site, "--title", values.title.trim()]),
    submit: () =>
      callApi(`/v1/locations/${encodeURIComponent(site)}`, { method: "PUT", body: { title: values.title.trim() } }),
  });
}
