"""The port `Link` by WireGuard. The interface, its rules and any process exist only while a guest moves."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import pwd
from asyncio.subprocess import DEVNULL, Process
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from pathlib import Path
from typing import Final

from bettercompute.daemon.instance_settings import LINK_PORT, parse_endpoint
from bettercompute.daemon.instances.link_identity import private_key
from bettercompute.daemon.instances.moving.libvirt_migration import DISK_PORTS
from bettercompute.daemon.instances.moving_ports import INNER_NETWORK, MEMORY_PORT, WORDS_PORT, Ends, Streams, ends_of
from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.protocol import messages

__all__ = ["WireGuardLink", "add_interface", "configuration", "remove_interface"]

_INTERFACE: Final = "bclink"
_TABLE: Final = "inet better_compute_link"
_NO_TABLE: Final = f"table {_TABLE}\ndelete table {_TABLE}\n"
_QEMU_USERS: Final = ("libvirt-qemu", "qemu")
_START_S: Final = 10


class WireGuardLink:
    """The kernel's WireGuard, or else wireguard-go. `key_file` has this host's private key."""

    def __init__(self, key_file: Path) -> None:
        self._key_file = key_file
        self._moves: dict[str, messages.LiveMove] = {}
        self._lock = asyncio.Lock()
        self._is_up = False
        self._process: Process | None = None

    @contextlib.asynccontextmanager
    async def to_peer(self, move: messages.LiveMove) -> AsyncIterator[None]:
        """Admit a move's other host, to that move's ports only."""
        self._moves[move.move_id], address = move, f"{ends_of(move).own}/120"
        try:
            async with self._lock:
                await self._configure()
                await run_program("ip", "address", "replace", address, "dev", _INTERFACE, "nodad")
            yield
        finally:
            del self._moves[move.move_id]
            async with self._lock:
                with contextlib.suppress(ProgramFailed):
                    await run_program("ip", "address", "delete", address, "dev", _INTERFACE)
                with contextlib.suppress(ProgramFailed):
                    await (self._configure() if self._moves else self._remove())

    async def listen(
        self, ends: Ends, port: int, serve: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]
    ) -> asyncio.Server:
        """Take connections. The rules let only root on the other host make them."""
        return await asyncio.start_server(serve, str(ends.own), port)

    async def dial(self, ends: Ends, port: int) -> Streams:
        """Connect to the other host."""
        return await asyncio.open_connection(str(ends.peer), port, local_addr=(str(ends.own), 0))

    async def _configure(self) -> None:
        moves = list(self._moves.values())
        if not self._is_up:
            await self._remove()  # what a killed daemon has left
        await run_program("nft", "-f", "-", stdin=_ruleset(moves).encode())
        if not self._is_up:
            self._process = await add_interface(_INTERFACE)
            self._is_up = True
        await run_program("ip", "link", "set", _INTERFACE, "up")
        text = configuration(await asyncio.to_thread(private_key, self._key_file), moves, port=LINK_PORT)
        await run_program("wg", "syncconf", _INTERFACE, "/dev/stdin", stdin=text.encode())

    async def _remove(self) -> None:
        self._is_up, process, self._process = False, self._process, None
        await remove_interface(_INTERFACE, process)
        await run_program("nft", "-f", "-", stdin=_NO_TABLE.encode())


async def add_interface(name: str) -> Process | None:
    """Make a WireGuard interface. Return the process that serves it, unless the kernel does."""
    with contextlib.suppress(ProgramFailed):
        await run_program("ip", "link", "add", name, "type", "wireguard")
        return None
    process = None
    try:
        process = await asyncio.create_subprocess_exec(
            "wireguard-go", "-f", name, stdin=DEVNULL, stdout=DEVNULL, stderr=DEVNULL
        )
        async with asyncio.timeout(_START_S):
            while not await _answers(name):  # noqa: ASYNC110 - it gives no sign that it is ready
                await asyncio.sleep(0.05)
    except BaseException as error:
        await remove_interface(name, process)
        if not isinstance(error, OSError):
            raise
        cure = "load the module wireguard, or install wireguard-go"
        raise InstanceFailed("no-link", f"this host cannot make a WireGuard interface: {cure}") from None
    return process


async def remove_interface(name: str, process: Process | None) -> None:
    """Undo `add_interface`, also that of an earlier daemon."""
    with contextlib.suppress(ProgramFailed):
        await run_program("ip", "link", "delete", name)
    if process is not None:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def _answers(name: str) -> bool:
    with contextlib.suppress(ProgramFailed):
        await run_program("wg", "show", name, "listen-port")
        return True
    return False


def configuration(key: bytes, moves: Collection[messages.LiveMove], *, port: int) -> str:
    """Return the file for `wg` that admits the other hosts of these moves."""
    lines = ["[Interface]", f"PrivateKey = {base64.b64encode(key).decode()}", f"ListenPort = {port}"]
    for public_key, endpoint in {move.peer.public_key: move.peer.endpoint for move in moves}.items():
        addresses = (str(ends_of(move).peer) for move in moves if move.peer.public_key == public_key)
        lines += [
            "[Peer]",
            f"PublicKey = {base64.b64encode(public_key).decode()}",
            f"Endpoint = {parse_endpoint(endpoint)}",
            f"AllowedIPs = {', '.join(addresses)}",
            # Both hosts dial, so that a firewall on the uplink need admit only replies.
            "PersistentKeepalive = 5",
        ]
    return "\n".join(lines) + "\n"


def _ruleset(moves: Collection[messages.LiveMove]) -> str:
    """Keep a move's ports from third hosts, guests and local users, and all other ports from the move's peer."""
    disks, link = f"{DISK_PORTS[0]}-{DISK_PORTS[-1]}", f'"{_INTERFACE}"'
    admitted = [
        f"iifname {link} ip6 saddr {ends_of(move).peer} ip6 daddr {ends_of(move).own} "
        f"tcp dport {{ {WORDS_PORT}, {MEMORY_PORT}, {disks} }} accept"
        for move in moves
        if move.incoming
    ]
    # QEMU connects to the other host's disks itself.
    for_qemu = [f"oifname {link} meta skuid {user_id} tcp dport {disks} accept" for user_id in _qemu_user_ids()]
    known = "ct state established, related accept"
    chains = {
        "input": [f"iifname {link} {known}", *admitted, f"iifname {link} drop", f"ip6 daddr {INNER_NETWORK} drop"],
        "forward": [f"iifname {link} drop", f"oifname {link} drop"],
        "output": [f"oifname {link} {known}", *for_qemu, f"oifname {link} meta skuid != 0 drop"],
    }
    body = "".join(
        f"chain {hook} {{ type filter hook {hook} priority filter; {'; '.join(rules)}; }}\n"
        for hook, rules in chains.items()
    )
    return f"{_NO_TABLE}table {_TABLE} {{\n{body}}}\n"


def _qemu_user_ids() -> list[int]:
    found = []
    for name in _QEMU_USERS:
        with contextlib.suppress(KeyError):
            found.append(pwd.getpwnam(name).pw_uid)
    return found
