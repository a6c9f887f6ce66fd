// @ts-check
/** What each choice of `Run…` is called, and what it does. The order is that of the list. */

/** @type {Record<string, [name: string, sentence: string]>} */
export const KINDS = {
  "script.run": ["Script", "Runs a script as the node's ordinary user, and shows what it wrote."],
  "script.user": ["Script as another user", "Runs a script as an account that the host lists in `[access] users`."],
  "script.root": ["Script as root", "Runs a script as root, on hosts that allow it."],
  "node.reboot": ["Reboot", "Restarts the machine, and succeeds when the node is back."],
  "logs.collect": ["Collect logs", "Fetches recent log lines from the node."],
  "inventory.refresh": ["Refresh the inventory", "Reads the hardware and the system again."],
  "diag.nvml": ["Check the GPUs", "Reads the state and the errors of each GPU."],
  "diag.dcgm": ["Test the GPUs", "Runs NVIDIA's DCGM diagnostics, which put load on the GPUs."],
  "capacity.check": ["Check the host", "Boots a tiny VM and sends test packets, to see that instances would work."],
  "gpu.reset": ["Reset GPUs", "Resets GPUs, which interrupts their work."],
  "driver.invoke": ["Call a driver", "Calls a method of a driver that is installed on the host."],
  "driver.invoke.destructive": ["Call a driver, destructively", "Calls a method that its driver marks as destructive."],
  "spec.allow": ["Allow settings", "Lets the node apply settings of its spec that need approval."],
  "site.httpProxy": ["Ask a switch or a PDU", "Has a site agent send an HTTP request to a device of its site."],
  spec: ["Set sections of the spec", "Changes the settings that the nodes keep in force."],
  upgrade: ["Upgrade bcd", "Installs another release of the daemon, and goes back if that does not connect."],
};

/** The sort key of a kind. `>>> 0` turns the -1 of an unknown kind into a large number, so it comes last.
 * @param {string} kind */
export const sortKeyOf = (kind) => Object.keys(KINDS).indexOf(kind) >>> 0;
