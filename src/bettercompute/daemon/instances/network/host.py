"""Implement the `Network` interface on a Linux host: the guests' taps, routes and firewall rules.

Each method compares the kernel with the specs and makes what is missing, so a daemon that was killed between two
steps needs no memory of them. Rules are loaded before forwarding is enabled or a tap is made, and removed last.

A *repair* is one such comparison for all guests. It has three levels, each of which calls the next: `_repair` also
fixes routes, proxies and DHCP, `_update_rules` computes the rules and the kernel's settings, and `_load_rules` loads
the computed rules if the kernel lacks them.

A tap is *held* while a guest's process has it open. An address is *contested* while its previous host may still answer
for it.

A `Card` is a guest's NIC. Its `is_elsewhere` means that the guest's addresses still belong to another host, as during
an incoming live migration. Its `private_side` is set if the guest has only private NICs. A *proxy* is an address
together with the uplink on which the host answers ARP or NDP for it. A *block* is an order to null-route an address.

A NIC's *extras* are its floating addresses, published ports and DHCP. A *way* is one direction of one guest address,
along which a test packet is sent. The *entrances* are the uplinks, plus the interfaces by which packets only come in.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import socket
import weakref
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import replace
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Final

import structlog

from bettercompute.daemon.blocking import run_blocking
from bettercompute.daemon.instance_settings import InstancesSettings
from bettercompute.daemon.instances.network import answers, claims, dhcp, kernel_settings, netlink, nftables, probe
from bettercompute.daemon.instances.network.announcements import Announcements
from bettercompute.daemon.instances.network.cards import (
    BRIDGE_PREFIX,
    STAND_IN,
    Address,
    Card,
    Prefix,
    PrimaryPrivateNic,
    card_of,
    tap_name,
)
from bettercompute.daemon.instances.network.counters import Counters, tap_counters
from bettercompute.daemon.instances.network.early_probes import EarlyProbes
from bettercompute.daemon.instances.network.exits import (
    describe_lost_uplink,
    describe_wrong_egress,
    describe_wrong_nat_egress,
)
from bettercompute.daemon.instances.network.extras import Grant, newly_assigned_floating_ips
from bettercompute.daemon.instances.network.firewalls import explain
from bettercompute.daemon.instances.network.gateways import Gateways
from bettercompute.daemon.instances.network.hidden_routes import describe_hidden_route
from bettercompute.daemon.instances.network.ledger_rules import LIMITED_MINUTES
from bettercompute.daemon.instances.network.ndp_proxy import NdpProxy
from bettercompute.daemon.instances.network.null_routes import NullRoutes
from bettercompute.daemon.instances.network.outbound_nat import OutboundNat
from bettercompute.daemon.instances.network.routing import (
    Routing,
    interface_towards,
    is_held,
    new_tap,
    new_veth_commands,
    proxy_command,
    read_routing,
    read_tap,
    reserved_tap_command,
    route_removal,
    run_ip,
    wiring,
)
from bettercompute.daemon.instances.network.sources import Sources, parse_sources
from bettercompute.daemon.instances.network.tracking import Tracking, may_be_untracked
from bettercompute.daemon.instances.network.upstream_macs import UpstreamMacs
from bettercompute.daemon.instances.ports import Traffic
from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.daemon.instances.resolvers import RESOLVER_FILES, nameservers_in
from bettercompute.daemon.instances.runtime import InstanceFailed, Tap
from bettercompute.errors import Unavailable
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_NAMESERVERS
from bettercompute.vms import imports
from bettercompute.vms.states import CONNECTION_LIMIT

__all__ = ["HostNetwork", "try_forwarding"]

log = structlog.get_logger("bcd.network")

# The kernel does not report every change, such as that of a proxy entry.
_CHECK_EVERY_S: Final = 120
# The least time between two repairs, for hosts whose routes or rules change all the time.
_RULES_PAUSE_S: Final = 0.1
_ROUTING_PAUSE_S: Final = 2
_AT_LIMIT: Final = InstanceFailed(
    CONNECTION_LIMIT,
    f"its limit of connections has refused new ones in the last {LIMITED_MINUTES} minutes: unless that is an attack, "
    "raise the limit with `instances set --connections`",
)
_SETTINGS_FILE: Final = "kernel-settings.json"
# By instances folder. `try_forwarding` and a worker's network take turns.
_LOCKS: Final = weakref.WeakValueDictionary[Path, asyncio.Lock]()


class HostNetwork:
    """Taps, routes and rules, by `ip` and `nft`. Nothing is touched before `apply` has a spec or a null route."""

    def __init__(
        self,
        settings: InstancesSettings,
        *,
        metadata_listen: str,
        resolver_files: Sequence[Path] = RESOLVER_FILES,
        denial: Callable[[str], str] = lambda _: "",
    ) -> None:
        """`denial` returns why the host's owner refuses a power (a named permission), or an empty text."""
        self._denial = denial
        self._uplink = settings.uplink
        # The pattern removes the zone of an IPv6 address, such as `%eth0`.
        self._closed = tuple(ip_network(re.sub("%[^/]*", "", text), strict=False) for text in settings.closed_networks)
        self._metadata = _metadata_service(metadata_listen)
        self._resolver_files = resolver_files
        self._kernel = kernel_settings.KernelSettings(settings.folder / _SETTINGS_FILE)
        self._lock = _LOCKS.setdefault(settings.folder, asyncio.Lock())
        self._counters = Counters()
        self._null_routes = NullRoutes(self._read_routing, folder=settings.folder)
        self._to_announce: Sequence[messages.AddressBlock] = ()
        self._sources: Sources = {}
        self._early_probes = EarlyProbes(self._read_routing)
        self._announcements = Announcements()
        self._ndp_proxy = NdpProxy()
        self._tracking = Tracking()
        self.nat = OutboundNat(settings)
        self._gateways = Gateways()
        self._upstream_macs = UpstreamMacs()
        # The requested NICs by tap. None until the first `apply`: guests may run whose specs are not known yet.
        self._requested: dict[str, Card] | None = None
        # The same NICs without the features that the host withholds. Rules and routes are made from these.
        self._granted: dict[str, Card] | None = None
        # The floating addresses that were just assigned to a guest here, which are taken without a probe.
        self._newly_assigned: set[Prefix] = set()
        # By tap: why a guest lacks a feature.
        self._troubles: dict[str, InstanceFailed] = {}
        # An earlier daemon may have left a dnsmasq running.
        self._may_have_dnsmasq = True
        # False while `apply` runs and after it has failed, so that the next call tries the same NICs again.
        self._is_applied = False
        self._ruleset: nftables.Ruleset | None = None
        self._ruleset_inputs: tuple[dict[str, Card] | None, nftables.Surroundings] | None = None
        # Set once there is something for `watch` to maintain.
        self._has_work_to_watch = asyncio.Event()

    async def apply(self, entries: Sequence[messages.InstanceSpec]) -> None:
        """Make the rules match these specs. An invalid spec gets none, and fails in `attach`."""
        # The source of an unfinished import still has the addresses, and its packets may even pass this host.
        entries = [entry for entry in entries if not imports.is_unfinished(entry)]
        nics = _valid_cards(entries, self._sources)
        async with self._lock:
            has_null_route_work = self._null_routes.want(entries, self._to_announce)
            if has_null_route_work:
                self._has_work_to_watch.set()
                with _as_failure():
                    await self._null_routes.enforce()
            if nics == self._requested and self._is_applied:
                return
            previous_nics = self._requested
            self._requested = nics
            self._is_applied = False
            self._newly_assigned |= newly_assigned_floating_ips(previous_nics, nics)
            old_and_new = (*(self._granted or {}).values(), *nics.values())
            needs_repair = self.nat.has_addresses or any(map(_needs_repair, old_and_new))
            taps_with_moved_addresses = _pooled_taps_with_moved_addresses(entries, nics, before=previous_nics or {})
            with _as_failure():
                # A guest whose addresses now belong to another host must stop sending from them.
                cut_off = [
                    tap for tap in taps_with_moved_addresses if nics[tap].is_elsewhere and tap in _interface_names()
                ]
                if cut_off:
                    await run_ip(f"link set {tap} down" for tap in cut_off)
                # `in_use`: the host may still have settings, rules or devices that we made.
                if nics or self._kernel.in_use():
                    self._has_work_to_watch.set()
                is_first_apply = previous_nics is None
                if needs_repair or taps_with_moved_addresses or (is_first_apply and self._kernel.in_use()):
                    await self._repair()
                else:
                    # No NIC has a feature that the host could withhold, so only the rules change.
                    self._granted, self._troubles = nics, {}
                    if nics or self._kernel.in_use():
                        await self._update_rules(await self._read_routing())
            self._is_applied = True

    def trouble_of(self, allocation_id: str) -> InstanceFailed | None:
        """Return why a guest lacks a floating address, a published port, DHCP or new connections."""
        if not (self._troubles or self._counters.limited):
            return None
        tap = tap_name(allocation_id)
        return self._troubles.get(tap) or (_AT_LIMIT if tap in self._counters.limited else None)

    def set_sources(self, sources: Sequence[messages.FirewallSource]) -> None:
        """Record for the next `apply` the VM addresses of each firewall that a rule names as its peer."""
        self._sources = parse_sources(sources)

    def announce(self, blocks: Sequence[messages.AddressBlock]) -> None:
        """Let the next `apply` null-route exactly these addresses, besides those of its specs."""
        self._to_announce = blocks

    def announced(self) -> Sequence[messages.AddressBlock]:
        """Return the blocks from `announce` whose blackhole routes are in place."""
        return self._null_routes.announced()

    def null_routed(self, allocation_id: str) -> Sequence[str]:
        """Return the prefixes of a spec's blocks whose blackhole routes are in place."""
        return self._null_routes.in_place(allocation_id)

    def begin_probe(self, entry: messages.InstanceSpec) -> None:
        """Start probing whether a guest's public addresses are free. `attach` takes the result and reports errors."""
        with contextlib.suppress(InstanceFailed):
            self._early_probes.begin(card_of(entry))

    async def reserve_tap(self, entry: messages.InstanceSpec) -> Tap | None:
        """Give a guest with a public address a tap that QEMU can open while `attach` still probes."""
        nic = card_of(entry)
        if not nic.public_addresses or nic.private_side or nic.tap in _interface_names():
            return None
        with _as_failure():
            await run_ip([reserved_tap_command(nic.tap, multi_queue=nic.queues > 1)])
        return Tap(name=nic.tap, mac_address=nic.mac_address, queues=nic.queues)

    async def probe_addresses(self, entry: messages.InstanceSpec) -> dict[str, bool]:
        """Return for each IP address whether the guest answers there. During an import, probe the source VM."""
        find_answering = (
            answers.probe_import_source_addresses if imports.is_unfinished(entry) else answers.probe_guest_addresses
        )
        nic = card_of(entry)
        with _as_failure():
            found = await find_answering(nic, await self._read_routing())
        return {str(address): address in found for address in nic.all_addresses}

    async def attach(self, entry: messages.InstanceSpec) -> Tap:
        """Give a guest its tap and routes, and answer for its addresses. For a stopped guest, they must be free."""
        nic = card_of(entry)
        with _as_failure():
            # Skip a running guest. The first `apply` and `watch` restore missing routes for all guests at once.
            has_devices = {nic.tap, nic.attached_tap} <= _interface_names()
            is_running = has_devices and await is_held(nic.attached_tap)
            if not is_running:
                try:
                    routing = await self._read_routing()
                    if not await self._early_probes.confirm_addresses_free(nic, routing):
                        await claims.check_addresses(nic, routing)
                    async with self._lock:
                        await self._connect(nic.without_extras)
                        if nic.has_extras or nic.has_ndp_proxy:
                            await self._repair()
                except InstanceFailed, OSError:
                    await self._remove(nic.tap, even_if_held=False, held_tap=nic.attached_tap)
                    raise
            # A tap's queue mode is fixed for life, and this tap may be older than the spec or than this release.
            queues = max(nic.queues, 2) if (await read_tap(nic.tap)).multi_queue else 1
        return Tap(name=nic.tap, mac_address=nic.mac_address, queues=queues)

    async def expect(self, entry: messages.InstanceSpec, *, queues: int) -> Tap:
        """Give an incoming live migration a tap without routes, with as many queues as on the old host."""
        nic = card_of(entry)
        with _as_failure():
            async with self._lock:
                routing = await self._read_routing()
                claims.check_reachable(nic, routing)
                await self._update_rules(routing)
                await self._add_tap(replace(nic, queues=queues), routing)
                await run_ip([f"link set {nic.tap} up"])
        return Tap(name=nic.tap, mac_address=nic.mac_address, queues=queues)

    async def take_over(self, entry: messages.InstanceSpec, connections: Sequence[messages.TrackedConnection]) -> None:
        """Give the arrived guest its connections and routes. Its old host may still answer, so nothing is probed."""
        if not entry.networks:
            return
        tap = card_of(entry).tap
        with _as_failure():
            async with self._lock:
                requested, cards = self._requested or {}, self._granted or {}
                if tap not in requested or tap not in cards or tap not in _interface_names():
                    return
                nic = replace(cards[tap], is_elsewhere=False)
                self._requested = requested | {tap: replace(requested[tap], is_elsewhere=False)}
                self._granted = cards | {tap: nic}
                routing = await self._read_routing()
                await run_blocking(lambda: netlink.track_connections(connections, nic.public_prefixes, nic.translation))
                await self._bind_mac_addresses(routing)
                await run_ip(self._wiring(nic, routing))
                await self._null_routes.enforce()
                await self._answer_for(claims.proxies_of(nic, routing), routing)

    async def connections(self, entry: messages.InstanceSpec) -> list[messages.TrackedConnection]:
        """Return a guest's connections for a live migration. Those that use this host's NAT address cannot migrate."""
        if not entry.networks or not (nic := card_of(entry)).public_prefixes:
            return []
        # With one-to-one NAT, include inbound connections too: the next host cannot tell from the guest's reply whether
        # the client connected to the floating address or to the guest's own.
        is_translated = nic.translated is not None
        with _as_failure():
            return await run_blocking(
                lambda: netlink.connections_from(nic.public_prefixes, also_accepted=is_translated)
            )

    async def detach(self, entry: messages.InstanceSpec) -> None:
        """Remove a guest's tap, and with it its routes, and stop answering for its addresses."""
        with _as_failure():
            await self._remove(tap_name(entry.allocation_id), even_if_held=True)

    async def traffic(self, allocation_ids: Sequence[str]) -> Mapping[str, Traffic]:
        """Return the traffic counters of the allocations that have a tap."""
        counters = await self._counters.read(set(map(tap_name, allocation_ids)))
        return {
            allocation_id: counters[name]
            for allocation_id in allocation_ids
            if (name := tap_name(allocation_id)) in counters
        }

    async def nameservers(self) -> tuple[str, ...]:
        """Return the host's upstream name servers, without those that the rules keep from guests."""
        uplinks = (await self._read_routing()).uplinks
        found: list[str] = []
        for path in self._resolver_files:
            usable = [
                str(address)
                for address in nameservers_in(path)
                if nftables.may_resolve_at(address, self._closed)
                and await interface_towards(address) in (None, *uplinks[address.version])
            ]
            for version in (4, 6):
                # A guest may have only one IP version, so a later file may serve the other.
                if not any(ip_address(server).version == version for server in found):
                    found += [server for server in usable if ip_address(server).version == version][:MAX_NAMESERVERS]
        if found:
            return tuple(found)
        log.warning("guests can reach none of the host's name servers: give their network some with --nameserver")
        return ()

    async def forwarding_blocked(self) -> str:
        """Return a sentence with the fix if a firewall or a route loses guests' packets, or else an empty text."""
        if not self._granted:
            return ""
        async with self._lock:
            await self._repair()
            routing = await self._read_routing()
            held = self._probeable_taps(routing)
            running = [nic for nic in self._granted.values() if nic.tap in held and not nic.is_elsewhere]
            if problem := self._upstream_macs.problem or await self._describe_wrong_route(running, routing):
                return problem
            has_tracking_changed = await self._probe_untracked(routing)
            if has_tracking_changed:
                await self._update_rules(routing)
            drops = await self._find_drops(routing)
            # The probe uses a running guest's tap. If that guest has stopped meanwhile, no firewall is to blame for
            # the lost packet, so probe again.
            if drops:
                routing = await self._read_routing()
                has_guest_stopped = bool(held - self._probeable_taps(routing))
                if has_guest_stopped:
                    drops = await self._find_drops(routing)
        return await explain(drops)

    async def watch(self) -> None:
        """Restore removed rules and routes, follow the uplink, and repeat announcements, until cancelled."""
        await self._has_work_to_watch.wait()
        # Without the rules guests reach everything, so reloading them does not wait for the routes to be read.
        async with asyncio.TaskGroup() as tasks:
            table = nftables.TABLE.encode()
            tasks.create_task(
                self._repair_on_changes(self._reload_all_rules, netlink.changes_of_rules, table, _RULES_PAUSE_S)
            )
            tasks.create_task(self._repair_on_changes(self._repair, netlink.changes_of_routing, b"", _ROUTING_PAUSE_S))
            tasks.create_task(self._announcements.run())
            tasks.create_task(self._ndp_proxy.run())

    async def _repair_on_changes(
        self,
        repair: Callable[[], Awaitable[None]],
        subscribe: Callable[[], socket.socket],
        keyword: bytes,
        pause_s: float,
    ) -> None:
        """Call `repair` now, regularly, and after each netlink message that contains `keyword`."""
        while True:
            try:
                with subscribe() as changes:
                    while True:
                        async with self._lock:
                            await repair()
                        await asyncio.sleep(pause_s)
                        with contextlib.suppress(TimeoutError):
                            async with asyncio.timeout(_CHECK_EVERY_S):
                                await netlink.heard(changes, about=keyword)
            except Exception as error:  # noqa: BLE001 - it is tried again, and must not end the worker
                log.warning("the guests' network cannot be repaired", problem=str(error))
                await asyncio.sleep(5)

    async def _read_routing(self) -> Routing:
        return await read_routing(uplink=self._uplink, ipv6=kernel_settings.has_ipv6())

    async def _describe_wrong_route(self, running: Sequence[Card], routing: Routing) -> str:
        outlets = self._ruleset_inputs[1].outlets if self._ruleset_inputs else {}
        return (
            await describe_hidden_route({nic.tap for nic in running}, routing)
            or await describe_wrong_egress(running, routing)
            or await describe_wrong_nat_egress(running, routing, outlets)
        )

    def _probeable_taps(self, routing: Routing) -> set[str]:
        """Return the taps that the probe can use. The kernel hands no packet to one that no guest holds."""
        held = {name for name, interface in routing.interfaces.items() if interface.carrier}
        return held - {tap for tap, nic in (self._granted or {}).items() if self._null_routes.affects(nic)}

    async def _find_drops(self, routing: Routing) -> list[probe.Drop]:
        ways = await probe.choose_probe_paths(
            (self._granted or {}).values(), routing, held=self._probeable_taps(routing)
        )
        has_bridges = any(name.startswith(BRIDGE_PREFIX) for name in routing.interfaces)
        if not (ways or has_bridges):
            return []
        async with probe.tracing():
            drops = await probe.find_drops(ways)
            if has_bridges and kernel_settings.filters_bridges():
                drops += await probe.find_drops_on_bridge()
        return drops

    async def _probe_untracked(self, routing: Routing) -> bool:
        """Test whether the host's other firewalls pass packets without conntrack. Return whether that has changed."""
        nics = filter(may_be_untracked, (self._granted or {}).values())
        ways = await probe.choose_probe_paths(nics, routing, held=self._probeable_taps(routing))
        if not (public := [way for way in ways if not way.is_behind_nat]):
            return False
        async with probe.tracing(untracked=True):
            was_required = self._tracking.is_required
            self._tracking.is_required = bool(await probe.find_drops(public))
        return was_required != self._tracking.is_required

    async def _connect(self, nic: Card) -> None:
        if nic.tap not in (self._granted or {}):
            raise InstanceFailed("invalid-network", "the host has no rules for the instance: start it again")
        routing = await self._read_routing()
        await self._update_rules(routing)
        # Another guest with the same address may have passed its probe at the same time.
        claims.check_routes(nic, routing)
        await self._add_tap(nic, routing)
        if nic.upstream_macs:
            # Only a NIC whose tap exists gets its upstream MAC addresses bound, so the call above has skipped this one.
            await self._update_rules(await self._read_routing())
        await run_ip(self._wiring(nic, routing))
        await self._null_routes.enforce()
        await self._answer_for(claims.proxies_of(nic, routing), routing)

    async def _answer_for(self, proxies: set[tuple[Address, str]], routing: Routing) -> None:
        await claims.answer_for(proxies, routing)
        self._announcements.begin(proxies, routing)

    async def _bind_mac_addresses(self, routing: Routing) -> None:
        """Update the MAC addresses that public IP addresses use on the uplink.

        Call this before the host begins to send from an address, and again when it has stopped.
        """
        nics = (self._granted or {}).values()
        running = [nic for nic in nics if nic.tap in routing.interfaces and not nic.is_elsewhere]
        # `nat.holder` is a dummy NIC with the host's shared NAT addresses.
        changed = await self._upstream_macs.follow([*running, self.nat.holder], routing)
        if answered := changed & routing.proxies:
            await self._answer_for(answered, routing)

    async def _add_tap(self, nic: Card, routing: Routing) -> None:
        await run_blocking(lambda: netlink.forget_connections([*nic.prefixes, *nic.floating]))
        side = nic.private_side
        if nic.tap not in routing.interfaces:
            # A tap from `reserve_tap` exists already, but `routing.interfaces` leaves it out.
            tap_commands = new_tap(nic.tap, multi_queue=nic.queues > 1, is_reserved=nic.tap in _interface_names())
            await run_ip(new_veth_commands(nic, mtu=side.mtu) if side else tap_commands)
            await self._counters.begin(nic.tap)
        kernel_settings.configure_tap(nic)
        if side:
            await self._add_gateway(nic, side)

    async def _add_gateway(self, nic: Card, side: PrimaryPrivateNic) -> None:
        if side.tap not in _interface_names():
            raise InstanceFailed("network-failed", "the host has no tap for the private NIC: see `doctor`")
        kernel_settings.isolate(nic.peer)
        await run_ip([f"link set {nic.peer} up"])
        await self._gateways.follow((self._granted or {}).values(), (await self._read_routing()).interfaces)

    async def _remove(self, name: str, *, even_if_held: bool, held_tap: str = "") -> None:
        """Delete the device `name` with its routes, proxies and connections.

        Without `even_if_held`, a reserved tap stays, and so does the device of a guest that has its tap open.
        `held_tap` names the tap that the guest opens, which is not `name` if the guest has only private NICs.
        """
        self._early_probes.cancel(name)
        async with self._lock:
            if name not in _interface_names():
                return
            routing = await self._read_routing()
            guest_tap = routing.interfaces.get(held_tap or name)
            is_open = guest_tap is not None and guest_tap.carrier
            is_reserved = name not in routing.interfaces
            if not even_if_held and (is_reserved or is_open):
                return
            prefixes = [prefix for prefix, tap in routing.routes.items() if tap == name]
            # Delete the proxies whose address is routed to this tap, or to no tap at all.
            answered = [proxy for proxy in routing.proxies if routing.routes.get(ip_network(proxy[0]), name) == name]
            self._announcements.end(answered)
            await run_ip([*(proxy_command("delete", *proxy) for proxy in answered), f"link delete {name}"])
            await self._counters.end(name)
            remaining = {other: interface for other, interface in routing.interfaces.items() if other != name}
            await self._gateways.follow((self._granted or {}).values(), remaining)
            await run_blocking(lambda: netlink.forget_connections(prefixes))
            # Remove the rules if no guest is left, and unbind the guest's upstream MAC addresses.
            if self._granted == {} or self._upstream_macs.indexes:
                await self._update_rules(await self._read_routing())

    async def _repair(self) -> None:
        """Reconcile all guests: decide their features, load the rules, then fix routes, proxies and DHCP."""
        if not (self._requested or self._kernel.in_use()):
            await self._null_routes.enforce()
            return
        routing = await self._read_routing()
        before = self._granted
        nics = await self._grant(routing)
        self._granted = nics
        has_routing_changed = await self.nat.claim(nics.values(), routing)
        if has_routing_changed:
            routing = await self._read_routing()
        is_first_repair = before is None  # since the daemon's start
        if is_first_repair and routing.taps:
            # Guests already run, and wrongly turning connection tracking off would cut them off, so probe first. A
            # failed probe must not keep the rules from being loaded.
            with contextlib.suppress(OSError, ProgramFailed):
                await self._probe_untracked(routing)
        await self._update_rules(routing)
        routing = await _remove_stale(routing, nics, before=before)
        attached = [nic for nic in nics.values() if nic.tap in routing.interfaces]
        wanted_proxies = await self.nat.route_claimed_addresses(routing)
        for nic in (nic for nic in attached if not nic.is_elsewhere):
            if kernel_settings.lacks_settings(nic):
                kernel_settings.configure_tap(nic)
            try:
                await run_ip(self._wiring(nic, routing))
                wanted_proxies |= claims.proxies_of(nic, routing)
            except ProgramFailed as failure:
                log.warning("a guest's routes cannot be repaired", tap=nic.tap, problem=failure.message)
                wanted_proxies |= claims.proxies_of(nic, routing) & routing.proxies  # keep its proxies, but add none
        await self._null_routes.enforce()
        stale_proxies = routing.proxies - wanted_proxies
        await run_ip(proxy_command("delete", *proxy) for proxy in stale_proxies)
        await self._answer_for(wanted_proxies - routing.proxies, routing)
        if self._upstream_macs.indexes and stale_proxies:
            # An address keeps its upstream MAC address while the host answers for it, so only now can it be unbound.
            await self._bind_mac_addresses(await self._read_routing())
        self._announcements.follow(wanted_proxies, attached, routing)
        self._ndp_proxy.follow(attached, routing)
        await self._serve_dhcp([nic for nic in nics.values() if nic.dhcp])

    async def _grant(self, routing: Routing) -> dict[str, Card]:
        """Return the requested NICs without the features that the host withholds, and record why it does."""
        grant = Grant(routing, denial=self._denial, ordered=self._newly_assigned)
        nics = await grant.decide(self._requested or {})
        self._troubles = grant.troubles
        # A newly assigned address skips the probe only this once. The exception is a contested address of a guest
        # that has not started yet: it skips the probe when the guest starts.
        not_started = (nic for nic in nics.values() if nic.tap not in routing.interfaces)
        self._newly_assigned &= {prefix for nic in not_started for prefix in nic.contested}
        return nics

    async def _serve_dhcp(self, nics: Sequence[Card]) -> None:
        if not (nics or self._may_have_dnsmasq):
            return
        self._may_have_dnsmasq = True
        host_servers = await self.nameservers() if any(not nic.nameservers for nic in nics) else ()
        try:
            await dhcp.serve(nics, list(map(ip_address, host_servers)))
        except InstanceFailed as failure:
            self._troubles = {nic.tap: failure for nic in nics} | self._troubles
        self._may_have_dnsmasq = bool(nics)

    def _wiring(self, nic: Card, routing: Routing) -> Iterator[str]:
        """Return the `ip` commands that route a guest's addresses to its tap."""
        metadata = self._metadata[0] if self._metadata and not self._metadata[0].is_unspecified else None
        return wiring(nic, routing, metadata=metadata)

    async def _update_rules(self, routing: Routing) -> None:
        """Make the rules and the kernel's settings match the NICs."""
        nics = (self._granted or {}).values()
        await self._bind_mac_addresses(routing)
        # The source NAT mapping of each guest behind NAT, by tap.
        outlets = await self.nat.outlets(nics, routing)
        # Undo the sysctls that no guest needs any more. New ones, such as forwarding, are set only after the rules.
        wanted_settings = self._kernel.wanted([*nics, self.nat.holder], routing.entrances)
        self._kernel.restore(keep=wanted_settings)
        if not nics and not routing.taps:  # no guest is left, so remove all that is ours
            self._ruleset = None
            await run_program("nft", "-f", "-", stdin=nftables.REMOVAL.encode())
            await self._gateways.follow((), {})
            self._kernel.forget()
            return
        self._kernel.remember(wanted_settings)  # stores their original values, for `restore`
        stopped = (nic for nic in (self._requested or {}).values() if nic.tap not in routing.interfaces)
        floating_of_stopped = [prefix for nic in stopped for prefix in nic.floating]
        # `Surroundings` is all that the rules depend on besides the NICs. `plan` adds the addresses without conntrack.
        with_outlets = replace(_surroundings(routing, wanted_settings), outlets=outlets)
        with_tracking = self._tracking.plan(nics, routing, with_outlets)
        surroundings = replace(
            with_tracking,
            closed_networks=self._closed,
            metadata=self._metadata,
            withheld=floating_of_stopped,
            pinned_uplinks=self._upstream_macs.indexes,
        )
        inputs = (self._granted, surroundings)
        if self._ruleset is None or self._ruleset_inputs != inputs:
            self._ruleset = nftables.ruleset(nics, surroundings)
            self._ruleset_inputs = inputs
        await self._load_rules()
        self._kernel.change(wanted_settings)
        await self._gateways.follow(nics, routing.interfaces)

    async def _reload_all_rules(self) -> None:
        """Load all rules again as they were last computed, in case another program has flushed them."""
        # It fails if an uplink has just gone, which the next repair sees. The firewall must not wait for that.
        with contextlib.suppress(ProgramFailed):
            await self._upstream_macs.load()
        await self._load_rules()
        await self._gateways.load()

    async def _load_rules(self) -> None:
        if self._ruleset is None:
            return
        listings = [await _listing(command) for command in nftables.LIST_MARKS]
        # Every release puts a comment into the first of these chains, so without one our rules were not loaded.
        if "comment" not in listings[0]:
            self._tracking.note_missing_rules()
        # `mark` is the hash of the rules. Reloading unchanged rules would refill the token buckets of the bandwidth
        # limits, and each reload would wake `watch` for the next.
        if not all(self._ruleset.mark in listing for listing in listings):
            await self._counters.load(self._ruleset.script)
        if self._tracking.is_sweep_due:
            await self._tracking.delete_stale_flows((self._granted or {}).values(), await self._read_routing())


