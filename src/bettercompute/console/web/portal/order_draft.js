// @ts-check
/** What the form of an order means: its defaults, what is wrong with it, and the request that it stands for. */
import { urlParam } from "../frame.js";
import { base64 } from "../inputs.js";
import { platformBody } from "../system_request.js";
import { GIB } from "../words.js";
import { isSoldOut, quotaLeft, whyNotOrderable } from "./order_offer.js";
import { familiesOf, kindOf } from "./systems.js";

/** @typedef {Record<string, any>} Values */
/** @typedef {import("./order_offer.js").Offer} Offer */
/** @typedef {"location" | "system" | "plan" | "login" | "firewall" | "network" | "spread" | "backups" | "volumes" | "cloud-init" | "name"} Section */
/** @typedef {ReturnType<typeof orderOf>} Order */

const KEYS_MAX = 16, NAME_CHARS_MAX = 63;

/** The fields of a new form: what the URL asks for, or else what the newest server has. @param {Offer} offer */
export function firstValues(offer) {
  const { images, locations, servers } = offer;
  const newest = servers.toSorted((a, b) => Date.parse(a.created_at) - Date.parse(b.created_at)).at(-1);
  const systems = familiesOf(images.filter((image) => kindOf(image) === "system"))
    .flatMap(({ versions }) => versions.map(({ image }) => image));
  // A licence may cost money, so such a system is preselected only if there is no other.
  const withoutLicence = systems.filter(({ licences }) => !licences.length);
  const wanted = urlParam("backup") || urlParam("image");
  const image = wanted
    ? images.find(({ name }) => name === wanted)
    : withoutLicence.find(({ name }) => name === newest?.system_image) ?? withoutLicence[0] ?? systems[0];
  const available = locations.filter((location) => !isSoldOut(location));
  const withWantedPlan = available.filter(({ plans }) => plans.includes(urlParam("plan")));
  const candidates = withWantedPlan.length ? withWantedPlan : available;
  const location = candidates.find(({ site }) => site === newest?.site) ?? candidates[0] ?? locations[0];
  /** Those of `names` that are still among `items`. @param {Values[]} items @param {string[]} [names] */
  const stillExisting = (items, names = []) => names.filter((name) => items.some((item) => item.name === name));
  const keys = stillExisting(offer.keys, newest?.ssh_key_names);
  /** @type {Values} */
  const values = {
    booking_id: urlParam("booking"),
    site: location?.site ?? "",
    kind: image ? kindOf(image) : images.map(kindOf).find((kind) => !systems.length || kind === "system"),
    image: image?.name ?? wanted,
    plan: urlParam("plan") || (offer.plans.find(({ name, gpus }) => name === newest?.plan && !gpus)?.name ?? ""),
    keys: keys.length ? keys : offer.keys.slice(-KEYS_MAX).map(({ name }) => name),
    password: "",
    firewalls: stillExisting(offer.firewalls, newest?.firewalls.map((/** @type {Values} */ firewall) => firewall.name)),
    forwards: quotaLeft(offer, "ports") > 0,
    networks: [],
    spread_group: "",
    volumes: [],
    user_data: "",
    hostname: "",
    labels: [],
  };
  fitPlan(offer, values);
  return values;
}

/** Choose the smallest plan that can be ordered, unless the chosen one can. A plan with GPUs costs far more, so the
 * customer must choose that itself. @param {Offer} offer @param {Values} values */
export function fitPlan(offer, values) {
  const order = orderOf(offer, values), fitting = order.plans.filter((plan) => !whyNotOrderable(offer, plan, order));
  if (fitting.some(({ name }) => name === values.plan)) return;
  values.plan = fitting.find(({ gpus }) => !gpus)?.name ?? values.plan;
}

/** Resolve the form's fields into the chosen location, plan, image and so on. A field that these hide is ignored.
 * @param {Offer} offer @param {Values} values */
