"""`capacity check --full`: do on a host what a customer will do, with a test VM and the ordinary API.

The check is a series of steps. Each yields a `Finding`: an outcome, a reason code and a message. While it runs, this
command renews a lease at the API. The server deletes the test VM and its backup when that lease ends, so nothing here
has to undo anything.
"""

from __future__ import annotations

import contextlib
import secrets
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeVar

from bettercompute.capacity import findings, gpus
from bettercompute.capacity.findings import FAILED, OK, SKIPPED, WARNING, Finding, SshPortState, passed
from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.instances.check_guest import GuestSshAccess
from bettercompute.cli.instances.options import drop_unset_fields
from bettercompute.cli.waiting import deadline, poll_until
from bettercompute.errors import BetterComputeError, Refused
from bettercompute.protocol.simulated import SIMULATED_GUEST
from bettercompute.protocol.statuses import Reason
from bettercompute.text.quantities import format_duration

__all__: list[str] = []

WAIT_MS: Final = 600_000

_Answer = TypeVar("_Answer")

_RENEWALS_PER_LEASE: Final = 6
_POLL_S: Final = 5
# The extra wait after the guest has booted or migrated, for its SSH server to start or for routers to learn its host.
_GRACE_MS: Final = 60_000
_PRINT_BOOT_ID: Final = "cat /proc/sys/kernel/random/boot_id"
_TEST_FILE: Final = '"$HOME"/better-compute-check'
_SKIPPED_BY_OPTION: Final = Finding(SKIPPED, "not-wanted", "--skip leaves it out")
_NO_LOGIN: Final = Finding(SKIPPED, "no-login", "it needs a guest to which the check can log in")
_STORE_FIX: Final = "let the host reach the URL that `better-compute stores list` shows, and check that store's login"


@dataclass(frozen=True, slots=True, kw_only=True)
class FullCheckOptions:
    """The options of `--full`."""

    image: str | None = None
    network: str | None = None
    user: str | None = None
    memory_bytes: int | None = None
    disk_bytes: int | None = None
    skip: Collection[str] = ()
    wait_ms: int = WAIT_MS
    """The timeout of each wait."""

    def allows_skipping(self, check: Mapping[str, str]) -> bool:
        """Return whether `--skip` names this skipped check. `--skip gpu` covers names such as `gpu 0000:3b:00.0`."""
        return check["outcome"] == SKIPPED and check["name"].partition(" ")[0] in self.skip


class _StepAborted(Exception):
    """A step cannot go on."""

    def __init__(self, outcome: str, reason: str, message: str) -> None:
        self.finding = Finding(outcome, reason, message)


def run(
    api: str | None, node_id: str, options: FullCheckOptions, *, faults: list[dict[str, str]]
) -> list[dict[str, str]]:
    """Check a host and return the findings.

    `faults` are the problems that `capacity check` found before the full check. Both are saved in the host's record.
    """
    client = ApiClient.from_environment(api)
    try:
        lease = client.post(path_of("capacity", node_id, "checks"), {})
    except Refused as refused:
        if refused.reason != Reason.CONFLICT:
            raise
        return [_row("boot", Finding(SKIPPED, refused.code, refused.message))]
    path = path_of("capacity", node_id, "checks", lease["check_id"])
    with contextlib.ExitStack() as stack:
        check = _Check(client, node_id, path, options, GuestSshAccess(client, stack))
        try:
            with _renewing_lease(ApiClient.from_environment(api), path, lease_ms=lease["lease_ms"]):
                check.run(lease["approval_batch_id"])
        except BaseException:
            output.note(f"{node_id}: the check has stopped; the server deletes its test VM and its backup")
            with contextlib.suppress(BetterComputeError):
                client.patch(path, {"end": True})
            raise
    stored_rows = [{key: row[key][:2_000] for key in ("name", *Finding._fields)} for row in (*faults, *check.rows)]
    client.patch(path, {"checks": stored_rows})
    return check.rows


