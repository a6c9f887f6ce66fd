"""Compare `mon host` in an agent's copy of Ceph's configuration with the cluster's monitors.

Each command connects anew, and only to the monitors in that file. The agent does not take further addresses from the
control plane, which could otherwise lead it to a false cluster and have it sign a fence that never happened.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Mapping
from typing import Any, Final

from bettercompute.daemon.storage import answers
from bettercompute.protocol import messages

__all__: list[str] = []

# Ceph allows `ceph-1`, `192.0.2.1:6789`, `2001:db8::1` and `[v2:[2001:db8::1]:3300/0,v1:[2001:db8::1]:6789/0]`.
_SEPARATOR: Final = re.compile(r"[,;\s]+")
_PROTOCOL: Final = re.compile(r"^\[?(?:v1|v2|any):")
_HOST: Final = re.compile(r"\[*([0-9a-fA-F]*:[0-9a-fA-F]*:[0-9a-fA-F:.]*|[\w.-]+)")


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
        f"`mon host` in {config} lacks the monitors at {', '.join(missing)}, so this agent makes no disk and fences "
        "no host while the others are down: add them"
    )
    return [messages.HostCheck(name="monitors", outcome="warning", reason="monitors-missing", message=message)]


async def _resolve(host: str) -> set[str]:
    try:
        found = await asyncio.get_running_loop().getaddrinfo(host, None)
    except OSError, UnicodeError:  # then Ceph's client cannot use it either
        return set()
    return {str(address[0]) for *_, address in found}
