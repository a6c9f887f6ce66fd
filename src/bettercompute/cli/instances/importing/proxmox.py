"""Read and control a VM on this Proxmox VE node for its import, with Proxmox's own programs."""

from __future__ import annotations

import contextlib
import functools
import json
import re
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from bettercompute.cli.disk_sources import SourceDisk
from bettercompute.cli.instances.importing import proxmox_config, proxmox_volumes
from bettercompute.cli.instances.importing.programs import TIMEOUT_S, output_of
from bettercompute.cli.instances.importing.proxmox_config import Config, is_on
from bettercompute.cli.instances.importing.proxmox_firewall import Firewall
from bettercompute.cli.instances.importing.source import DiskChoice, DiskUser, Drive, SourceVm, refuse_source
from bettercompute.errors import Refused, Unavailable

__all__: list[str] = []

# The lock that keeps the VM off after its import. Proxmox allows only certain names, so we borrow `migrate`. The lock
# `backup` would not do, because it does not survive a reboot.
_LOCK: Final = "migrate"
# Each node has the configurations of the whole cluster here. Proxmox's programs would take a second for each guest.
_NODES: Final = Path("/etc/pve/nodes")
# Maps the folder of each type of guest to its name in Proxmox's API, and in messages.
_GUEST_TYPES: Final = {"qemu-server": ("qemu", "VM"), "lxc": ("lxc", "container")}


