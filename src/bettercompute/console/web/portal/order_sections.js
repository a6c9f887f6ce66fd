// @ts-check
/** The sections of the page that creates a server. */
import { checkbox, field, fold } from "../dialog.js";
import { h } from "../dom.js";
import { newFirewallDialog } from "../firewall_dialogs.js";
import { covers, openPorts } from "../firewall_rules.js";
import { base, buttonIfAllowed, draw, signedInCustomer } from "../frame.js";
import { icon } from "../icons.js";
import { platformFields } from "../instance_system.js";
import { quiet } from "../lists.js";
import { hourlyPrice, money, trafficOf, unitPrice } from "../money.js";
import { counted, listed, size } from "../words.js";
import { SELF_SERVICE } from "./networking.js";
import { fitPlan } from "./order_draft.js";
import { isSoldOut, quotaLeft, whyNotOrderable } from "./order_offer.js";
import { notice, tiles } from "../parts.js";
import { passwordFields } from "./password_fields.js";
import { createNetworkDialog } from "./private_networks.js";
import { spreadSection } from "./spread_views.js";
import { addKeyDialog } from "./ssh_keys.js";
import { familiesOf, kindOf, KINDS, titleOf } from "./systems.js";

/** @typedef {Record<string, any>} Values */
/** @typedef {import("./order_draft.js").Order} Order */
/** @typedef {{title: string, lead?: any, actions?: any, content: any}} View */

const WINDOWS_DISK_BYTES = 32 * 1024 ** 3;

/** In the order of the page. A section that does not apply returns false.
 * @type {Record<import("./order_draft.js").Section, (order: Order) => View | false>} */
export const SECTIONS = {
  location: locationSection,
  system: systemSection,
  plan: planSection,
  login: loginSection,
  firewall: firewallSection,
  network: networkSection,
  spread: spreadSection,
  backups: backupsSection,
  volumes: volumesSection,
  "cloud-init": cloudInitSection,
  name: nameSection,
};

/** @param {Order} order */
function locationSection({ offer, values }) {
  const options = offer.locations.map((location) => ({
    value: location.site,
    name: h("span", { class: "with-icon" }, icon("location"), location.title),
    whyDisabled: isSoldOut(location) ? "Sold out" : "",
  }));
  return !values.booking_id && {
    title: "Location",
    lead: options.length > 1 && "Choose the one that is closest to your users.",
    content: options.length
      ? tiles("Location", values, "site", options, () => fitPlan(offer, values))
      : quiet("No location has servers at the moment. Try again later."),
  };
}

/** @param {Order} order */
function systemSection(order) {
  const { offer, values, image } = order;
  if (image) values.kind = kindOf(image);
  const images = offer.images.filter((other) => kindOf(other) === values.kind);
  const kinds = Object.entries(KINDS).filter(([kind]) => offer.images.some((other) => kindOf(other) === kind));
  /** @param {string} name */
  function choose(name) {
    Object.assign(values, { image: name, second_iso: undefined });
    fitPlan(offer, values);
    draw();
  }
  /** Preselect only a system without a licence. The customer must pick a backup or any other image deliberately.
   * @param {string} kind */
  function chooseKind(kind) {
    const [first] = familiesOf(offer.images.filter((other) => kindOf(other) === "system" && !other.licences.length));
    choose(kind === "system" && first ? first.versions[0].image.name : "");
  }
  function imageChoice() {
    if (values.kind === "backup") return backupChoice(images, image, choose);
    if (values.kind === "system") return familyTiles(order, images, choose);
    const imageTiles = images.map((other) => imageTile(offer, other));
    return images.length > 0 && tiles("System", values, "image", imageTiles, choose);
  }
  const options = kinds.map(([value, name]) => ({ value, name }));
  return {
    title: "Operating system",
    content: [
      kinds.length > 1 && h("div", { class: "segments" }, tiles("Start from", values, "kind", options, chooseKind)),
      !kinds.length && quiet("No operating system is offered at the moment. Try again later."),
      h("div", { class: "part" }, imageChoice(), order.isIso && installerFields(order)),
      h(
        "details",
        { open: order.isWindows },
        h("summary", null, "Secure Boot, TPM, devices and time zone"),
        h("div", { class: "part" }, platformFields(values, { unset: "default" })),
      ),
    ],
  };
}

