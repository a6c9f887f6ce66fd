"""Null-route blocked addresses, by routes and routing rules, which need neither a tap nor our firewall rules.

A blackhole route drops what comes for an address, and the operator's BGP daemon announces it. A rule drops what a
guest sends from it. The host's own packets use a copy of the guest's routes in a separate table, so that
tunnels, DHCP, the metadata service and the guest's ARP requests go on working. See docs/vms/null-routes.md.

A *block* is the order to null-route one prefix. A `Card` is a guest's NIC.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from ipaddress import ip_network
from pathlib import Path
from typing import Final

import structlog

from bettercompute.daemon.blocking import run_blocking
from bettercompute.daemon.instances.folders import NULL_ROUTES, make_folder
from bettercompute.daemon.instances.network import kernel_settings
from bettercompute.daemon.instances.network.cards import TAP_PREFIX, Card, Prefix
from bettercompute.daemon.instances.network.routing import (
    PROTOCOL,
    Route,
    Routing,
    blackhole_route_commands,
    parse_route,
    run_ip,
)
from bettercompute.daemon.instances.programs import ProgramFailed
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_ADDRESS_BLOCKS, MAX_HOST_NULL_ROUTES
from bettercompute.vms.network import blocks
from bettercompute.vms.network.floating import address_in

__all__: list[str] = []

log = structlog.get_logger("bcd.network")

_TABLE: Final = 20_300
# Our routing rules come after the kernel's rule for local addresses, and before the operator's rules, which may bypass
# the main table.
_RULE: Final = f"priority 1 protocol {PROTOCOL}"
# The rule that sends the host's own packets to `_TABLE`. It also applies to the kernel's reverse-path check of a packet
# that is addressed to the host.
_OWN_PACKETS_RULE: Final = f"iif lo table {_TABLE}"


class NullRoutes:
    """The blocks of a host and of its instances. The caller holds the network's lock."""

    def __init__(self, read_routing: Callable[[], Awaitable[Routing]], *, folder: Path) -> None:
        self._read_routing = read_routing
        # This file tells a restarted daemon to look for null routes, even if the host has no instance.
        self._marker = folder / NULL_ROUTES
        # The blocks of the host itself, as opposed to those of its instances. None until the first `want`.
        self._host_blocks: dict[Prefix, messages.AddressBlock] | None = None
        self._announced: dict[Prefix, messages.AddressBlock] = {}  # the host's blocks that have their blackhole routes
        # By allocation id: the prefixes that should be null-routed, and those that are.
        self._wanted: dict[str, frozenset[Prefix]] = {}
        self._in_place: dict[str, frozenset[Prefix]] = {}
        # An earlier daemon may have left null routes.
        self._may_have_any = True

    def want(self, specs: Sequence[messages.InstanceSpec], host_blocks: Sequence[messages.AddressBlock]) -> bool:
        """Record the blocks of these specs and of the host. Return whether `enforce` has something to change."""
        is_first_call = self._host_blocks is None
        host_blocks_before = self._host_blocks or {}
        wanted_before = self._wanted
        self._host_blocks = {ip_network(block.prefix): block for block in host_blocks}
        may_have_leftovers = is_first_call and os.access(self._marker, os.F_OK)
        valid = (spec for spec in specs if spec.blocks and blocks.are_valid(spec))
        self._wanted = {spec.allocation_id: frozenset(blocks.enforced_blocks(spec)) for spec in valid}
        return self._wanted != wanted_before or self._host_blocks != host_blocks_before or may_have_leftovers

    def announced(self) -> list[messages.AddressBlock]:
        """Return the host's own blocks that are null-routed."""
        return list(self._announced.values())[:MAX_HOST_NULL_ROUTES]

    def in_place(self, allocation_id: str) -> list[str]:
        """Return the prefixes that are null-routed for an allocation."""
        return sorted(map(str, self._in_place.get(allocation_id, ())))[:MAX_ADDRESS_BLOCKS]

    def affects(self, card: Card) -> bool:
        """Return whether a guest has a blocked address."""
        return any(not wanted.isdisjoint(card.public_prefixes) for wanted in self._wanted.values())

    async def enforce(self) -> None:
        """Make the kernel null-route exactly the wanted addresses. A failure keeps no guest from starting."""
        host_blocks = self._host_blocks or {}
        if not (self._wanted or host_blocks or self._may_have_any):
            return
        if host_blocks and not os.access(self._marker, os.F_OK):
            await run_blocking(self._leave_marker)
        routing = await self._read_routing()
        self._may_have_any = True
        requested = set(host_blocks).union(*self._wanted.values())
        blocked = {prefix for prefix in requested if not _would_cut_off(prefix, routing)}
        # A guest's own IPv6 address has a more specific route than its prefix, so it needs its own blackhole.
        blackholes = {blackhole for prefix in blocked for blackhole in (prefix, ip_network(address_in(prefix)))}
        all_succeeded = await _try_all(blackhole_route_commands(blackholes, routing))
        for version in (4, 6) if kernel_settings.has_ipv6() else (4,):
            blocked_of_version = {prefix for prefix in blocked if prefix.version == version}
            # The blackholes hide these guest routes, so the host's own packets need a copy in `_TABLE`.
            shadowed_routes = {
                route
                for blackhole in blackholes
                if blackhole.version == version
                for route in routing.installed.get(blackhole, ())
            }
            commands = await _rule_and_table_commands(blocked_of_version, shadowed_routes, version=version)
            all_succeeded &= await _try_all(commands, f"-{version}")
        present = blackholes if all_succeeded else (await self._read_routing()).blackholes
        self._record_present(present, host_blocks=host_blocks, all_succeeded=all_succeeded)
        self._may_have_any = bool(blocked) or not all_succeeded

    def _record_present(
        self, present: Collection[Prefix], *, host_blocks: dict[Prefix, messages.AddressBlock], all_succeeded: bool
    ) -> None:
        """Record for the host's report which blocks have their blackhole routes."""
        # A route that could not be removed stays in the report.
        in_place: dict[str, frozenset[Prefix]] = {}
        for allocation_id in {*self._wanted, *self._in_place}:
            candidates = {*self._wanted.get(allocation_id, ()), *self._in_place.get(allocation_id, ())}
            if found := frozenset(candidates.intersection(present)):
                in_place[allocation_id] = found
        self._in_place = in_place
        self._announced = {
            prefix: block for prefix, block in (self._announced | host_blocks).items() if prefix in present
        }
        # Drop the blocks that the host has withdrawn, even if an instance's block keeps the same route in place.
        if all_succeeded:
            self._announced = {prefix: block for prefix, block in self._announced.items() if prefix in host_blocks}

    def _leave_marker(self) -> None:
        with contextlib.suppress(OSError):  # a full disk must not let an attack through
            make_folder(self._marker.parent)
            self._marker.touch()


