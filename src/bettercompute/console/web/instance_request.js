// @ts-check
/** What the forms of instances mean: the bodies for `/v1/instances`, and the command lines that do the same. */
import { parseBitRate, parseBytes, parseDuration_ms, parseInteger, parsePercent, splitList } from "./inputs.js";
import { shellLine } from "./run_request.js";
import { objectOfGiven, PLATFORM_SWITCHES, PLATFORM_TEXTS, systemBody } from "./system_request.js";
import { counted, exactDuration, exactRate, exactSize, number, size } from "./words.js";

/** @typedef {Record<string, any>} Values */

/** @typedef {(value: number) => string} Write */

/** An instance's limits, as `vms/settings.py` lists them. `read` parses a form's field, in which empty means 0. `write`
 * is its reverse, also for the command line. `show` words the value for the instance's page.
 * @type {Record<string, {option: string, read: (text: string) => number | undefined, write: Write, label: string, hint: string, show: Write}>} */
export const LIMITS = {
  bandwidth_bits_per_second: {
    option: "--bandwidth",
    read: parseBitRate,
    write: exactRate,
    label: "Bandwidth",
    hint: "e.g. 100Mbit",
    show: (bits) => `${exactRate(bits).replace(/[\d.]+/, "$& ")}/s`,
  },
  disk_iops: {
    option: "--disk-iops",
    read: parseInteger,
    write: String,
    label: "IOPS of each disk",
    hint: "e.g. 3000",
    show: (count) => `${number(count)} IOPS of each disk`,
  },
  disk_bytes_per_second: {
    option: "--disk-rate",
    read: (text) => parseBytes(text, "MiB"),
    write: exactSize,
    label: "Rate of each disk",
    hint: "e.g. 200MiB",
    show: (rate) => `${size(rate)}/s of each disk`,
  },
  cpu_percent: {
    option: "--cpu-limit",
    read: parsePercent,
    write: (share) => `${share}%`,
    label: "CPU limit",
    hint: "e.g. 150%",
    show: (share) => `${share}% of one CPU`,
  },
  connections: {
    option: "--connections",
    read: parseInteger,
    write: String,
    label: "Connections",
    hint: "e.g. 50000",
    show: (count) => counted(count, "connection"),
  },
  shutdown_timeout_ms: {
    option: "--shutdown-timeout",
    read: parseDuration_ms,
    write: exactDuration,
    label: "Shutdown time",
    hint: "e.g. 5m",
    show: (ms) => `${exactDuration(ms)} to shut down`,
  },
};

/** The fields that are one number: the option, how it is read, and how it is written.
 * @type {Record<string, [string, (text: string) => number | undefined, (value: number) => string]>} */
const NUMBERS = {
  vcpus: ["--vcpus", parseInteger, String],
  memory_bytes: ["--memory", parseBytes, exactSize],
  disk_bytes: ["--disk", parseBytes, exactSize],
  gpus: ["--gpus", parseInteger, String],
  ...Object.fromEntries(Object.entries(LIMITS).map(([name, { option, read, write }]) => [name, [option, read, write]])),
};
/** The fields that are one text, with their options. @type {Record<string, string>} */
const TEXTS = {
  image: "--image",
  plan: "--plan",
  hostname: "--hostname",
  owner: "--owner",
  network: "--network",
  node_id: "--node",
  selector: "--selector",
  spread_group: "--spread-group",
  gpu_model: "--gpu-model",
  booking_id: "--booking",
};
const RULES = ["allow", "deny_out"];
const SWITCHES = ["ssh_host_only", "dedicated", "huge_pages", "protected", "suspended"];
/** The fields that decide on which host an instance fits. */
const PLACEMENT_FIELDS = [
  "vcpus",
  "memory_bytes",
  "disk_bytes",
  "volumes",
  "network",
  "dedicated",
  "huge_pages",
  "node_id",
  "selector",
  "gpus",
  "gpu_model",
  // A system may need UEFI, Secure Boot or a TPM of its host.
  ...["owner", "image", "isos", "os", "devices", "secure_boot", "tpm", "nested"],
];

/** A size may have a space before its unit. @param {string} [text] */
const parseSizes = (text = "") => splitList(text.replaceAll(/\s+(?=[a-z])/gi, "")).map((entry) => parseBytes(entry));

/** The body of a create, from the fields that were filled in. Throws if one cannot be read. @param {Values} typed */
export const createBody = (typed) => /** @type {Values} */ ({
  ...objectOfGiven([
    ...["name", ...Object.keys(TEXTS)].map((name) => pair(name, typed[name]?.trim())),
    ...Object.entries(NUMBERS).map(([name, [, read]]) => pair(name, read(typed[name]))),
    ...RULES.map((name) => pair(name, splitList(typed[name]))),
    ...SWITCHES.map((name) => pair(name, typed[name])),
    ["volumes", parseSizes(typed.volumes)],
    ["addresses", splitList(typed.addresses)],
    ["password", typed.password],
  ]),
  ...systemBody(typed),
});

/** @param {string} name @param {any} value @returns {[string, any]} */
const pair = (name, value) => [name, value];

/** The part of a create that decides where it goes. @param {Values} typed @returns {Values} */
export function previewBody(typed) {
  const { gpu_model, ...body } = createBody(Object.fromEntries(PLACEMENT_FIELDS.map((name) => [name, typed[name]])));
  return gpu_model ? { ...body, model: gpu_model } : body;
}

