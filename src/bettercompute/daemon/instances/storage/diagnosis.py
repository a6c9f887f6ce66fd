"""Say why a host cannot use a pool: Ceph's own error, the release of its client, and the likely fix."""

from __future__ import annotations

import contextlib
import re
import socket
from collections.abc import Sequence
from ipaddress import ip_address
from typing import Final

from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.daemon.instances.runtime import PoolImage

__all__: list[str] = []

# These two match what differs between repetitions of one error, and would make each a new report. The first is the
# prefix of a log line (time, thread, level). The second is a pointer, QEMU's `json:` file name or a temporary path.
_LOG_LINE: Final = re.compile(r" ?\d{4}-\d\d-\d\dT\S+ [0-9a-f]+ +-?\d+ ")
_VARYING: Final = re.compile(r"0x[0-9a-f]+ ?|'json:.*?}}'|/run/\S+")
# A key in base64, which must be hidden. Ceph prints the key in its error if it cannot decode it.
_KEY: Final = re.compile(r"[A-Za-z0-9+/]{24,}=*")
_ERROR_CHARS_MAX: Final = 220


async def explain(error: str, image: PoolImage, *, address: str) -> str:
    """Return a sentence about a failed request to Ceph. `address` is the only source IP that the key works from."""
    # A long error was cut at its start, perhaps within a key. So `start` is used only if there is no complete log line.
    start, *lines = _LOG_LINE.split(error)
    distinct_lines = "; ".join(dict.fromkeys(lines))
    stable_text = _VARYING.sub("", distinct_lines or start)
    detail = _KEY.sub("KEY", stable_text)[-_ERROR_CHARS_MAX:]
    if "failed to decode key" in error:
        fix = "it cannot read the cluster's type of key, so install a client as new as the cluster"
    elif other := _other_source(image.monitors, address):
        fix = (
            f"the host reaches Ceph from {other}, and its keys work only from {address}: correct --address "
            f"in `capacity pool`, or give its route to Ceph `src {address}`"
        )
    else:
        fix = "check the cluster's health, and the host's link to the monitors and OSDs"
    return f"Ceph's client {await _version()} cannot use the pool ({detail}): {fix}"


async def _version() -> str:
    with contextlib.suppress(ProgramFailed):
        if found := re.search(r"version (\S+)", await run_program("rados", "--version")):
            return found[1]
    return "of an unknown release"


def _other_source(monitors: Sequence[str], address: str) -> str:
    """Return a source address other than `address` that the host's routes choose. Connecting by UDP sends nothing."""
    for monitor in monitors:
        host, _, port = monitor.rpartition(":")
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        with contextlib.suppress(OSError, ValueError), socket.socket(family, socket.SOCK_DGRAM) as route:
            route.connect((str(ip_address(host.strip("[]"))), int(port)))
            if (source := str(route.getsockname()[0])) != address:
                return source
    return ""