/** @param {Order["offer"]} offer @param {Values} image */
function imageTile({ prices }, image) {
  const billed = image.licences.filter((/** @type {string} */ name) => Object.hasOwn(prices.licences, name));
  /** @param {string} name */
  const cost = (name) => h("small", null, `+ ${money(prices.licences[name], prices.currency)} a month`);
  return { value: image.name, name: titleOf(image), price: billed.length > 0 && billed.map(cost) };
}

/** A list that calls `choose` with the value. @param {string} label @param {string} value
 * @param {{value: string, text: string, disabled?: boolean}[]} options @param {(value: string) => void} choose */
const select = (label, value, options, choose) =>
  h(
    "label",
    null,
    label,
    h(
      "select",
      { value, onchange: (/** @type {any} */ event) => choose(event.target.value) },
      options.map(({ text, ...props }) => h("option", props, text)),
    ),
  );

/** @param {Order} order @param {Values[]} images @param {(name: string) => void} choose */
function familyTiles({ offer, values }, images, choose) {
  const families = familiesOf(images);
  /** @param {{image: Values}} version */
  const isChosen = ({ image }) => image.name === values.image;
  const options = families.map(({ name, versions }) => {
    const { text, image } = versions.find(isChosen) ?? versions[0];
    return { ...imageTile(offer, image), name, detail: text };
  });
  const versions = families.find((family) => family.versions.some(isChosen))?.versions ?? [];
  return [
    tiles("System", values, "image", options, choose),
    versions.length > 1 && h(
      "div",
      { class: "short" },
      select(
        "Version",
        values.image,
        versions.map(({ text, image }) => ({ value: image.name, text: text || image.name })),
        choose,
      ),
    ),
  ];
}

/** @param {Values[]} backups @param {Values | undefined} chosen @param {(name: string) => void} choose */
function backupChoice(backups, chosen, choose) {
  const options = backups.toSorted((a, b) => Date.parse(b.created_at) - Date.parse(a.created_at)).map((backup) => {
    const disabled = backup.backup?.state === "damaged";
    return { value: backup.name, text: titleOf(backup) + (disabled ? " (damaged)" : ""), disabled };
  });
  const volumes = chosen?.volumes.length ? `, with its ${counted(chosen.volumes.length, "volume")}` : "";
  return [
    select("Backup", chosen?.name ?? "", [{ value: "", text: "Choose a backup" }, ...options], choose),
    quiet(
      `The new server is a copy of the backup${volumes}, and gets its own IP addresses. The original stays as it is.`,
    ),
  ];
}

/** @param {Order} order */
function installerFields({ offer, values, isWindows, secondIso }) {
  const others = offer.images.filter(({ name, format }) => format === "iso" && name !== values.image);
  const options = [{ value: "", text: "Empty" }, ...others.map((iso) => ({ value: iso.name, text: titleOf(iso) }))];
  /** @param {string} name */
  function insert(name) {
    values.second_iso = name;
    draw();
  }
  return [
    quiet("The disk starts empty. You install the system yourself, on the server's console."),
    others.length > 0 && h("div", { class: "short" }, select("Second CD drive", secondIso, options, insert)),
    isWindows && !secondIso && values.devices !== "compatible" && notice(
      "warn",
      "Windows Setup finds no disk without the virtio drivers. Put their ISO file into the second drive, " +
        "or choose compatible devices below.",
    ),
  ];
}

