// @ts-check
/** `Create…`: a form beside the picture of the hosts, which asks where the instance would go while it is typed. */
import { callApi, read } from "./api.js";
import { checkbox, choice, field, fieldRow, fold, formView, sidePanel } from "./dialog.js";
import { h } from "./dom.js";
import { draw, navigate, whyForbidden } from "./frame.js";
import {
  addressField,
  allowField,
  denyField,
  gpuFields,
  keysField,
  limitFields,
  sizeFields,
  userDataField,
} from "./instance_fields.js";
import { createBody, formValuesOf, instanceCommand, previewBody } from "./instance_request.js";
import {
  firstPasswordField,
  hasCloudInit,
  imageChoice,
  isSystemChosen,
  platformFold,
  systemFields,
  valuesForSystem,
} from "./instance_system.js";
import { hosts } from "./instances.js";
import { withCode, withQuery } from "./lists.js";
import { Preview } from "./preview.js";
import { counted, during, exactSize, GIB, listed, number } from "./words.js";

/** @typedef {{node_id: string | null, text: string, reasons: Record<string, {count: number, node_ids: string[]}>, sizes: import("./instances.js").Sizes}} Placement */

/** @type {CreateForm | null} */
let form = null;

/** Open the form, or give the open one a host. @param {string} [node_id] */
export function openCreate(node_id) {
  form ??= new CreateForm();
  if (node_id !== undefined) form.values.node_id = node_id;
  draw();
  queueMicrotask(() => /** @type {HTMLElement | null} */ (document.querySelector(".create input"))?.focus());
}

/** Open a form for an instance like this one, from its backup.
 * @param {Record<string, any>} instance @param {{name: string, volumes: {size_bytes: number}[]}} backup */
export function openClone(instance, backup) {
  form = new CreateForm();
  const { vcpus, memory_bytes, disk_bytes } = formValuesOf(instance), { owner, network } = instance;
  Object.assign(form.values, {
    vcpus,
    memory_bytes,
    disk_bytes,
    owner,
    network,
    image: backup.name,
    clone_of: backup.name,
  });
  form.clonedVolumes = backup.volumes.map((volume) => volume.size_bytes);
  openCreate();
}

/** Open a form for an instance that gets the GPUs of a booking, and by default all its vCPUs and memory.
 * @param {Record<string, any>} booking @param {string} node_id */
export function openInBooking(booking, node_id) {
  form = new CreateForm();
  const { booking_id, owner, vcpus, memory_bytes } = booking;
  Object.assign(
    form.values,
    { booking_id, owner },
    vcpus && { vcpus: String(vcpus) },
    memory_bytes && { memory_bytes: exactSize(memory_bytes) },
  );
  form.booking = booking;
  openCreate(node_id);
}

function close() {
  const opener = form?.opener;
  form = null;
  draw();
  queueMicrotask(() => opener?.focus());
}

export const createPanel = () => form && sidePanel(form, "Create an instance", close, form.view());

/** What the picture shows of the open form. */
export const proposal = () => form?.proposal ?? null;

/** @param {Record<string, any>} booking */
const bookingPlacement = ({ gpus, node_ids, starts_at, ends_at }) => [
  h(
    "b",
    { class: "fits" },
    `Gets the booking's ${counted(gpus, "GPU")} on ${node_ids.length > 1 ? "one of " : ""}${listed(node_ids, 3)}`,
  ),
  h("span", { class: "quiet" }, `It runs only in the booked time: ${during(starts_at, ends_at)}.`),
];