/** What the form of a change begins with. @param {Values} instance @returns {Values} */
export const formValuesOf = (instance) =>
  Object.fromEntries([
    ...Object.entries(NUMBERS).map(([name, [, , write]]) => [name, instance[name] ? write(instance[name]) : ""]),
    ...RULES.map((name) => [name, instance[name].join(", ")]),
    ...SWITCHES.map((name) => [name, instance[name]]),
    ...instance.volumes.map((
      /** @type {Values} */ volume,
    ) => [`size of ${volume.volume_id}`, exactSize(volume.size_bytes)]),
  ]);

/** The body of a change: only what differs, so that it undoes nothing that somebody else has changed meanwhile.
 * @param {Values} instance as it was when the form opened @param {Values} typed */
export function changeBody(instance, typed) {
  /** @type {Values} */ const body = {};
  for (const [name, [, read]] of Object.entries(NUMBERS)) {
    // An emptied field removes a limit, but leaves a size as it is.
    const before = instance[name] ?? 0, value = read(typed[name]) ?? (name in LIMITS ? 0 : before);
    if (value !== before) body[name] = value;
  }
  for (const name of RULES) {
    if (splitList(typed[name]).join() !== instance[name].join()) body[name] = splitList(typed[name]);
  }
  for (const name of SWITCHES) if (typed[name] !== instance[name]) body[name] = typed[name];
  for (const { volume_id, size_bytes } of instance.volumes) {
    const wanted = parseBytes(typed[`size of ${volume_id}`]) ?? size_bytes;
    if (typed[`remove ${volume_id}`]) (body.remove_volumes ??= []).push(volume_id);
    else if (wanted !== size_bytes) (body.grow_volumes ??= {})[volume_id] = wanted;
  }
  return { ...body, ...objectOfGiven([["add_volumes", parseSizes(typed.volumes)]]) };
}

/** An empty drive is named only if a full one follows it. @param {string[]} isos */
const isoOptions = (isos) => isos.slice(0, isos.findLastIndex(Boolean) + 1).flatMap((name) => ["--iso", name]);

/** The command line that sends this body. @param {string} route a verb, or one with `/cancel`
 * @param {string} instance its id, or the name of a new one @param {Values} [body] */
export function instanceCommand(route, instance, body = {}) {
  // The route `media` has no command of its own: `set --iso` changes the drives.
  const [verb, cancel] = route.replace(/^media$/, "set").split("/");
  const option = (/** @type {string} */ name, isNegated = false) =>
    `--${isNegated ? "no-" : ""}${name.replaceAll("_", "-")}`;
  const repeated = (/** @type {string} */ flag, /** @type {string[]} */ values) =>
    values.flatMap((value) => [flag, value]);
  const textOptions = verb === "transfer" ? { owner: "--to", reference: "--reference" } : TEXTS;
  // One list serves all verbs: a field that the body does not have adds no option.
  const words = [
    ...Object.entries(textOptions).flatMap(([name, flag]) => body[name] ? [flag, body[name]] : []),
    ...Object.entries(NUMBERS).flatMap(([name, [flag, , write]]) => name in body ? [flag, write(body[name])] : []),
    ...repeated("--volume", ((verb === "create" ? body.volumes : body.add_volumes) ?? []).map(exactSize)),
    ...repeated("--address", body.addresses ?? []),
    ...repeated(
      "--grow-volume",
      Object.entries(body.grow_volumes ?? {}).map(([id, size]) => `${id}=${exactSize(size)}`),
    ),
    ...repeated("--remove-volume", body.remove_volumes ?? []),
    ...RULES.flatMap((name) => repeated(option(name), body[name]?.length === 0 ? ["default"] : body[name] ?? [])),
    ...repeated("--firewall", body.firewalls?.length === 0 ? ["none"] : body.firewalls ?? []),
    ...["join", "leave", "publish", "unpublish"].flatMap((name) => repeated(option(name), body[name] ?? [])),
    ...["dhcp", "freeze"].flatMap((name) => name in body ? option(name, !body[name]) : []),
    ...body.restart_if_needed ? ["--restart"] : [],
    ...["new_ports", "retire", "with_backups", "keep_keys", "over_quota"].flatMap((name) =>
      body[name] ? option(name) : []
    ),
    ...(body.next_versions ?? []).map((/** @type {number} */ version) => `--ipv${version}`),
    ...body.isos ? isoOptions(body.isos) : [],
    ...[...PLATFORM_TEXTS, "boot_iso", "user"].flatMap((name) => body[name] ? [option(name), body[name]] : []),
    ...[...PLATFORM_SWITCHES, "new_tpm", "new_variables"].flatMap((name) =>
      name in body ? option(name, !body[name]) : []
    ),
    // A password must not reach the shell's history.
    ...body.password ? ["--password-file", "FILE"] : [],
    ...repeated("--ssh-key", body.ssh_keys ?? []),
    ...[...SWITCHES, "off", "host_is_off", "force", "whole", "erase_first", "drop_snapshots", "restart", "start"]
      .flatMap((name) => name in body ? option(name, !body[name]) : []),
    ..."live" in body ? [option("live", !body.live)] : [],
    ...verb === "rebuild" && body.volumes ? ["--volumes"] : [],
    ...verb === "backup"
      ? ["name", "keep"].flatMap((name) => body[name] === undefined ? [] : [option(name), String(body[name])])
      : [],
    ..."backup_plan" in body ? ["--backup-plan", body.backup_plan || "none"] : [],
    ...cancel ? ["--cancel"] : [],
  ];
  const line = shellLine(["better-compute", "instances", verb, instance, ...words]);
  if (!body.user_data) return line;
  const text = new TextDecoder().decode(Uint8Array.from(atob(body.user_data), (char) => char.charCodeAt(0)));
  return `${shellLine(["printf", "%s", text])} | ${line} --user-data -`;
}