/** @param {Order} order */
function planSection(order) {
  const { offer, values, plan } = order;
  const options = order.plans.map((offered) => ({
    ...planTile(offer, offered),
    whyDisabled: whyNotOrderable(offer, offered, order),
  }));
  const installsWindows = order.isWindows && order.isIso && plan;
  return {
    title: "Plan",
    lead: values.booking_id
      ? "The server also gets the GPUs of your booking."
      : "You can change to a larger plan later.",
    content: [
      h("div", { class: "plans" }, tiles("Plan", values, "plan", options)),
      !values.booking_id && plansElsewhere(order),
      options.some(({ whyDisabled }) => whyDisabled.includes("quota")) &&
      quiet(
        h("a", { href: `${base}account/quotas` }, "Your quotas"),
        " limit what you can order. Support can raise them.",
      ),
      installsWindows && notice(
        plan.disk_bytes < WINDOWS_DISK_BYTES ? "warn" : "plain",
        "Windows Server needs a disk of 32 GiB. Windows 11 needs 2 vCPUs, 4 GiB of memory and a disk of 64 GiB.",
      ),
    ],
  };
}

/** The plans that the chosen location lacks. @param {Order} order */
function plansElsewhere({ offer, plans }) {
  const notHere = offer.plans.filter((plan) => !plans.includes(plan));
  const sentences = offer.locations.flatMap((location) => {
    const names = notHere.filter(({ name }) => location.plans.includes(name)).map(({ name, title }) => title || name);
    return names.length ? `${location.title} also offers ${listed(names)}.` : [];
  });
  return sentences.length > 0 && quiet(sentences.join(" "));
}

/** @param {Order["offer"]} offer @param {Values} plan */
function planTile({ prices }, plan) {
  const { hourly, monthly, currency, gpus, public_ip_versions: versions } = plan;
  const per = (/** @type {string} */ time) => h("span", null, ` ${time}`);
  const facts = [
    [counted(plan.vcpus, "vCPU"), plan.dedicated ? "dedicated" : ""],
    [size(plan.memory_bytes), "memory"],
    [size(plan.disk_bytes), "disk"],
    [trafficOf(plan).replace("unlimited", "Unlimited"), "traffic"],
    ...gpus ? [[plan.gpu_model ? `${gpus} × ${plan.gpu_model}` : counted(gpus, "GPU"), ""]] : [],
    ...plan.takes_volumes ? [["", "Supports volumes"]] : [],
    ...versions.includes(4) ? [] : [["", versions.length ? "Only IPv6 is public" : "No public IP address"]],
  ];
  return {
    value: plan.name,
    name: plan.title || plan.name,
    about: plan.description,
    detail: facts.map(([amount, thing]) => h("span", null, h("b", null, amount), ` ${thing} `)),
    price: [
      monthly
        ? [money(monthly, currency), per("a month")]
        : hourly
        ? [hourlyPrice(hourly, currency), per("an hour")]
        : "Free",
      monthly && hourly && h("small", null, ` or ${hourlyPrice(hourly, currency)} an hour`),
      versions.includes(4) && prices.address &&
      h("small", null, ` IPv4: + ${money(prices.address, prices.currency)} a month`),
    ],
  };
}

/** Checkboxes for a list of names. A name whose item is gone stays in sight, so that it can be unticked.
 * @param {string} label @param {string[]} chosen @param {Values[]} items @param {(item: Values) => any} detail */
function tickList(label, chosen, items, detail) {
  const names = [...new Set([...items.map(({ name }) => name), ...chosen])];
  /** @param {string} name */
  function row(name) {
    const item = items.find((other) => other.name === name), checked = chosen.includes(name);
    function onchange() {
      if (chosen.includes(name)) chosen.splice(chosen.indexOf(name), 1);
      else chosen.push(name);
      draw();
    }
    const box = h("input", { type: "checkbox", checked, onchange });
    return h("div", { key: name }, h("label", { class: "check" }, box, item?.title || name), item && detail(item));
  }
  return names.length > 0 && h("div", { class: "tick-list", role: "group", "aria-label": label }, names.map(row));
}

/** Return the callback that ticks what a dialog has added. @param {string[]} chosen */
const tick = (chosen) => (/** @type {Values} */ { name }) => chosen.includes(name) || chosen.push(name);