@contextlib.contextmanager
def _renewing_lease(client: ApiClient, path: str, *, lease_ms: int) -> Iterator[None]:
    """Renew the lease during the block. If it expires anyway, the next step notices that the test VM is deleted."""
    ended = threading.Event()

    def renew() -> None:
        while not ended.wait(lease_ms / 1000 / _RENEWALS_PER_LEASE):
            with contextlib.suppress(BetterComputeError):
                client.patch(path, {})

    threading.Thread(target=renew, daemon=True).start()
    try:
        yield
    finally:
        ended.set()


def _row(name: str, finding: Finding) -> dict[str, str]:
    """Return a finding in the form of the host's other checks. It names no VM runtime."""
    return {"name": name, "runtime": "", **finding._asdict()}


class _Check:
    """The steps of one host's check. It has one test VM at a time."""

    def __init__(
        self, client: ApiClient, node_id: str, lease_path: str, options: FullCheckOptions, access: GuestSshAccess
    ) -> None:
        self._client, self._node_id, self._options, self._access = client, node_id, options, access
        self._lease_path = lease_path
        self.rows: list[dict[str, str]] = []
        self._vm: Mapping[str, Any] = {}
        # Each is empty until a step sets it.
        self._ssh_user = self._test_file_text = self._backup_image = ""
        self._gpu_report = ""
        """The output of `findings.GPU_SCRIPT` in a guest. `_pass_through` sets it for the `nvidia-smi` step."""
        self._bypasses_tunnel = False
        """Whether ssh connects to the guest's IP address, because its host opens no tunnel."""
        self._is_reachable_by_address = False
        """Whether a login at the guest's public IP address has worked."""
        self._began_s = time.monotonic()

    def run(self, approval_batch_id: str | None) -> None:
        """Take all steps."""
        has_booted = self._step("boot", partial(self._boot_first, approval_batch_id))
        can_log_in = self._step("login", self._log_in, possible=has_booted)
        self._step("address", self._log_in_by_address, possible=can_log_in)
        can_still_log_in = can_log_in  # a failed restore leaves no guest to migrate, but the GPU steps boot their own
        if self._step("backup", self._back_up, possible=can_log_in):
            can_still_log_in = self._step("restore", self._restore)
        self._step("migration", self._migrate, possible=can_still_log_in)
        self._check_gpus(can_log_in=can_log_in)
        if self._vm:
            self._step("cleanup", self._clean_up)

    def _check_gpus(self, *, can_log_in: bool) -> None:
        """Check the price of each GPU, and then pass each through to a VM."""
        host = self._client.get(path_of("capacity", self._node_id))
        # A device with a `parent_id` is a MIG partition of that GPU. A GPU's id is its PCI address.
        whole_gpus = [gpu for gpu in host["gpus"] if not gpu["parent_id"]]
        for gpu in whole_gpus:
            self._step(f"price {gpu['device_id']}", partial(self._check_price, gpu["model"]))
        tested: set[str] = set()
        for gpu in whole_gpus:
            address = gpu["device_id"]
            if address in tested:  # a VM may get several GPUs together
                continue
            self._gpu_report = ""
            if not self._step(f"gpu {address}", partial(self._pass_through, address), possible=can_log_in):
                continue
            tested.update(self._vm["device_ids"])
            if count := findings.count_nvidia_gpus(self._gpu_report):
                evaluate_driver = partial(findings.evaluate_nvidia_driver, self._gpu_report, count=count)
                self._step(f"nvidia-smi {address}", evaluate_driver)
        divided_gpus = {device["parent_id"] for device in host["gpus"]} - {""}
        for address in sorted(divided_gpus):
            self._step(f"gpu {address}", lambda: Finding(SKIPPED, "mig", "it is divided by MIG, so no VM can get it"))

    def _step(self, name: str, step: Callable[[], Finding], *, possible: bool = True) -> bool:
        """Run a step, record its finding, and return whether it passed.

        `possible` is false if the step has to be skipped, because there is no guest to log in to.
        """
        try:
            if name.partition(" ")[0] in self._options.skip:
                finding = _SKIPPED_BY_OPTION
            elif not possible:
                finding = _NO_LOGIN
            else:
                finding = step()
        except _StepAborted as ended:
            finding = ended.finding
        except Refused as refused:
            if refused.reason not in (Reason.CONFLICT, Reason.NO_ROOM):
                raise
            finding = Finding(SKIPPED if refused.reason == Reason.NO_ROOM else FAILED, refused.code, refused.message)
        self.rows.append(_row(name, finding))
        self._log(f"{name}: {finding.outcome}")
        return finding.outcome == OK

    def _log(self, text: str) -> None:
        minutes, seconds = divmod(int(time.monotonic() - self._began_s), 60)
        output.note(f"{self._node_id} [{minutes}:{seconds:02}] {text}")

    def _wait_for(self, read: Callable[[], _Answer], is_done: Callable[[_Answer], object], what: str) -> _Answer:
        answer = poll_until(read, is_done, until_s=deadline(self._options.wait_ms))
        if not is_done(answer):
            detail = answer.get("message") if isinstance(answer, dict) else ""
            problem = f"{what} has not finished within {format_duration(self._options.wait_ms)}"
            raise _StepAborted(
                FAILED, "timeout", f"{problem}: {detail or 'if the host is only slow, raise --step-timeout'}"
            )
        return answer

    def _vm_path(self, *segments: str) -> str:
        return path_of("instances", self._vm["instance_id"], *segments)

    def _refresh_vm(self) -> Mapping[str, Any]:
        """Fetch the test VM's current state. Abort the step if the VM can no longer run."""
        vm: dict[str, Any] = self._client.get(self._vm_path())
        self._vm = vm
        if vm["state"] in ("deleting", "deleted"):
            problem = "the test VM was deleted, by somebody or because this command could not renew its lease"
            raise _StepAborted(SKIPPED, "test-vm-deleted", f"{problem}: run the check again")
        if vm["state"] in ("failed", "lost"):
            raise _StepAborted(FAILED, vm["reason"], vm["message"])
        if vm["state"] == "off":
            problem = f"the guest has powered itself off: boot {vm['image']} by hand, and watch `instances console`"
            raise _StepAborted(FAILED, "no-boot", problem)
        return vm

    def _wait_until_running(self, what: str) -> None:
        self._wait_for(self._refresh_vm, lambda vm: vm["state"] == "running" and not vm["rebuilding"], what)

    def _boot_first(self, approval_batch_id: str | None) -> Finding:
        if approval_batch_id:
            problem = "approvers must allow the node to host instances"
            return Finding(SKIPPED, "approval-required", f"{problem}: better-compute approve {approval_batch_id}")
        self._log("waiting for the host's report")
        # The answer to a renewal of the lease also says why the host takes no VM yet.
        renew = partial(self._client.patch, self._lease_path, {})
        self._wait_for(renew, lambda lease: lease["reason"] != "not-reported", "the host's report of its capacity")
        self._boot()
        return passed(f"image {self._vm['image']}, network {self._vm['network']}")

    def _boot(self, gpu: str | None = None) -> None:
        names = ("image", "network", "memory_bytes", "disk_bytes")
        request = {name: getattr(self._options, name) for name in names}
        request |= {"gpu": gpu, "ssh_keys": [self._access.public_key]}
        self._vm = self._client.post(f"{self._lease_path}/instances", drop_unset_fields(request))
        self._log(f"starting {self._vm['name']} from {self._vm['image']}" + (f" with {gpu}" if gpu else ""))
        self._wait_until_running("the start of the test VM")

    def _delete_vm(self) -> None:
        self._client.delete(self._vm_path())
        read = partial(self._client.get, self._vm_path())
        self._wait_for(read, lambda vm: vm["state"] == "deleted", "the deletion of the test VM")

    def _log_in(self, *, is_first_boot: bool = True) -> Finding:
        """Wait until ssh logs in through the host's tunnel, so that a network fault cannot look like a guest fault."""
        self._log("waiting for the guest's SSH server")
        until_s = deadline(self._options.wait_ms)
        ssh_error = ""
        while True:
            vm = self._refresh_vm()
            # `port` is an error message instead of an `SshPortState` if the host opens no tunnel.
            port, console = self._access.probe_ssh_port(vm), self._access.console(vm)
            if SIMULATED_GUEST in f"{port} {console}":  # the runtime's name does not show that a host is simulated
                raise _StepAborted(SKIPPED, "simulated", "the host only simulates its guests")
            self._ssh_user = self._choose_user(vm, console or "")
            self._bypasses_tunnel = not isinstance(port, SshPortState)
            if port is SshPortState.OPEN or (self._bypasses_tunnel and vm["login"]["address"]):
                self._access.forget_host_key()
                ssh_error = self._access.run(vm, "true", user=self._ssh_user, directly=self._bypasses_tunnel).error
                if not ssh_error:
                    return passed(f"as {self._ssh_user}, with an SSH key")
            # Shorten the wait once the log shows a finished boot. After a reboot, that could be an earlier boot's line.
            if is_first_boot and findings.has_boot_finished(console or ""):
                until_s = min(until_s, deadline(max(_GRACE_MS, self._options.wait_ms // 5)))
            if time.monotonic() >= until_s:
                break
            time.sleep(_POLL_S)
        # No login has worked. Only the port's state and the console log together can tell why.
        has_tunnel = isinstance(port, SshPortState)
        if isinstance(port, SshPortState) and console is not None:
            raise _StepAborted(*findings.diagnose_login_failure(port, console, user=self._ssh_user, ssh_said=ssh_error))
        why_unknown = "the host sends no console log" if has_tunnel else port
        problem = (
            f"no login as {self._ssh_user} ({ssh_error or 'no connection'}), and the cause is unknown: {why_unknown}"
        )
        raise _StepAborted(FAILED if ssh_error or has_tunnel else SKIPPED, "no-tunnel", problem)

    def _choose_user(self, vm: Mapping[str, Any], console: str) -> str:
        """Return the SSH user: from --user, the API or the console log, or else that of the last attempt, or root."""
        stated_user = self._options.user or vm["login"]["key_user"] or findings.find_ssh_key_user(console)
        return stated_user or self._ssh_user or "root"

    def _run_in_guest(self, script: str) -> str:
        ran = self._access.run(self._vm, script, user=self._ssh_user, directly=self._bypasses_tunnel)
        if ran.error:
            self._refresh_vm()  # aborts with the real cause if the VM has stopped
            raise _StepAborted(
                FAILED, "ssh-failed", f"a command in the guest has failed: {ran.error}; run the check again"
            )
        return ran.printed.strip()

    def _log_in_by_address(self) -> Finding:
        if not (address := self._vm["login"]["address"]):
            problem = f"network {self._vm['network']} is behind NAT: give --network with public addresses"
            return Finding(SKIPPED, "no-public-address", problem)
        self._verify_reachable()
        if self._access.is_reached_by_local_tap(self._vm):
            problem = "this is the host itself, which needs no route to its guests: run the check on another machine"
            return Finding(SKIPPED, "same-machine", problem)
        self._is_reachable_by_address = True
        return passed(f"this machine has logged in at {address}")

    def _verify_reachable(self) -> None:
        """Log in by the guest's address. ssh knows the host key by now, so another machine cannot pose as it."""
        address, node_id = self._vm["login"]["address"], self._vm["node_id"]
        self._log(f"logging in at {address}")
        attempt = partial(self._access.run, self._vm, "true", user=self._ssh_user, directly=True)
        until_s = deadline(min(_GRACE_MS, self._options.wait_ms))
        ssh_error = poll_until(attempt, lambda ran: not ran.error, until_s=until_s, longest_s=_POLL_S).error
        if any(text in ssh_error for text in ("Host key verification failed", "Permission denied")):
            fix = "take that address out of the network, or correct its route"
            raise _StepAborted(FAILED, "other-machine-answers", f"another machine answers at {address}: {fix}")
        if ssh_error:
            problem = f"{node_id} reaches the guest, but this machine does not at {address} ({ssh_error})"
            fix = f"route the address to {node_id} upstream, and open port 22 in the firewalls on the way"
            raise _StepAborted(FAILED, "no-route", f"{problem}: {fix}; see docs/vms/upstream.md")

    def _run_workflow(self, verb: str, request: Mapping[str, Any], what: str, *, fix: str) -> Mapping[str, Any]:
        """Start a backup or a migration, wait until it succeeds, and return its workflow record."""
        operation_id = self._client.post(self._vm_path(verb), request)["operation_id"]
        read = partial(self._client.get, self._vm_path("workflows", operation_id))
        try:
            finished: Mapping[str, Any] = self._wait_for(read, lambda workflow: workflow["ended_at"], what)
        except _StepAborted as aborted:
            with contextlib.suppress(Refused):  # cancel the workflow, or it would block the next step
                self._client.post(self._vm_path(verb, "cancel"), {})
                poll_until(read, lambda workflow: workflow["ended_at"], until_s=deadline(_GRACE_MS))
            raise _StepAborted(FAILED, aborted.finding.reason, f"{aborted.finding.message}; or else {fix}") from None
        self._refresh_vm()
        if finished["state"] != "succeeded":
            raise _StepAborted(FAILED, finished["reason"], f"{what} has failed: {finished['message']}; {fix}")
        return finished

    def _back_up(self) -> Finding:
        if not self._client.get("/v1/stores")["items"]:
            return Finding(SKIPPED, "no-store", "there is no backup storage: add it with `better-compute stores add`")
        self._log("writing a file in the guest, and backing it up")
        self._test_file_text = secrets.token_hex(16)
        self._run_in_guest(f"echo {self._test_file_text} >{_TEST_FILE} && sync")
        self._backup_image = self._run_workflow("backup", {}, "the backup", fix=_STORE_FIX)["image"]
        return passed("of the running guest")

    def _restore(self) -> Finding:
        self._log("overwriting the file, and restoring the backup")
        self._run_in_guest(f"echo overwritten >{_TEST_FILE} && sync")
        self._client.post(self._vm_path("rebuild"), {"image": self._backup_image})
        self._wait_until_running("the restore")
        self._log_in(is_first_boot=False)
        if self._run_in_guest(f"cat {_TEST_FILE} 2>&1; true") != self._test_file_text:
            fix = "use an image whose home directories are on its disk; if they are, report this as a bug"
            return Finding(FAILED, "data-not-restored", f"the restored guest lacks what it had written: {fix}")
        return passed("the guest has booted with the file as it was")

    def _migrate(self) -> Finding:
        others = [host for host in self._client.get("/v1/capacity")["items"] if host["node_id"] != self._node_id]
        if not any(host["enabled"] and host["runtimes"] for host in others):
            return Finding(SKIPPED, "no-second-host", "no other host is enabled")
        boot_id = self._run_in_guest(_PRINT_BOOT_ID)
        pauses = []
        fix = "see docs/vms/moves.md for what live migration needs"
        for request in ({}, {"node_id": self._node_id}):  # to any other host, and back
            self._log(f"migrating the guest live to {request.get('node_id', 'another host')}")
            moved = self._run_workflow("move", {"live": True, **request}, "the live migration", fix=fix)
            pauses.append(f"{self._vm['node_id']} (paused for {moved['pause_ms'] or 0} ms)")
            if self._run_in_guest(_PRINT_BOOT_ID) != boot_id:
                problem = f"the guest has rebooted on {self._vm['node_id']}"
                return Finding(FAILED, "guest-rebooted", f"{problem}: give the hosts one `capacity cpu-model`")
            if self._is_reachable_by_address:
                self._verify_reachable()
        return passed(f"live to {' and back to '.join(pauses)}")

    def _check_price(self, model: str) -> Finding:
        """Check that a GPU model has a price: its own, a plan's, or the general price `*`."""
        prices = self._client.get("/v1/prices")
        plans = [
            f"plan {plan['name']}"
            for plan in self._client.pages("/v1/plans")
            if plan["gpus"] and plan["gpu_model"] and gpus.closest_name(model, [plan["gpu_model"]])
        ]
        name = gpus.closest_name(model, prices["gpus"])  # its name in the price list, or None
        in_plans = "".join(f"; also sold by {plan}" for plan in plans[:5])
        fix = "give it its own with `better-compute prices set --gpu MODEL=PRICE`"
        if (price := prices["gpus"].get(name or "*")) is None:
            if plans:
                return passed(f"{model}: priced only by {', '.join(plans[:5])}")
            return Finding(WARNING, "no-price", f"{model} has no price, so it costs nothing: {fix}")
        costs = f"{price} {prices['currency']} an hour"
        if name is None:
            return Finding(WARNING, "general-price", f"{model} gets only the general price, {costs}{in_plans}: {fix}")
        return passed(f"{model}: {costs}, as {name}{in_plans}")

    def _fetch_gpu(self, address: str) -> Mapping[str, Any]:
        host = self._client.get(path_of("capacity", self._node_id))
        if (found := next((device for device in host["gpus"] if device["device_id"] == address), None)) is None:
            raise _StepAborted(
                FAILED, "gone", "the host no longer lists it: look at `dmesg` there, and power-cycle the host"
            )
        gpu: Mapping[str, Any] = found
        return gpu

    def _pass_through(self, address: str) -> Finding:
        """Pass a GPU through to two guests in turn, because only the second shows whether it survives a reset."""
        if (gpu := self._fetch_gpu(address))["fault"]:
            return Finding(SKIPPED, gpu["fault"], f"it is out of service: {gpu['fault_message']}")
        is_sold = gpu["allocation_id"] and gpu["instance_id"] != self._vm["instance_id"]
        if is_sold:
            return Finding(SKIPPED, "gpu-sold", "an instance or a booking has it: check it when it is free")
        self._delete_vm()  # the VM of the earlier steps: the check may have only one at a time
        for turn in ("first", "second"):
            try:
                self._wait_until_gpu_clean(address)
                self._boot(address)
                self._log_in()
                printed = self._run_in_guest(findings.GPU_SCRIPT) + "\n"
                count = len(self._vm["device_ids"])
                if (seen := findings.evaluate_guest_gpus(printed, count=count)).outcome != OK:
                    raise _StepAborted(*seen)
            except _StepAborted as ended:
                return ended.finding._replace(message=f"with its {turn} guest, {ended.finding.message}")
            # Keep the first guest's report if it shows a driver failure, so that the second cannot hide it.
            earlier_finding = findings.evaluate_nvidia_driver(
                self._gpu_report, count=findings.count_nvidia_gpus(printed)
            )
            if earlier_finding.outcome != FAILED:
                self._gpu_report = printed
            self._delete_vm()
        self._wait_until_gpu_clean(address)
        return passed(f"two guests in turn have seen {' and '.join(self._vm['device_ids'])}, with its memory mapped")

    def _wait_until_gpu_clean(self, address: str) -> None:
        """Wait until the host has cleaned the GPU for its next user. Abort the step on a fault or a timeout."""
        gpu = poll_until(
            partial(self._fetch_gpu, address),
            lambda device: device["fault"] or not device["not_clean"],
            until_s=deadline(self._options.wait_ms),
        )
        if gpu["fault"] or gpu["not_clean"]:
            problem = f"the host does not offer it: {gpu['fault_message'] or gpu['not_clean']}"
            raise _StepAborted(FAILED, gpu["fault"] or "not-clean", problem)

    def _clean_up(self) -> Finding:
        self._delete_vm()
        if self._backup_image:
            self._wait_for(self._has_backup, lambda exists: not exists, "the removal of the backup")
        return passed("the test VM is deleted")

    def _has_backup(self) -> bool:
        try:
            return bool(self._client.get(path_of("images", self._backup_image)))
        except Refused as refused:
            if refused.reason != Reason.NOT_FOUND:
                raise
            return False
