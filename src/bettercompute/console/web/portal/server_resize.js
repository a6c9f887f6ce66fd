// @ts-check
/** Another plan for a server, chosen by what the server would then cost in all. */
import { callApi } from "../api.js";
import { checkbox } from "../dialog.js";
import { h } from "../dom.js";
import { hasSelfService, setUrlParams, urlParam } from "../frame.js";
import { instancePath } from "../instance_dialog.js";
import { quiet } from "../lists.js";
import { money, sizeOf, trafficOf } from "../money.js";
import { counted, size } from "../words.js";
import { chargeDialog, quotePath, quoteView, readQuote } from "./charges.js";
import { panel, tiles, whenLoaded } from "../parts.js";
import {
  buttonUnless,
  nameOf,
  readPlans,
  RIGHT_TO_CHANGE_PRICE,
  supportLink,
  unavailableNotice,
  whyDisksUnchangeable,
} from "./server_facts.js";
import { volumesPanel } from "./server_volumes.js";

/** @typedef {import("./server_facts.js").Server} Server */
/** @typedef {Record<string, any>} Plan */

/** @param {Server} server */
export function resizeTab(server) {
  const why = whyDisksUnchangeable(server, RIGHT_TO_CHANGE_PRICE, { duringBackup: true });
  return [
    panel(
      "Plan",
      { lead: `It now has ${sizeOf({ ...server, gpus: server.device_ids.length })}.` },
      unavailableNotice(why, "To upgrade or downgrade"),
      hasSelfService() && !why && whenLoaded(readPlans(), (plans) => chooser(server, plans)),
    ),
    volumesPanel(server),
  ];
}

/** Whether a plan is of the server's kind. The API decides; this only keeps the list short.
 * @param {Server} server @param {Plan} plan @param {Plan} [currentPlan] */
const isRelated = (server, plan, currentPlan) =>
  (server.private_only || [server.network, currentPlan?.network].includes(plan.network)) &&
  plan.dedicated === server.dedicated &&
  plan.takes_volumes === server.takes_volumes &&
  plan.gpus === (server.booking_id ? 0 : server.device_ids.length) &&
  (!plan.sites.length || plan.sites.includes(server.site));

/** Whether the server has bought automatic backups (`backups`) that the new plan does not sell.
 * @param {Server} server @param {Plan} plan */
const endsBackups = (server, plan) => server.backups && !plan.optional_backup_plan;

/** @param {Server} server @param {Plan} plan */
function isUpgrade(server, plan) {
  const gains = [plan.vcpus - server.vcpus, plan.memory_bytes - server.memory_bytes];
  return Math.min(...gains) >= 0 && Math.max(...gains) > 0;
}

/** @param {Server} server @param {Plan} plan */
const growsDisk = (server, plan) => plan.disk_bytes > server.disk_bytes && !server.boot_volume;

/** @param {Server} server @param {Plan} plan */
const canKeepDisk = (server, plan) => growsDisk(server, plan) && plan.name !== server.plan;

/** Whether the change deletes the existing automatic backups. A `backup_plan` is their schedule.
 * @param {Server} server @param {Plan} plan */
function losesBackups(server, plan) {
  if (!server.backup_plan || server.backup_plan === plan.backup_plan) return false;
  // Bought backups survive if the new plan sells them too, and included ones on an upgrade that includes some.
  const survive = server.backups ? plan.optional_backup_plan : plan.backup_plan && isUpgrade(server, plan);
  return !survive;
}

/** @param {Server} server @param {Plan} plan */
const quotePathOf = (server, plan) =>
  quotePath(`${instancePath(server)}/quote`, { plan: plan.name, ...endsBackups(server, plan) && { backups: false } });

