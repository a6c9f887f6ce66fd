// @ts-check
/** What the form of a run means: the body for `/v1/rollouts`, and the command line that does the same. */
import { parseDuration_ms, parseJson } from "./inputs.js";
import { durationText } from "./words.js";

/** @typedef {{name: string, type: string, takes: string, choices: string[]}} Field */
/** @typedef {{kind: string, destructive: boolean, login: string, fields: Field[]}} Kind */
/** @typedef {Record<string, any>} Values */

const TEXT_LIMITS = ["max_concurrency", "max_failures", "canary", "window"];
const DURATION_LIMITS = ["soak", "pause", "timeout", "not_before", "not_after"];
// Linux takes 128 KiB in one argument.
const NODES_PER_ARGUMENT = 400;

/** The payload from the fields that were filled in. @param {Kind} kind @param {Values} typed */
export const payloadOf = (kind, typed) =>
  Object.fromEntries(
    kind.fields.filter(({ name }) => typed[name]).map((field) => [field.name, valueOf(field, typed[field.name])]),
  );

/** @param {Field} field @param {string} text */
function valueOf({ name, type }, text) {
  if (type === "json" || type === "list" && text.trim().startsWith("[")) return parseJson(name, text);
  if (type === "list") return text.split(",").map((entry) => entry.trim()).filter(Boolean);
  return type === "number" && Number.isSafeInteger(Number(text)) ? Number(text) : text;
}

/** The reverse of `payloadOf`. @param {Values} payload */
export const formValuesOf = (payload) =>
  Object.fromEntries(
    Object.entries(payload).map(([name, value]) => [name, typeof value === "object" ? JSON.stringify(value) : value]),
  );

/** The limits of a rollout from the fields that were filled in. @param {Values} typed @returns {Values} */
export const paceOf = (typed) =>
  Object.fromEntries([
    ...TEXT_LIMITS.map((name) => [name, typed[name]?.trim().replace(/\s+%$/, "%")]),
    ...DURATION_LIMITS.map((name) => [`${name}_ms`, parseDuration_ms(typed[name])]),
  ].filter(([, value]) => value));

/** Words as a shell reads them. @param {string[]} words */
export const shellLine = (words) =>
  words.map((word) => /^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`).join(" ");

/** @param {string[]} nodes */
export function nodeOptions(nodes) {
  const words = [];
  for (let first = 0; first < nodes.length; first += NODES_PER_ARGUMENT) {
    words.push("--node", nodes.slice(first, first + NODES_PER_ARGUMENT).join());
  }
  return words;
}

/** @param {Values} body for `POST /v1/rollouts` */
export function commandLine(body) {
  const { kind, payload = {}, nodes } = body, given = Object.keys(payload);
  // The command `script` fits only if the payload has a script and at most a user. Any other payload needs `run`.
  const isScript = given.filter((name) => name !== "user").join() === "script";
  const words = ["better-compute"];
  const account = kind === "script.root" ? ["--root"] : payload.user ? ["--user", payload.user] : [];
  if (isScript) words.push("script", "--file", "-", ...account);
  else if (kind) words.push("run", kind, ...(given.length ? ["--payload", JSON.stringify(payload)] : []));
  else {
    words.push("rollouts", ...(body.sections ? ["spec", JSON.stringify(body.sections)] : ["upgrade", body.version]));
    // `rollouts spec` and `rollouts upgrade` have a canary by default, and only they take a reason.
    if (!body.canary) words.push("--canary", "0");
    if (body.why) words.push("--why", body.why);
  }
  const option = (/** @type {string} */ name) => `--${name.replace("_", "-")}`;
  for (const name of TEXT_LIMITS) if (body[name]) words.push(option(name), body[name]);
  for (const name of DURATION_LIMITS) {
    if (body[`${name}_ms`]) words.push(option(name), durationText(body[`${name}_ms`]));
  }
  if (body.unbatched) words.push("--unbatched");
  if (body.skip_occupied) words.push("--skip-occupied");
  if (body.drain) words.push("--drain");
  words.push(...nodeOptions(nodes));
  return (isScript ? `${shellLine(["printf", "%s", payload.script])} | ` : "") + shellLine(words);
}