async def try_forwarding(settings: InstancesSettings) -> str:
    """Send a packet through the forward path in each direction, as from and to a new guest with a public address.

    Returns a sentence with the fix if one is dropped, or else an empty text. The host is left as it was, with or
    without instances. Raises `InstanceFailed` if it cannot try.
    """
    async with _LOCKS.setdefault(settings.folder, asyncio.Lock()):
        with _as_failure():
            routing = await read_routing(uplink=settings.uplink, ipv6=kernel_settings.has_ipv6())
            versions = (4, 6) if kernel_settings.ipv6_is_on() else (4,)
            ways = [
                way for version in versions for way in await probe.ways_of(STAND_IN, version, routing.uplinks[version])
            ]
            if not ways:
                raise InstanceFailed(
                    "no-uplink",
                    "the host has no uplink: give it a default route, or correct `uplink` under [instances]",
                )
            if problem := await describe_lost_uplink(settings.uplink, routing):
                raise InstanceFailed("no-uplink", problem)
            kernel = kernel_settings.KernelSettings(settings.folder / _SETTINGS_FILE)
            # `STAND_IN` is a dummy guest. With `nat`, it needs only forwarding, and no settings for proxies.
            sender = replace(STAND_IN, nat=True, addresses=tuple({way.address for way in ways}))
            missing = kernel.lacking(kernel.wanted([sender], routing.uplinks))
            # The probe may turn forwarding on. Meanwhile the host must not begin to route other machines' traffic.
            accept_guests = [f"iifname {nftables.TAPS} accept", f"oifname {nftables.TAPS} accept"]
            drop_other_traffic = nftables.strangers(_surroundings(routing, missing))
            async with probe.tracing([*accept_guests, *drop_other_traffic]):
                with kernel.changed(missing):
                    drops = await probe.find_drops(ways)
            return await explain(drops)


