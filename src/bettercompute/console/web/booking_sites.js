// @ts-check
/** Where a booking's nodes stand: the choice of a site, and the warning about nodes that are far apart. */
import { read } from "./api.js";
import { choice } from "./dialog.js";
import { h } from "./dom.js";
import { stateDot } from "./lists.js";

const SITES_EVERY_MS = 60_000;

/** It is left out where all GPUs are in one site. @param {Record<string, any>} values */
export function siteChoice(values) {
  /** @type {{site: string}[]} */
  const sites = read("/v1/booking-sites?limit=500", SITES_EVERY_MS).value?.items ?? [];
  const options = [{ value: "", text: "Any" }, ...sites.map(({ site }) => ({ value: site, text: site }))];
  return (sites.length > 1 || Boolean(values.site)) && choice("Site", values, "site", options);
}

/** @param {string[]} warnings */
export const distanceWarnings = (warnings) => warnings.map((text) => h("p", null, stateDot("warning"), " ", text));
