// @ts-check
/** The geometry of the picture of hosts: which columns there are, how large, and the slabs in each. */

/** @typedef {import("./instances.js").Host} Host */
/** @typedef {import("./instances.js").Instance} Instance */
/** @typedef {"memory_bytes" | "disk_bytes" | "vcpus"} Measure */
/** `find`: the text that narrows the view to its hosts.
 * @typedef {{name: string, find: string, hosts: Host[], total: number, used: number}} Column */
/** @typedef {{name: string, columns: Column[]}} Group */
/** A band of a column, for one instance or several small ones. `top` is in pixels from the column's foot.
 * @typedef {{top: number, kind: "usual" | "found" | "broken", instances: Instance[]}} Slab */

const HOSTS_MAX = 300;
export const NAMED_FROM_PX = 56;
// As in console.css.
const GAP_PX = 2, NAMED_GAP_PX = 8, GROUP_GAP_PX = 14, NAME_PX = 26;
const WIDTHS_PX = [96, 72, NAMED_FROM_PX, 32, 20, 12, 8, 5, 3], USUAL_WIDTH_PX = 12;
const HEIGHT_MAX_PX = 110, HEIGHT_MIN_PX = 48, SLAB_MIN_PX = 3;
// Hosts without a rack make columns of about a rack's size.
const UNRACKED_PER_COLUMN = 40;

const compare = new Intl.Collator("en", { numeric: true }).compare;

/** Up to `HOSTS_MAX` hosts, a column is a host and a group is a rack. With more, a column is a rack and a group a site.
 * @param {Host[]} hosts @param {Measure} measure @param {(host: Host) => string} siteOf @returns {Group[]} */
export function groupsOf(hosts, measure, siteOf) {
  /** @param {string} name @param {string} find @param {Host[]} hosts @returns {Column} */
  function column(name, find, hosts) {
    const sum = (/** @type {"total" | "free"} */ part) => hosts.reduce((sum, host) => sum + host[part][measure], 0);
    return { name, find, hosts, total: sum("total"), used: sum("total") - sum("free") };
  }
  // Within a site, hosts without a rack come last.
  const sorted = hosts.toSorted((a, b) =>
    compare(siteOf(a), siteOf(b)) || Number(!a.rack) - Number(!b.rack) || compare(a.rack || "", b.rack || "") ||
    compare(a.node_id, b.node_id)
  );
  const sites = Map.groupBy(sorted, siteOf), hasRacks = hosts.some(({ rack }) => rack);
  return [...sites].flatMap(([site, ofSite]) => {
    const racks = [...Map.groupBy(ofSite, ({ rack }) => rack || "")], siteName = sites.size > 1 ? site : "";
    if (hosts.length <= HOSTS_MAX) {
      return racks.map(([rack, ofRack]) => ({
        name: [hasRacks && (rack ? rackName(rack) : "no rack"), siteName].filter(Boolean).join(" · "),
        columns: ofRack.map((host) => column(host.node_id, `host=${host.node_id}`, [host])),
      }));
    }
    const columns = racks.flatMap(([rack, ofRack]) => {
      if (rack && ofRack.length <= HOSTS_MAX) {
        return column(rackName(rack), `${siteName && `site=${site},`}rack=${rack}`, ofRack);
      }
      return Array.from({ length: Math.ceil(ofRack.length / UNRACKED_PER_COLUMN) }, (_, index) => {
        const part = ofRack.slice(index * UNRACKED_PER_COLUMN, (index + 1) * UNRACKED_PER_COLUMN);
        const ids = part.map(({ node_id }) => node_id);
        return column(`${ids[0]} to ${ids.at(-1)}`, `host in (${ids.join()})`, part);
      });
    });
    return { name: siteName, columns };
  });
}

const rackName = (/** @type {string} */ rack) => /^\d/.test(rack) ? `rack ${rack}` : rack;

/** The width of a column, and the height of the tallest. Columns are wider than usual only if all fit into one row,
 * and narrower only if their rows would otherwise be too low.
 * @param {Group[]} groups @param {{width: number, height: number}} place */
export function columnSize(groups, place) {
  /** @param {number} width */
  function rowCount(width) {
    let count = 1, remaining_px = place.width;
    for (const { columns } of groups) {
      const needed = columns.length * (width + (width < NAMED_FROM_PX ? GAP_PX : NAMED_GAP_PX));
      const isRowEmpty = remaining_px >= place.width;
      if (needed > remaining_px && !isRowEmpty) {
        count++;
        remaining_px = place.width;
      }
      // A group that is wider than a whole row wraps.
      count += Math.ceil(needed / place.width) - 1;
      remaining_px -= needed + GROUP_GAP_PX;
    }
    return count;
  }
  const height = (/** @type {number} */ width) => Math.floor(place.height / rowCount(width)) - NAME_PX;
  /** @param {number} width */
  const fits = (width) => width > USUAL_WIDTH_PX ? rowCount(width) === 1 : height(width) >= HEIGHT_MIN_PX;
  const width = WIDTHS_PX.find(fits) ?? Math.min(...WIDTHS_PX);
  return { width, height: Math.max(HEIGHT_MIN_PX, Math.min(HEIGHT_MAX_PX, height(width))) };
}

/** Stack instances to the height of what is sold. Those too thin to see share a slab with others of their kind, and
 * what is found or broken is never too thin.
 * @param {Instance[]} vms @param {Measure} measure @param {number} height_px
 * @param {(vm: Instance) => Slab["kind"]} kindOf */
export function slabsOf(vms, measure, height_px, kindOf) {
  const byKind = Map.groupBy(vms, kindOf), sum = vms.reduce((sum, vm) => sum + vm[measure], 0);
  /** @type {Slab[]} */ const slabs = [];
  let top = 0, stacked = 0;
  for (const kind of /** @type {const} */ (["found", "usual", "broken"])) {
    const ofKind = byKind.get(kind) ?? [];
    /** @type {Instance[]} */ let unplaced = [];
    ofKind.forEach((vm, index) => {
      unplaced.push(vm);
      stacked += vm[measure];
      const reached = Math.round(height_px * stacked / sum);
      const isTooThin = reached - top < SLAB_MIN_PX, isLastOfKind = index === ofKind.length - 1;
      if (isTooThin && !isLastOfKind) return;
      const mustBeVisible = kind !== "usual" || !slabs.length;
      top = Math.max(reached, top + (mustBeVisible ? SLAB_MIN_PX : 0));
      slabs.push({ top, kind, instances: unplaced });
      unplaced = [];
    });
  }
  return slabs;
}
