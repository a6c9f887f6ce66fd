"""Try the link for `capacity check`: a network namespace on this host plays the old host of a move."""

from __future__ import annotations

import asyncio
import contextlib
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator
from typing import Final

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from bettercompute.daemon.instance_settings import LINK_PORT
from bettercompute.daemon.instances.examination import Verdict
from bettercompute.daemon.instances.moving.wireguard import add_interface, configuration, remove_interface
from bettercompute.daemon.instances.moving_ports import WORDS_PORT, Link, ends_of
from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.protocol import messages

__all__ = ["try_link"]

_INTERFACE: Final = "bclink-check"
_PORT: Final = 51_874
# WireGuard repeats a handshake after 5 s.
_CONNECT_S: Final = 12
_BLOCKED: Final = (
    "a firewall drops TCP that comes in on the interface bclink; on the host, run `ufw allow in on bclink` or "
    "`firewall-cmd --permanent --zone=trusted --add-interface=bclink; firewall-cmd --reload`"
)


async def try_link(link: Link, own: messages.HostLink | None) -> Verdict:
    """Connect through WireGuard to a port of a move. The way between the uplinks of two hosts is not tried."""
    if own is None:
        return _fault("it has no address for other hosts: give it a default route, or set `link_endpoint`")
    key = X25519PrivateKey.generate()
    other = messages.HostLink(public_key=key.public_key().public_bytes_raw(), endpoint=f"127.0.0.1:{_PORT}")
    here = messages.HostLink(public_key=own.public_key, endpoint=f"127.0.0.1:{LINK_PORT}")
    arriving = messages.LiveMove(move_id=_INTERFACE, peer=other, incoming=True)
    ends = ends_of(arriving)
    try:
        async with (
            link.to_peer(arriving),
            await link.listen(ends, WORDS_PORT, _hang_up),
            _other_host(key.private_bytes_raw(), messages.LiveMove(move_id=_INTERFACE, peer=here)) as inside,
        ):
            try:
                await run_program(*inside, "bash", "-c", f": </dev/tcp/{ends.own}/{WORDS_PORT}", timeout_s=_CONNECT_S)
            except ProgramFailed:
                return _fault(_BLOCKED)
    except (InstanceFailed, OSError) as error:
        return _fault(str(error))
    return Verdict(name="link", message=f"other hosts dial {own.endpoint}")


@contextlib.asynccontextmanager
async def _other_host(key: bytes, move: messages.LiveMove) -> AsyncIterator[tuple[str, ...]]:
    """Yield how to run a program there. The namespace ends with its input, so also if bcd is killed."""
    await remove_interface(_INTERFACE, None)
    holder = await asyncio.create_subprocess_exec("unshare", "--net", "sh", "-c", "echo; cat", stdin=PIPE, stdout=PIPE)
    server = None
    try:
        assert holder.stdout is not None
        if not await holder.stdout.readline():
            raise InstanceFailed("no-link", "bcd cannot make a network namespace to try the link: see its log")
        server = await add_interface(_INTERFACE)
        settings = configuration(key, [move], port=_PORT)
        await run_program("wg", "setconf", _INTERFACE, "/dev/stdin", stdin=settings.encode())
        # Its socket stays in the host's namespace.
        await run_program("ip", "link", "set", _INTERFACE, "netns", str(holder.pid))
        inside = ("nsenter", f"--net=/proc/{holder.pid}/ns/net")
        await run_program(*inside, "ip", "address", "add", f"{ends_of(move).own}/120", "dev", _INTERFACE, "nodad")
        await run_program(*inside, "ip", "link", "set", _INTERFACE, "up")
        yield inside
    finally:
        await remove_interface(_INTERFACE, server)
        await holder.communicate(b"\n")


async def _hang_up(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.close()


def _fault(problem: str) -> Verdict:
    return Verdict(name="link", reason="no-link", message=f"no guest can move here live, because {problem}")