/** @param {Server} server @param {Plan[]} all */
function chooser(server, all) {
  const currentPlan = all.find(({ name }) => name === server.plan);
  const plans = all.filter((plan) => isRelated(server, plan, currentPlan))
    .sort((a, b) => a.memory_bytes - b.memory_bytes || a.vcpus - b.vcpus || a.disk_bytes - b.disk_bytes);
  /** If the provider has since changed the server's plan, its new terms are a choice too. @param {Plan} plan */
  const isCurrent = (plan) => plan === currentPlan && plan.version === server.plan_version;
  /** @param {Plan} plan */
  function whyDisabled(plan) {
    // A customer who kept a smaller disk can choose the current plan again, to grow it.
    if (isCurrent(plan) && !growsDisk(server, plan)) return "Current plan";
    const mayExceedPlan = server.boot_volume || server.disk_beyond_plan_bytes;
    return plan.disk_bytes < server.disk_bytes && !mayExceedPlan ? "A disk cannot shrink" : "";
  }
  /** @param {Plan} plan */
  function tile(plan) {
    const path = isCurrent(plan)
      ? quotePath(`${instancePath(server)}/quote`)
      : !whyDisabled(plan) && quotePathOf(server, plan);
    const quote = path && readQuote(path).quote;
    const lines = [counted(plan.vcpus, "vCPU"), `${size(plan.memory_bytes)} memory`, `${size(plan.disk_bytes)} disk`];
    return {
      value: plan.name,
      name: (plan.title || plan.name) + (plan === currentPlan && !isCurrent(plan) ? ", new terms" : ""),
      about: plan.description,
      detail: [...lines, `${trafficOf(plan)} traffic`].map((line) => h("div", null, line)),
      price: quote && `${money(quote.monthly, quote.currency)} a month`,
      whyDisabled: whyDisabled(plan),
    };
  }
  const chosen = plans.find((plan) => plan.name === urlParam("plan") && !whyDisabled(plan));
  return [
    plans.length > 0 &&
    tiles("Plan", { plan: chosen?.name }, "plan", plans.map(tile), (plan) => setUrlParams({ plan })),
    plans.every(whyDisabled)
      ? quiet("No other plan fits this server. If you need one, ", supportLink(), ".")
      : quiet("Each price is the server's total, with its IP addresses, volumes, backups and licences."),
    chosen && h(
      "div",
      { key: "chosen", class: "halves" },
      quoteView(readQuote(quotePathOf(server, chosen))),
      h(
        "div",
        { class: "part" },
        effects(server, chosen),
        canKeepDisk(server, chosen) && quiet("In the next step you can keep the disk as it is."),
        h(
          "div",
          null,
          buttonUnless(`Change to ${chosen.title || chosen.name}…`, "", () => changeDialog(server, chosen), "main"),
        ),
      ),
    ),
  ];
}

/** @param {Server} server @param {Plan} plan */
function effects(server, plan, keepsDisk = false) {
  const grows = growsDisk(server, plan) && !keepsDisk;
  const growsLive = readQuote(quotePathOf(server, plan)).quote?.grows_without_restart;
  const restarts = (grows && !growsLive) || plan.vcpus !== server.vcpus || plan.memory_bytes !== server.memory_bytes;
  const isOff = ["stopped", "off"].includes(server.state);
  // At a boot, cloud-init extends the partition. A system from an ISO has no cloud-init.
  const mustExtendPartition = grows && (server.from_iso || !(isOff || restarts));
  const lines = [
    isOff ? "The server stays off." : restarts ? h("b", null, "The server restarts.") : "The server keeps running.",
    "It keeps its data and IP addresses.",
    keepsDisk && `Its disk stays at ${size(server.disk_bytes)}. Choose this plan again to grow it.`,
    grows && `Its disk grows to ${size(plan.disk_bytes)}, so there is no way back to a plan with a smaller one.`,
    mustExtendPartition && "Extend the partition in the system afterwards.",
    losesBackups(server, plan) && h("b", null, "Its existing automatic backups are deleted."),
    losesBackups(server, plan) && !plan.backup_plan && "It is no longer backed up automatically.",
  ];
  return h("ul", { class: "points" }, lines.filter(Boolean).map((line) => h("li", null, line)));
}

/** @param {Server} server @param {Plan} plan */
function changeDialog(server, plan) {
  const delete_backups = losesBackups(server, plan);
  const backups = endsBackups(server, plan) && { backups: false };
  const body = { plan: plan.name, restart_if_needed: true, delete_backups, ...backups };
  const values = { keep_disk: false };
  chargeDialog(`Change ${nameOf(server)} to the plan ${plan.title || plan.name}`, {
    button: "Change the plan",
    content: () => [
      canKeepDisk(server, plan) &&
      checkbox("Keep the disk, so that you can go back to a smaller plan", values, "keep_disk"),
      effects(server, plan, values.keep_disk),
    ],
    quote: () => quotePathOf(server, plan),
    destroys: () => delete_backups,
    submit: (key) => callApi(instancePath(server), { method: "PATCH", body: { ...body, ...values }, key }),
  });
}
