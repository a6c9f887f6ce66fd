// @ts-check
/** The fleet's map: a band for each site, and in it a block for each rack, all of one size. A node has a cell in its
 * block only if it is offline, has a condition, or matches the search. Lengths are in pixels. */
import { hasCondition, OFFLINE_STATES } from "./fleet.js";
import { fieldOrLabel } from "./selector.js";
import { number } from "./words.js";

/** @typedef {import("./fleet.js").FleetNode} FleetNode */
/** `find`: the search text that selects the block's nodes.
 * @typedef {{name: string, find: string, nodes: FleetNode[], x: number, y: number}} Block */
/** @typedef {{name: string, count: number, blocks: Block[], y: number}} Band */
/** `size`: the side of each square block. @typedef {{bands: Band[], size: number, height: number}} Layout */

const BAND_LABEL_WIDTH = 96, GAP = 6, NAME_HEIGHT = 16, BAND_HEIGHT_MIN = 34, BAND_GAP = 10;
// A block shows its name only from `NAMED_SIZE_MIN` up.
const SIZE_MAX = 44, SIZE_MIN = 14, NAMED_SIZE_MIN = 22, CELL_MAX = 8, CELL_MIN = 2;
// Thousands of blocks get smaller still and closer, or they would push the table off the screen.
const DENSE_SIZE_MIN = 4, DENSE_GAP = 2;
// A shortened name of a site keeps this many of its first characters.
const KEPT_CHARACTERS = 5;

/** The group of a node: its value for `key`, or the beginning of its name.
 * @param {FleetNode} node @param {string} key
 * @returns {[string, string]} the name, and the text that finds the group */
export function groupOf(node, key) {
  const value = fieldOrLabel(node, key);
  if (value) return [value, `${key}=${value}`];
  const beginning = node.id.replace(/[-.]?\d+$/, "") || node.id;
  return [beginning, beginning];
}

/** Sort the nodes into bands and blocks, which have no position yet.
 * @param {FleetNode[]} nodes @param {string[]} by @returns {Band[]} */
function groupIntoBands(nodes, by) {
  /** @type {Map<string, Map<string, Block>>} */ const found = new Map();
  for (const node of nodes) {
    const [[band, bandSelector], [name, blockSelector]] = by.map((key) => groupOf(node, key));
    const blocks = found.get(band) ?? new Map();
    const block = blocks.get(name) ?? { name, find: `${bandSelector},${blockSelector}`, nodes: [], x: 0, y: 0 };
    block.nodes.push(node);
    found.set(band, blocks.set(name, block));
  }
  return [...found].sort().map(([name, blocks]) => ({
    name,
    count: [...blocks.values()].reduce((sum, block) => sum + block.nodes.length, 0),
    blocks: [...blocks.values()].sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true })),
    y: 0,
  }));
}

/** Place the blocks, at the largest size that fits into `height`. If none fits, the layout is taller.
 * @param {FleetNode[]} nodes @param {string[]} by the field or label of the bands, then that of the blocks
 * @param {number} width @param {number} height @returns {Layout} */
export function layout(nodes, by, width, height) {
  const bands = groupIntoBands(nodes, by);
  let size = SIZE_MAX;
  const rows = (/** @type {Band} */ band) => Math.ceil(band.blocks.length / blocksPerRow(size, width));
  const bandHeight = (/** @type {Band} */ band) => Math.max(rows(band) * rowHeight(size), BAND_HEIGHT_MIN) + BAND_GAP;
  const canShrink = () => size > SIZE_MIN || size > DENSE_SIZE_MIN && bands.some((band) => rows(band) > 3);
  while (canShrink() && bands.reduce((sum, band) => sum + bandHeight(band), 0) > height) size -= 2;
  let y = 0;
  for (const band of bands) {
    band.y = y;
    band.blocks.forEach((block, index) => {
      block.x = BAND_LABEL_WIDTH + (index % blocksPerRow(size, width)) * (size + gap(size));
      block.y = y + Math.floor(index / blocksPerRow(size, width)) * rowHeight(size);
    });
    y += bandHeight(band);
  }
  return { bands, size, height: y };
}

const gap = (/** @type {number} */ size) => size < SIZE_MIN ? DENSE_GAP : GAP;
const blocksPerRow = (/** @type {number} */ size, /** @type {number} */ width) =>
  Math.max(1, Math.floor((width - BAND_LABEL_WIDTH + gap(size)) / (size + gap(size))));
