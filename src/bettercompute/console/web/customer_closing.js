// @ts-check
/** Suspending, terminating and removing an account, with what each of them waits for. */
import { callApi } from "./api.js";
import { bookingsLink, instanceLink, isAboutShop } from "./customer_account.js";
import { ADMIN, customerPath, spendingDialog, titleOf } from "./customer_dialogs.js";
import { field, formDialog } from "./dialog.js";
import { h } from "./dom.js";
import { buttonIfAllowed, navigate, urlParam, urlWith } from "./frame.js";
import { parseInteger } from "./inputs.js";
import { isGone, OPERATOR } from "./instance_dialog.js";
import { unprotectDialog } from "./instance_wording.js";
import { nodeLink, quiet, readAllPages, table, withCode, withQuery } from "./lists.js";
import { badge, notice, panel, settingRow, whenLoaded } from "./parts.js";
import { shellLine } from "./run_request.js";
import { capitalized, clock, listed, number } from "./words.js";

/** @typedef {Record<string, any>} Values */
/** Something of which an account has `count`. `action`: the link or the button with which to get rid of it.
 * @typedef {{kind: string, names: string[], count: number, action: any}} Holding */

const KEEP_BACKUPS_DAYS = 7;
const POOL_TRASH = "Disks that were in a storage pool are erased a day after their deletion.";
const REASON_PROPS = { placeholder: "For the audit log. The customer does not see it." };

/** @param {string} text @param {string} tab */
const tabLink = (text, tab, className = "link") =>
  h("a", { class: className, href: urlWith({ tab, after: "" }) }, text);

/** @param {string} noun @param {string} owner */
const readOwned = (noun, owner) => readAllPages(withQuery(`/v1/${noun}`, { owner }));

/** Resuming does not end this suspension. @param {Values} account */
const isSuspendedByLimit = ({ spending_percent, suspend_at_limit }) => spending_percent >= 100 && suspend_at_limit;

/** Whether a shop's suspension lies beneath the staff's, and so outlasts one Resume. @param {Values} account */
const isSuspendedByBoth = ({ warnings }) =>
  warnings.some((/** @type {string} */ text) => isAboutShop(text) && text.includes(" too: "));

/** @param {Values} account */
export const suspensionButton = (account) =>
  account.state === "suspended"
    ? buttonIfAllowed("Resume…", ADMIN, () => suspensionDialog(account, "resume"))
    : buttonIfAllowed("Suspend…", ADMIN, () => suspensionDialog(account, "suspend"));

/** @param {Values} account */
const shopWarnings = ({ warnings }) =>
  warnings.filter(isAboutShop).map((/** @type {string} */ text) =>
    h("p", null, `${capitalized(text.replace("`customers resume`", "Resume"))}.`)
  );

/** @param {Values} account */
function suspensionHeading({ terminated, terminating, state_since }) {
  if (terminating) return "The account is being terminated.";
  return terminated ? "The account is terminated." : `Suspended since ${clock(state_since)}.`;
}

/** What restricts an account, above all its tabs. @param {Values} account */
export function stateNotices(account) {
  const { state, why, not_off, terminating, shop_terminated, spending_percent } = account;
  const closeAccountLink = urlParam("tab") !== "close-account" &&
    tabLink(terminating ? "Show the progress" : "Close the account", "close-account", "button");
  const instances = not_off.length > 0 ? readOwned("instances", account.name).value ?? [] : [];
  const maybeRunning = instances.filter((vm) => not_off.includes(vm.name));
  return [
    (state === "suspended" || shop_terminated) && notice(
      terminating ? "busy" : "warn",
      state === "suspended" && h(
        "p",
        null,
        h("b", null, suspensionHeading(account)),
        why && ` Reason: ${why}`,
      ),
      shopWarnings(account),
      maybeRunning.length > 0 && h(
        "p",
        null,
        "These VMs may still run, because their hosts have not confirmed a shutdown: ",
        maybeRunning.map((vm, index) => [index > 0 && ", ", instanceLink(vm)]),
      ),
      h("div", { class: "actions" }, state === "suspended" && suspensionButton(account), closeAccountLink),
    ),
    spending_percent >= 100 && notice(
      "bad",
      h(
        "p",
        null,
        h("b", null, "The spending limit is reached."),
        isSuspendedByLimit(account) ? " The account stays suspended" : " The customer cannot order more",
        " until the limit is raised or the month ends.",
      ),
      buttonIfAllowed("Raise the limit…", ADMIN, () => spendingDialog(account)),
    ),
  ];
}

/** All that keeps an account from being removed. @param {Values} account
 * @returns {{value: Holding[] | undefined, failure: Error | null}} */
