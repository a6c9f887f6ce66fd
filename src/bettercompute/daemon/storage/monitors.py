"""Remember the cluster's monitors, and compare them with `mon host` in an agent's copy of Ceph's configuration.

Each command connects anew, to the monitors in that file, or else to those that Ceph itself has last named. The agent
takes no addresses from the control plane, which could otherwise lead it to a false cluster and have it sign a fence
that never happened.
"""

from __future__ import annotations

import asyncio
import json
import re
import threading
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import structlog

from bettercompute.daemon.storage import answers
from bettercompute.pki.durable_files import LocalFiles, replace_file
from bettercompute.protocol import messages

__all__: list[str] = []

log = structlog.get_logger("bcd")

# Ceph allows `ceph-1`, `192.0.2.1:6789`, `2001:db8::1` and `[v2:[2001:db8::1]:3300/0,v1:[2001:db8::1]:6789/0]`.
_SEPARATOR: Final = re.compile(r"[,;\s]+")
_PROTOCOL: Final = re.compile(r"^\[?(?:v1|v2|any):")
_HOST: Final = re.compile(r"\[*([0-9a-fA-F]*:[0-9a-fA-F]*:[0-9a-fA-F:.]*|[\w.-]+)")
_WRITE_LOCK: Final = threading.Lock()


@dataclass(slots=True)
class MonitorFallback:
    """One command's way to Ceph while no monitor of `mon host` answers. The file outlasts a restart of the agent."""

    path: Path | None = None
    """The file with the monitors' addresses. None: nothing is remembered."""
    mon_host: str = ""
    """Those addresses, once the command has had to fall back on them."""

    async def activate(self) -> bool:
        """Fall back on the remembered monitors, and return whether there are any."""
        self.mon_host = await asyncio.to_thread(self._read)
        return bool(self.mon_host)

    async def remember(self, monitor_map: Mapping[str, Any]) -> None:
        """Store the monitors of `mon dump`. A full disk must not fail the command, which may be a fence."""
        vectors = (monitor["public_addrs"]["addrvec"] for monitor in monitor_map["mons"])
        listed = (",".join(f"{address['type']}:{address['addr']}" for address in vector) for vector in vectors)
        try:
            await asyncio.to_thread(self._write, " ".join(f"[{addresses}]" for addresses in listed))
        except OSError as error:
            log.warning("the addresses of Ceph's monitors could not be stored", why=str(error))

    def _read(self) -> str:
        try:
            return self.path.read_text() if self.path else ""
        except OSError, UnicodeError:
            return ""

    def _write(self, mon_host: str) -> None:
        with _WRITE_LOCK:
            if self.path and mon_host != self._read():
                replace_file(LocalFiles(), self.path, mon_host.encode())


async def check(monitor_map: Mapping[str, Any], *, mon_host: str, config: str) -> list[messages.HostCheck]:
    """Return a warning if `mon_host` lacks a monitor of `mon dump`."""
    hosts = [found[1] for word in _SEPARATOR.split(mon_host) if (found := _HOST.match(_PROTOCOL.sub("", word)))]
    if not hosts:  # Ceph finds its monitors in another way, such as SRV records
        return []
    configured = {address for host in hosts for address in await _resolve(host)}
    per_monitor = [answers.parse_addresses(json.dumps(monitor["public_addrs"])) for monitor in monitor_map["mons"]]
    missing = sorted(address for addresses in per_monitor if addresses.isdisjoint(configured) for address in addresses)
    if not missing:
        return []
    message = (
        f"`mon host` in {config} lacks the monitors at {', '.join(missing)}, so each command of this agent first waits "
        "for the others while they are down, which delays a failover: add them"
    )
    return [messages.HostCheck(name="monitors", outcome="warning", reason="monitors-missing", message=message)]


async def _resolve(host: str) -> set[str]:
    try:
        found = await asyncio.get_running_loop().getaddrinfo(host, None)
    except OSError, UnicodeError:  # then Ceph's client cannot use it either
        return set()
    return {str(address[0]) for *_, address in found}
