// @ts-check
/** The front page: what needs a person, what is sold and what is free. An empty installation is led to its first VM. */
import { read } from "./api.js";
import { h } from "./dom.js";
import { act, go } from "./frame.js";
import { eventLog, withoutSteps } from "./history_pages.js";
import { ADMIN, enableDialog } from "./host_acts.js";
import { addImageDialog } from "./images_page.js";
import { openCreate } from "./instance_create.js";
import { OPERATOR } from "./instance_dialog.js";
import { mark, missing, query, quiet, section, top, withCode } from "./lists.js";
import { addNetworkDialog } from "./networks_page.js";
import { are, counted, listed, number, size } from "./words.js";

// The doctor reads the whole fleet, for one caller at a time.
const DOCTOR_EVERY_MS = 60_000, EVENTS_MAX = 8;
/** Where a person looks into a finding, by its check. All others lead to Health. @type {Record<string, string>} */
const PLACES = {
  "rollouts.halted": "runs",
  "machines.failed": "machines",
  "bookings.at-risk": "gpus",
};

export function overviewPage() {
  const reading = read("/v1/overview"), counts = reading.value;
  if (!counts) return [top("Overview"), missing(reading)];
  const instances = Object.values(counts.instances).reduce((sum, count) => sum + count, 0);
  const products = [
    (instances > 0 || counts.free.vcpus > 0) && virtualMachines(counts, instances),
    counts.sold.gpus + counts.free.gpus + counts.bookings_ahead > 0 && gpus(counts),
    counts.machines > 0 && metal(counts),
  ].filter(Boolean);
  const sold = [
    instances > 0 && counted(instances, "instance"),
    counts.sold.gpus > 0 && counted(counts.sold.gpus, "GPU"),
    counts.machines_rented > 0 && counted(counts.machines_rented, "server"),
  ].filter((one) => one !== false);
  const isNew = !sold.length && !counts.bookings_ahead && !counts.machines;
  const events = withoutSteps(read("/v1/events?newest_first=true&limit=50").value?.items ?? []).slice(0, EVENTS_MAX);
  return [
    top(sold.length ? `Sold: ${new Intl.ListFormat("en-GB").format(sold)}` : "Nothing is sold yet"),
    isNew && firstSteps(counts),
    products.length > 0 && h("div", { key: "products", class: "products" }, products),
    section("Needs attention", attention(counts)),
    events.length > 0 && section("Latest events", eventLog(events)),
  ];
}

/** @param {any} counts */
function attention({ nodes, nodes_away, instances }) {
  const doctor = read("/v1/doctor", DOCTOR_EVERY_MS), approvals = read("/v1/approvals").value?.length ?? 0;
  /** @type {any[]} */ const checks = doctor.value?.checks ?? [];
  // The counts are fresher than the doctor's word on these.
  const others = checks.filter(({ name }) => !["instances.failed", "instances.lost", "nodes.connected"].includes(name));
  const { failed = [], warning = [] } = Object.groupBy(others, ({ level }) => String(level));
  /** @param {string} state @param {string} view @param {any} words */
  const line = (state, view, words) => h("li", null, mark(state), h("a", { href: `/console/${view}` }, words));
  const finding = (/** @type {any} */ { name, level, sentence, nodes }) =>
    line(level, PLACES[name] ?? "health", [
      withCode(sentence),
      nodes.length > 0 && ` (${listed(nodes.map((/** @type {any} */ one) => one.node_id), 3)})`,
    ]);
  const lines = [
    ...failed.map(finding),
    ...["lost", "failed"].map((state) =>
      instances[state] > 0 &&
      line(state, query("instances", { find: `state=${state}` }), `${counted(instances[state], "instance")} ${state}`)
    ),
    approvals > 0 && line("warning", "approvals", `${are(approvals, "run")} waiting for approval`),
    nodes_away > 0 && line(
      "disconnected",
      query("nodes", { find: "state in (disconnected,unreachable)" }),
      `${number(nodes_away)} of ${counted(nodes, "node")} ${nodes_away === 1 ? "is" : "are"} offline`,
    ),
    ...warning.map(finding),
  ].filter(Boolean);
  return [
    lines.length > 0 && h("ul", { class: "attention" }, lines),
    !doctor.value
      ? missing(doctor)
      : !lines.length && h("p", null, mark("ok"), `Nothing. All ${checks.length} checks pass.`),
  ];
}

