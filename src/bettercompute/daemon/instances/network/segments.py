"""The `Segments` interface on a Linux host: a bridge and a VXLAN device for each private network.

VXLAN runs inside the *link*, the WireGuard interface between hosts. The code compares the kernel's state with the
wanted one, so the networks outlive the daemon. Rules are loaded before any device is made, and a device is isolated
from the host before it goes up.

A `Wiring` is the wanted state: the taps (*ports*) and the other hosts (*peers*) of each network, by the network's VXLAN
number. The *section* is the part of the host's signed spec that says which NICs may join which network.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import socket
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from ipaddress import IPv6Address
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

from bettercompute.daemon.instances.migration.ports import VXLAN_PORT, address_of
from bettercompute.daemon.instances.network import kernel_settings, link_probe, netlink, probe, segment_rules
from bettercompute.daemon.instances.network.ledger_rules import LIMITED_MINUTES
from bettercompute.daemon.instances.network.private_filter import LIMITED
from bettercompute.daemon.instances.network.routing import new_tap, run_ip
from bettercompute.daemon.instances.network.segment_rules import PREFIXES, TABLE, Wiring, bridge_name, vxlan_name
from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.tasks import run_with_background
from bettercompute.protocol import messages, powers
from bettercompute.vms.network.private_cards import MTU, VXLAN_BYTES, WIREGUARD_BYTES
from bettercompute.vms.states import CONNECTION_LIMIT

__all__ = ["HostSegments"]

_CHECK_EVERY_S: Final = 30
_PAUSE_S: Final = 0.1
# The most hosts that a message names.
_NAMED_MAX: Final = 5
# The kind and the name of each object in nft's listing of a table.
_OBJECT: Final = re.compile(r"^\t(map|set|chain) (\w+) \{", re.MULTILINE)
# A forwarding entry for this MAC address names a host that gets broadcasts and unknown unicast.
_FLOOD: Final = "00:00:00:00:00:00"
# The range of VXLAN's UDP source ports. It is small, because each port takes a conntrack entry.
_SOURCE_PORTS: Final = "49152 49216"
_AT_LIMIT: Final = InstanceFailed(
    CONNECTION_LIMIT,
    f"a filtered private NIC has had too many flows in the last {LIMITED_MINUTES} minutes, so new ones got no "
    "answers: unless that is an attack, raise the limit with `instances set --connections`, or turn the filter off",
)

_Devices: TypeAlias = dict[str, Mapping[str, Any]]
"""What `ip link` says of our devices, by name."""


class _Wanted(NamedTuple):
    """A device that the host needs."""

    creation: Sequence[str]
    """The commands that make it, and leave it down."""
    mtu: int


class SharedLink(Protocol):
    """What private networks need of the link that live migrations use too."""

    async def keep(self, peers: Collection[messages.HostLink] | None, *, mtu: int = MTU) -> IPv6Address:
        """Let these hosts send VXLAN until the next call (None: no host). Return this host's address on the link."""
        ...

    async def silent_keys(self) -> set[bytes]:
        """Return the public keys of the peers with which there is no valid session."""
        ...