/** @param {Order} order */
function loginSection(order) {
  const { offer, values, image, login, isWindows } = order;
  if (!login) {
    const text = order.isIso
      ? "You set up users and passwords in the installer."
      : "This system takes no SSH keys or password from an order. It keeps the logins that are on its disk.";
    return { title: "Login", lead: text, content: null };
  }
  /** @type {Record<string, {name: string, detail: string}>} */
  const ways = {
    kept: { name: "As in the backup", detail: "Its users and keys stay" },
    keys: { name: "SSH keys", detail: isWindows ? "If the image has OpenSSH" : "Recommended" },
    password: { name: "Password", detail: `For ${isWindows ? "Administrator" : "root"}` },
    later: { name: "Set it later", detail: "On the server's page" },
  };
  const options = order.logins.map((value) => ({ value, ...ways[value] }));
  return {
    title: "Login",
    content: [
      tiles("Log in with", { login }, "login", options, (way) => values.login = way),
      login === "keys" && h(
        "div",
        { class: "part" },
        tickList("SSH keys", values.keys, offer.keys, (key) => h("code", { class: "quiet" }, key.fingerprint)),
        h(
          "div",
          { class: "actions" },
          buttonIfAllowed("Add an SSH key…", SELF_SERVICE, () => addKeyDialog(tick(values.keys))),
          !offer.keys.length
            ? quiet("You have no saved key yet.")
            : image?.default_user && quiet(`You log in as ${image.default_user}.`),
        ),
      ),
      login === "password" && passwordFields(order),
    ],
  };
}

/** Whether the chosen firewalls close the port of SSH or Remote Desktop to everybody. @param {Order} order */
export function isLockedOut({ offer, values, plan, loginPort }) {
  const chosen = offer.firewalls.filter(({ name }) => values.firewalls.includes(name));
  const isForwarded = plan?.nat && values.forwards;
  // A rule is `PORTS@SOURCE`, and any source will do.
  const opensLoginPort = (/** @type {string} */ rule) => covers(rule.split("@")[0], loginPort);
  return chosen.length > 0 && !isForwarded && !chosen.some(({ inbound }) => inbound.open.some(opensLoginPort));
}

/** @param {Order} order */
function firewallSection(order) {
  const { offer, values, plan, isWindows } = order;
  const service = isWindows ? "Remote Desktop (port 3389)" : "SSH (port 22)";
  const isPublic = plan?.public_ip_versions.length !== 0;
  const create = () => newFirewallDialog({ owner: signedInCustomer(), onCreated: tick(values.firewalls) });
  return {
    title: "Firewall",
    lead: "A firewall lets in only what its rules allow.",
    actions: buttonIfAllowed("Create a firewall…", SELF_SERVICE, create),
    content: [
      tickList("Firewalls", values.firewalls, offer.firewalls, ({ inbound }) => openPorts(inbound)),
      !values.firewalls.length && isPublic &&
      notice("warn", `Without a firewall, all ports are open to the internet${plan?.nat ? " over IPv6" : ""}.`),
      isLockedOut(order) &&
      notice("warn", `No chosen firewall allows ${service}, so you can log in only on the console.`),
      plan?.nat && h(
        "div",
        null,
        quiet("This plan has no public IPv4 address. Over IPv4, the internet reaches only the ports that you forward."),
        (values.forwards || quotaLeft(offer, "ports") > 0) &&
          checkbox(`Forward a public port to ${service}`, values, "forwards"),
      ),
    ],
  };
}

/** @param {Order} order */
function networkSection({ offer, values, hasCloudInit }) {
  return (offer.networks.length > 0 || quotaLeft(offer, "networks") > 0) && {
    title: "Private network",
    lead: "It connects your servers, isolated from the internet.",
    actions: quotaLeft(offer, "networks") > 0 &&
      buttonIfAllowed("Create a network…", SELF_SERVICE, () => createNetworkDialog(tick(values.networks))),
    content: [
      tickList(
        "Private networks",
        values.networks,
        offer.networks,
        ({ range }) => h("span", { class: "quiet" }, range),
      ),
      values.networks.length > 0 && quiet(
        hasCloudInit
          ? "The server sets up its private IP address at its first start."
          : "You set the private IP address inside the server yourself. Its Networking tab will show how.",
      ),
    ],
  };
}

