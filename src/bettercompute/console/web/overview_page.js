// @ts-check
/** The front page: what needs a person, what is sold and what is free. An empty installation is led to its first VM. */
import { read } from "./api.js";
import { h } from "./dom.js";
import { CHECKS_IN_TROUBLES, checkTrouble, troubleList, troubles } from "./findings.js";
import { guardedButton, navigate } from "./frame.js";
import { eventLog, withoutSteps } from "./history_pages.js";
import { ADMIN, enableDialog } from "./host_acts.js";
import { addImageDialog } from "./images_page.js";
import { openCreate } from "./instance_create.js";
import { OPERATOR } from "./instance_dialog.js";
import { openSearch } from "./instance_search.js";
import { loadingOrError, nodeLink, stateDot, withCode } from "./lists.js";
import { addNetworkDialog } from "./networks_page.js";
import { pageHead, panel, usageBar } from "./parts.js";
import { counted, number, size } from "./words.js";

// The doctor reads the whole fleet, for one caller at a time.
const DOCTOR_EVERY_MS = 60_000, EVENTS_MAX = 8;
/** The events that are news. The API filters them, so that a busy fleet's routine cannot fill the page. */
const NEWS = [
  ...["joined", "unreachable", "fenced", "unfenced", "locked", "forgotten", "memory-low"].map((name) => `node.${name}`),
  ...["changed", "failed", "settings-changed", "transferred", "import-*"].map((name) => `instance.${name}`),
  ...["address", "approval", "backup", "booking", "customer", "dispatch", "machine", "plan", "prices", "rollout"]
    .concat("security", "spending", "traffic", "volume").map((area) => `${area}.*`),
  "ledger.credited",
];
const NEWS_PATH = `/v1/events?newest_first=true&limit=50&${new URLSearchParams(NEWS.map((type) => ["type", type]))}`;
const TRANSIENT_STATES = ["starting", "stopping", "deleting"];

export function overviewPage() {
  const reading = read("/v1/overview"), counts = reading.value;
  if (!counts) return [pageHead("Overview"), loadingOrError(reading)];
  const instanceCount = Object.values(counts.instances).reduce((sum, count) => sum + count, 0);
  const products = [
    (instanceCount > 0 || counts.free.vcpus > 0) && virtualMachines(counts, instanceCount),
    counts.sold.gpus + counts.free.gpus + counts.bookings_ahead > 0 && gpus(counts),
    counts.machines > 0 && metal(counts),
  ].filter(Boolean);
  const sold = [
    instanceCount > 0 && counted(instanceCount, "instance"),
    counts.sold.gpus > 0 && counted(counts.sold.gpus, "GPU"),
    counts.machines_rented > 0 && counted(counts.machines_rented, "server"),
  ].filter((text) => text !== false);
  const isEmptyInstallation = !sold.length && !counts.bookings_ahead && !counts.machines;
  const events = withoutSteps(read(NEWS_PATH).value?.items ?? [])
    .filter(({ payload }) => !TRANSIENT_STATES.includes(payload.state)).slice(0, EVENTS_MAX);
  return [
    pageHead("Overview", {
      lead: sold.length ? `Sold: ${new Intl.ListFormat("en-GB").format(sold)}.` : "Nothing is sold yet.",
      actions: !isEmptyInstallation && h("button", { onclick: () => openSearch() }, "Trace an abuse report…"),
    }),
    isEmptyInstallation && firstSteps(counts),
    attention(),
    products.length > 0 && h("div", { key: "products", class: "columns thirds" }, products),
    events.length > 0 && panel("Latest events", { actions: viewLink("events", "All events") }, eventLog(events)),
  ];
}

/** @param {string} view @param {string} text */
const viewLink = (view, text) => h("a", { class: "link", href: `/console/${view}` }, text);

function attention() {
  const doctor = read("/v1/doctor", DOCTOR_EVERY_MS);
  /** @type {import("./findings.js").Check[]} */ const checks = doctor.value?.checks ?? [];
  // `troubles` reports these checks too, from fresher data.
  const others = checks.filter(({ name, level }) => level !== "ok" && !CHECKS_IN_TROUBLES.includes(name));
  const all = [...troubles(), ...others.map(checkTrouble)];
  const { failed = [], warning = [] } = Object.groupBy(all, ({ level }) => level);
  return panel(
    "Needs attention",
    { actions: viewLink("health", "All checks") },
    all.length > 0 && troubleList([...failed, ...warning]),
    !doctor.value ? loadingOrError(doctor) : !all.length && h("p", null, stateDot("ok"), "Nothing needs attention."),
  );
}

