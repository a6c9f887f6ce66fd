"""Firewall rules as users write them: `tcp/80`, `udp/6000-6100`, `tcp/22@203.0.113.0/24`, `icmp`, `all`."""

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
_RULE: Final = re.compile(
    r"(?P<protocol>tcp|udp|icmp|all)(?:/(?P<first>[0-9]{1,9})(?:-(?P<last>[0-9]{1,9}))?)?(?:@(?P<peer>[0-9a-f.:/]{1,50}))?"
)


def parse_rule(text: str, *, allow: bool = True) -> messages.NetworkRule:
    """Return the rule for a text. Raises `Refused` with the valid forms."""
    parts = _RULE.fullmatch(text.strip().lower())
    if parts is None:
        raise _refuse(text, "write one of tcp/80, udp/6000-6100, tcp/22@203.0.113.0/24, icmp, all")
    rule = messages.NetworkRule(protocol="" if parts["protocol"] == "all" else parts["protocol"], allow=allow)
    if parts["first"] is not None:
        first, last = int(parts["first"]), int(parts["last"] or parts["first"])
        if rule.protocol not in {"tcp", "udp"}:
            raise _refuse(text, "only tcp and udp have ports; write a rule for each")
        if not 1 <= first <= last <= _PORT_MAX:
            raise _refuse(text, f"ports go from 1 to {_PORT_MAX}, and a range begins with the lower one")
        rule.port_min, rule.port_max = first, 0 if last == first else last
    if parts["peer"] is not None:
        try:
            peer = ipaddress.ip_interface(parts["peer"])
        except ValueError:
            raise _refuse(text, "after @ write an address, or a network such as 203.0.113.0/24") from None
        if peer.ip != peer.network.network_address:
            raise _refuse(text, f"write {peer.network} for the whole network, or {peer.ip} for one address")
        rule.cidrs.append(str(peer.network))
    return rule


def format_rule(rule: messages.NetworkRule) -> str:
    """Return the text that `parse_rule` reads."""
    ports = (f"/{rule.port_min}" if rule.port_min else "") + (f"-{rule.port_max}" if rule.port_max else "")
    return (rule.protocol or "all") + ports + "".join(f"@{cidr}" for cidr in rule.cidrs)


def ingress(allow: Sequence[str]) -> list[messages.NetworkRule]:
    """Return the rules that let only this in. Without any, the network's default applies."""
    return _parse_all(allow, allow=True, count_max=MAX_NETWORK_RULES)


def egress(deny_out: Sequence[str]) -> list[messages.NetworkRule]:
    """Return the rules that let everything out except this."""
    denied = _parse_all(deny_out, allow=False, count_max=MAX_NETWORK_RULES - 1)
    return [*denied, messages.NetworkRule(allow=True)] if denied else []


def allow_texts(policy: messages.NetworkPolicy) -> list[str]:
    """Return the texts from which `ingress` made a policy's rules."""
    return [format_rule(rule) for rule in policy.ingress]


def deny_out_texts(policy: messages.NetworkPolicy) -> list[str]:
    """Return the texts from which `egress` made a policy's rules."""
    return [format_rule(rule) for rule in policy.egress if not rule.allow]


def _parse_all(texts: Iterable[str], *, allow: bool, count_max: int) -> list[messages.NetworkRule]:
    rules = {format_rule(rule): rule for rule in (parse_rule(text, allow=allow) for text in texts)}
    if len(rules) > count_max:
        raise refuse(
            Reason.BAD_REQUEST,
            f"there are {len(rules)} rules for one direction, and the limit is {count_max}: join ports into ranges "
            "such as tcp/8000-8100",
        )
    return list(rules.values())


def _refuse(text: str, cure: str) -> Refused:
    return refuse(Reason.BAD_REQUEST, f"{shown(text)} is not a rule: {cure}")
