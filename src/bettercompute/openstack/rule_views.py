"""A firewall's rules as Neutron has them. See docs/internals/openstack-design.md.

Our firewalls store each rule as a text, `[out:]PROTOCOL[/PORTS][@PEER]`, such as `tcp/22@203.0.113.0/24`. The peer is a
prefix or another firewall: `firewall:NAME`, or `firewall4:NAME` and `firewall6:NAME` for one IP version. A Neutron rule
is always for one IP version, so one of our rules may appear as two. A *group* is a security group, which is
Neutron's name for a firewall.
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
from collections.abc import Iterator, Mapping
from typing import Final, Literal, NamedTuple

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from bettercompute.models.firewalls import FirewallShape
from bettercompute.openstack import refusals
from bettercompute.openstack.cloud import Cloud, Json, derived_id
from bettercompute.text.quoting import shown

__all__: list[str] = []

GroupNames = Mapping[str, str]
"""The names of firewalls, by id. Our rules refer to peers by name, and Neutron's by id."""

_OUT: Final = "out:"
ANY_ADDRESS_CIDRS: Final[Mapping[Literal["IPv4", "IPv6"], str]] = {"IPv4": "0.0.0.0/0", "IPv6": "::/0"}
_PROTOCOL_NUMBERS: Final = {
    "": 0, "any": 0, "ip": 0, "icmp": 1, "igmp": 2, "ipip": 4, "tcp": 6, "egp": 8, "udp": 17, "dccp": 33,
    "ipv6-encap": 41, "rsvp": 46, "gre": 47, "esp": 50, "ah": 51, "icmpv6": 58, "ipv6-icmp": 58, "ospf": 89,
    "vrrp": 112, "pgm": 113, "sctp": 132, "udplite": 136,
} | {str(number): number for number in range(256)}  # fmt: skip
_OUR_PROTOCOL_NAMES: Final = {0: "all", 1: "icmp", 6: "tcp", 17: "udp", 58: "icmp"}
_ICMP_TYPE_MAX: Final = 255


class TrafficMatch(BaseModel):
    """The traffic that a rule admits, in Neutron's fields.

    Our rule stores these fields in its annotation, so that the client reads back the spelling that it sent.
    """

    model_config = ConfigDict(coerce_numbers_to_str=True)

    ethertype: Literal["IPv4", "IPv6"] = "IPv4"
    protocol: str | None = None
    port_range_min: int | None = Field(default=None, ge=0, le=65_535)
    port_range_max: int | None = Field(default=None, ge=0, le=65_535)
    remote_ip_prefix: str | None = None
    remote_group_id: str | None = None

    def text(self, names: GroupNames, *, direction: str) -> str:
        """Return it as a rule of ours, which is always for one IP version, or refuse it."""
        spelled = (self.protocol or "").lower()
        if (number := _PROTOCOL_NUMBERS.get(spelled)) is None:
            fix = "use tcp, udp, icmp or a number up to 255, or none for all"
            raise refusals.unsupported(f"the protocol {shown(spelled)}", fix)
        if self.ethertype == "IPv4" and number == _PROTOCOL_NUMBERS["icmpv6"]:
            raise refusals.invalid(f"the protocol {spelled} is not part of IPv4: use the ethertype IPv6")
        protocol = _OUR_PROTOCOL_NAMES.get(number, f"ip/{number}")
        return f"{_OUT if direction == 'egress' else ''}{protocol}{self._ports(protocol)}@{self._peer(names)}"

    def _ports(self, protocol: str) -> str:
        first, last = self.port_range_min, self.port_range_max
        # For ICMP, Neutron's two port fields hold the type and the code.
        if first is None and last is None:
            return ""
        if protocol == "icmp":
            if first is None or max(first, last or 0) > _ICMP_TYPE_MAX:
                raise refusals.invalid(f"an ICMP rule has a type and then a code, each up to {_ICMP_TYPE_MAX}")
            return f"/{first}" if last is None else f"/{first}:{last}"
        if protocol not in {"tcp", "udp"} or not first or not last or first > last:
            raise refusals.invalid("ports need the protocol tcp or udp, and a range from the first to the last port")
        return f"/{first}" if first == last else f"/{first}-{last}"

    def _peer(self, names: GroupNames) -> str:
        if self.remote_group_id:
            if self.remote_ip_prefix:
                raise refusals.invalid("a rule has either a remote group or an IP prefix: choose one")
            if self.remote_group_id not in names:
                raise refusals.not_found("security group", self.remote_group_id)
            return f"firewall{self.ethertype[-1]}:{names[self.remote_group_id]}"
        prefix = self.remote_ip_prefix or ANY_ADDRESS_CIDRS[self.ethertype]
        with contextlib.suppress(ValueError):
            network = ipaddress.ip_network(prefix, strict=False)
            if f"IPv{network.version}" == self.ethertype:
                return str(network)
        raise refusals.invalid(f"{shown(prefix)} is no {self.ethertype} prefix: correct it, or the ethertype")


