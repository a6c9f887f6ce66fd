"""Implement `Link`, the encrypted connection between hosts, with WireGuard.

Live migrations (*moves*) and the VXLAN traffic of private networks share one WireGuard interface. That interface, its
firewall rules and any wireguard-go process exist only while they are needed. `Ends` are the IPv6 addresses of a
migration's two hosts inside the tunnel.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import socket
import time
from asyncio.subprocess import DEVNULL, Process
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Container, Mapping
from ipaddress import IPv6Address
from pathlib import Path
from typing import Final

from bettercompute.daemon.instance_settings import LINK_PORT, parse_endpoint
from bettercompute.daemon.instances.migration import connections
from bettercompute.daemon.instances.migration.libvirt_migration import DISK_PORTS
from bettercompute.daemon.instances.migration.link_identity import (
    parse_endpoint_address,
    private_key,
    public_key,
    route_mtu,
)
from bettercompute.daemon.instances.migration.ports import (
    HOSTS_NETWORK,
    INNER_NETWORK,
    MEMORY_PORT,
    SNAPSHOTS_PORT,
    VXLAN_PORT,
    WORDS_PORT,
    Ends,
    Streams,
    User,
    address_of,
    ends_of,
)
from bettercompute.daemon.instances.network import kernel_settings
from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.protocol import messages, powers
from bettercompute.vms.network.private_cards import MTU, VXLAN_BYTES, link_mtu

__all__ = ["WireGuardLink", "add_interface", "configuration", "remove_interface"]

_INTERFACE: Final = "bclink"
_TABLE: Final = "inet better_compute_link"
# Declaring the table first keeps the deletion from failing if there is none.
_DELETE_TABLE: Final = f"table {_TABLE}\ndelete table {_TABLE}\n"
_ACCEPT_ESTABLISHED: Final = "ct state established, related accept"
_START_S: Final = 10
# WireGuard shakes hands every 2 minutes, and uses no keys that are older than this.
_SESSION_S: Final = 180
_IPV6_MTU_MIN: Final = 1_280


class WireGuardLink:
    """The kernel's WireGuard, or else wireguard-go. `key_file` has this host's private key."""

    def __init__(self, key_file: Path, *, denial: Callable[[str], str] = lambda _: "", port: int = LINK_PORT) -> None:
        """`denial` returns why the host's owner forbids a feature (a *power*), or an empty text."""
        self._key_file = key_file
        self._denial = denial
        self._port = port
        self._moves: dict[str, messages.LiveMove] = {}
        self._qemu_users: dict[Ends, User] = {}
        """For each migration, the local user whose QEMU may connect to the other host's disks."""
        self._relayed: set[Ends] = set()
        """The migrations for which `allow_mirror_relay` was called."""
        self._peers: Collection[messages.HostLink] | None = None
        """The hosts with which this host shares private networks. None: it shares none."""
        self._guests_mtu = MTU
        self._reported_endpoints: dict[bytes, str] = {}
        """The endpoints that the peers had reported at the last configuration, by key."""
        self._lock = asyncio.Lock()
        self._process: Process | None = None

    @contextlib.asynccontextmanager
    async def to_peer(self, move: messages.LiveMove) -> AsyncIterator[None]:
        """Admit a migration's other host, to that migration's ports only."""
        if denial := self._denial(powers.INSTANCES_LIVE_MOVE):
            raise InstanceFailed("not-allowed", denial)
        self._moves[move.move_id] = move
        address = f"{ends_of(move).own}/120"
        route = (str(ends_of(move).peer), "dev", _INTERFACE)
        try:
            async with self._lock:
                await self._configure()
                await run_program("ip", "address", "replace", address, "dev", _INTERFACE, "nodad")
                await run_program("ip", "route", "replace", *route, "mtu", str(_mtu_towards(move.peer)))
            yield
        finally:
            del self._moves[move.move_id]
            self._qemu_users.pop(ends_of(move), None)
            self._relayed.discard(ends_of(move))
            async with self._lock:
                with contextlib.suppress(ProgramFailed):
                    await run_program("ip", "route", "delete", *route)
                with contextlib.suppress(ProgramFailed):
                    await run_program("ip", "address", "delete", address, "dev", _INTERFACE)
                with contextlib.suppress(ProgramFailed):
                    await self._configure_or_remove()

    async def keep(self, peers: Collection[messages.HostLink] | None, *, mtu: int = MTU) -> IPv6Address:
        """Let these hosts send VXLAN until the next call, and return this host's address inside the tunnel.

        If `peers` is None, no host may send VXLAN. `mtu` is the largest MTU among the private networks.
        """
        own = address_of(await asyncio.to_thread(public_key, self._key_file))
        async with self._lock:
            self._peers, self._guests_mtu = peers, mtu
            await self._configure_or_remove()
            if peers is not None:
                await run_program("ip", "address", "replace", f"{own}/32", "dev", _INTERFACE, "nodad")
        return own

    async def silent_keys(self) -> set[bytes]:
        """Return the public keys of the peers with which there is no valid session."""
        return self._reported_endpoints.keys() - await _keys_with_session()

    async def listen(
        self, ends: Ends, port: int, serve: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]
    ) -> asyncio.Server:
        """Accept connections. The firewall rules let only root on the other host connect."""
        return await asyncio.start_server(serve, str(ends.own), port)

    async def dial(self, ends: Ends, port: int) -> Streams:
        """Connect to the other host."""
        return await asyncio.open_connection(str(ends.peer), port, local_addr=(str(ends.own), 0))

    async def admit(self, ends: Ends, port: int, user: User) -> None:
        """Allow QEMU's user to connect to the other host's disks.

        The connection is tested here, because a guest hangs while its QEMU tries to connect.
        """
        self._qemu_users[ends] = user
        async with self._lock:
            await self._load_rules()
        if not await connections.can_connect(ends.peer, port, launcher=connections.build_setpriv_prefix(user)):
            problem = f"QEMU's user {user.user_id} cannot connect to the other host's TCP port {port} for the disks"
            raise InstanceFailed(
                "no-link", f"{problem}: let both hosts' firewalls pass all TCP on the interface bclink"
            )

    async def allow_mirror_relay(self, ends: Ends) -> None:
        """Let root connect to this host's own disk ports while the link is open, to relay a disk mirror to them."""
        self._relayed.add(ends)
        async with self._lock:
            await self._load_rules()

    async def watch(self, ends: Ends) -> None:
        """Raise `InstanceFailed` when a connection of the copy has stalled."""
        await connections.raise_when_connection_stalls(ends)

    async def _load_rules(self) -> None:
        rules = _ruleset(self._moves.values(), self._qemu_users, self._relayed, with_vxlan=self._peers is not None)
        await run_program("nft", "-f", "-", stdin=rules.encode())

    async def _configure_or_remove(self) -> None:
        if self._moves or self._peers is not None:
            await self._configure()
        else:
            await self._remove()

    async def _configure(self) -> None:
        moves = list(self._moves.values())
        await self._load_rules()
        if (port := await _port_of(_INTERFACE)) != self._port:
            _check_free(self._port)
        # Make the interface only if none answers. An earlier daemon's stays, because private networks still use it.
        if port is None:
            await remove_interface(_INTERFACE, self._process)
            self._process = await add_interface(_INTERFACE)
        kernel_settings.enable_ipv6(_INTERFACE)
        mtu = max(self._guests_mtu, MTU) + VXLAN_BYTES
        await run_program("ip", "link", "set", _INTERFACE, "mtu", str(mtu), "up")
        key = await asyncio.to_thread(private_key, self._key_file)
        endpoints = {link.public_key: link.endpoint for link in (*(self._peers or ()), *(move.peer for move in moves))}
        # WireGuard learns a peer's new IP address before the peer reports it. So keep WireGuard's endpoint for each
        # peer that has a session and whose reported endpoint is unchanged.
        unchanged = {peer for peer, endpoint in endpoints.items() if self._reported_endpoints.get(peer) == endpoint}
        roaming = unchanged & await _keys_with_session()
        text = configuration(key, moves, self._peers or (), port=self._port, roaming=roaming)
        await run_program("wg", "syncconf", _INTERFACE, "/dev/stdin", stdin=text.encode())
        self._reported_endpoints = endpoints

    async def _remove(self) -> None:
        process, self._process = self._process, None
        await remove_interface(_INTERFACE, process)
        await run_program("nft", "-f", "-", stdin=_DELETE_TABLE.encode())