/** @param {string} title @param {string} view @param {string} lead @param {...any} meters */
const product = (title, view, lead, ...meters) => panel(title, { lead, actions: viewLink(view, "Show") }, meters);

/** Selling most of the capacity is no problem, so the bar changes its colour only when nothing is left.
 * @param {string} name @param {number} sold @param {number} free */
const meter = (name, sold, free, format = number) =>
  usageBar(name, sold && sold / (sold + free), `${format(sold)} sold, ${format(free)} free`, /* warningShare */ 1);

/** @param {any} counts @param {number} all */
const virtualMachines = ({ instances, hosts, sold, free, troubles }, all) =>
  product(
    "Virtual machines",
    "instances",
    troubles.hosts_offline.length
      ? `${counted(all, "instance")}. Those on offline hosts may be down.`
      : `${number(instances.running ?? 0)} of ${number(all)} running, ${counted(hosts, "host")} enabled`,
    meter("Memory", sold.memory_bytes, free.memory_bytes, size),
    meter("vCPUs", sold.vcpus, free.vcpus),
    meter("Disk", sold.disk_bytes, free.disk_bytes, size),
  );

/** @param {any} counts */
const gpus = ({ bookings_active, bookings_ahead, sold, free }) =>
  product(
    "GPUs",
    "gpus",
    `${counted(bookings_active, "booking")} active, ${number(bookings_ahead)} upcoming`,
    meter("Now", sold.gpus, free.gpus),
  );

/** @param {any} counts */
function metal({ machines, machines_rented, machines_free }) {
  const others = machines - machines_rented - machines_free;
  return product(
    "Bare metal",
    "machines",
    counted(machines, "machine") + (others ? `, of which ${number(others)} not for sale` : ""),
    meter("Servers", machines_rented, machines_free),
  );
}

/** Why a host that is enabled takes no instance. */
function whyHostIsUnusable() {
  const host = read("/v1/capacity?limit=20").value?.items.find((/** @type {any} */ candidate) =>
    candidate.enabled && candidate.reason
  );
  if (!host) return null;
  const [missingRequirement] = host.lacks;
  const why = missingRequirement?.message ??
    (host.reason === "runtime"
      ? "bcd finds no libvirt there. On Debian, run `apt install --no-install-recommends apparmor libvirt-daemon-system qemu-system-x86 qemu-utils ovmf swtpm swtpm-tools nftables age zstd libnbd-bin wireguard-tools dnsmasq-base`, and restart bcd."
      : host.reason);
  return h("p", { role: "alert" }, nodeLink(host.node_id), " takes no instances yet: ", withCode(why));
}

/** @param {any} counts */
function firstSteps({ nodes, free, images }) {
  const hasHost = free.vcpus > 0;
  const networks = read("/v1/networks").value?.items ?? [];
  const create = () => [navigate("/console/instances"), openCreate()];
  /** @param {boolean} isDone @param {any} text @param {any} button */
  const step = (isDone, text, button) =>
    h(
      "li",
      { class: "apart" },
      h("div", null, stateDot(isDone ? "ok" : "stopped"), text, isDone && h("span", { class: "quiet" }, " (done)")),
      button,
    );
  return panel(
    "Create your first virtual machine",
    {},
    h(
      "ul",
      { class: "first-steps" },
      step(
        nodes > 0,
        "Install bcd on a server.",
        guardedButton("Add a node", { needs: "operator" }, () => navigate("/console/join")),
      ),
      step(
        hasHost,
        ["Install libvirt there, and enable the host.", !hasHost && whyHostIsUnusable()],
        nodes > 0 && guardedButton("Enable a host…", ADMIN, () => enableDialog()),
      ),
      step(
        images > 0,
        "Choose the systems to sell from the catalog of images.",
        guardedButton("Add an image…", OPERATOR, addImageDialog),
      ),
      step(
        networks.some((/** @type {any} */ network) => !network.nat),
        "If you have public IP addresses, add them. Otherwise VMs get private ones.",
        guardedButton("Add a network…", ADMIN, addNetworkDialog),
      ),
      step(false, "Create the instance.", hasHost && images > 0 && guardedButton("Create…", OPERATOR, create)),
    ),
  );
}