class HostSegments:
    """Manages a host's private networks. Nothing is touched on a host that has never had a private NIC."""

    def __init__(self, link: SharedLink, *, denial: Callable[[str], str] = lambda _: "") -> None:
        """`denial` returns why the host's owner forbids a feature (a *power*), or an empty text."""
        self._link = link
        self._denial = denial
        self._wiring = Wiring({}, {})
        self._is_applied = False
        self._lock = asyncio.Lock()
        self._in_use = asyncio.Event()
        """Wakes `watch`. It is set while the host has private NICs, or devices left over from them."""
        self._silent: set[str] = set()
        """The node ids of the peers that had no WireGuard session at the last probe."""
        self._address: IPv6Address | None = None
        """This host's address on the link."""
        self._setup_problem = ""
        self._link_problem = ""
        """Unreachable peers, or lost full-size packets."""
        self._limited: set[str] = set()
        """The allocations with a NIC that has recently reached its limit of connections."""

    async def apply(self, entries: Sequence[messages.InstanceSpec], section: messages.InstancesSection) -> None:
        """Give each private NIC its tap, and connect those that the section admits."""
        # If the host's owner forbids private networks, an empty section admits no NIC.
        is_denied = self._denial(powers.INSTANCES_PRIVATE_NETWORKS)
        wiring = segment_rules.wiring_of(entries, messages.InstancesSection() if is_denied else section)
        async with self._lock:
            # A daemon that has lost its spec does not know which NICs are admitted, and leaves the devices as they are.
            # The sign of that: the section lists no instance, although all the NICs have their taps already.
            lacks_spec = bool(wiring.ports) and not section.instances and wiring.ports.keys() <= _device_names()
            if lacks_spec:
                await _isolate(await _read_devices())
            if lacks_spec or (wiring == self._wiring and self._is_applied):
                return
            self._wiring, self._is_applied = wiring, False
            if wiring.ports or _device_names():
                self._in_use.set()
                await self._repair()
            self._is_applied = True

    def trouble_of(self, allocation_id: str) -> InstanceFailed | None:
        """Return why a guest gets no answers in a private network, as `watch` has last seen it."""
        return _AT_LIMIT if allocation_id in self._limited else None

    async def watch(self, report: Callable[[str], None]) -> None:
        """Restore removed rules and devices, until cancelled. `report` takes the problem, or an empty text."""
        while True:
            await self._in_use.wait()
            # Probing the link takes seconds, so it has its own task and does not delay restoring the rules.
            await run_with_background(self._keep_repaired(report), self._keep_probing(report))
            self._setup_problem, self._link_problem, self._limited = "", "", set()
            report("")

    async def _keep_repaired(self, report: Callable[[str], None]) -> None:
        with netlink.changes_of_rules() as changes:
            while self._wiring.ports or not self._is_applied:
                try:
                    async with self._lock:
                        await self._repair()
                        self._is_applied = True
                    self._setup_problem = self._denial(powers.INSTANCES_PRIVATE_NETWORKS)
                except (InstanceFailed, OSError) as error:
                    self._setup_problem = f"the host cannot set up its private networks: {error}"
                await self._read_limited()
                report(self._setup_problem or self._link_problem)
                await asyncio.sleep(_PAUSE_S)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_CHECK_EVERY_S):
                        await netlink.heard(changes, about=TABLE.encode())
        self._in_use.clear()

    async def _read_limited(self) -> None:
        filtered = {tap: port.allocation_id for tap, port in self._wiring.ports.items() if port.filter}
        # This fails while the rules are missing, which `_keep_repaired` reports.
        with contextlib.suppress(InstanceFailed, OSError):
            listing = await run_program("nft", f"list set bridge {TABLE} {LIMITED}") if filtered else ""
            self._limited = {allocation_id for tap, allocation_id in filtered.items() if f'"{tap}"' in listing}

    async def _keep_probing(self, report: Callable[[str], None]) -> None:
        while True:
            await asyncio.sleep(_CHECK_EVERY_S)
            # These fail only while the link is missing, which `_keep_repaired` reports.
            with contextlib.suppress(InstanceFailed, OSError):
                problems = [await self._unreachable_problem(), await self._too_narrow()]
                self._link_problem = "; ".join(filter(None, problems))
                report(self._setup_problem or self._link_problem)

    async def _unreachable_problem(self) -> str:
        peers = self._peers()
        keys = await self._link.silent_keys() if peers else set()
        # A new peer may not have its spec yet, so a peer counts only if it was silent at the previous probe too.
        before = self._silent
        self._silent = {peer.node_id for peer in peers if peer.link.public_key in keys}
        if not (silent := before & self._silent):
            return ""
        return f"private networks do not reach {_named(silent)}: if they are on, let UDP pass between their endpoints"

    async def _too_narrow(self) -> str:
        """Return a sentence with the fix if the path to a peer loses full-size packets, or else an empty text."""
        names = {address_of(peer.link.public_key): peer.node_id for peer in self._peers()}
        if not names or self._address is None:
            return ""
        # In this order, each host ends up with the largest MTU of the networks that it shares with this one.
        numbers = sorted(self._wiring.peers, key=self._wiring.mtu)
        mtus = {
            address_of(peer.link.public_key): self._wiring.mtu(number)
            for number in numbers
            for peer in self._wiring.peers[number]
        }
        sizes = {address: mtu + VXLAN_BYTES for address, mtu in mtus.items()}
        if not (losing := await link_probe.find_mtu_black_holes(sizes, own=self._address)):
            return ""
        mtu = max(mtus[address] for address in losing)
        return (
            f"the link to {_named([names[address] for address in losing])} loses the full-size packets of private "
            f"networks with the MTU {mtu}: give the path an MTU of {mtu + VXLAN_BYTES + WIREGUARD_BYTES}, let IP "
            "fragments pass, or use networks with a smaller --mtu"
        )

    def _peers(self) -> list[messages.PrivatePeer]:
        return list({peer.node_id: peer for peers in self._wiring.peers.values() for peer in peers}.values())

    async def _repair(self) -> None:
        """Make the kernel's rules and devices match `_wiring`. The caller holds the lock."""
        wiring = self._wiring
        if wiring.ports:
            await self._load_rules()
        found = await _read_devices()
        await _isolate(found)
        linked = {number: peers for number, peers in wiring.peers.items() if peers}
        wanted = {*wiring.ports, *map(bridge_name, wiring.peers), *map(vxlan_name, linked)}
        await run_ip(f"link delete {name}" for name in sorted(found.keys() - wanted))
        # Make the bridges and taps first. A guest needs only those to start, and setting up the link may fail.
        await _add(_local_devices(wiring), found)
        await run_ip(_local_wiring(wiring, found))
        await self._repair_tunnels(linked, found)
        if not wiring.ports:
            await run_program("nft", "-f", "-", stdin=segment_rules.REMOVAL.encode())

    async def _repair_tunnels(self, linked: Mapping[int, Sequence[messages.PrivatePeer]], found: _Devices) -> None:
        """Set up the link, and a VXLAN device for each network in `linked`, which are those with other hosts."""
        wiring = self._wiring
        links = [peer.link for peer in self._peers()] if linked else None
        own = self._address = await self._link.keep(links, mtu=max(map(wiring.mtu, linked), default=MTU))
        for name in found.keys() & map(vxlan_name, linked):
            # The host's address derives from its WireGuard key, so a new key needs a new VXLAN device.
            if found[name]["linkinfo"]["info_data"].get("local6") != str(own):
                await run_ip([f"link delete {name}"])
                del found[name]
        tunnels = {vxlan_name(number): _Wanted([_new_tunnel(number, own)], wiring.mtu(number)) for number in linked}
        await _add(tunnels, found)
        await run_ip(
            line for number in linked for line in _bring_up(vxlan_name(number), found, master=bridge_name(number))
        )
        for number, peers in linked.items():
            await _flood_to(vxlan_name(number), {str(address_of(peer.link.public_key)) for peer in peers})

    async def _load_rules(self) -> None:
        rules = segment_rules.ruleset(self._wiring)
        listing = ""
        # `mark` is the hash of the rules. Reloading unchanged rules would refill the token buckets of the rate limits,
        # and each reload would wake `watch` for the next.
        with contextlib.suppress(ProgramFailed):
            listing = await _bridge_table()
            if rules.mark in listing and rules.mark in await run_program("nft", f"list chain inet {TABLE} to_host"):
                return
        learnt = await self._remote_macs_script()
        if listing and any(port.filter for port in self._wiring.ports.values()):
            # This fails if the table has changed since the listing. Then it is replaced below, and its flows are lost.
            with contextlib.suppress(ProgramFailed):
                script = segment_rules.reload_script_keeping_flows(rules, self._wiring, _OBJECT.findall(listing))
                await run_program("nft", "-f", "-", stdin=(script + learnt).encode())
                return
        await run_program("nft", "-f", "-", stdin=(rules.script + learnt).encode())

    async def _remote_macs_script(self) -> str:
        """Return the script that gives new rules the MAC addresses that were learnt from other hosts.

        Without them, frames to a silent guest on another host would be rate-limited as unknown unicast.
        """
        script = ""
        present = _device_names()
        for number, peers in self._wiring.peers.items():
            if vxlan_name(number) in present:
                hosts = {str(address_of(peer.link.public_key)) for peer in peers}
                learnt = await _forwarding_entries(vxlan_name(number))
                members = [mac for mac, host in learnt if host in hosts and mac != _FLOOD]
                script += segment_rules.remote_macs_script(number, members)
        return script