export function orderOf(offer, values) {
  // A booking decides the location, and brings the GPUs.
  const location = values.booking_id ? undefined : offer.locations.find(({ site }) => site === values.site);
  // The chosen plan stays listed where it is not sold, so that its tile can say why it cannot be ordered.
  const plans = offer.plans.filter(({ name, gpus }) =>
    values.booking_id ? !gpus : name === values.plan || (location?.plans.includes(name) ?? true)
  );
  const plan = plans.find(({ name }) => name === values.plan);
  const image = offer.images.find(({ name }) => name === values.image);
  const isIso = image?.format === "iso", isWindows = image?.os === "windows";
  const hasCloudInit = !isIso && (image?.cloud_init ?? true);
  const logins = hasCloudInit ? loginsOf({ isWindows, isBackup: Boolean(image?.backup_of) }) : [];
  const driversIso = isWindows &&
    offer.images.find(({ name, format }) => format === "iso" && name.includes("virtio"));
  const suggested = freeName(offer, image), title = values.title?.trim() || suggested;
  return {
    offer,
    values,
    location,
    plans,
    plan,
    image,
    isIso,
    isWindows,
    hasCloudInit,
    logins,
    /** @type {string | undefined} */ login: logins.includes(values.login) ? values.login : logins[0],
    /** @type {string} */ secondIso: isIso ? values.second_iso ?? (driversIso ? driversIso.name : "") : "",
    loginPort: isWindows ? "tcp/3389" : "tcp/22",
    hasBackups: Boolean(values.backups && plan?.optional_backup_plan),
    suggested,
    /** @type {string} */ title,
    name: hostNameOf(title) || suggested,
  };
}

/** The ways to log in, the usual one first. @param {{isWindows: boolean, isBackup: boolean}} system */
const loginsOf = ({ isWindows, isBackup }) => [
  ...isBackup ? ["kept"] : [],
  ...isWindows ? ["password", "keys"] : ["keys", "password"],
  ...isWindows && !isBackup ? ["later"] : [],
];

/** Drop the accents, and turn what a host name cannot hold into hyphens: "Café #1" gives "cafe-1".
 * @param {string} title */
const hostNameOf = (title) =>
  title.normalize("NFKD").replace(/\p{M}/gu, "").toLowerCase().replace(/-*[^a-z0-9-][^a-z0-9]*/g, "-")
    .slice(0, NAME_CHARS_MAX).replace(/^-+|-+$/g, "");

/** A name that no server has yet, such as `debian-2`. @param {Offer} offer @param {Values} [image] */
function freeName({ servers }, image) {
  const source = image?.backup_of ? image.backup_of_name : /^\p{L}+/u.exec(image?.title || image?.name || "")?.[0];
  const stem = (hostNameOf((source ?? "").slice(0, 50)) || "server") + (image?.backup_of ? "-copy" : "");
  const taken = new Set(servers.map(({ name }) => name));
  let count = 1;
  while (taken.has(`${stem}-${count}`)) count++;
  return `${stem}-${count}`;
}

/** @param {Values} row of the volumes */
const hasValidSize = ({ gib }) => /^[1-9]\d{0,5}$/.test(gib.trim());

/** What the price depends on. Null: the form does not say yet. @param {Order} order */
export function pricedPart({ values, plan, image, isIso, secondIso, hasBackups, loginPort }) {
  if (!plan || !image || !values.volumes.every(hasValidSize)) return null;
  return {
    plan: plan.name,
    ...isIso ? { isos: [image.name, secondIso].filter(Boolean) } : { image: image.name },
    volumes: values.volumes.map((/** @type {Values} */ { gib }) => Number(gib) * GIB),
    publish: plan.nat && values.forwards ? [loginPort] : [],
    backups: hasBackups,
  };
}

/** @param {Values} values @returns {[string, string][]} */
const labelsOf = ({ labels }) =>
  labels.map((/** @type {Values} */ { key, value }) => [key.trim(), value.trim()])
    .filter((/** @type {string[]} */ pair) => pair.some(Boolean));