async def add_interface(name: str) -> Process | None:
    """Make a WireGuard interface. Return the process that serves it, unless the kernel does."""
    with contextlib.suppress(ProgramFailed):
        await run_program("ip", "link", "add", name, "type", "wireguard")
        return None
    process = None
    try:
        async with asyncio.timeout(_START_S):
            while process is None or await _port_of(name) is None:  # it gives no sign that it is ready
                # wireguard-go exits while its terminating predecessor still has the control socket.
                if process is None or process.returncode is not None:
                    process = await asyncio.create_subprocess_exec(
                        "wireguard-go", "-f", name, stdin=DEVNULL, stdout=DEVNULL, stderr=DEVNULL
                    )
                await asyncio.sleep(0.05)
    except BaseException as error:
        await remove_interface(name, process)
        if not isinstance(error, OSError):  # `OSError` covers a missing program and the timeout
            raise
        fix = "load the module wireguard, or install wireguard-go"
        raise InstanceFailed("no-link", f"this host cannot make a WireGuard interface: {fix}") from None
    return process


async def remove_interface(name: str, process: Process | None) -> None:
    """Undo `add_interface`, also that of an earlier daemon."""
    with contextlib.suppress(ProgramFailed):
        await run_program("ip", "link", "delete", name)
    if process is not None:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def _keys_with_session() -> set[bytes]:
    listed = await run_program("wg", "show", _INTERFACE, "latest-handshakes")
    handshakes = (line.split() for line in listed.splitlines())
    return {base64.b64decode(key) for key, at_s in handshakes if time.time() - int(at_s) <= _SESSION_S}