async def _bridge_table() -> str:
    """Return our table without the elements of its sets, or an empty text.

    For `list table` and `list chain`, nft 1.0 reads all elements, which takes a second for each busy filtered NIC.
    """
    listing = await run_program("nft", "--terse", "list ruleset bridge")
    return listing.partition(f"table bridge {TABLE} {{")[2].partition("\n}")[0]


def _named(node_ids: Collection[str]) -> str:
    more = f" and {len(node_ids) - _NAMED_MAX} more" if len(node_ids) > _NAMED_MAX else ""
    return ", ".join(sorted(node_ids)[:_NAMED_MAX]) + more


def _device_names() -> set[str]:
    """Return the names of our devices, without running `ip`."""
    return {name for _, name in socket.if_nameindex() if name.startswith(PREFIXES)}


async def _read_devices() -> _Devices:
    listed = json.loads(await run_ip(["link show"], "-json", "-details"))
    return {
        link["ifname"]: link
        for link in listed
        if link["ifname"].startswith(PREFIXES) and link["ifname"] != probe.BRIDGE
    }


async def _isolate(found: _Devices) -> None:
    """Keep the host from learning routes or neighbours by these devices, even without rules, and drop any it has."""
    for name in found:
        kernel_settings.isolate(name)
    await run_ip(f"link set {name} arp off" for name, device in found.items() if "NOARP" not in device["flags"])