@dataclass(frozen=True, slots=True)
class Proxmox:
    """A Proxmox VM as the `Source` of an import, which is the original VM."""

    vmid: str

    def identity(self) -> str:
        """Return its VMID, because a restored or copied VM keeps the UUID."""
        return f"proxmox:{self.vmid}"

    def reusable_name(self) -> str:
        """Return its VMID, because Proxmox gives a new VM the lowest free one."""
        return self.identity()

    def describe(self, choice: DiskChoice) -> SourceVm:
        """Return the configuration that it runs with."""
        config = self._config()
        vm = proxmox_config.describe(config, choice, firewall=self._firewall())
        return replace(vm, name=vm.name or f"vm-{self.vmid}")

    def opened(self, drive: Drive) -> AbstractContextManager[SourceDisk]:
        """Make a drive readable for the time of a `with` block."""
        return proxmox_volumes.open_volume(drive, vmid=self.vmid)

    def reported_addresses(self, mac_address: str) -> list[str]:
        """Return the IP addresses of a NIC according to the guest agent."""
        response = _pvesh_get(f"/nodes/localhost/qemu/{self.vmid}/agent/network-get-interfaces")
        try:
            matching_nics = [
                nic for nic in response["result"] if nic.get("hardware-address", "").lower() == mac_address
            ]
            return [str(address["ip-address"]) for nic in matching_nics for address in nic.get("ip-addresses", ())]
        except TypeError, AttributeError, LookupError:
            raise refuse_source("its guest agent has listed no NICs", "update the agent") from None

    def other_users(self, disks: Sequence[Drive]) -> list[DiskUser]:
        """Return the cluster's other VMs and containers that use these disks."""
        locate = functools.cache(proxmox_volumes.location_of)
        return [
            DiskUser(key=disk.key, name=name, may_write=not (other.is_read_only or _is_stopped(api_path)))
            for name, api_path, config in self._other_guests()
            for other in proxmox_config.attached_disks(config)
            for disk in disks
            if proxmox_volumes.is_shared(disk, other, locate=locate)
        ]

    def obstacles(self, choice: DiskChoice, *, locked_by_us: bool) -> list[str]:
        """Return the reasons why the VM cannot be shut down and kept off."""
        config, status = self._config(), self._status()
        reasons = []
        lock = config.get("lock")
        is_kept_off_by_import = lock == _LOCK and locked_by_us and status == "stopped"
        if "vmstate" in config or status not in ("running", "stopped"):
            reasons.append(
                f"it is {'hibernated' if 'vmstate' in config else status}, so it cannot shut down: resume it"
            )
        elif lock and not is_kept_off_by_import:
            reasons.append(f"it is locked ({lock}): wait for that task, or if none runs, run `qm unlock {self.vmid}`")
        # For a VM under HA, `qm shutdown` only queues a request, and the HA manager cuts the power after a timeout.
        # So a running VM must not be managed by HA at all, and one that is off must not be restarted by it.
        safe_ha_states = ("ignored", "stopped", "disabled") if status == "stopped" else ("ignored",)
        if self._requested_ha_state() not in safe_ha_states:
            reasons.append(f"high availability would restart it: run `ha-manager remove vm:{self.vmid}`")
        # Proxmox applies pending changes as soon as the VM is off. Plain `qm config` shows them as if already made.
        pending_config = proxmox_config.parse(output_of("qm", "config", self.vmid))
        if proxmox_config.describe(config, choice).hardware != proxmox_config.describe(pending_config, choice).hardware:
            reasons.append(f"changes to its hardware are pending: revert those that `qm pending {self.vmid}` lists")
        return reasons

    def is_off(self) -> bool:
        """Return whether it is certainly off."""
        return self._status() == "stopped"

    def has_autostart(self) -> bool:
        """Return whether it starts when its host boots."""
        return is_on(self._config().get("onboot"))

    def set_autostart(self, *, on: bool) -> None:
        """Change whether it starts when its host boots."""
        output_of("qm", "set", self.vmid, "--onboot", str(int(on)))

    def request_shutdown(self, *, timeout_s: int) -> None:
        """Ask the guest to shut down, and wait for that."""
        options = ("--timeout", str(timeout_s), "--forceStop", "0")
        output_of("qm", "shutdown", self.vmid, *options, timeout_s=timeout_s + TIMEOUT_S)

    def lock(self) -> None:
        """Make Proxmox refuse to start, change, migrate or back up the VM."""
        if self._config().get("lock") != _LOCK:
            output_of("qm", "set", self.vmid, "--lock", _LOCK)

    def way_back(self, *, autostart: bool, start: bool = True, unlock: bool = True) -> list[str]:
        """Return the rollback commands, which put the VM into service again."""
        commands = [f"qm unlock {self.vmid}"] if unlock else []
        if autostart:
            commands.append(f"qm set {self.vmid} --onboot 1")
        if start:
            commands.append(f"qm start {self.vmid}")
        return commands

    def _config(self) -> Config:
        try:
            # Without --current, pending changes are shown as if they had been made.
            return proxmox_config.parse(output_of("qm", "config", self.vmid, "--current", "1"))
        except Refused as refusal:
            if "does not exist" in refusal.message:
                raise self._not_here() from None
            raise

    def _other_guests(self) -> Iterator[tuple[str, str, Config]]:
        """Yield the name, the path in Proxmox's API and the configuration of each other guest of the cluster."""
        for folder, (api_type, noun) in _GUEST_TYPES.items():
            for file in sorted(_NODES.glob(f"*/{folder}/*.conf")):
                if file.stem == self.vmid or not file.stem.isdecimal():
                    continue
                try:
                    config = proxmox_config.parse(file.read_text(encoding="utf-8", errors="replace"))
                except FileNotFoundError:  # the guest has just been destroyed or migrated
                    continue
                yield f"{noun} {file.stem}", f"/nodes/{file.parent.parent.name}/{api_type}/{file.stem}", config

    def _firewall(self) -> Firewall | None:
        path = f"/nodes/localhost/qemu/{self.vmid}/firewall"
        options = {name: str(value).lower() for name, value in _pvesh_get(f"{path}/options").items()}
        if not is_on(options.get("enable")):
            return None
        names = [ip_set["name"] for ip_set in _pvesh_get(f"{path}/ipset") if ip_set["name"].startswith("ipfilter-")]
        return Firewall(
            options=options,
            has_rules=any(is_on(str(rule.get("enable"))) for rule in _pvesh_get(f"{path}/rules")),
            ip_sets={
                name: [entry["cidr"] for entry in _pvesh_get(f"{path}/ipset/{name}") if not entry.get("nomatch")]
                for name in names
            },
        )

    def _not_here(self) -> Refused:
        """Return the error for a VMID that is no VM on this node, saying what or where it is instead."""
        guests: list[Any] = []
        with contextlib.suppress(Refused):
            guests = _pvesh_get("/cluster/resources", "--type", "vm")
        guest = next((resource for resource in guests if str(resource.get("vmid")) == self.vmid), None)
        if guest is None:
            return refuse_source(f"this node has no VM {self.vmid}", "`qm list` shows its VMs")
        if guest.get("type") != "qemu":
            return refuse_source(f"{self.vmid} is a container, which has no kernel to boot", "import only VMs")
        return refuse_source(f"VM {self.vmid} is on the node {guest.get('node')}", "run the import there")

    def _status(self) -> str:
        return proxmox_config.parse(output_of("qm", "status", self.vmid)).get("status", "in an unknown state")

    def _requested_ha_state(self) -> str:
        """Return the state in which the HA manager is to keep the VM, or `ignored` if it does not manage the VM."""
        # Match the line `vm:VMID`, and capture the indented settings below it.
        resource = re.search(
            rf"^vm: ?{self.vmid}\s*?$((?:\n[ \t].*)*)", output_of("ha-manager", "config"), re.MULTILINE
        )
        if resource is None:
            return "ignored"
        state = re.search(r"^\s+state (\w+)", resource[1], re.MULTILINE)
        return state[1] if state else "started"


def _is_stopped(api_path: str) -> bool:
    """Return whether a guest is certainly off. It may be running on a node that does not answer."""
    try:
        return bool(_pvesh_get(f"{api_path}/status/current").get("status") == "stopped")
    except Refused, Unavailable:
        return False


def _pvesh_get(path: str, *options: str) -> Any:
    text = output_of("pvesh", "get", path, *options, "--output-format", "json")
    try:
        # The JSON is the last line. Other output may precede it.
        return json.loads(text.strip().rpartition("\n")[2])
    except ValueError:
        raise refuse_source(f"`pvesh get {path}` has printed no JSON", "use Proxmox VE 6 or later") from None