class Rule(NamedTuple):
    """One of Neutron's rules."""

    group_id: str
    text: str
    """This rule in our text form, for one IP version."""
    stored: str
    """The rule that the firewall has, which may be for both IP versions."""
    traffic: TrafficMatch
    description: str

    @property
    def key(self) -> str:
        """Return an id that depends on no spelling, and so survives a restore of the database."""
        return derived_id("rule", self.group_id, _direction(self.text), self.text.removeprefix(_OUT))

    def view(self, cloud: Cloud) -> Json:
        """Return it as Neutron shows it."""
        named = {"id": self.key, "security_group_id": self.group_id, "description": self.description}
        return {**named, "direction": _direction(self.text), **self.traffic.model_dump(), **cloud.owner_fields}


def rules_of(group: FirewallShape, names: GroupNames) -> Iterator[Rule]:
    """Yield the rules of a group. Ids may repeat: `tcp/22` and `tcp/22@0.0.0.0/0` both yield the same IPv4 rule."""
    for stored in (*group.outbound_rules, *group.rules):
        for rule in split_by_ip_version(group.firewall_id, stored.rule, names):
            yield rule._replace(traffic=_as_sent(rule, stored.annotation, names), description=stored.description)


def views(cloud: Cloud, group: FirewallShape, names: GroupNames) -> dict[str, Json]:
    """Return the rules of a group by id."""
    return {rule.key: rule.view(cloud) for rule in rules_of(group, names)}


def split_by_ip_version(group_id: str, stored: str, names: GroupNames) -> Iterator[Rule]:
    """Yield Neutron's rules for one of ours: two, if that is for both IP versions."""
    service, _, peer = stored.removeprefix(_OUT).partition("@")
    protocol, _, detail = service.partition("/")
    if protocol == "ip":  # a protocol by its number, as in `ip/47`
        protocol, detail = detail, ""
    # The detail is `TYPE[:CODE]` for ICMP, and otherwise `PORT[-PORT]`. Neutron keeps both in its two port fields.
    first, _, last = detail.partition(":" if protocol == "icmp" else "-")
    if protocol != "icmp":
        last = last or first
    peer_kind, _, peer_name = peer.partition(":")
    if peer_kind.startswith("firewall"):
        remote_group_id = next((key for key, name in names.items() if name == peer_name), None)
        if remote_group_id is None:
            return  # A restored database has forgotten that group, so the rule admits nobody.
        remote_prefix = None
        version = peer_kind.removeprefix("firewall")
    else:
        remote_group_id = None
        remote_prefix = peer or None
        version = str(ipaddress.ip_network(peer).version) if peer else ""
    # `version` is "4", "6", or empty for both IP versions.
    for ethertype in (family for family in ANY_ADDRESS_CIDRS if family.endswith(version)):
        traffic = TrafficMatch(
            ethertype=ethertype,
            protocol=None if protocol == "all" else protocol,
            port_range_min=int(first) if first else None,
            port_range_max=int(last) if last else None,
            remote_ip_prefix=remote_prefix,
            remote_group_id=remote_group_id,
        )
        yield Rule(group_id, traffic.text(names, direction=_direction(stored)), stored, traffic, description="")


def _direction(text: str) -> str:
    return "egress" if text.startswith(_OUT) else "ingress"


def _as_sent(rule: Rule, annotation: str, names: GroupNames) -> TrafficMatch:
    """Return the client's spelling from the annotation if it still matches the rule, or else our own."""
    with contextlib.suppress(ValidationError, refusals.Refusal):  # the customer can write anything into an annotation
        sent = TrafficMatch.model_validate_json(annotation)
        text = sent.text(names, direction=_direction(rule.text))
        # Also compare without the ICMP type and code, which 0.4.0 stored only in the annotation. Terraform would
        # replace a rule that no longer showed them.
        if rule.text in (text, re.sub("^icmp/[0-9:]+", "icmp", text)):
            return sent
    return rule.traffic
