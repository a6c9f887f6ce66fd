// @ts-check
/** What a terminal would show of a program's output, as pieces of text with their style.
 *
 * Colours, carriage returns, erasing and moving within the lines are followed. Other sequences are dropped, and none
 * can hide text, make a link or reach further than the text is long. */

/** @typedef {{color?: string, backgroundColor?: string, fontWeight?: string, fontStyle?: string, textDecoration?: string}} Style */
/** @typedef {{text: string, style: Style}} Span */

// A control sequence, a string such as a title or a link, another escape, or one character.
// deno-lint-ignore no-control-regex
const TOKEN = /\x1b\[([0-?]*)[ -/]*([@-~]|$)|\x1b[\]PX^_][^\x07\x1b\n]*\x07?|\x1b[ -/]*[0-~]?|[^]/gu;
const CONTROL = /^(?!\t)\p{Cc}/u;
// For a dark background, on which each is legible.
const COLOURS = (
  "#8b939b #f2867e #7ec98f #e2c06c #7fb0ff #d2a0ee #6cc9d2 #d4d8dc " +
  "#a3abb3 #ffa59e #9fe3ae #f7dc93 #a5c8ff #e6c0fa #97e2e9 #ffffff"
).split(" ");
/** @type {Record<number, Style>} */
const STYLES = {
  1: { fontWeight: "bold" },
  3: { fontStyle: "italic" },
  4: { textDecoration: "underline" },
  22: { fontWeight: "" },
  23: { fontStyle: "" },
  24: { textDecoration: "" },
  39: { color: "" },
  49: { backgroundColor: "" },
};
/** Every property, so that a piece drawn in the place of another keeps nothing of it. @type {Style} */
const PLAIN = { color: "", backgroundColor: "", fontWeight: "", fontStyle: "", textDecoration: "" };

/** @param {string} written @returns {Span[]} */
export function renderTerminal(written) {
  /** @type {Span[][]} */ const lines = [[]];
  let row = 0, column = 0, style = PLAIN;
  // Moving right fills the gap with blanks. They are limited, or a few bytes could make a line of billions.
  let blanksLeft = written.length + 200;
  for (const [token, parameters, command] of written.matchAll(TOKEN)) {
    const line = lines[row];
    if (command === "m") style = styled(style, parameters);
    else if (command) {
      // K erases. A and F move up, B and E down, C right, D left, and G to a column. E and F also return to column 0.
      const given = parseInt(parameters) || 0, count = Math.max(1, given);
      if (command === "K") line.length = given ? 0 : Math.min(line.length, column);
      if ("AF".includes(command)) row = Math.max(0, row - count);
      if ("BE".includes(command)) row = Math.min(lines.length - 1, row + count);
      if ("EF".includes(command)) column = 0;
      column = Math.max(0, { C: column + count, D: column - count, G: count - 1 }[command] ?? column);
    } else if (token === "\n") {
      column = 0;
      lines[++row] ??= [];
    } else if (token === "\r") column = 0;
    else if (token === "\b") column = Math.max(0, column - 1);
    else if (!CONTROL.test(token)) {
      for (; line.length < column && blanksLeft > 0; blanksLeft--) line.push({ text: " ", style: PLAIN });
      column = Math.min(column, line.length);
      line[column++] = { text: token, style };
    }
  }
  if (!lines.at(-1)?.length) lines.pop();
  return mergeCells(lines);
}

/** Join the lines, and merge neighbouring characters of the same style. @param {Span[][]} lines */
function mergeCells(lines) {
  /** @type {Span[]} */ const pieces = [];
  for (const cell of lines.flatMap((line, index) => index ? [{ text: "\n", style: PLAIN }, ...line] : line)) {
    const last = pieces.at(-1);
    if (last?.style === cell.style) last.text += cell.text;
    else pieces.push(cell);
  }
  return pieces;
}

/** The style after "Select Graphic Rendition". @param {Style} style @param {string} parameters */
function styled(style, parameters) {
  const codes = parameters.replaceAll("::", ":").split(/[;:]/).map(Number).values();
  const next = () => codes.next().value || 0;
  for (const code of codes) {
    // 30-37 and 90-97 colour the text, 40-47 and 100-107 its background. After 38 and 48 comes `5;INDEX` or `2;R;G;B`.
    const property = code >= 40 && code < 50 || code >= 100 ? "backgroundColor" : "color";
    /** @type {string | undefined} */ let colour;
    const isNamedColour = code % 10 < 8 && [3, 4, 9, 10].includes(Math.floor(code / 10)), isBright = code >= 90;
    if (code === 38 || code === 48) colour = next() === 5 ? indexed(next()) : `rgb(${next()} ${next()} ${next()})`;
    else if (isNamedColour) colour = COLOURS[code % 10 + (isBright ? 8 : 0)];
    // Text is never as dark as its background, and a background is only a tint: no pair of colours hides anything.
    const mixed = property === "color" ? `oklch(from ${colour} max(l, .65) c h)` : `rgb(from ${colour} r g b / .25)`;
    style = code === 0 ? PLAIN : { ...style, ...(colour ? { [property]: mixed } : STYLES[code]) };
  }
  return style;
}

/** One of xterm's 256 colours: 16 named ones, a cube of 6 by 6 by 6, and greys. @param {number} index */
function indexed(index) {
  if (index < 16) return COLOURS[index];
  const level = (/** @type {number} */ step) => Math.floor((index - 16) / step) % 6 * 51;
  return `rgb(${[36, 6, 1].map((step) => index < 232 ? level(step) : (index - 231) * 10).join(" ")})`;
}
