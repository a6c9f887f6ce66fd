// @ts-check
/** Saved SSH keys: reading them, and the dialog that adds one. Only what looks like a public key leaves the page. */
import { callApi, read } from "../api.js";
import { copyable } from "../copy.js";
import { field, fold, formDialog } from "../dialog.js";
import { h } from "../dom.js";
import { draw } from "../frame.js";
import { keyProblem, keyText, PRIVATE_KEY } from "./key_files.js";

/** @typedef {{name: string, type: string, fingerprint: string, public_key: string, created_at: string}} SshKey */

const EVERY_MS = 30_000;
// The API takes no longer text.
const FILE_BYTES_MAX = 32_768;

/** An account has 100 keys at most, so they are one page. */
export const readKeys = () => read("/v1/ssh-keys?limit=100", EVERY_MS);

/** @param {(key: SshKey) => unknown} [onSaved] */
export function addKeyDialog(onSaved) {
  const values = { key: "", name: "" };
  let problem = "";
  /** Put a text into the box, or empty the box if it is refused, so that no private key stays on the screen.
   * @param {string} text @param {string} why it is refused */
  function take(text, why) {
    [values.key, problem] = [why ? "" : text, why];
    draw();
  }
  /** @param {any} event */
  function oninput({ target: { value } }) {
    // A text of several lines may come with several events, of which the later ones find the box emptied.
    if (value || values.key) take(value, keyProblem(value) === PRIVATE_KEY ? PRIVATE_KEY : "");
  }
  /** @param {any} event */
  async function onchange({ target }) {
    /** @type {File | undefined} */ const file = target.files[0];
    if (!file) return;
    if (file.size > FILE_BYTES_MAX) {
      take("", "This file is too large for a public key. Choose the one that ends in .pub.");
    } else {
      const text = await file.arrayBuffer().then(keyText, () => "");
      take(text.trim(), keyProblem(text));
    }
    if (problem) target.value = "";
  }
  formDialog("Add an SSH key", {
    button: "Add key",
    content: () => [
      field("Public key", values, "key", { rows: 4, placeholder: "ssh-ed25519 AAAA…", oninput }),
      h("label", null, "Or choose its .pub file", h("input", { type: "file", onchange })),
      problem && h("p", { role: "alert" }, problem),
      field("Key name", values, "name", { maxlength: 64, placeholder: "Optional, e.g. laptop" }),
      howToMakeOne(),
    ],
    isReady: () => values.key.trim() !== "",
    async submit(key) {
      if (keyProblem(values.key)) throw new Error(keyProblem(values.key));
      const body = { public_key: values.key, name: values.name.trim() };
      const saved = await callApi("/v1/ssh-keys", { method: "POST", body, key });
      onSaved?.(saved);
    },
  });
}

const howToMakeOne = () =>
  fold(
    "How to make a key",
    h("p", null, "Run this in a terminal on your own computer, or in PowerShell on Windows:"),
    copyable("ssh-keygen -t ed25519"),
    h("p", null, "It writes two files. This prints the public one, which you paste above:"),
    copyable("cat ~/.ssh/id_ed25519.pub"),
    h("p", null, "The file without .pub is your private key. Give it to nobody."),
  );
