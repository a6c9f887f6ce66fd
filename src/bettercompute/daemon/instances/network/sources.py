"""Parse the IP addresses behind the rules that name a firewall as their peer.

A firewall is a named set of rules that a customer attaches to VMs, which are its *members*. A rule can match the
members of a firewall instead of an IP range. The host's signed spec lists their addresses as *sources*.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterable, Mapping
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import NamedTuple, TypeAlias

from bettercompute.protocol import messages

__all__: list[str] = []


class Members(NamedTuple):
    """A firewall's addresses of one IP version in one network. All rules about them share one set of nftables."""

    set_name: str
    version: int
    prefixes: tuple[IPv4Network | IPv6Network, ...]


ByFirewall: TypeAlias = Mapping[str, tuple[Members, ...]]
Sources: TypeAlias = Mapping[tuple[str, str], ByFirewall]
"""The key is (owner, id of a private network). The id is empty for the VMs' public or NAT network."""


def parse_sources(listed: Iterable[messages.FirewallSource]) -> Sources:
    """Return the members of each firewall. One with a malformed address has none."""
    found: dict[tuple[str, str], dict[str, tuple[Members, ...]]] = {}
    for source in listed:
        digest = hashlib.sha256(repr((source.owner, source.network_id, source.name)).encode()).hexdigest()[:32]
        with contextlib.suppress(ValueError):
            # Python takes any text after `%` as the zone of an IPv6 address, and prints it again.
            prefixes = [ip_network(text) for text in source.prefixes if "%" not in text]
            by_firewall = found.setdefault((source.owner, source.network_id), {})
            by_firewall[source.name] = tuple(
                Members(f"members{version}_{digest}", version, of_version)
                for version in (4, 6)
                if (of_version := tuple(prefix for prefix in prefixes if prefix.version == version))
            )
    return found
