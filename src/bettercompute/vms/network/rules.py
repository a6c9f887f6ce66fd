"""Firewall rules as users write them: `tcp/80`, `udp/6000-6100`, `tcp/22@203.0.113.0/24`, `icmp/8`, `ip/47`, `all`."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Sequence
from typing import Final

from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_NETWORK_RULES
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quoting import shown

__all__ = ["allow_texts", "deny_out_texts", "egress", "format_rule", "ingress", "parse_rule"]

_PORT_MAX: Final = 65_535
_BYTE_MAX: Final = 255
_RULE: Final = re.compile(
    r"(?:(?P<protocol>tcp|udp|all)(?:/(?P<first>[0-9]{1,9})(?:-(?P<last>[0-9]{1,9}))?)?"
    r"|(?P<icmp>icmp)(?:/(?P<type>[0-9]{1,9})(?::(?P<code>[0-9]{1,9}))?)?"
    r"|ip/(?P<number>[0-9]{1,9}))"
    r"(?:@(?P<peer>[0-9a-f.:/]{1,50})|@firewall(?P<version>[46])?:(?P<firewall>[a-z0-9-]{1,63}))?"
)
# The IP protocol numbers that a rule must write by name.
_PROTOCOL_NAMES: Final = {0: "all", 1: "icmp", 6: "tcp", 17: "udp", 58: "icmp"}
_PROTOCOLS: Final = frozenset(
    {"", "tcp", "udp", "icmp", *(str(number) for number in range(256) if number not in _PROTOCOL_NAMES)}
)
# A rule that names a firewall also gets this CIDR, which matches nobody. An older release ignores
# `NetworkRule.firewall`, and would apply a rule without any CIDR to every address.
_NO_PEER_CIDR: Final = "0.0.0.0/32"
EVERYTHING: Final = ("all",)


def parse_rule(text: str, *, allow: bool = True) -> messages.NetworkRule:
    """Return the rule for a text. Raises `Refused` with the valid forms."""
    parts = _RULE.fullmatch(text.strip().lower())
    if parts is None:
        raise _refuse(
            text,
            "write one of tcp/80, udp/6000-6100, tcp/22@203.0.113.0/24, icmp, all, icmp/TYPE, ip/PROTOCOL-NUMBER, "
            "tcp/22@firewall:NAME",
        )
    number, icmp_type, icmp_code = (int(digits) if digits else None for digits in parts.group("number", "type", "code"))
    if max(number or 0, icmp_type or 0, icmp_code or 0) > _BYTE_MAX:
        raise _refuse(text, f"protocol numbers, ICMP types and their codes go up to {_BYTE_MAX}")
    if number in _PROTOCOL_NAMES:
        raise _refuse(text, f"write {_PROTOCOL_NAMES[number]} for this protocol")
    protocol = parts["protocol"] or parts["icmp"] or str(number)
    rule = messages.NetworkRule(
        protocol="" if protocol == "all" else protocol, icmp_type=icmp_type, icmp_code=icmp_code, allow=allow
    )
    if parts["first"] is not None:
        first, last = int(parts["first"]), int(parts["last"] or parts["first"])
        if rule.protocol not in {"tcp", "udp"}:
            raise _refuse(text, "only tcp and udp have ports; write a rule for each")
        if not 1 <= first <= last <= _PORT_MAX:
            raise _refuse(text, f"ports go from 1 to {_PORT_MAX}, and a range begins with the lower one")
        rule.port_min = first
        rule.port_max = 0 if last == first else last  # a single port has no `port_max`
    if parts["peer"] is not None:
        try:
            peer = ipaddress.ip_interface(parts["peer"])
        except ValueError:
            raise _refuse(text, "after @ write an address, or a network such as 203.0.113.0/24") from None
        if peer.ip != peer.network.network_address:
            raise _refuse(text, f"write {peer.network} for the whole network, or {peer.ip} for one address")
        rule.cidrs.append(str(peer.network))
    if parts["firewall"] is not None:
        if not allow:
            raise _refuse(text, "only a rule that allows can name a firewall; after @ write an address or a network")
        rule.firewall, rule.ip_version = parts["firewall"], int(parts["version"] or 0)
        rule.cidrs.append(_NO_PEER_CIDR)
    return rule


def format_rule(rule: messages.NetworkRule) -> str:
    """Return the text that `parse_rule` reads."""
    ports = (f"/{rule.port_min}" if rule.port_min else "") + (f"-{rule.port_max}" if rule.port_max else "")
    protocol = f"ip/{rule.protocol}" if rule.protocol.isdigit() else rule.protocol or "all"
    if icmp := icmp_type_and_code(rule):
        protocol += "/" + ":".join(map(str, icmp))
    peers = [f"firewall{rule.ip_version or ''}:{rule.firewall}"] if rule.firewall else rule.cidrs
    return protocol + ports + "".join(f"@{peer}" for peer in peers)


def icmp_type_and_code(rule: messages.NetworkRule) -> tuple[int, ...]:
    """Return the bytes with which an ICMP message must begin: none, its type, or its type and its code."""
    if not rule.HasField("icmp_type"):
        return ()
    return (rule.icmp_type, rule.icmp_code) if rule.HasField("icmp_code") else (rule.icmp_type,)


def has_valid_protocol(rule: messages.NetworkRule) -> bool:
    """Return whether a host can filter by a rule's protocol and ICMP type."""
    return rule.protocol in _PROTOCOLS and all(
        rule.protocol == "icmp" and value <= _BYTE_MAX for value in icmp_type_and_code(rule)
    )


