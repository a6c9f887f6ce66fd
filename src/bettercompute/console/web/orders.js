// @ts-check
/** The order of an instance for a customer, by a plan, and the choice of a plan. */
import { callApi, read } from "./api.js";
import { customerName } from "./customer_names.js";
import { choice, field, fieldRow, fold, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { navigate } from "./frame.js";
import { addressField, allowField, keysField, userDataField } from "./instance_fields.js";
import { createBody, instanceCommand } from "./instance_request.js";
import {
  firstPasswordField,
  hasCloudInit,
  imageChoice,
  isSystemChosen,
  platformFold,
  systemFields,
  valuesForSystem,
} from "./instance_system.js";
import { loadingOrError, quiet } from "./lists.js";
import { hourlyPrice, money, priceOf, sizeOf, throttleOf, trafficOf, unitPrice } from "./money.js";

/** @typedef {Record<string, any>} Values */

const EVERY_MS = 30_000;

export const readSalesPlans = () => read("/v1/plans?limit=500", EVERY_MS);

/** A choice among the plans that fit. If `values.plan` is not one of them, it becomes the smallest.
 * @param {Values} values @param {(plan: Values) => boolean} [fits] @param {boolean} [withPrice] */
export function planChoice(values, fits = () => true, withPrice = true) {
  const reading = readSalesPlans();
  if (!reading.value) return loadingOrError(reading);
  const plans = /** @type {Values[]} */ (reading.value.items).filter(fits)
    .sort((a, b) => a.memory_bytes - b.memory_bytes || a.vcpus - b.vcpus);
  const chosen = plans.find(({ name }) => name === values.plan) ?? plans[0];
  values.plan = chosen?.name ?? "";
  if (!chosen) return quiet("No plan fits.");
  return [
    choice("Plan", values, "plan", plans.map((plan) => ({ value: plan.name, text: `${plan.name}: ${sizeOf(plan)}` }))),
    h(
      "p",
      { "aria-live": "polite" },
      withPrice ? [h("b", null, priceOf(chosen)), ", with"] : "With",
      ` ${trafficOf(chosen)}${chosen.traffic_bytes === null ? "" : " of"} traffic${throttleOf(chosen)}`,
    ),
  ];
}

/** @param {string} owner */
export function orderDialog(owner) {
  /** @type {Values} */ const values = { name: "", owner };
  const body = () => createBody(valuesForSystem(values));
  formDialog(`Create an instance for ${customerName(owner)}`, {
    button: "Create",
    content: () => [
      fieldRow(
        field("Name", values, "name", { required: true, maxlength: 63, placeholder: "e.g. web-1" }),
        imageChoice(values, owner, { installers: true }),
      ),
      planChoice(values, () => true, /* withPrice */ false),
      systemFields(values, owner),
      firstPasswordField(values),
      hasCloudInit(values) && keysField(values, "ssh-ed25519 AAAA…, one per line"),
      platformFold(values),
      fold(
        hasCloudInit(values) ? "Host name, volumes, firewall and user data" : "Host name, volumes and firewall",
        field("Full host name", values, "hostname", { placeholder: "e.g. server.example.com" }),
        field("Volumes", values, "volumes", { placeholder: "e.g. 100GiB, 1TiB" }),
        allowField(values),
        hasCloudInit(values) && userDataField(values, "#cloud-config"),
      ),
      fold("IP addresses", addressField(values)),
      values.plan && quoteView(body),
      quiet("It is billed from its first start until it is deleted, also while it is stopped."),
    ],
    isReady: () => Boolean(values.name.trim() && values.plan) && isSystemChosen(values),
    command: () => instanceCommand("create", values.name.trim() || "NAME", body()),
    submit: async (key) => {
      const { instance_id } = await callApi("/v1/instances", { method: "POST", body: body(), key });
      navigate(`/console/instances/${instance_id}`);
    },
  });
}

/** What the ledger will charge for an order. @param {() => Values} body throws while a field cannot be read */
function quoteView(body) {
  const query = new URLSearchParams();
  try {
    const order = body();
    for (const name of ["plan", "owner", "image", "isos", "volumes", "publish"]) {
      for (const value of [order[name] ?? []].flat()) query.append(name, value);
    }
  } catch (error) {
    return quiet(/** @type {Error} */ (error).message);
  }
  const reading = read(`/v1/quotes/order?${query}`, EVERY_MS);
  if (!reading.value) return loadingOrError(reading);
  const { hourly, monthly, currency } = reading.value;
  const { lines, usage } = /** @type {Record<string, Values[]>} */ (reading.value);
  const chargeTexts = lines.filter((line) => line.price)
    .map(({ kind, item, monthly }) => `${kind === "instance" ? "plan" : kind} ${item} ${money(monthly, currency)}`);
  const rates = usage.filter((rate) => rate.price).map(({ kind, price }) =>
    kind === "traffic"
      ? ` Further traffic costs ${unitPrice(price, currency)} a TB.`
      : ` Backups cost ${unitPrice(price, currency)} per GiB a month.`
  );
  return h(
    "p",
    { "aria-live": "polite" },
    h("b", null, `${money(monthly, currency)} for a whole month, ${hourlyPrice(hourly, currency)} an hour`),
    chargeTexts.length > 1 ? `: ${chargeTexts.join(", ")}.` : ".",
    rates,
  );
}
