"""Test the link for `capacity check`: a network namespace on this host plays the other host of a migration.

The link is the WireGuard tunnel between hosts. A migration uses a control port (`WORDS_PORT`), a port for the memory,
and one of `DISK_PORTS`. Its *ends* are the IPv6 addresses of its two hosts inside the tunnel.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator
from typing import Final

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from bettercompute.daemon.instance_settings import LINK_PORT
from bettercompute.daemon.instances.examination import Verdict
from bettercompute.daemon.instances.migration.connections import can_connect
from bettercompute.daemon.instances.migration.libvirt_migration import DISK_PORTS, configured_user
from bettercompute.daemon.instances.migration.ports import MEMORY_PORT, WORDS_PORT, Link, ends_of
from bettercompute.daemon.instances.migration.wireguard import add_interface, configuration, remove_interface
from bettercompute.daemon.instances.programs import run_program
from bettercompute.daemon.instances.runtime import InstanceFailed, RuntimeDown
from bettercompute.protocol import messages

__all__ = ["try_link"]

_INTERFACE: Final = "bclink-check"
_PEER_WIREGUARD_PORT: Final = 51_874
_TRIED_PORTS: Final = (WORDS_PORT, MEMORY_PORT, DISK_PORTS[0], DISK_PORTS[-1])
_FIREWALLD: Final = "`firewall-cmd --permanent --zone=trusted --add-interface=bclink; firewall-cmd --reload`"
# The simulated host's program. It listens until its stdin closes, and needs no `accept`, because the kernel completes
# the handshakes.
_LISTENER: Final = f"""
import socket
servers = [socket.create_server(("::", port), family=socket.AF_INET6) for port in {_TRIED_PORTS}]
print(flush=True)
input()
"""


async def try_link(link: Link, own: messages.HostLink | None, *, listen_port: int = LINK_PORT) -> Verdict:
    """Connect through WireGuard to the migration ports, in both directions. The path between uplinks is not tested."""
    if own is None:
        return _fault("it has no address for other hosts: give it a default route, or set `link_endpoint`")
    key = X25519PrivateKey.generate()
    other = messages.HostLink(
        public_key=key.public_key().public_bytes_raw(), endpoint=f"127.0.0.1:{_PEER_WIREGUARD_PORT}"
    )
    here = messages.HostLink(public_key=own.public_key, endpoint=f"127.0.0.1:{listen_port}")
    arriving = messages.LiveMove(move_id=_INTERFACE, peer=other, incoming=True)
    leaving = messages.LiveMove(move_id=_INTERFACE, peer=here)  # the same migration, as the other host sees it
    ends = ends_of(arriving)
    try:
        async with link.to_peer(arriving), _other_host(key.private_bytes_raw(), leaving) as in_namespace:
            for port in _TRIED_PORTS:
                async with await link.listen(ends, port, _hang_up):
                    if not await can_connect(ends.own, port, launcher=in_namespace):
                        return _blocked("in", port)
            for port in (WORDS_PORT, MEMORY_PORT):
                if not await can_connect(ends.peer, port):
                    return _blocked("out", port)
            user = await configured_user()
            for port in (DISK_PORTS[0], DISK_PORTS[-1]):
                # `admit` also tests that QEMU's user can connect.
                await link.admit(ends, port, user)
    except (InstanceFailed, RuntimeDown, OSError) as error:
        return _fault(str(error))
    return Verdict(name="link", message=f"other hosts dial {own.endpoint}")


@contextlib.asynccontextmanager
async def _other_host(key: bytes, move: messages.LiveMove) -> AsyncIterator[tuple[str, ...]]:
    """Create the simulated peer's network namespace, and yield the command prefix that runs a program in it.

    The namespace ends when its process's stdin closes, so it also ends if bcd is killed.
    """
    await remove_interface(_INTERFACE, process=None)  # a killed bcd may have left it
    listener = ("unshare", "--net", sys.executable, "-I", "-S", "-c", _LISTENER)
    namespace_process = await asyncio.create_subprocess_exec(*listener, stdin=PIPE, stdout=PIPE)
    wireguard_process = None
    try:
        assert namespace_process.stdout is not None
        if not await namespace_process.stdout.readline():
            raise InstanceFailed("no-link", "bcd cannot make a network namespace to try the link: see its log")
        wireguard_process = await add_interface(_INTERFACE)
        settings = configuration(key, [move], port=_PEER_WIREGUARD_PORT)
        await run_program("wg", "setconf", _INTERFACE, "/dev/stdin", stdin=settings.encode())
        # WireGuard's UDP socket stays in the host's namespace, so the two ends reach each other on 127.0.0.1.
        await run_program("ip", "link", "set", _INTERFACE, "netns", str(namespace_process.pid))
        in_namespace = ("nsenter", f"--net=/proc/{namespace_process.pid}/ns/net")
        await run_program(*in_namespace, "ip", "address", "add", f"{ends_of(move).own}/120", "dev", _INTERFACE, "nodad")
        await run_program(*in_namespace, "ip", "link", "set", _INTERFACE, "up")
        yield in_namespace
    finally:
        await remove_interface(_INTERFACE, wireguard_process)
        await namespace_process.communicate(b"\n")


async def _hang_up(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.close()


def _blocked(direction: str, port: int) -> Verdict:
    problem = f"a firewall lets no TCP {direction} to port {port} on the interface bclink"
    return _fault(f"{problem}; on the host, run `ufw allow {direction} on bclink` or {_FIREWALLD}")


def _fault(problem: str) -> Verdict:
    return Verdict(name="link", reason="no-link", message=f"live migrations would fail, because {problem}")