function readHoldings(account) {
  const { name, bookings, machines } = account;
  const readings = ["instances", "volumes", "private-networks", "addresses", "images?kind=all"]
    .map((noun) => readOwned(noun, name));
  const unread = readings.find(({ value }) => !value);
  if (unread) return { value: undefined, failure: unread.failure };
  const [instances, volumes, networks, addresses, usableImages] = readings.map(({ value }) => value ?? []);
  // The API also lists the provider's images that the customer may use.
  const images = usableImages.filter(({ owner }) => owner === name);
  const backups = images.filter((image) => image.backup_of);
  /** @param {string} kind @param {Values[]} things @param {any} action @returns {Holding} */
  const holding = (kind, things, action) => ({ kind, names: things.map(titleOf), count: things.length, action });
  const all = [
    holding("Instances", instances, tabLink("Show", "overview")),
    holding("Volumes", volumes, tabLink("Show", "overview")),
    holding("Private networks", networks, tabLink("Show", "networks")),
    holding("Floating IPs", addresses.map((floating) => ({ name: floating.address })), tabLink("Show", "networks")),
    holding(
      "Images",
      images.filter((image) => !image.backup_of),
      h("a", { class: "link", href: "/console/images" }, "Show"),
    ),
    { kind: "GPU bookings", names: [], count: bookings, action: bookingsLink(name, "Show") },
    { kind: "Dedicated servers", names: [], count: machines, action: machinesLink(name) },
    holding("Backups", backups, buttonIfAllowed("Delete all backups…", ADMIN, () => backupsDialog(account, backups))),
  ];
  return { value: all.filter(({ count }) => count > 0), failure: null };
}

/** @param {string} tenant */
const machinesLink = (tenant) =>
  h("a", { class: "link", href: withQuery("/console/machines", { find: `tenant=${tenant}` }) }, "Show");

/** @param {Values} account */
export function closingView(account) {
  const { state, terminating, backups_expire_at } = account, reading = readHoldings(account), holdings = reading.value;
  const isSuspended = state === "suspended";
  return [
    panel(
      "Close the account",
      {
        lead: account.reference || account.shop_client
          ? "This customer belongs to a shop. Cancel its services there too, or the shop goes on invoicing them."
          : "Three steps. The first can be undone and may be skipped. The others cannot be undone.",
      },
      settingRow(
        "1. Suspend",
        "Its VMs stop, and the customer can only look. Nothing is deleted, and billing continues.",
        isSuspended ? badge("good", "Done") : suspensionButton(account),
      ),
      settingRow(
        "2. Terminate",
        "Deletes its VMs, volumes, networks, IP addresses and images, ends its bookings, and wipes its dedicated servers. " +
          "Their billing ends. Backups are kept for some days, and a storage pool keeps deleted disks for one day. " +
          "The account remains, read-only.",
        terminating && badge("busy", "In progress"),
        !terminating && backups_expire_at && badge("plain", `Next backups expire ${clock(backups_expire_at)}`),
        !terminating && isSuspended && holdings?.length === 0 ? badge("good", "Done") : buttonIfAllowed(
          terminating ? "Terminate again…" : "Terminate…",
          ADMIN,
          () => terminationDialog(account),
        ),
      ),
      settingRow(
        "3. Remove",
        "Takes the account off the list, revokes its tokens, and deletes its SSH keys and firewalls. " +
          "It must hold nothing, not even backups.",
        holdings?.length
          ? badge("plain", "Not empty yet")
          : holdings && buttonIfAllowed("Remove…", ADMIN, () => removeDialog(account)),
      ),
    ),
    terminationNotices(account),
    panel(
      "What the account still holds",
      {},
      whenLoaded(
        reading,
        (all) =>
          all.length === 0 ? quiet(`Nothing. The account can be removed. ${POOL_TRASH}`) : table(all, "kind", {
            Type: ({ kind }) => kind,
            Number: ({ count }) => number(count),
            Names: ({ names }) => h("span", { class: "anywhere" }, listed(names)),
            "": ({ action }) => action,
          }),
      ),
    ),
  ];
}

/** @param {string} owner */
const protectedVmsOf = (owner) =>
  (readOwned("instances", owner).value ?? []).filter((vm) => vm.protected && !isGone(vm));

/** What a termination is refused for, or waits for. @param {Values} account */
function terminationNotices({ name, terminating, termination_message: message }) {
  const onOfflineHosts = (readOwned("instances", name).value ?? []).filter((vm) => terminating && vm.host_away_since);
  const wipeRolloutId = /rollout (\S+) wipes/.exec(message)?.[1];
  return [
    protectedVmsOf(name).map((vm) =>
      notice(
        "warn",
        h("p", null, instanceLink(vm), " is protected from deletion, so the account cannot be terminated."),
        buttonIfAllowed("Remove protection…", OPERATOR, () => unprotectDialog(vm)),
      )
    ),
    terminating && notice(
      onOfflineHosts.length ? "warn" : "busy",
      h("p", null, h("b", null, "The termination continues by itself. "), withCode(capitalized(message))),
      [...new Set(onOfflineHosts.map(({ node_id }) => node_id))].map((id) =>
        h("p", null, "It waits for ", nodeLink(id), ", which is offline. Bring the host back, or declare it lost.")
      ),
      wipeRolloutId && h("a", { class: "button", href: `/console/runs/${wipeRolloutId}` }, "Show the wipe"),
    ),
  ];
}