async def _add(wanted: Mapping[str, _Wanted], found: _Devices) -> None:
    """Make the missing devices and correct MTUs. Those devices are then down and isolated, and `found` says so."""
    changed = [name for name, device in wanted.items() if name not in found or found[name]["mtu"] != device.mtu]
    if not changed:
        return
    creations = [command for name in changed if name not in found for command in wanted[name].creation]
    await run_ip([*creations, *(f"link set {name} down mtu {wanted[name].mtu}" for name in changed)])
    # Isolate after setting the MTU. When an MTU rises to IPv6's minimum or above, the kernel resets the IPv6 settings.
    fresh = {name: device for name, device in (await _read_devices()).items() if name in changed}
    await _isolate(fresh)
    found.update(fresh)


def _local_devices(wiring: Wiring) -> dict[str, _Wanted]:
    # Guests must not steer a bridge by BPDUs or IGMP.
    kind = "type bridge stp_state 0 mcast_snooping 0"
    bridges = {
        bridge_name(number): _Wanted([f"link add {bridge_name(number)} {kind}"], wiring.mtu(number))
        for number in wiring.peers
    }
    return bridges | {tap: _Wanted(new_tap(tap), port.mtu) for tap, port in wiring.ports.items()}


def _new_tunnel(number: int, own: IPv6Address) -> str:
    ports = f"dstport {VXLAN_PORT} srcport {_SOURCE_PORTS}"
    return f"link add {vxlan_name(number)} type vxlan id {number} local {own} {ports}"


def _local_wiring(wiring: Wiring, found: _Devices) -> Iterator[str]:
    for name in map(bridge_name, wiring.peers):
        yield from _bring_up(name, found, master=None)
    for tap, port in wiring.ports.items():
        # A port has no VXLAN number if the section does not admit its NIC.
        if port.number is not None:
            yield from _bring_up(tap, found, master=bridge_name(port.number))
        elif "UP" in found[tap]["flags"] or "master" in found[tap]:
            # Outside a bridge, a tap that is up would lead to the host itself.
            yield f"link set {tap} down nomaster"


def _bring_up(name: str, found: _Devices, *, master: str | None) -> Iterator[str]:
    if "UP" not in found[name]["flags"] or found[name].get("master") != master:
        yield f"link set {name} down" + (f" master {master}" if master else "")
        yield f"link set {name} up"


async def _forwarding_entries(device: str) -> list[tuple[str, str]]:
    """Return each MAC address that a VXLAN device knows, with the address of its host."""
    listed = json.loads(await run_program("bridge", "-json", "fdb", "show", "dev", device))
    return [(entry["mac"], entry["dst"]) for entry in listed if "dst" in entry]


async def _flood_to(device: str, addresses: set[str]) -> None:
    """Send broadcasts to exactly these hosts, and forget what was learnt of any other."""
    known = await _forwarding_entries(device)
    commands = [f"fdb delete {mac} dev {device} dst {host} self\n" for mac, host in known if host not in addresses]
    commands += [f"fdb append {_FLOOD} dev {device} dst {host}\n" for host in addresses if (_FLOOD, host) not in known]
    if commands:
        await run_program("bridge", "-batch", "-", stdin="".join(commands).encode())