def needs_rule_protocols_capability(policy: messages.NetworkPolicy) -> bool:
    """Return whether a host needs `instance.rule-protocols`. Inbound, all ICMP types reach a public address anyway."""
    has_number = any(rule.protocol.isdigit() for rule in (*policy.ingress, *policy.egress))
    return has_number or any(map(icmp_type_and_code, policy.egress))


def ingress(allow: Sequence[str]) -> list[messages.NetworkRule]:
    """Return the inbound rules for these texts. Without any rule, the network's default applies."""
    return _parse_all(allow, allow=True, count_max=MAX_NETWORK_RULES)


def egress(deny_out: Sequence[str], allow_out: Sequence[str] = EVERYTHING) -> list[messages.NetworkRule]:
    """Return the outbound rules that deny `deny_out` and then allow `allow_out`, which must not be empty."""
    allowed = _parse_all(allow_out, allow=True, count_max=MAX_NETWORK_RULES)
    denied = _parse_all(deny_out, allow=False, count_max=MAX_NETWORK_RULES - len(allowed))
    allows_everything = not denied and tuple(allow_out) == EVERYTHING
    return [] if allows_everything else [*denied, *allowed]


def allow_texts(policy: messages.NetworkPolicy) -> list[str]:
    """Return the texts from which `ingress` made a policy's rules."""
    return [format_rule(rule) for rule in policy.ingress]


def deny_out_texts(policy: messages.NetworkPolicy) -> list[str]:
    """Return the `deny_out` from which `egress` made a policy's rules."""
    return [format_rule(rule) for rule in policy.egress if not rule.allow]


def allow_out_texts(policy: messages.NetworkPolicy) -> Sequence[str]:
    """Return the `allow_out` from which `egress` made a policy's rules."""
    return [format_rule(rule) for rule in policy.egress if rule.allow] or EVERYTHING


def _parse_all(texts: Iterable[str], *, allow: bool, count_max: int) -> list[messages.NetworkRule]:
    parsed = (parse_rule(text, allow=allow) for text in texts)
    rules = {format_rule(rule): rule for rule in parsed}  # drops duplicates, however they are spelled
    if len(rules) > count_max:
        raise refuse(
            Reason.BAD_REQUEST,
            f"there are {len(rules)} rules for one direction, and the limit is {count_max}: join ports into ranges "
            "such as tcp/8000-8100",
        )
    return list(rules.values())


def _refuse(text: str, fix: str) -> Refused:
    return refuse(Reason.BAD_REQUEST, f"{shown(text)} is not a rule: {fix}")
