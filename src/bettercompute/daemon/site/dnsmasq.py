"""DHCP and TFTP, by a dnsmasq that lives no longer than the agent.

Firmware gets an answer only if its MAC address is in the file of hosts, which lists the machines that have a boot lease
(the permission to boot over the network). The firmware loads iPXE by TFTP. iPXE then sends its own DHCP request, and
gets the URL of its script. With Secure Boot the firmware loads shim and GRUB instead. Where the agent also assigns IP
addresses, every client that is not firmware gets one, because a ramdisk or a deployed system needs its address even
without a boot lease.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
from collections.abc import Callable, Collection, Iterable, Iterator
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final

import structlog

from bettercompute.daemon.boot_settings import BootSettings
from bettercompute.daemon.commands.programs import Program, ProgramStarter
from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.site.host import search_path
from bettercompute.daemon.site.unpacking import BIOS_LOADER, SHIM, SIGNED_LOADERS, UEFI_LOADER
from bettercompute.metal.boot_script import grub_config
from bettercompute.metal.dhcp import PXE_CLASS

__all__ = ["Dnsmasq", "configuration"]

log = structlog.get_logger("bcd.site")

# A deployed system keeps its address as a fixed one and never renews it, so nobody else may ever get it.
_ADDRESS_LEASE: Final = "infinite"
# dnsmasq's messages for a relay of an unlisted network, and for a full range. Each is logged as a warning only once,
# because machines keep asking.
_COMPLAINT: Final = re.compile(r"no address range available.*|no address available|no leases left")
_COMPLAINTS_MAX: Final = 64
# Reserved by RFC 1112, so it is in no boot network.
_OUTSIDE_BOOT_NETWORKS: Final = IPv4Address("240.0.0.1")
# The file `addresses` is dnsmasq's DHCP lease file. While this marker file exists, `addresses` is new or was copied
# from elsewhere, so it may lack IP addresses that machines use. `check_addresses` removes the marker.
_UNCHECKED: Final = "addresses.unchecked"


class Dnsmasq:
    """Keeps dnsmasq's files in `folder`, and runs it."""

    def __init__(self, folder: Path, starter: ProgramStarter) -> None:
        self._folder = folder
        self._starter = starter
        self._process_id: int | None = None
        """Set once dnsmasq has installed its handler for SIGHUP."""
        self._written_hosts: str | None = None
        self._copied_loaders: Path | None = None
        self._complaints: set[str] = set()

    def allow(self, mac_addresses: Iterable[str], *, loaders: Path | None, secure_boot: Collection[str] = ()) -> None:
        """Let these machines boot, with the loaders of this folder. Raises OSError."""
        if loaders is not None and loaders != self._copied_loaders:
            with contextlib.suppress(FileNotFoundError):  # an older archive, or one that is gone from the cache
                for name in (BIOS_LOADER, UEFI_LOADER, *SIGNED_LOADERS):
                    self._write(f"tftp/{name}", (loaders / name).read_bytes())
            # If the loaders are not in the cache, the next call tries again.
            self._copied_loaders = loaders if (loaders / UEFI_LOADER).exists() else None
        # dnsmasq 2.90 crashes when it reloads a hosts file with a custom tag. So its built-in tags mark Secure Boot: an
        # ordinary machine is `known`, and one with Secure Boot gets an address outside every boot network, which
        # makes it `known-othernet`.
        hosts = "".join(
            f"{mac_address},{_OUTSIDE_BOOT_NETWORKS + number}\n" if mac_address in secure_boot else f"{mac_address}\n"
            for number, mac_address in enumerate(sorted(mac_addresses))
        )
        if hosts != self._written_hosts:
            self._write("hosts", hosts.encode())
            self._written_hosts = hosts
            self._reload()

    async def run(self, settings: BootSettings, *, address: str, port: int, ready: Callable[[], None]) -> None:
        """Serve until cancelled. Call `allow` first. If dnsmasq exits, raise OSError with its last log line."""
        text = configuration(settings, folder=self._folder, address=address, port=port)
        assigns_addresses = any(network.range for network in settings.networks)
        if not assigns_addresses:
            (self._folder / _UNCHECKED).unlink(missing_ok=True)
        elif not (_read_lease_file(self._folder) and (self._folder / "dnsmasq.conf").exists()):
            # The lease file is empty, or it was copied here: without `dnsmasq.conf`, dnsmasq has never run here.
            self._write(_UNCHECKED, b"")
        self._write("dnsmasq.conf", os.fsencode(text))
        self._write("tftp/grub/grub.cfg", grub_config(address=address, port=port).encode())
        program = Program(
            argv=("setpriv", "--pdeathsig", "KILL", "dnsmasq", f"--conf-file={self._folder / 'dnsmasq.conf'}"),
            environment={"PATH": search_path(), "LC_ALL": "C"},
        )
        line = ""
        async with self._starter.run(program, owner_id="site.dnsmasq") as running:
            assert running.errors is not None, "it has no terminal"
            try:
                while output := await running.errors.read():
                    for line in filter(None, output.decode(errors="replace").splitlines()):
                        self._log(line)
                    if self._process_id is None and b"started, version" in output:
                        self._process_id = running.process_id
                        self._reload()  # `allow` may have rewritten the hosts file while dnsmasq was starting
                        ready()
            finally:
                self._process_id = None
            code = await running.finish()
        raise OSError(0, f"dnsmasq has ended with the status {code}: {line}")

    def _log(self, line: str) -> None:
        complaint = _COMPLAINT.search(line)
        if complaint and complaint[0] not in self._complaints and len(self._complaints) < _COMPLAINTS_MAX:
            self._complaints.add(complaint[0])
            log.warning("a machine gets no answer: check `networks` under [boot]", dnsmasq=line)
        else:
            log.debug("dnsmasq", said=line)

    def _reload(self) -> None:
        if self._process_id is not None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._process_id, signal.SIGHUP)

    def _write(self, name: str, data: bytes) -> None:
        (self._folder / "tftp/grub").mkdir(parents=True, exist_ok=True)
        partial = self._folder / "partial"
        partial.write_bytes(data)
        partial.chmod(0o644)  # as root, dnsmasq sends only what everybody may read
        partial.replace(self._folder / name)