def _valid_cards(specs: Sequence[messages.InstanceSpec], sources: Sources) -> dict[str, Card]:
    """Return the NICs of the valid specs by tap. Running ones come first, then the most recently changed.

    If two request the same address or port, the first gets it.
    """
    nics: dict[str, Card] = {}
    for spec in sorted(specs, key=lambda spec: (spec.state != messages.INSTANCE_STATE_RUNNING, -spec.changed_at_ms)):
        with contextlib.suppress(InstanceFailed):
            nic = card_of(spec, sources)
            nics[nic.tap] = nic
    return nics


def _needs_repair(nic: Card) -> bool:
    """Return whether a NIC has a feature that firewall rules alone do not set up or remove."""
    return bool(nic.has_extras or nic.contested or nic.old_gateways or nic.has_ndp_proxy or nic.upstream_macs)


def _pooled_taps_with_moved_addresses(
    specs: Sequence[messages.InstanceSpec], nics: Mapping[str, Card], *, before: Mapping[str, Card]
) -> list[str]:
    """Return the taps of the pooled guests whose addresses have just left this host or come to it.

    A pooled guest has its disks in a shared storage pool. If its host loses all contact, it keeps running although
    another host may have taken its addresses.
    """
    pooled = {tap_name(spec.allocation_id) for spec in specs if spec.HasField("pool")} & nics.keys()
    return [tap for tap, nic in before.items() if tap in pooled and nics[tap].is_elsewhere != nic.is_elsewhere]