def _mtu_towards(peer: messages.HostLink) -> int:
    """Return the largest packet that reaches a host without fragments, which many networks drop."""
    known = [mtu for mtu in (route_mtu(parse_endpoint_address(peer.endpoint)), peer.mtu) if mtu]
    return max(link_mtu(min(known)), _IPV6_MTU_MIN) if known else MTU + VXLAN_BYTES


async def _port_of(name: str) -> int | None:
    """Return the port on which an interface listens. None: it is missing, or its process does not answer."""
    with contextlib.suppress(ProgramFailed):
        return int(await run_program("wg", "show", name, "listen-port"))
    return None


def _check_free(port: int) -> None:
    """Raise if the UDP port is in use, which `wg` would not explain and wireguard-go may not report."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as trial:
        try:
            trial.bind(("", port))
        except OSError as error:
            fix = "set another `link_port` under [instances], and restart bcd"
            raise InstanceFailed("no-link", f"WireGuard cannot use UDP port {port} ({error.strerror}): {fix}") from None


def configuration(
    key: bytes,
    moves: Collection[messages.LiveMove],
    peers: Collection[messages.HostLink] = (),
    *,
    port: int,
    roaming: Container[bytes] = (),
) -> str:
    """Return the file for `wg` that admits these peers, and the other hosts of these moves.

    The peers with the keys in `roaming` keep the endpoints that they have.
    """
    lines = ["[Interface]", f"PrivateKey = {base64.b64encode(key).decode()}", f"ListenPort = {port}"]
    admitted = [
        *((peer, address_of(peer.public_key)) for peer in peers),
        *((move.peer, ends_of(move).peer) for move in moves),
    ]
    # One host may appear several times, but WireGuard takes one section for each key.
    addresses_by_key = defaultdict[bytes, list[str]](list)
    for link, address in admitted:
        addresses_by_key[link.public_key].append(str(address))
    links_by_key = {link.public_key: link for link, _ in admitted}
    for link in links_by_key.values():
        lines += [
            "[Peer]",
            f"PublicKey = {base64.b64encode(link.public_key).decode()}",
            *([] if link.public_key in roaming else [f"Endpoint = {parse_endpoint(link.endpoint)}"]),
            f"AllowedIPs = {', '.join(addresses_by_key[link.public_key])}",
            # Both hosts dial, so that a firewall on the uplink need admit only replies.
            "PersistentKeepalive = 5",
        ]
    return "\n".join(lines) + "\n"


def _ruleset(
    moves: Collection[messages.LiveMove],
    qemu_users: Mapping[Ends, User],
    relayed: Collection[Ends],
    *,
    with_vxlan: bool,
) -> str:
    """Close a migration's ports to third hosts, guests and local users, and all other ports to its peer."""
    disks, link = f"{DISK_PORTS[0]}-{DISK_PORTS[-1]}", f'"{_INTERFACE}"'
    # `WORDS_PORT` is the port of the migration's control connection.
    admitted = [
        f"iifname {link} ip6 saddr {ends_of(move).peer} ip6 daddr {ends_of(move).own} "
        f"tcp dport {{ {WORDS_PORT}, {MEMORY_PORT}, {SNAPSHOTS_PORT}, {disks} }} accept"
        for move in moves
        if move.incoming
    ]
    # A mirror relay, which runs as root, connects to this host's own QEMU over the loopback interface.
    loopback_matches = [f'"lo" ip6 daddr {ends.own}' for ends in relayed]
    for_relays = [
        f"iifname {match} {rule}"
        for match in loopback_matches
        for rule in (_ACCEPT_ESTABLISHED, f"tcp dport {disks} accept")
    ]
    if with_vxlan:
        # The rules of private networks decide which host may send into which. Hosts test the link's MTU with pings.
        kinds = (f"udp dport {VXLAN_PORT}", "icmpv6 type echo-request")
        admitted += [f"iifname {link} ip6 daddr {HOSTS_NETWORK} {kind} accept" for kind in kinds]
    # QEMU connects to the other host's disks itself.
    for_qemu = [
        f"oifname {link} ip6 daddr {ends.peer} meta skuid {user.user_id} "
        f"tcp dport {{ {SNAPSHOTS_PORT}, {disks} }} accept"
        for ends, user in qemu_users.items()
    ]
    chains = {
        "input": [
            f"iifname {link} {_ACCEPT_ESTABLISHED}",
            *admitted,
            *for_relays,
            f"iifname {link} drop",
            f"ip6 daddr {{ {INNER_NETWORK}, {HOSTS_NETWORK} }} drop",
        ],
        "forward": [f"iifname {link} drop", f"oifname {link} drop"],
        "output": [
            f"oifname {link} {_ACCEPT_ESTABLISHED}",
            *for_qemu,
            f"oifname {link} meta skuid != 0 drop",
            *(f"oifname {match} ct state new meta skuid != 0 drop" for match in loopback_matches),
        ],
    }
    body = "".join(
        f"chain {hook} {{ type filter hook {hook} priority filter; {'; '.join(rules)}; }}\n"
        for hook, rules in chains.items()
    )
    return f"{_DELETE_TABLE}table {_TABLE} {{\n{body}}}\n"