/** @param {Order} order */
function backupsSection({ offer: { plans, prices }, values, plan }) {
  if (!plans.some((offered) => offered.optional_backup_plan || offered.backup_plan)) return false;
  const stored = prices.backup_gib
    ? ` Stored backups cost ${unitPrice(prices.backup_gib, prices.currency)} per GiB a month.`
    : "";
  if (!plan?.optional_backup_plan) {
    const lead = plan?.backup_plan
      ? `This plan includes automatic backups.${stored}`
      : "This plan has no automatic backups.";
    return { title: "Backups", lead: plan ? lead : "They depend on the plan.", content: null };
  }
  const fee = plan.backups_monthly ? `for ${money(plan.backups_monthly, plan.currency)} a month` : "without a fee";
  return {
    title: "Backups",
    lead: `Restore the server, or make a copy of it.${stored}`,
    content: checkbox(`Back up automatically, ${fee}`, values, "backups"),
  };
}

/** Rows of fields that can be removed. @param {string} thing @param {Values[]} rows
 * @param {(row: Values, name: string) => any} view */
const removableRows = (thing, rows, view) =>
  rows.map((row, index) => {
    function onclick() {
      rows.splice(index, 1);
      draw();
    }
    const name = `${thing} ${index + 1}`;
    const remove = h("button", { type: "button", "aria-label": `Remove ${name}`, onclick }, "Remove");
    const mounted = (/** @type {Element} */ element) => element.querySelector("input")?.focus();
    return h(
      "div",
      { key: row, class: "row", mounted: row === justAddedRow ? mounted : null },
      view(row, name),
      remove,
    );
  });

/** The row that takes the focus when it appears. @type {Values | undefined} */
let justAddedRow;

/** @param {string} text @param {Values[]} rows @param {Values} row */
function addButton(text, rows, row) {
  function onclick() {
    justAddedRow = row;
    rows.push(row);
    draw();
    queueMicrotask(() => justAddedRow = undefined);
  }
  return h("button", { type: "button", onclick }, icon("plus"), text);
}

/** @param {Order} order */
function volumesSection({ offer: { prices }, values, plan }) {
  const { volume_gib } = plan ?? prices;
  const price = volume_gib ? `, for ${unitPrice(volume_gib, prices.currency)} per GiB a month` : "";
  return {
    title: "Extra disks",
    lead: `More disk space${price}. These disks are deleted with the server.`,
    actions: addButton("Add a disk", values.volumes, { gib: "10" }),
    content: removableRows(
      "disk",
      values.volumes,
      (row, name) => field(`Size of ${name} in GiB`, row, "gib", { inputmode: "numeric" }),
    ),
  };
}

/** @param {Order} order */
function cloudInitSection({ values, hasCloudInit }) {
  const text = field("User data", values, "user_data", { rows: 8, placeholder: "#cloud-config" });
  return hasCloudInit && {
    title: "Cloud-init",
    lead: "A cloud-config or a script that sets the server up at its first start.",
    content: fold(values.user_data.trim() ? "User data are set" : "Add user data", text),
  };
}

/** @param {Order} order */
function nameSection({ values, suggested, name, title }) {
  return {
    title: "Name and labels",
    content: [
      field("Name", values, "title", { value: values.title ?? suggested, placeholder: suggested, maxlength: 255 }),
      name !== title && quiet(`Its hostname will be ${values.hostname.trim() || name}.`),
      fold("Set a full hostname", field("Full hostname", values, "hostname", { placeholder: "server.example.com" })),
      h(
        "div",
        { class: "part" },
        removableRows("label", values.labels, (row, name) => [
          field(`Key of ${name}`, row, "key", { placeholder: "env" }),
          field(`Value of ${name}`, row, "value", { placeholder: "production" }),
        ]),
      ),
      h("div", { class: "actions" }, addButton("Add a label", values.labels, { key: "", value: "" })),
    ],
  };
}