/** @param {string} title @param {string} view @param {string} sentence @param {...any} meters */
const product = (title, view, sentence, ...meters) =>
  h(
    "section",
    null,
    h("h2", null, h("a", { class: "link", href: `/console/${view}` }, title)),
    quiet(sentence),
    meters,
  );

/** @param {string} name @param {number} sold @param {number} free */
const meter = (name, sold, free, words = number) =>
  h(
    "div",
    { class: "meter" },
    h("p", { class: "apart" }, h("span", null, `${name}: ${words(sold)} sold`), h("b", null, `${words(free)} free`)),
    h(
      "div",
      { class: "bar" },
      sold > 0 && h("span", { class: "sold", style: { flexGrow: sold / (sold + free) * 100 } }),
      (free > 0 || !sold) && h("span", { style: { flexGrow: sold ? free / (sold + free) * 100 : 1 } }),
    ),
  );

/** @param {any} counts @param {number} all */
const virtualMachines = ({ instances, hosts, sold, free }, all) =>
  product(
    "Virtual machines",
    "instances",
    `${number(instances.running ?? 0)} of ${number(all)} running; ${counted(hosts, "host")} enabled`,
    meter("Memory", sold.memory_bytes, free.memory_bytes, size),
    meter("vCPUs", sold.vcpus, free.vcpus),
    meter("Disk", sold.disk_bytes, free.disk_bytes, size),
  );

/** @param {any} counts */
const gpus = ({ bookings_active, bookings_ahead, sold, free }) =>
  product(
    "GPUs",
    "gpus",
    `${counted(bookings_active, "booking")} active, ${number(bookings_ahead)} ahead`,
    meter("Now", sold.gpus, free.gpus),
  );

/** @param {any} counts */
function metal({ machines, machines_rented, machines_free }) {
  const others = machines - machines_rented - machines_free;
  return product(
    "Bare metal",
    "machines",
    counted(machines, "machine") + (others ? `; ${number(others)} new, failed or in your own use` : ""),
    meter("Servers", machines_rented, machines_free),
  );
}

/** Why a host that is enabled takes no instance. */
function hindrance() {
  const host = read("/v1/capacity?limit=20").value?.items.find((/** @type {any} */ one) => one.enabled && one.reason);
  if (!host) return null;
  const why = host.lacks[0]?.message ??
    (host.reason === "runtime"
      ? "bcd finds no libvirt there. On Debian, run `apt install --no-install-recommends apparmor libvirt-daemon-system qemu-system-x86 qemu-utils ovmf swtpm swtpm-tools nftables age zstd libnbd-bin wireguard-tools dnsmasq-base`, and restart bcd."
      : `${host.reason}; \`better-compute capacity show ${host.node_id}\` explains that.`);
  return h("p", { role: "alert" }, `${host.node_id} takes no instance yet: `, withCode(why));
}

/** @param {any} counts */
function firstSteps({ nodes, free, images }) {
  const hasHost = free.vcpus > 0;
  const networks = read("/v1/networks").value?.items ?? [];
  const create = () => [go("/console/instances"), openCreate()];
  /** @param {boolean} isDone @param {any} text @param {any} button */
  const step = (isDone, text, button) =>
    h(
      "li",
      { class: "apart" },
      h("div", null, mark(isDone ? "ok" : "stopped"), text, isDone && quietly(" (done)")),
      button,
    );
  const quietly = (/** @type {string} */ text) => h("span", { class: "quiet" }, text);
  return section(
    "The way to your first virtual machine",
    h(
      "ul",
      { class: "first-steps narrow" },
      step(
        nodes > 0,
        "Install bcd on a server.",
        act("Add a node", { needs: "operator" }, () => go("/console/join")),
      ),
      step(
        hasHost,
        ["Install libvirt there, and enable the host.", !hasHost && hindrance()],
        nodes > 0 && act("Enable a host…", ADMIN, () => enableDialog()),
      ),
      step(
        images > 0,
        "Choose the systems to sell from the catalog of images.",
        act("Add an image…", OPERATOR, addImageDialog),
      ),
      step(
        networks.some((/** @type {any} */ one) => !one.nat),
        "If you have public IP addresses, add them. Otherwise VMs get private ones.",
        act("Add a network…", ADMIN, addNetworkDialog),
      ),
      step(false, "Create the instance.", hasHost && images > 0 && act("Create…", OPERATOR, create)),
    ),
  );
}
