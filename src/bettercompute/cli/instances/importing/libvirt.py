"""Read and control a local libvirt domain for its import, with `virsh`.

`LIBVIRT_DEFAULT_URI` chooses the connection.
"""

from __future__ import annotations

import contextlib
import shlex
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from urllib.parse import urlsplit
from xml.etree.ElementTree import Element

from bettercompute.cli.disk_sources import SourceDisk
from bettercompute.cli.instances.importing import libvirt_domain, shared_disks
from bettercompute.cli.instances.importing.programs import output_of
from bettercompute.cli.instances.importing.source import DiskChoice, DiskUser, Drive, SourceVm, refuse_source
from bettercompute.errors import Refused

__all__: list[str] = []


@dataclass(frozen=True, slots=True)
class Libvirt:
    """A libvirt domain as the `Source` of an import, which is the original VM."""

    name: str

    def identity(self) -> str:
        """Return the platform alone: libvirt keeps UUIDs unique, and a domain may be renamed."""
        return "a libvirt domain"

    def reusable_name(self) -> str:
        """Return its name. A later VM may get the same one, because hosting panels name domains by reused numbers."""
        return f"libvirt:{self.name}"

    def describe(self, choice: DiskChoice) -> SourceVm:
        """Return the domain's running configuration."""
        if urlsplit(output_of("virsh", "uri").strip()).hostname:
            raise refuse_source(
                "virsh connects to another host, whose disks are not here", "run the import on that host"
            )
        vm = libvirt_domain.describe(self._xml(), choice)
        # virsh treats a numeric name as the id of a running domain. That may be another VM, and changes at each start.
        if self.name not in (vm.name, vm.hardware.uuid):
            raise refuse_source(f"libvirt takes {self.name} for its domain {vm.name}", "give the domain's UUID")
        if self._virsh("snapshot-list", "--name").strip():
            vm = replace(vm, warnings=[*vm.warnings, "its snapshots are not copied"])
        if self._dominfo().get("Persistent") != "yes":
            warning = "it is transient, so --finish defines it: first take it out of the program that has started it"
            vm = replace(vm, warnings=[*vm.warnings, warning])
        variables = vm.uefi_variables
        # libvirt creates the NVRAM file at the first start, so a domain fresh from virt-v2v has none.
        # If the file has a `fault`, such as an unsafe path, keep it without testing it, so that the fault is reported.
        if variables and not variables.fault and not Path(variables.volume).exists():
            vm = replace(vm, uefi_variables=None)
        return vm

    @contextlib.contextmanager
    def opened(self, drive: Drive) -> Iterator[SourceDisk]:
        """Yield a drive as QEMU names it."""
        yield SourceDisk(name=_location_of(drive), format=drive.format, other_files=drive.other_files)

    def reported_addresses(self, mac_address: str) -> list[str]:
        """Return the IP addresses of a NIC according to the guest agent."""
        # A row is like `eth0 52:54:00:12:34:56 ipv4 192.0.2.7/24`. The name may have spaces, so count from the end.
        rows = map(str.split, self._virsh("domifaddr", "--source", "agent", "--full").lower().splitlines())
        wanted_columns = ([mac_address, "ipv4"], [mac_address, "ipv6"])
        return [row[-1].partition("/")[0] for row in rows if row[-3:-1] in wanted_columns]

    def other_users(self, disks: Sequence[Drive]) -> list[DiskUser]:
        """Return the other domains of this host that use these disks."""
        own_uuid = self._xml().findtext("uuid")
        uuids = [uuid for uuid in output_of("virsh", "list", "--all", "--uuid").split() if uuid != own_uuid]
        # One call reads all domains. It ends with this domain, because virsh reports only the last command's failure,
        # and another domain may be gone by now.
        commands = "; ".join(f"dumpxml {uuid}" for uuid in (*uuids, own_uuid))
        *other_domains, _own_domain = libvirt_domain.parse(f"<domains>{output_of('virsh', commands)}</domains>")
        locations = [(disk, _location_or_name_of(disk)) for disk in disks]
        users = []
        for domain in other_domains:
            name = f"the domain {domain.findtext('name')}"
            is_active = domain.get("id", "-1") != "-1"  # only a started domain has an id
            for other in libvirt_domain.attached_disks(domain):
                other_location = _location_or_name_of(other)
                users += [
                    DiskUser(key=disk.key, name=name, may_write=is_active and not other.is_read_only)
                    for disk, location in locations
                    if shared_disks.is_shared(disk, other, locations=(location, other_location))
                ]
        return users

    def obstacles(self, choice: DiskChoice, *, locked_by_us: bool) -> list[str]:  # noqa: ARG002 - libvirt has no locks
        """Return the reasons why the domain cannot be shut down and kept off."""
        info, domain = self._dominfo(), self._xml()
        reasons = []
        is_saved = info.get("Managed save") == "yes"
        if is_saved or info.get("State") not in ("running", "in shutdown", "shut off"):
            reasons.append(f"it is {'saved' if is_saved else info.get('State')}, so it cannot shut down: resume it")
        if info.get("Persistent") == "yes" and _hardware_differs(domain, self._xml("--inactive"), choice):
            reasons.append("changes to its hardware are pending: restart it, or undo them with `virsh edit`")
        if domain.findtext("on_poweroff", "destroy") != "destroy":
            reasons.append("libvirt would restart it: set on_poweroff to destroy, and restart it")
        return reasons

    def is_off(self) -> bool:
        """Return whether it is certainly off."""
        return self._dominfo().get("State") == "shut off"

    def has_autostart(self) -> bool:
        """Return whether it starts when its host boots."""
        return self._dominfo().get("Autostart") == "enable"

    def set_autostart(self, *, on: bool) -> None:
        """Change whether it starts when its host boots."""
        self._virsh("autostart", *(() if on else ("--disable",)))

    def request_shutdown(self, *, timeout_s: int) -> None:  # noqa: ARG002 - virsh does not wait
        """Ask the guest to shut down, through its agent or by the power button."""
        # libvirt forgets a transient domain when it is off, which would make a rollback impossible.
        if self._dominfo().get("Persistent") != "yes":
            with tempfile.NamedTemporaryFile("w", encoding="utf-8") as file:
                file.write(self._virsh("dumpxml", "--inactive", "--security-info"))
                file.flush()
                output_of("virsh", "define", file.name)
        self._virsh("shutdown")

    def lock(self) -> None:
        """Do nothing, because libvirt cannot forbid a start."""

    def way_back(self, *, autostart: bool, start: bool = True, unlock: bool = True) -> list[str]:  # noqa: ARG002 - libvirt has no lock
        """Return the rollback commands, which put the domain into service again."""
        name = shlex.quote(self.name)
        commands = []
        if autostart:
            commands.append(f"virsh autostart {name}")
        if start:
            commands.append(f"virsh start {name}")
        return commands

    def _virsh(self, command: str, *options: str) -> str:
        return output_of("virsh", command, "--domain", self.name, *options)

    def _xml(self, *options: str) -> Element:
        return libvirt_domain.parse(self._virsh("dumpxml", *options))

    def _dominfo(self) -> dict[str, str]:
        lines = (line.partition(":") for line in self._virsh("dominfo").splitlines())
        return {name: value.strip() for name, _, value in lines}


def _location_of(drive: Drive) -> str:
    if drive.pool:
        return output_of("virsh", "vol-path", f"--pool={drive.pool}", f"--vol={drive.volume}").strip()
    return drive.volume


def _location_or_name_of(drive: Drive) -> str:
    """Return a drive's path, or its name if its pool is not active."""
    try:
        return _location_of(drive)
    except Refused:
        return f"{drive.pool}/{drive.volume}"


def _hardware_differs(current: Element, pending: Element, choice: DiskChoice) -> bool:
    return libvirt_domain.describe(current, choice).hardware != libvirt_domain.describe(pending, choice).hardware
