// @ts-check
/** The one time zone in which the page shows and reads times: the browser's, or UTC. */

export const zone = { isUtc: false };

/** How far the zone's clocks are ahead of UTC at a moment. @param {number} at */
export const offset_ms = (at) => zone.isUtc ? 0 : -60_000 * new Date(at).getTimezoneOffset();

/** A date whose UTC fields are what the zone's clocks show at a moment. @param {number | string} moment */
export function wallClock(moment) {
  const at = new Date(moment).getTime();
  return new Date(at + offset_ms(at));
}

/** The moment at which the zone's clocks show a time such as "2026-12-31T14:00"; NaN if it is none.
 * @param {string} text */
export const parseWallClock = (text) => Date.parse(zone.isUtc ? `${text}Z` : text);

/** The reverse of `wallClock`. @param {number} wall_ms */
export const fromWallClock = (wall_ms) => parseWallClock(new Date(wall_ms).toISOString().slice(0, -1));
