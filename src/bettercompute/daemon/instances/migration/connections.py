"""Test the TCP connections of a live migration, and detect when one stalls.

QEMU sets no time limit on them, and the guest's writes wait for the mirror of its disks. So a connection whose packets
are dropped would hang the guest until TCP gives up, which takes minutes.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from ipaddress import IPv6Address
from typing import Final

from bettercompute.daemon.instances.migration.line import SILENCE_TIMEOUT_S
from bettercompute.daemon.instances.migration.ports import WORDS_PORT, Ends, User
from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.daemon.instances.runtime import InstanceFailed

__all__: list[str] = []

# WireGuard repeats a handshake after 5 s.
_CONNECT_S: Final = 12
_POLL_S: Final = 1
# Matches a line of `ss` for a connection that has retransmitted a segment or a window probe, and has no answer yet. It
# captures the local port and the peer's port.
_UNANSWERED: Final = re.compile(r"(?:ESTAB|SYN-SENT) .*\]\S*:(\d+) .*\]\S*:(\d+) .*timer:\((?:on|persist),[^,]*,[1-9]")


def build_setpriv_prefix(user: User) -> tuple[str, ...]:
    """Return the command prefix that runs a program as this user."""
    return ("setpriv", f"--reuid={user.user_id}", f"--regid={user.group_id}", "--clear-groups")


async def can_connect(address: IPv6Address, port: int, *, launcher: Sequence[str] = ()) -> bool:
    """Return whether a TCP connection succeeds, from a process that runs under the command prefix `launcher`."""
    try:
        await run_program(*launcher, "bash", "--norc", "-c", f": </dev/tcp/{address}/{port}", timeout_s=_CONNECT_S)
    except ProgramFailed as failure:
        if re.search("did not end within|/dev/tcp/", failure.problem):  # a timeout, or bash's own error of connecting
            return False
        raise
    return True


async def raise_when_connection_stalls(ends: Ends) -> None:
    """Raise `InstanceFailed` once a connection for the memory or a disk has had no answer for `SILENCE_TIMEOUT_S`."""
    clock = asyncio.get_running_loop().time
    stalled_since: dict[tuple[int, int], float] = {}  # by local port and peer's port
    while True:
        await asyncio.sleep(_POLL_S)
        listed = await run_program("ss", "--tcp", "--numeric", "--options", "dst", f"[{ends.peer}]")
        unanswered = [(int(own), int(peer)) for own, peer in _UNANSWERED.findall(listed)]
        # `WORDS_PORT` is the control connection's port. That connection has its own timeout.
        stalled_since = {ports: stalled_since.get(ports, clock()) for ports in unanswered if WORDS_PORT not in ports}
        if any(clock() - at > SILENCE_TIMEOUT_S for at in stalled_since.values()):
            problem = f"a connection of QEMU to the other host had no answer for {SILENCE_TIMEOUT_S} s"
            fix = "let both hosts' firewalls pass all TCP on the interface bclink, and check the MTU between the hosts"
            raise InstanceFailed("link-lost", f"{problem}: {fix}")