def _would_cut_off(prefix: Prefix, routing: Routing) -> bool:
    """Return whether a prefix contains the host's own address or its router's, as a mistaken range may."""
    others = (interface for name, interface in routing.interfaces.items() if not name.startswith(TAP_PREFIX))
    own_addresses = [own.ip for interface in others for own in interface.addresses]
    return any(address in prefix for address in (*routing.routers, *own_addresses))


async def _rule_and_table_commands(blocked: set[Prefix], wanted_routes: set[Route], *, version: int) -> list[str]:
    """Return the commands that leave routing rules for exactly `blocked`, and exactly `wanted_routes` in our table."""
    commands = ("rule show", f"route show table all protocol {PROTOCOL}")
    answers = await run_ip(commands, f"-{version}", "-json", "-details", "-Numeric")
    listed_rules, listed_routes = map(json.loads, answers.split("\n")[:2])
    full_length = 32 if version == 4 else 128
    our_rules = (rule for rule in listed_rules if (rule.get("protocol"), rule["priority"]) == (str(PROTOCOL), 1))
    # Turn the listed rules back into the text that adds them, so that they compare with the wanted ones.
    present_rules = {
        _OWN_PACKETS_RULE
        if "iif" in rule
        else f"from {ip_network((rule['src'], rule.get('srclen', full_length)))} blackhole"
        for rule in our_rules
    }
    wanted_rules = {_OWN_PACKETS_RULE, *(f"from {prefix} blackhole" for prefix in blocked)} if blocked else set()
    present_routes = {parse_route(item) for item in listed_routes if item.get("table") == str(_TABLE)}
    return [
        *(f"rule delete {_RULE} {rule}" for rule in present_rules - wanted_rules),
        *(f"rule add {_RULE} {rule}" for rule in wanted_rules - present_rules),
        *(f"route delete {route} table {_TABLE}" for route in present_routes - wanted_routes),
        *(f"route add {route} table {_TABLE}" for route in wanted_routes - present_routes),
    ]


async def _try_all(commands: Iterable[str], *options: str) -> bool:
    """Try every command, and return whether all have succeeded."""
    try:
        await run_ip(commands, "-force", *options)
    except ProgramFailed as failure:
        log.warning("blocked addresses cannot be null-routed", problem=failure.message)
        return False
    return True
