"""What may reach an instance, as its host enforces it in `daemon.instances.network.forward_rules`.

If an instance's spec has `ssh_host_only`, only the instance's host can reach port 22.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal

from bettercompute.protocol import messages
from bettercompute.vms.network import blocks, rules

__all__: list[str] = []

_SSH_PORT: Final = 22
_PORT_MAX: Final = 65_535


@dataclass(frozen=True, slots=True, kw_only=True)
class Inbound:
    """The ports that are open."""

    open: Sequence[str]
    """What is open, written as rules. `["all"]`: nothing is filtered."""
    public: bool
    """The instance has a public IP address."""
    everything: bool
    """All TCP ports are open to everybody, except port 22 under `ssh_host_only`."""
    ssh: Literal["open", "restricted", "closed"]
    """Who reaches port 22: everybody, only some IP addresses, or nobody."""
    published: Sequence[str] = ()
    """The items of `open` that are forwarded from the host, and that no inbound rule covers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class InboundChange:
    """What a request does to the open ports of one instance."""

    instance_id: str
    name: str
    before: Inbound
    after: Inbound

    @property
    def closes_ssh(self) -> bool:
        """Whether nobody can reach port 22 any more."""
        return self.before.ssh != "closed" and self.after.ssh == "closed"

    @property
    def opens_everything(self) -> bool:
        """Whether all ports become open to everybody."""
        return self.after.everything and not self.before.everything


def of_instance(spec: messages.InstanceSpec) -> Inbound:
    """Return what is open under a spec."""
    allowed = list(spec.network_policy.ingress)
    public = bool(blocks.public_leases(spec))
    # Without any inbound rule, a public IP address is completely open.
    if public and not allowed:
        allowed = rules.ingress(["all"])
    # A published port is a port of the host that is forwarded to the guest. It is open to everybody,
    # unless an inbound rule covers it, or `ssh_host_only` reserves it.
    published = [
        messages.NetworkRule(protocol=port.protocol, port_min=port.guest_port)
        for port in spec.ports
        if not any(_covers(rule, port.protocol, port.guest_port) for rule in allowed)
        and not (spec.ssh_host_only and (port.protocol, port.guest_port) == ("tcp", _SSH_PORT))
    ]
    found = _summarize_rules([*allowed, *published], public=public, ssh_host_only=spec.ssh_host_only)
    return replace(found, published=tuple(map(rules.format_rule, published)))


def of_rules(allow: Sequence[str]) -> Inbound:
    """Return what a firewall with these rules opens at a public IP address."""
    return _summarize_rules(rules.ingress(allow), public=True, ssh_host_only=False)


def change_of(before: messages.InstanceSpec, after: messages.InstanceSpec) -> InboundChange:
    """Return what is open under two specs of an instance."""
    return InboundChange(
        instance_id=after.instance_id, name=after.name, before=of_instance(before), after=of_instance(after)
    )


def _summarize_rules(allowed: Sequence[messages.NetworkRule], *, public: bool, ssh_host_only: bool) -> Inbound:
    # ICMP always reaches a public IP address.
    texts = list(dict.fromkeys([*map(rules.format_rule, allowed), *(["icmp"] if public else [])]))
    ssh_rules = [rule for rule in allowed if _covers(rule, "tcp", _SSH_PORT) and not ssh_host_only]
    return Inbound(
        open=["all"] if "all" in texts else texts,
        public=public,
        everything=any(_allows_any_source(rule) and _covers_all_tcp_ports(rule) for rule in allowed),
        ssh="open" if any(map(_allows_any_source, ssh_rules)) else "restricted" if ssh_rules else "closed",
    )


def _covers(rule: messages.NetworkRule, protocol: str, port: int) -> bool:
    # A rule without `port_min` covers all ports, and one without a protocol covers all protocols.
    has_port = not rule.port_min or rule.port_min <= port <= (rule.port_max or rule.port_min)
    return rule.protocol in ("", protocol) and has_port


def _covers_all_tcp_ports(rule: messages.NetworkRule) -> bool:
    return _covers(rule, "tcp", 1) and _covers(rule, "tcp", _PORT_MAX)  # a rule has one range, without gaps


def _allows_any_source(rule: messages.NetworkRule) -> bool:
    return not rule.cidrs or any(cidr.endswith("/0") for cidr in rule.cidrs)
