"""Read the host's interfaces and routes with `ip`, and build the commands that add what a guest is missing.

Operators' BGP daemons select our routes by protocol and metric, so those values must not change. See docs/vms/bgp.md.

A tap is *reserved* while it exists only so that QEMU can open it, and its guest's addresses are still being probed.
A route is *contested* while the address's previous host may still announce it. A `Card` is a guest's NIC.

`ANY_GATEWAY`, `OLD_GATEWAY` and `DHCP_SERVER` are fixed link-local addresses that the host puts on taps (see `cards`).
"""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Interface, IPv6Interface, ip_address, ip_interface, ip_network
from typing import Any, Final

from bettercompute.daemon.instances.network.cards import (
    ANY_GATEWAY,
    DHCP_SERVER,
    GATEWAY_MAC_ADDRESS,
    OLD_GATEWAY,
    TAP_PREFIX,
    Address,
    Card,
    Prefix,
)
from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.vms.network.floating import address_in

__all__ = [
    "Interface",
    "Routing",
    "TapState",
    "interface_towards",
    "is_held",
    "new_tap",
    "new_veth_commands",
    "proxy_command",
    "read_routing",
    "read_tap",
    "route_removal",
    "run_ip",
    "wiring",
]

# Marks our routes and proxy entries, so that a restarted daemon tells them from those of other programs. No
# routing protocol has this number.
PROTOCOL: Final = 203
# The lowest wins, so a blackhole hides a guest's route and leaves it in place. 1024 is the kernel's default for IPv6.
_METRIC_BLACKHOLE: Final = 1
_METRIC_CONTESTED: Final = 101
_METRIC_ORDINARY: Final = 1024
_TYPE_BLACKHOLE: Final = "6"
_GATEWAY6: Final = ip_interface("fe80::1/64")
# The kernel allows names that neither nft nor `ip -batch` can quote.
_PLAIN_NAME: Final = re.compile(r"[\w.@+-]+", re.ASCII)
_GUEST_TAP: Final = re.compile(f"{TAP_PREFIX}[0-9a-f]+")
# Each start of a guest reads the addresses and routes of all guests, and parsing them is most of its cost.
_parse_network: Final = functools.lru_cache(maxsize=2048)(ip_network)
_parse_interface_address: Final = functools.lru_cache(maxsize=256)(ip_interface)