def _interface_names() -> AbstractSet[str]:
    """Return the names of the interfaces that exist now. Unlike `Routing.interfaces`, they include reserved taps."""
    return tap_counters().keys()


async def _listing(command: str) -> str:
    """Return what `nft` lists, or an empty text if the thing does not exist."""
    try:
        return await run_program("nft", command)
    except ProgramFailed:
        return ""


async def _remove_stale(routing: Routing, nics: Mapping[str, Card], *, before: Mapping[str, Card] | None) -> Routing:
    """Remove the routes and connections of the addresses and ports that guests have no more. Return what is left."""
    if stale := routing.routes_beyond(nics.values()):
        await run_ip(route_removal(*route) for route in stale.items())
        await run_blocking(lambda: netlink.forget_connections(list(stale)))
    # Forget the connections to new ports too. Conntrack would keep leading a client that tried the port before its
    # publication to the host itself.
    old_ports = {(tap, port) for tap, nic in (before or {}).items() for port in nic.ports}
    new_ports = {(tap, port) for tap, nic in nics.items() for port in nic.ports}
    if before is not None and old_ports != new_ports:
        await run_blocking(lambda: netlink.forget_connections_to([port for _, port in old_ports ^ new_ports]))
    return routing.without(stale)


def _surroundings(routing: Routing, changed_settings: Collection[str]) -> nftables.Surroundings:
    return nftables.Surroundings(
        uplinks=routing.uplinks,
        entrances=routing.entrances,
        guests_only_from=[
            name for name in routing.entrances[4] if kernel_settings.forwarding4(name) in changed_settings
        ],
        guests_only_ipv6=kernel_settings.FORWARDING6 in changed_settings,
        bridges=routing.bridges,
        connections_max=kernel_settings.connections_max(),
    )


@contextlib.contextmanager
def _as_failure() -> Iterator[None]:
    try:
        yield
    except (OSError, Unavailable) as error:
        raise InstanceFailed("network-failed", f"the host cannot set up its network: {error}") from None


def _metadata_service(listen: str) -> tuple[Address, int] | None:
    """Return where guests reach the metadata service. A host name or a loopback address is not for them."""
    host, _, port = listen.rpartition(":")
    try:
        address = ip_address(host.strip("[]").partition("%")[0])
    except ValueError:
        return None
    return None if address.is_loopback else (address, int(port))
