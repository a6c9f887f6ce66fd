// @ts-check
/** Add a node: make a join token, show the line to paste, and wait for the machine. */
import { callApi, read, rereadAll } from "./api.js";
import { copyable } from "./copy.js";
import { field, fieldRow } from "./dialog.js";
import { h } from "./dom.js";
import { fleet } from "./fleet.js";
import { draw, whyForbidden } from "./frame.js";
import { parseLabels } from "./inputs.js";
import { nodeLink, quiet, time, withCode } from "./lists.js";
import { pageHead, panel } from "./parts.js";
import { counted } from "./words.js";

const LOOPBACK = /\/\/(localhost|127\.[\d.]+|\[::1\])([:/]|$)/;

const values = { name: "", site: "", labels: "", uses: "1" };
/** The token with its secret, which the API shows once. @type {any} */
let created = null;
/** The answer of /v1/install, with its `command`. Or `{why}`: the reason to show the manual steps. @type {any} */
let installer = null;
let isBusy = false, error = "";

export function joinPage() {
  const why = whyForbidden({ needs: "operator" });
  return [
    pageHead("Add a node", { back: { name: "Fleet", href: "/console/nodes" } }),
    panel("", {}, why ? quiet(why) : created ? waitingView() : form()),
  ];
}

/** @param {Event} event */
async function onsubmit(event) {
  event.preventDefault();
  if (isBusy) return;
  isBusy = true;
  error = "";
  try {
    const body = {
      node_id: values.name.trim() || null,
      site: values.site.trim() || null,
      labels: parseLabels(values.labels),
      uses: Number(values.uses),
    };
    installer = await askInstaller();
    created = await callApi("/v1/tokens", { method: "POST", body });
  } catch (failure) {
    error = /** @type {Error} */ (failure).message;
  }
  isBusy = false;
  rereadAll();
}

async function askInstaller() {
  if (location.protocol !== "https:" && !LOOPBACK.test(location.origin)) {
    return { why: "This page came over plain HTTP, so anybody on the way could change a line that installs bcd." };
  }
  return await callApi("/v1/install").catch(({ message }) => ({ why: `No line can install bcd: ${message}.` }));
}

const form = () =>
  h(
    "form",
    { class: "narrow", onsubmit },
    h("p", null, "You get one line to paste on the machine. All fields are optional."),
    fieldRow(
      field("Name", values, "name", { placeholder: "Default: its hostname" }),
      field("Site", values, "site", { placeholder: "Default: the control plane's" }),
      field("Labels", values, "labels", { placeholder: "e.g. rack=7, gpu=h100" }),
      field("Number of machines", values, "uses", { type: "number", min: 1, required: true }),
    ),
    error && h("p", { role: "alert" }, error),
    h("p", { key: "button" }, h("button", { class: "main" }, "Create a join token")),
  );

function waitingView() {
  /** @type {any[]} */ const tokens = read("/v1/tokens", 2_000).value?.items ?? [];
  const addAnother = () => {
    created = null;
    values.name = "";
    draw();
  };
  return h(
    "div",
    { class: "part narrow" },
    installer.command ? oneLine() : manualSteps(),
    quiet(`The token is a secret, valid for ${counted(created.uses, "machine")} until `, time(created.expires_at), "."),
    gatewayNote(created.gateway_urls),
    h(
      "h2",
      { "aria-live": "polite" },
      progress(tokens.find(({ token_id }) => token_id === created.token_id) ?? created),
    ),
    h("p", null, h("button", { onclick: addAnother }, "Add another")),
  );
}

// In both lines, `printf` is part of the shell, so the token is in no process's arguments.
const oneLine = () => [
  h("p", null, withCode("Paste this into a root shell on the machine. It fetches `bcd`, checks its hash, and joins:")),
  copyable(`printf %s ${created.token} | ${installer.command}`),
  quiet(
    installer.allow_root ? "Operators may act as root there. " : "Operators cannot act as root there. ",
    installer.release_keys ? "It accepts signed upgrades. " : "It accepts no upgrades, because it has no release key. ",
    withCode("`[install]` in the server's configuration sets both for new machines."),
  ),
];

const manualSteps = () => [
  h("p", null, withCode("Install the package or the archive of `bcd` on the machine, then paste this as root:")),
  copyable(`bcd install-unit && printf %s ${created.token} | bcd join && systemctl enable --now bcd`),
  quiet(withCode("To allow root and upgrades, give `bcd install-unit` `--allow-root` and `--release-key FILE`.")),
  quiet(withCode(installer.why)),
];

/** @param {string[]} urls */
const gatewayNote = (urls) =>
  quiet(
    `The machine will connect to ${urls.join(" or ")}. `,
    urls.every((url) => LOOPBACK.test(url)) && [
      h("span", { class: "alarm" }, "No other machine can reach that address. "),
      withCode(
        "For others, run `better-compute serve` with a name that they can reach: `better-compute pki issue-gateway --san NAME`.",
      ),
    ],
  );

/** @param {any} token */
function progress({ state, uses, uses_left, used_node_id: id }) {
  if (state === "unused") return "Waiting for the machine…";
  if (uses > 1) return `${uses - uses_left} of ${uses} have joined`;
  if (!id) return `The token is ${state}`;
  return [
    "Joined as ",
    nodeLink(id),
    fleet.nodes.get(id)?.state === "connected" ? ", connected" : ", waiting for bcd to start…",
  ];
}