class CreateForm {
  /** @type {Record<string, any>} */
  values = { name: "", owner: "", network: "nat", vcpus: "1", memory_bytes: "1GiB" };
  opener = /** @type {HTMLElement | null} */ (document.activeElement);
  /** The sizes of the volumes that the backup brings with it. @type {number[]} */
  clonedVolumes = [];
  /** The booking that decides its owner, its hosts and its GPUs. @type {Record<string, any> | null} */
  booking = null;
  /** @type {Preview<Placement>} */
  #preview = new Preview(() => this.#previewBody(), async (body) => {
    const { vcpus = 1, memory_bytes = GIB, disk_bytes = 10 * GIB, volumes = [] } = body;
    const disks = volumes.reduce(
      (/** @type {number} */ sum, /** @type {number} */ size_bytes) => sum + size_bytes,
      disk_bytes,
    );
    const answer = await callApi("/v1/capacity/preview", { method: "POST", body });
    return { ...answer, sizes: { vcpus, memory_bytes, disk_bytes: disks } };
  });
  /** @type {Preview<{items: {name: string, title: string}[]}>} */
  #customers = new Preview(
    () => this.values.owner.trim(),
    (search) => callApi(withQuery("/v1/customers", { search, limit: "20" })),
  );
  /** Each reason why some hosts cannot take the VM is a button. These are the pressed one and the one under the
   * pointer. The picture highlights the hosts of that reason. */
  #pressedReason = "";
  #pointedReason = "";

  view = formView({
    button: "Create",
    content: () => this.#content(),
    isReady: () => this.values.name.trim() !== "" && isSystemChosen(this.values),
    command: () => instanceCommand("create", this.values.name.trim() || "NAME", this.#body()),
    submit: async (key) => {
      const { instance_id } = await callApi("/v1/instances", { method: "POST", body: this.#body(), key });
      if (form === this) navigate(`/console/instances/${instance_id}`);
    },
  }, () => form === this && close());

  /** @returns {import("./host_fill.js").Proposal | null} */
  get proposal() {
    const preview = this.#preview.value, reason = preview?.reasons[this.#pointedReason || this.#pressedReason];
    return preview && { node_id: preview.node_id, sizes: preview.sizes, lit: reason ? new Set(reason.node_ids) : null };
  }

  #body() {
    return createBody(valuesForSystem(this.values));
  }

  #previewBody() {
    const { values } = this, body = previewBody(valuesForSystem(values));
    // A clone's volumes count only while its backup is still the chosen image.
    if (values.image !== values.clone_of) return body;
    return { ...body, volumes: [...this.clonedVolumes, ...body.volumes ?? []] };
  }

  #content() {
    const { values, booking } = this, owner = values.owner.trim();
    // The preview knows nothing of bookings, and would count this one's capacity as taken.
    if (!booking) this.#preview.watch(String(hosts.version));
    const networks = read("/v1/networks?limit=500").value?.items.map((/** @type {any} */ network) => network.name) ??
      ["nat"];
    if (networks.length && !networks.includes(values.network)) values.network = networks[0];
    return [
      fieldRow(
        field("Name", values, "name", { required: true, maxlength: 63, placeholder: "e.g. web-1" }),
        field("Customer", values, "owner", {
          placeholder: booking ? "None" : "Optional",
          disabled: booking !== null,
          list: "customers",
        }),
      ),
      h("datalist", { id: "customers" }, this.#customerOptions()),
      fieldRow(imageChoice(values, owner, { installers: true }), choice("Network", values, "network", networks)),
      systemFields(values, owner),
      sizeFields(values),
      !booking && gpuFields(values),
      field("Host", values, "node_id", {
        placeholder: booking ? "Any host of the booking" : "Automatic, or click on a host's column",
      }),
      h("p", { class: "placement", "aria-live": "polite" }, booking ? bookingPlacement(booking) : this.#placement()),
      firstPasswordField(values),
      hasCloudInit(values) && keysField(values, "ssh-ed25519 AAAA…, one on each line"),
      h(
        "div",
        null,
        platformFold(values),
        fold(
          hasCloudInit(values) ? "Volumes and user data" : "Volumes",
          field("Volumes", values, "volumes", { placeholder: "e.g. 100GiB, 1TiB" }),
          hasCloudInit(values) && userDataField(values, "#cloud-config"),
        ),
        fold("IP addresses", addressField(values)),
        fold(
          "Firewall and limits",
          allowField(values),
          denyField(values),
          checkbox("SSH only through the host", values, "ssh_host_only"),
          limitFields(values),
        ),
        fold(
          "Placement and protection",
          field("Spread group", values, "spread_group"),
          !booking &&
            field("Only on hosts with the labels", values, "selector", { placeholder: "e.g. rack=7,site!=ams1" }),
          checkbox("Dedicated CPUs", values, "dedicated"),
          checkbox("Memory in huge pages", values, "huge_pages"),
          checkbox("Protected from delete and rebuild", values, "protected"),
        ),
      ),
    ];
  }

  /** Staff know a customer by its title, and the API takes the account's name. */
  #customerOptions() {
    if (this.booking || whyForbidden({ unscoped: true })) return null;
    this.#customers.watch();
    return this.#customers.value?.items.map(({ name, title }) => h("option", { value: name }, title));
  }

  /** @param {string} name of a reason why hosts cannot take the VM @param {number} hostCount */
  #reasonButton(name, hostCount) {
    const point = (/** @type {string} */ to) => () => {
      this.#pointedReason = to;
      draw();
    };
    const onclick = () => {
      this.#pressedReason = this.#pressedReason === name ? "" : name;
      draw();
    };
    const handlers = { onclick, onmouseenter: point(name), onmouseleave: point("") };
    const props = { key: name, type: "button", "aria-pressed": String(this.#pressedReason === name), ...handlers };
    return h("button", props, `${name} (${number(hostCount)})`);
  }

  #placement() {
    const preview = this.#preview.value;
    if (!preview) return withCode(this.#preview.problem || "…");
    const reasons = Object.entries(preview.reasons).sort((a, b) => b[1].count - a[1].count)
      .map(([name, { count }]) => this.#reasonButton(name, count));
    // The API's sentence names the host that comes closest for each resource, as in "no-memory 12 (... free)".
    const closest = [...preview.text.matchAll(/no-(\w+) [\d,]+ \(([^()]+ free)\)/g)].map(([, what, host]) =>
      `Most free ${what}: ${host}`
    ).join("; ");
    if (!preview.node_id) {
      return [
        h("b", { class: "alarm" }, "No host can take it: "),
        reasons,
        closest && h("span", { class: "quiet" }, closest),
      ];
    }
    return [
      h("b", { class: "fits" }, `Will be created on ${preview.node_id}`),
      !this.values.node_id && reasons.length > 0 &&
      [h("span", { class: "quiet others" }, "Not possible on other hosts: "), reasons],
    ];
  }
}