def check_addresses(folder: Path, deployed_mac_addresses: Iterable[str]) -> None:
    """Raise `HandlerFailed` if the next machine to boot could get the IP address of a deployed one."""
    if not (unchecked := folder / _UNCHECKED).exists():
        return
    if missing := set(deployed_mac_addresses) - set(_read_lease_file(folder).split()):
        raise HandlerFailed(
            "no-boot-server",
            f"the site agent could give out the IP address of the deployed machine {min(missing)} again: stop it and "
            f"restore {folder / 'addresses'}, or give it a range that no machine uses and delete {unchecked}",
        )
    unchecked.unlink(missing_ok=True)


def _read_lease_file(folder: Path) -> str:
    path = folder / "addresses"
    return path.read_text("latin-1").lower() if path.exists() else ""


def configuration(settings: BootSettings, *, folder: Path, address: str, port: int) -> str:
    """Return dnsmasq's whole configuration. `address` and `port` are those of HTTP."""
    # iPXE fills in the variables.
    script_url = f"http://{address}:{port}/boot/${{netX/mac:hexhyp}}/script?uuid=${{uuid}}"
    lines = [
        "keep-in-foreground",
        "log-facility=-",
        "pid-file=",
        # A change of user would clear the parent-death signal, which kills dnsmasq when the agent dies.
        "user=root",
        "group=root",
        "port=0",  # no DNS
        f"interface={settings.interface}",
        "except-interface=lo",
        "bind-interfaces",
        "enable-tftp",
        f"tftp-root={_quoted(folder / 'tftp')}",
        "tftp-max=256",
        f"dhcp-hostsfile={_quoted(folder / 'hosts')}",
        f"dhcp-leasefile={_quoted(folder / 'addresses')}",
        f"dhcp-vendorclass=set:firmware,{PXE_CLASS}",
        "dhcp-vendorclass=set:unsupported,HTTPClient",
        "dhcp-userclass=set:ipxe,iPXE",
        # PXE client architectures: 0 is BIOS, and 7 and 9 are x86-64 UEFI.
        "dhcp-match=set:bios,option:client-arch,0",
        "dhcp-match=set:uefi,option:client-arch,7",
        "dhcp-match=set:uefi,option:client-arch,9",
        "tag-if=set:shim,tag:known-othernet",  # a machine with Secure Boot: see `Dnsmasq.allow`
        "dhcp-ignore=tag:firmware,tag:!known,tag:!shim",
        "dhcp-ignore=tag:firmware,tag:!bios,tag:!uefi",
        "dhcp-ignore=tag:unsupported",
        f"dhcp-boot=tag:bios,tag:!ipxe,{BIOS_LOADER},,{address}",
        f"dhcp-boot=tag:uefi,tag:!ipxe,tag:!shim,{UEFI_LOADER},,{address}",
        f"dhcp-boot=tag:uefi,tag:!ipxe,tag:shim,{SHIM},,{address}",
        f"dhcp-boot=tag:ipxe,{script_url},,{address}",
        # Some firmware does not look for the file's name among the options.
        "dhcp-no-override",
        *_networks(settings),
    ]
    return "".join(f"{line}\n" for line in lines)


def _networks(settings: BootSettings) -> Iterator[str]:
    address_count = 0
    for number, network in enumerate(settings.networks):
        if network.range is None:  # another DHCP server assigns the addresses, and dnsmasq adds only the boot options
            yield f"dhcp-range=set:proxy,{network.cidr.network_address},proxy,{network.cidr.netmask}"
            continue
        first, last = network.range
        address_count += int(last) - int(first) + 1
        yield f"dhcp-range=set:network{number},{first},{last},{network.cidr.netmask},{_ADDRESS_LEASE}"
        if network.router is not None:
            yield f"dhcp-option=tag:network{number},option:router,{network.router}"
        if network.dns:
            yield f"dhcp-option=tag:network{number},option:dns-server,{','.join(map(str, network.dns))}"
    if address_count:
        yield f"dhcp-lease-max={address_count}"
        yield "dhcp-authoritative"
        # Firmware, ramdisk and system send different client ids, and would each take an address for ever.
        yield "dhcp-ignore-clid"
        # dnsmasq answers nobody while it waits for a ping, so the iPXE of a rack that starts at once would give up.
        yield "no-ping"
    if any(network.range is None for network in settings.networks):
        # dnsmasq acts as a DHCP proxy only if it has a `pxe-service`. BIOS and iPXE take `dhcp-boot`, and need no menu.
        for architecture in (7, 9):
            yield f"pxe-service=tag:proxy,tag:!ipxe,tag:!shim,{architecture},iPXE,{UEFI_LOADER}"
            yield f"pxe-service=tag:proxy,tag:!ipxe,tag:shim,{architecture},shim,{SHIM}"


def _quoted(path: Path) -> str:
    return '"' + str(path).replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n") + '"'