@dataclass(frozen=True, slots=True, kw_only=True)
class Interface:
    """A network interface of the host."""

    name: str
    index: int
    mac_address: bytes
    """Empty on an interface without ARP or NDP, such as a tunnel."""
    up: bool
    carrier: bool
    """A tap has one while a process holds it."""
    addresses: tuple[IPv4Interface | IPv6Interface, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Route:
    """A route of ours to a tap. As text, it is the arguments of `ip route`."""

    prefix: Prefix
    tap: str
    metric: int
    via: Address | None = None
    onlink: bool = False
    """BIRD ignores a route via the guest without this flag, because the next hop is in no subnet of the tap."""

    def __str__(self) -> str:
        via = f" via {self.via}" if self.via else ""
        onlink = " onlink" if self.onlink else ""
        return f"{self.prefix}{via} dev {self.tap}{onlink} protocol {PROTOCOL} metric {self.metric}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Routing:
    """The host's network at one moment."""

    interfaces: Mapping[str, Interface]
    """Without reserved taps, so that they get no routes when the network is reconciled."""
    uplinks: Mapping[int, tuple[str, ...]]
    """By IP version."""
    entrances: Mapping[int, tuple[str, ...]] = field(default_factory=dict)
    """By IP version: the uplinks, and the interfaces of worse default routes, by which packets only come in."""
    default_exits: Mapping[int, Collection[str]] = field(default_factory=dict)
    """By IP version: the interfaces of the best default routes, whichever uplinks are configured."""
    bridges: tuple[str, ...] = ()
    """The MAC addresses of the host's bridges."""
    routers: frozenset[Address]
    """The gateways of the host's default routes."""
    routes: Mapping[Prefix, str]
    """Our routes, each with its tap."""
    proxies: frozenset[tuple[Address, str]]
    """Our proxy entries: a guest's address, and the interface on which the host answers for it."""
    installed: Mapping[Prefix, Sequence[Route]] = field(default_factory=dict)
    """The routes of `routes`, with metric and next hop. A prefix has two while its metric changes."""
    blackholes: frozenset[Prefix] = frozenset()
    """Our blackhole routes."""
    tap_proxies: Mapping[str, Collection[Address]] = field(default_factory=dict)
    """By tap: the IPv6 addresses for which it answers its guest."""

    @property
    def taps(self) -> list[str]:
        """Return the names of our taps."""
        return [name for name in self.interfaces if name.startswith(TAP_PREFIX)]

    def routes_beyond(self, cards: Iterable[Card]) -> dict[Prefix, str]:
        """Return the routes to the taps of these NICs that `wiring` would not make."""
        wanted = {nic.tap: {route.prefix for route in routes_of(nic)} for nic in cards}
        return {prefix: tap for prefix, tap in self.routes.items() if tap in wanted and prefix not in wanted[tap]}

    def without(self, routes: Container[Prefix]) -> Routing:
        """Return the network as it is when these routes are gone."""
        return replace(
            self,
            routes={prefix: tap for prefix, tap in self.routes.items() if prefix not in routes},
            installed={prefix: found for prefix, found in self.installed.items() if prefix not in routes},
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class TapState:
    """What the kernel says of a tap."""

    held: bool
    """A process holds it. A reserved tap never counts as held."""
    multi_queue: bool


async def run_ip(commands: Iterable[str], *options: str) -> str:
    """Run commands in one `ip` process."""
    batch = "".join(f"{command}\n" for command in commands)
    return await run_program("ip", *options, "-batch", "-", stdin=batch.encode()) if batch else ""


async def read_routing(*, uplink: str | tuple[str, ...], ipv6: bool) -> Routing:
    """Read the host's network. `uplink` is the configured one, several, or empty. `ipv6`: the kernel has it."""
    configured = set(uplink.split() if isinstance(uplink, str) else uplink)
    output = await run_ip(["address show", "link show type bridge"], "-json")
    listed, bridges = map(json.loads, output.split("\n")[:2])
    interfaces = _usable_interfaces(listed)
    uplinks: dict[int, tuple[str, ...]] = {4: (), 6: ()}
    entrances = dict(uplinks)
    default_exits: dict[int, set[str]] = {}
    routers: set[Address] = set()
    installed: dict[Prefix, list[Route]] = {}
    blackholes: set[Prefix] = set()
    proxies: set[tuple[Address, str]] = set()
    tap_proxies: dict[str, set[Address]] = {}
    for version in (4, 6) if ipv6 else (4,):
        commands = ("route show default", f"route show protocol {PROTOCOL}", "neighbour show proxy")
        output = await run_ip(commands, f"-{version}", "-json", "-Numeric")
        defaults, own_routes, neighbours = map(json.loads, output.split("\n")[:3])
        hops = _next_hops(defaults)
        routers.update(ip_address(hop["gateway"]) for _, hop in hops if "gateway" in hop)
        best_metric = min((metric for metric, _ in hops), default=0)
        default_exits[version] = {hop["dev"] for metric, hop in hops if metric == best_metric}
        # Configured uplinks override what the default routes say.
        uplinks[version] = tuple(sorted((configured or default_exits[version]) & interfaces.keys()))
        entrances[version] = tuple(sorted((configured or {hop["dev"] for _, hop in hops}) & interfaces.keys()))
        for route in own_routes:
            if route.get("dev", "").startswith(TAP_PREFIX):
                installed.setdefault(_parse_network(route["dst"]), []).append(parse_route(route))
            elif (route.get("type"), route.get("metric")) == (_TYPE_BLACKHOLE, _METRIC_BLACKHOLE):
                blackholes.add(_parse_network(route["dst"]))
        for proxy in (neighbour for neighbour in neighbours if neighbour.get("protocol") == str(PROTOCOL)):
            if proxy["dev"].startswith(TAP_PREFIX):
                tap_proxies.setdefault(proxy["dev"], set()).add(ip_address(proxy["dst"]))
            else:
                proxies.add((ip_address(proxy["dst"]), proxy["dev"]))
    return Routing(
        bridges=tuple(sorted({bridge["address"] for bridge in bridges if bridge})),
        interfaces=interfaces,
        uplinks=uplinks,
        entrances=entrances,
        default_exits=default_exits,
        routers=frozenset(routers),
        routes={prefix: found[0].tap for prefix, found in installed.items()},
        proxies=frozenset(proxies),
        installed=installed,
        blackholes=frozenset(blackholes),
        tap_proxies=tap_proxies,
    )


async def read_reachable_exits() -> set[str]:
    """Return the interfaces with an IPv4 default route in the main table, or in a table that a rule leads to."""
    output = await run_ip(["route show default table all", "rule show"], "-4", "-json", "-Numeric")
    routes, rules = map(json.loads, output.split("\n")[:2])
    tables = {rule["table"] for rule in rules if "table" in rule}
    # `ip` names no table for a route of the main one.
    reachable = (route for route in routes if "table" not in route or route["table"] in tables)
    return {hop["dev"] for _, hop in _next_hops(reachable)}


def _usable_interfaces(listed: Iterable[Mapping[str, Any]]) -> dict[str, Interface]:
    """Return the interfaces by name, without reserved taps and names that cannot be quoted."""
    usable = (link for link in listed if _PLAIN_NAME.fullmatch(link["ifname"]) and not _is_reserved(link))
    return {link["ifname"]: _interface(link) for link in usable}


def _next_hops(routes: Iterable[Mapping[str, Any]]) -> list[tuple[int, Mapping[str, Any]]]:
    """Return the next hops of the unicast routes, as pairs of the route's metric and the hop."""
    return [
        (route.get("metric", 0), hop)
        for route in routes
        for hop in route.get("nexthops", [route])
        if "type" not in route and "dev" in hop  # `ip` names no type for a unicast route
    ]


def parse_route(listed: Mapping[str, Any]) -> Route:
    """Return a route to a tap, as `ip -json` lists it."""
    return Route(
        prefix=_parse_network(listed["dst"]),
        tap=listed["dev"],
        metric=listed.get("metric", 0),
        via=_parse_network(listed["gateway"]).network_address if "gateway" in listed else None,
        onlink="onlink" in listed["flags"],
    )


def _is_reserved(listed: Mapping[str, Any]) -> bool:
    """Return whether an interface is a reserved tap, as `reserved_tap_command` makes it.

    Such a tap is recognized by what it lacks: the gateway's MAC address and IP addresses. A separate marker could be
    missing if the daemon were killed right after creating the tap. The IP addresses are checked too, because udev
    may change the MAC address of a tap in use.
    """
    if not _GUEST_TAP.fullmatch(listed["ifname"]) or listed.get("address") == GATEWAY_MAC_ADDRESS:
        return False
    addresses = (address.get("local") for address in listed.get("addr_info", ()))
    return {str(ANY_GATEWAY), str(_GATEWAY6.ip)}.isdisjoint(addresses)


def _interface(listed: Mapping[str, Any]) -> Interface:
    flags = listed["flags"]
    has_neighbours = listed.get("link_type") == "ether" and "NOARP" not in flags
    return Interface(
        name=listed["ifname"],
        index=listed["ifindex"],
        mac_address=bytes.fromhex(listed["address"].replace(":", "")) if has_neighbours else b"",
        up="UP" in flags,
        carrier="LOWER_UP" in flags,
        addresses=tuple(
            _parse_interface_address((address["local"], address["prefixlen"]))
            for address in listed.get("addr_info", ())
            if address.get("family") in ("inet", "inet6")
        ),
    )


async def interface_towards(address: Address, *, sender: Card | None = None) -> str | None:
    """Return the interface by which the host or a guest reaches an address, `lo` for the host's. None: no route."""
    source = ("from", str(sender.address(address.version)), "iif", sender.tap) if sender else ()
    try:
        return str(json.loads(await run_program("ip", "-json", "route", "get", str(address), *source))[0]["dev"])
    except ProgramFailed:
        return None


async def read_tap(name: str) -> TapState:
    """Read the state of an existing tap."""
    [listed] = json.loads(await run_program("ip", "-json", "-details", "address", "show", "dev", name))
    return TapState(
        held="LOWER_UP" in listed["flags"] and not _is_reserved(listed),
        multi_queue=listed["linkinfo"].get("info_data", {}).get("multi_queue", False),
    )


async def is_held(tap: str) -> bool:
    """Return whether a process holds a tap that exists."""
    return (await read_tap(tap)).held


def reserved_tap_command(name: str, *, multi_queue: bool) -> str:
    """Return the command that makes a reserved tap. It outlives the daemon and the guest's process."""
    return f"tuntap add {name} mode {'tap multi_queue' if multi_queue else 'tap'}"


def new_tap(name: str, *, multi_queue: bool = False, is_reserved: bool = False) -> list[str]:
    """Return the commands that make a tap, or complete a reserved one, and leave it down."""
    making = [] if is_reserved else [reserved_tap_command(name, multi_queue=multi_queue)]
    return [*making, f"link set {name} address {GATEWAY_MAC_ADDRESS}"]


def new_veth_commands(card: Card, *, mtu: int) -> list[str]:
    """Return the commands that make a private-only guest's veth pair (see gateways.py), with both ends down."""
    ends = (f"name {name} address {GATEWAY_MAC_ADDRESS} mtu {mtu}" for name in (card.tap, card.peer))
    return [
        "link add {} type veth peer {}".format(*ends),
        *(f"link set {name} arp off" for name in (card.tap, card.peer)),
    ]


def wiring(card: Card, routing: Routing, *, metadata: Address | None) -> Iterator[str]:
    """Yield the commands that give a guest's tap the addresses and routes that it lacks."""
    tap = routing.interfaces.get(card.tap)
    present = {own.ip for own in tap.addresses} if tap else set()
    if not tap or not tap.up:
        yield f"link set {card.tap} up"
    for address in card.addresses:
        if address.version == 6 and _GATEWAY6.ip not in present:
            yield f"address replace {_GATEWAY6} dev {card.tap} nodad"
        if address.version == 4 and ANY_GATEWAY not in present:
            yield f"address replace {ANY_GATEWAY} dev {card.tap} scope host"
        if metadata and metadata.version == address.version and metadata not in present:
            # With this scope the host does not choose it as the source of its own packets.
            yield f"address replace {metadata} dev {card.tap} {'scope host' if metadata.version == 4 else 'nodad'}"
    for route in routes_of(card):
        yield from _installation(route, routing)
    # `needs_link_address` is true for a guest with DHCP or a private network.
    if card.needs_link_address != (DHCP_SERVER in present):
        yield f"address {'replace' if card.needs_link_address else 'delete'} {DHCP_SERVER}/32 dev {card.tap} scope link"
    yield from _old_gateways(card, present, routing.tap_proxies.get(card.tap, ()))


def _old_gateways(nic: Card, present: Collection[Address], proxied: Collection[Address]) -> Iterator[str]:
    """Yield the commands that make a tap answer for exactly the gateways that its imported guest had before."""
    # For IPv4 the tap needs only `OLD_GATEWAY`, to which tap_rules.py rewrites the guest's ARP requests.
    has_ipv4 = nic.old_gateway(4) is not None
    if has_ipv4 != (OLD_GATEWAY in present):
        yield f"address {'replace' if has_ipv4 else 'delete'} {OLD_GATEWAY}/32 dev {nic.tap} scope host"
    ipv6_gateways = {old_gateway.ip for old_gateway in nic.old_gateways if old_gateway.version == 6} - {_GATEWAY6.ip}
    # A link-local address can be the tap's own. A global one may be a real router's, which the guest must still reach.
    to_assign = {address for address in ipv6_gateways if address.is_link_local}
    assigned = {address for address in present if address.version == 6 and address.is_link_local} - {_GATEWAY6.ip}
    yield from (f"address replace {address}/64 dev {nic.tap} nodad" for address in to_assign - assigned)
    yield from (f"address delete {address}/64 dev {nic.tap}" for address in assigned - to_assign)
    to_proxy = ipv6_gateways.difference(to_assign, proxied)
    yield from (tap_proxy_command(address, nic.tap) for address in to_proxy)
    # `is_neighbour` protects the entries that ndp_proxy.py adds on demand.
    stale = (address for address in proxied if address not in ipv6_gateways and not nic.is_neighbour(address))
    yield from (proxy_command("delete", address, nic.tap) for address in stale)


def routes_of(card: Card) -> Iterator[Route]:
    """Yield the routes that a guest is to have: to each address, and to the IPv6 prefix around it."""
    # A lease is the prefix that is routed to the guest for an address: a /32, or a whole IPv6 prefix.
    leases = (
        *zip(card.addresses, card.prefixes, strict=True),
        *((address_in(prefix), prefix) for prefix in card.floating),
    )
    for address, lease in leases:
        own = card.address(lease.version)
        metric = _METRIC_CONTESTED if lease in card.contested else _METRIC_ORDINARY
        # For IPv4 the two are the same /32. All but the guest's own address is routed via that address.
        for prefix in dict.fromkeys((_parse_network(address), lease)):
            via = None if prefix == _parse_network(own) else own
            yield Route(prefix=prefix, tap=card.tap, metric=metric, via=via, onlink=via is not None)


def _installation(route: Route, routing: Routing) -> Iterator[str]:
    """Add the route before deleting its predecessors, so that no packet is lost and BGP withdraws nothing."""
    present = [installed for installed in routing.installed.get(route.prefix, ()) if installed.tap == route.tap]
    if route not in present:
        # The kernel has one route for each prefix and metric. `add` fails rather than overwrite somebody else's.
        has_same_metric = any(installed.metric == route.metric for installed in present)
        yield f"route {'replace' if has_same_metric else 'add'} {route}"
    yield from (f"route delete {installed}" for installed in present if installed.metric != route.metric)


def blackhole_route_commands(wanted: Collection[Prefix], routing: Routing) -> Iterator[str]:
    """Yield the commands that make our blackhole routes exactly these.

    A blackhole hides only the route of the same prefix, so an IPv6 lease needs one for each of its `routes_of`.
    """
    for verb, prefixes in (("add", set(wanted) - routing.blackholes), ("delete", routing.blackholes - set(wanted))):
        for prefix in prefixes:
            yield f"route {verb} blackhole {prefix} protocol {PROTOCOL} metric {_METRIC_BLACKHOLE}"


def route_removal(prefix: Prefix, tap: str) -> str:
    """Return the command that deletes a route of ours."""
    return f"route delete {prefix} dev {tap} protocol {PROTOCOL}"


def proxy_command(verb: str, address: Address, interface: str) -> str:
    """Return the command that begins (`replace`) or ends (`delete`) answering for an address on an interface."""
    return f"neighbour {verb} proxy {address} dev {interface} protocol {PROTOCOL}"


def tap_proxy_command(address: Address, tap: str) -> str:
    """Return the command that makes a tap answer for an IPv6 address.

    The `router` flag is needed because a guest discards a gateway that answers without it.
    """
    return f"{proxy_command('replace', address, tap)} router"