/** The body of `POST /v1/instances`. @param {Order} order */
export function requestOf(order) {
  const { values, login, name, title } = order;
  return {
    ...pricedPart(order),
    ...platformBody(values),
    ...values.booking_id ? { booking_id: values.booking_id } : { site: values.site },
    ...login === "keys" && { ssh_key_names: values.keys },
    ...login === "password" && { password: values.password, ssh_password: !order.isWindows },
    ...order.hasCloudInit && values.user_data.trim() && { user_data: base64(values.user_data.trimStart()) },
    ...values.hostname.trim() && { hostname: values.hostname.trim() },
    ...values.spread_group && { spread_group: values.spread_group },
    firewalls: values.firewalls,
    join: values.networks,
    name,
    title: title === name ? "" : title,
    labels: Object.fromEntries(labelsOf(values)),
  };
}

/** What the customer must change or add, in the order of the page.
 * @param {Order} order @returns {Map<Section, string>} */
export function problemsOf(order) {
  const { offer, values, plan, image, login } = order;
  const whyNoPlan = plan && whyNotOrderable(offer, plan, order);
  const labelKeys = labelsOf(values).map(([key]) => key);
  const passwordLength = [...values.password].length;
  /** @type {[Section, any, string][]} */
  const checks = [
    ["location", !order.location && !values.booking_id, "Choose a location."],
    ["system", !image && values.image, "That image or backup is no longer available. Choose another."],
    ["system", !image, "Choose what the server starts from."],
    ["plan", !plan, "Choose a plan."],
    ["plan", whyNoPlan, `${whyNoPlan}. Choose another plan.`],
    ["login", login === "keys" && !values.keys.length, "Choose an SSH key or set a password, or you cannot log in."],
    ["login", login === "keys" && values.keys.length > KEYS_MAX, `Choose at most ${KEYS_MAX} SSH keys.`],
    ["login", login === "password" && passwordLength < 8, "Enter a password of at least 8 characters."],
    ["volumes", !values.volumes.every(hasValidSize), "Give each disk a size in whole GiB, such as 100."],
    [
      "cloud-init",
      order.isWindows && login === "password" && values.user_data.trim(),
      "Windows takes either a first password or user data. Remove this text, or choose to set the password later.",
    ],
    ["name", labelKeys.includes(""), "Give each label a key."],
    ["name", new Set(labelKeys).size < labelKeys.length, "Two labels have the same key. Remove one."],
  ];
  /** @type {Map<Section, string>} */ const problems = new Map();
  for (const [section, isWrong, text] of checks) if (isWrong && !problems.has(section)) problems.set(section, text);
  return problems;
}

/** @type {Record<string, Section>} */
const SECTIONS_BY_CODE = { "name-taken": "name", "image-unusable": "system", "no-free-capacity": "plan" };
/** Most refusals share the code `bad-request`, so their words decide. The first match counts. @type {[RegExp, Section][]} */
const SECTIONS_BY_WORDS = [
  [/^the user data|^user_data/, "cloud-init"],
  [/password|SSH key|saved key|^ssh_key/, "login"],
  [/label|title|host ?name/, "name"],
  [/private network|^join/, "network"],
  [/firewall|\brules\b|\bports?\b/, "firewall"],
  [/volume/, "volumes"],
  [/(offers no|includes its|^the) backups/, "backups"],
  [/\bplan\b|quota|sold out/, "plan"],
  [/location/, "location"],
  [/image|backup|ISO|time zone|Secure Boot|TPM/, "system"],
];

/** The section that a refusal of the API concerns, if any. @param {{message: string, detail?: string, code?: string}} failure */
export const sectionOf = ({ message, detail = message, code = "" }) =>
  detail.includes("spread group")
    ? "spread"
    : SECTIONS_BY_CODE[code] ?? SECTIONS_BY_WORDS.find(([words]) => words.test(detail))?.[1];