const rowHeight = (/** @type {number} */ size) => size + gap(size) + (size >= NAMED_SIZE_MIN ? NAME_HEIGHT : 0);

/** How many nodes stand side by side in a block, and how large each is. @param {Block} block @param {number} size */
function cells(block, size) {
  const columns = Math.ceil(Math.sqrt(block.nodes.length));
  return { columns, cell: Math.min(size / columns, CELL_MAX) };
}

/** @param {HTMLCanvasElement} canvas @param {Layout} drawn @param {((node: FleetNode) => boolean) | null} matches */
export function paint(canvas, { bands, size, height }, matches) {
  const width = canvas.clientWidth, scale = devicePixelRatio;
  canvas.style.height = `${height}px`;
  [canvas.width, canvas.height] = [width * scale, height * scale];
  const context = /** @type {CanvasRenderingContext2D} */ (canvas.getContext("2d"));
  context.scale(scale, scale);
  /** @type {Record<string, string>} */ const colours = {};
  // A canvas cannot use a CSS variable, so the browser resolves it as the element's own colour.
  const colour = (/** @type {string} */ name) => {
    if (!colours[name]) {
      canvas.style.color = `var(--${name})`;
      colours[name] = getComputedStyle(canvas).color;
    }
    return colours[name];
  };
  const write = (
    /** @type {string} */ text,
    /** @type {string} */ colourName,
    /** @type {number} */ x,
    /** @type {number} */ y,
  ) => {
    context.fillStyle = colour(colourName);
    context.fillText(text, x, y);
  };
  for (const band of bands) {
    context.textAlign = "left";
    context.font = "600 13px Inter, system-ui, sans-serif";
    write(shortenedToFit(context, band.name, BAND_LABEL_WIDTH - GAP, KEPT_CHARACTERS), "text", 0, band.y + 13);
    context.font = "13px Inter, system-ui, sans-serif";
    write(number(band.count), "quiet", 0, band.y + 30);
    context.font = "11px Inter, system-ui, sans-serif";
    context.textAlign = "center";
    for (const block of band.blocks) {
      context.globalAlpha = !matches || block.nodes.some(matches) ? 1 : 0.4;
      context.fillStyle = colour("well");
      context.beginPath();
      context.roundRect(block.x, block.y, size, size, Math.min(3, size / 4));
      context.fill();
      paintNodes(context, block, size, matches, colour);
      context.globalAlpha = 1;
      if (size >= NAMED_SIZE_MIN) {
        write(shortenedToFit(context, block.name, size + GAP / 2), "quiet", block.x + size / 2, block.y + size + 12);
      }
    }
  }
}

/** As much of a name as fits. Its end stays, as neighbours differ there, and so do the first `head` characters.
 * @param {Pick<CanvasRenderingContext2D, "measureText">} context @param {string} name @param {number} width */
export function shortenedToFit(context, name, width, head = 0) {
  let text = name;
  for (let cut = head + 1; cut < name.length && context.measureText(text).width > width; cut++) {
    text = `${name.slice(0, head)}…${name.slice(cut)}`;
  }
  return text;
}

/** @param {CanvasRenderingContext2D} context @param {Block} block @param {number} size
 * @param {((node: FleetNode) => boolean) | null} matches @param {(name: string) => string} colour */
function paintNodes(context, block, size, matches, colour) {
  const { columns, cell } = cells(block, size);
  const side = Math.max(cell - (cell > 4 ? 0.8 : 0), CELL_MIN);
  block.nodes.forEach((node, index) => {
    const isOffline = OFFLINE_STATES.has(node.state), match = matches?.(node) ?? false;
    if (!isOffline && !match && !hasCondition(node)) return;
    context.globalAlpha = matches && !match ? 0.25 : 1;
    context.fillStyle = colour(isOffline ? node.state : hasCondition(node) ? "disconnected" : "match");
    context.fillRect(
      block.x + Math.min((index % columns) * cell, size - side),
      block.y + Math.min(Math.floor(index / columns) * cell, size - side),
      side,
      side,
    );
  });
}

/** What is at this point. @param {Layout} drawn @param {number} x @param {number} y */
export function hitTest({ bands, size }, x, y) {
  const block = bands.flatMap((band) => band.blocks).find((candidate) =>
    x >= candidate.x && x < candidate.x + size && y >= candidate.y && y < candidate.y + size
  );
  if (!block) return null;
  const { columns, cell } = cells(block, size);
  const node = block.nodes[Math.floor((y - block.y) / cell) * columns + Math.floor((x - block.x) / cell)];
  return { block, node };
}