/** @param {Values} account @param {"suspend" | "resume"} verb */
function suspensionDialog(account, verb) {
  const { name, terminating } = account, values = { why: "" }, button = capitalized(verb);
  const terminationContinues = isSuspendedByBoth(account) && account.shop_terminated;
  const resuming = () => [
    isSuspendedByLimit(account)
      ? notice(
        "warn",
        "Its spending limit keeps the account suspended.",
        buttonIfAllowed("Raise the limit…", ADMIN, () => spendingDialog(account)),
      )
      : !isSuspendedByBoth(account) && h("p", null, "The VMs that the suspension has stopped start again."),
    isSuspendedByBoth(account) && h("p", null, "This lifts only your own suspension. No VM starts."),
    terminationContinues
      ? notice(
        "warn",
        `The shop's termination ${
          terminating ? "continues" : "stays in force"
        }, and backups can expire after 7 days. ` +
          "To stop that, resume the account a second time.",
      )
      : terminating && h("p", null, "The termination stops. What it has deleted does not come back."),
    shopWarnings(account),
  ];
  formDialog(`${button} ${titleOf(account)}`, {
    button,
    content: () => [
      verb === "resume" ? resuming() : h(
        "p",
        null,
        "Its VMs stop, and its access becomes read-only. Its GPU bookings, dedicated servers and billing continue.",
      ),
      field("Reason", values, "why", REASON_PROPS),
    ],
    command: () => shellLine(["better-compute", "customers", verb, name, ...values.why ? ["--why", values.why] : []]),
    submit: (key) => callApi(`${customerPath(name)}/${verb}`, { method: "POST", body: values, key }),
  });
}

/** @param {string} name @param {Values} values */
const confirmation = (name, values) => field(`Type ${name} to confirm`, values, "typed");

/** @param {Values} account */
function terminationDialog(account) {
  const { name } = account, values = { typed: "", why: "", days: String(KEEP_BACKUPS_DAYS) };
  const body = () => ({ why: values.why, keep_backups_days: parseInteger(values.days) ?? KEEP_BACKUPS_DAYS });
  formDialog(`Terminate ${titleOf(account)}`, {
    button: "Terminate",
    destroys: () => true,
    content: () => [
      h(
        "p",
        null,
        h("b", null, "Its VMs, volumes, networks, IP addresses and images are deleted."),
        " Its bookings end, and its dedicated servers are wiped. The account remains, read-only.",
      ),
      protectedVmsOf(name).length > 0 && notice(
        "warn",
        `First remove the protection of ${listed(protectedVmsOf(name).map(titleOf))}.`,
        buttonIfAllowed("Remove protection…", OPERATOR, () => unprotectDialog(protectedVmsOf(name)[0])),
      ),
      field("Days to keep its backups", values, "days", { inputmode: "numeric" }),
      quiet("Backups that staff have made by hand stay until you delete them on this page."),
      field("Reason", values, "why", REASON_PROPS),
      confirmation(name, values),
    ],
    isReady: () => values.typed.trim() === name,
    command: () =>
      shellLine([
        ...["better-compute", "customers", "terminate", name, ...values.why ? ["--why", values.why] : []],
        ...["--keep-backups-days", String(body().keep_backups_days)],
      ]),
    submit: (key) => callApi(`${customerPath(name)}/terminate`, { method: "POST", body: body(), key }),
  });
}

/** @param {Values} account @param {Values[]} backups */
function backupsDialog(account, backups) {
  const values = { typed: "" }, remaining = backups.toSorted((a, b) => a.created_at.localeCompare(b.created_at));
  formDialog(`Delete all backups of ${titleOf(account)}`, {
    button: "Delete backups",
    destroys: () => true,
    content: () => [
      h("p", null, h("b", null, "Nothing can be restored from them afterwards: "), listed(remaining.map(titleOf), 10)),
      confirmation(account.name, values),
    ],
    isReady: () => values.typed.trim() === account.name,
    async submit() {
      // The newest first, because an incremental backup needs the earlier ones. A second try goes on with the rest.
      for (; remaining.length > 0; remaining.pop()) {
        await callApi(`/v1/images/${remaining.at(-1)?.name}`, { method: "DELETE" });
      }
    },
  });
}

/** @param {Values} account */
const removeDialog = (account) =>
  formDialog(`Remove ${titleOf(account)}`, {
    button: "Remove",
    destroys: () => true,
    content: () => [
      h("p", null, "Its tokens are revoked, and its SSH keys and firewalls are deleted. The ledger keeps its bills."),
      h("p", null, `If it was ever billed, only its shop can use the name ${account.name} again, for a new order.`),
      quiet("To keep a shop's client out, leave the account suspended instead."),
    ],
    command: () => shellLine(["better-compute", "customers", "remove", account.name]),
    submit: () => callApi(customerPath(account.name), { method: "DELETE" }).then(() => navigate("/console/customers")),
  });
