// @ts-check
/** What the serial console of a rented server has shown, as plain text. */

// deno-lint-ignore no-control-regex -- firmware draws its menus with these sequences
const CONTROLS = /\x1b\[[0-9;?]*[A-Za-z]|[\x00-\x08\x0b-\x1f]/g;

/** @param {{data_base64: string}[]} chunks */
export function serialText(chunks) {
  const bytes = Uint8Array.from(chunks.map((chunk) => atob(chunk.data_base64)).join(""), (char) => char.charCodeAt(0));
  return new TextDecoder().decode(bytes).replaceAll(CONTROLS, "");
}
