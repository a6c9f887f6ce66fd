"""The `[boot]` table of a site agent, and the rules for its networks.

A *site agent* is the bcd that boots the bare-metal machines of a site over the network, with DHCP and HTTP.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Any, Final

from bettercompute.text import spelling

__all__ = ["HTTP_PORT", "BootNetwork", "BootSettings", "parse_networks"]

HTTP_PORT: Final = 8680

_NETWORKS_MAX: Final = 256
_RANGE_MAX: Final = 65_536
_DNS_SERVERS_MAX: Final = 8
_KEYS: Final = ("cidr", "range", "router", "dns")


@dataclass(frozen=True, slots=True, kw_only=True)
class BootNetwork:
    """A network whose machines the agent answers, directly or through a DHCP relay."""

    cidr: IPv4Network
    range: tuple[IPv4Address, IPv4Address] | None = None
    """The first and the last address to give out. None: another DHCP server gives the addresses."""
    router: IPv4Address | None = None
    dns: tuple[IPv4Address, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class BootSettings:
    """The whole table."""

    interface: str = ""
    listen: str = ""
    """The ADDRESS:PORT of the HTTP server. Empty: the interface's address, and `HTTP_PORT`."""
    cache_dir: Path | None = None
    """None: `cache` in the state folder."""
    networks: tuple[BootNetwork, ...] = ()
    """Empty: there is no DHCP."""

    @property
    def configured(self) -> bool:
        """Whether an interface or a listen address is set, which enables the boot service."""
        return bool(self.interface or self.listen)


def parse_networks(tables: Sequence[object]) -> tuple[BootNetwork, ...]:
    """Return the entries of `[[boot.networks]]`. Raises ValueError with a sentence that names entry, key and fix."""
    if len(tables) > _NETWORKS_MAX:
        raise ValueError(f"boot.networks has {len(tables)} entries: at most {_NETWORKS_MAX} are allowed")
    networks: list[BootNetwork] = []
    for number, table in enumerate(tables, start=1):
        try:
            network = _network(table if isinstance(table, dict) else {"cidr": table})
            if other := next((other for other in networks if other.cidr.overlaps(network.cidr)), None):
                raise ValueError(f"{network.cidr} overlaps {other.cidr}: list each network once")
        except ValueError as error:
            raise ValueError(f"entry {number} of boot.networks: {error}") from None
        networks.append(network)
    return tuple(networks)


def _network(table: Mapping[str, Any]) -> BootNetwork:
    if unknown_keys := table.keys() - _KEYS:
        unknown = next(iter(unknown_keys))
        raise ValueError(f"{unknown} is not a known key; {spelling.hint(unknown, _KEYS)}")
    text = table.get("cidr", "")
    try:
        # `IPv4Network` would accept a number or a bare address, so pass "" for those, which it refuses.
        cidr = IPv4Network(text.strip() if isinstance(text, str) and "/" in text else "")
    except ValueError:
        raise ValueError(f"cidr = {text!r}: it must be an IPv4 network, as in 10.0.7.0/24") from None
    if not table.get("range"):
        if table.get("router") or table.get("dns"):
            raise ValueError("router and dns need a range: without one, the network's own DHCP server gives them")
        return BootNetwork(cidr=cidr)
    first, last = _range(table["range"], cidr)
    router = _address("router", table["router"]) if table.get("router") else None
    if router is not None and (router not in cidr or first <= router <= last):
        raise ValueError(f"router = '{router}': it must be in {cidr}, and outside the range")
    dns = table.get("dns") or []
    servers = dns if isinstance(dns, list) else [dns]
    if len(servers) > _DNS_SERVERS_MAX:
        raise ValueError(f"dns has {len(servers)} addresses: at most {_DNS_SERVERS_MAX} are allowed")
    return BootNetwork(
        cidr=cidr, range=(first, last), router=router, dns=tuple(_address("dns", server) for server in servers)
    )


def _range(value: object, cidr: IPv4Network) -> tuple[IPv4Address, IPv4Address]:
    """Return the first and the last address of "FIRST-LAST", "FIRST,LAST" or a list of the two."""
    bounds = value.replace(",", "-").split("-") if isinstance(value, str) else value
    if isinstance(bounds, list) and len(bounds) == 2:
        first, last = (_address("range", bound) for bound in bounds)
        if cidr.network_address < first <= last < cidr.broadcast_address and int(last) - int(first) < _RANGE_MAX:
            return first, last
    raise ValueError(f'range = {value!r}: it must be "FIRST-LAST", at most {_RANGE_MAX} addresses of hosts in {cidr}')


def _address(key: str, value: object) -> IPv4Address:
    try:
        return IPv4Address(value.strip() if isinstance(value, str) else "")
    except ValueError:
        raise ValueError(f"{key} has {value!r}, which is not an IPv4 address, as in 10.0.7.1") from None
