"""The MAC addresses to which an upstream has bound public IPv4 addresses. See docs/vms/mac-addresses.md.

The upstream is the provider of the hosts' network, such as OVHcloud or Hetzner. A binding is its rule that an IP
address must use a certain MAC address, usually on a certain host. A `Lease` is here a single IPv4 address, as a /32
network.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.text.quoting import shown
from bettercompute.vms.network import addresses
from bettercompute.vms.network.addresses import Lease

__all__: list[str] = []

REQUEST_MAX: Final = 4_096
"""Addresses in one request."""
# The spellings of a MAC address: six groups with colons or hyphens (BSD and ether_ntoa(3) leave out leading zeros), six
# with dots or spaces, three groups of four (Cisco and Huawei), two groups of six (HP), or no separators.
_SPELLINGS: Final = re.compile(
    r"\w{1,2}([:-])\w{1,2}(?:\1\w{1,2}){4}|\w{2}([. ])\w{2}(?:\2\w{2}){4}|\w{4}([.:-])\w{4}\3\w{4}|\w{6}[:-]?\w{6}"
)
# What OVHcloud, Hetzner and Scaleway give out for VMs. The second is VMware's, whose own guests have it too.
_PROVIDERS_PREFIXES: Final = ("02:00:00:", "00:50:56:")


class Binding(NamedTuple):
    """The upstream accepts an IP address only with this MAC address, and only from this host."""

    address: Lease
    mac_address: str
    node_id: str
    """Empty: from any host that its network reaches."""

    def allows(self, node_id: str) -> bool:
        """Return whether the upstream accepts it from a host."""
        return self.node_id in ("", node_id)

    def __str__(self) -> str:
        host = f" on {self.node_id}" if self.node_id else ""
        return f"{self.address.network_address} is bound to the MAC address {self.mac_address}{host}"

    @property
    def way_out(self) -> str:
        """Return the fix for moving this binding to another host."""
        command = f"better-compute mac-addresses set {self.address.network_address} --node NODE"
        return f"if your upstream moves it to another host, record that with `{command}`"


class BindingRequest(NamedTuple):
    """A requested binding. A field that is None keeps its value, or follows from the other addresses."""

    address: Lease
    mac_address: str | None
    node_id: str | None


def parse_mac_address(text: str) -> str:
    """Return a MAC address in lower case with colons. Refuses one from which no packet can come."""
    plain = text.strip().lower()
    groups = re.split(r"[.: -]", plain)
    digits = "".join(group.zfill(2) for group in groups)
    if not (_SPELLINGS.fullmatch(plain) and re.fullmatch(r"[0-9a-f]{12}", digits)):
        problem = "is not a MAC address"
    elif int(digits[:2], 16) & 1:
        problem = "is a multicast or broadcast MAC address"
    elif not int(digits, 16):
        problem = "is the MAC address of nothing"
    else:
        return bytes.fromhex(digits).hex(":")
    fix = "give the one that your upstream shows, such as 02:00:00:a1:b2:c3"
    raise refuse(Reason.BAD_REQUEST, f"{shown(text)} {problem}", fix=fix)


def parse_address(text: str) -> Lease:
    """Return one IPv4 address, which may have /32."""
    if "/" in text:
        found = addresses.parse_span(text)
    else:
        *_, single_address = addresses.leases_around(text)  # the smallest lease comes last
        found = addresses.span_of(single_address)
    if found.version != 4 or found.first != found.last:
        fix = "only a single IPv4 address can have its own MAC address"
        raise refuse(Reason.BAD_REQUEST, f"{shown(text)} is not one IPv4 address", fix=fix)
    return addresses.parse_span(str(found)).lease(0)  # `parse_span` refuses loopback, multicast and the like


def is_from_provider(mac_address: str) -> bool:
    """Return whether a MAC address looks like one that an upstream has given out."""
    return mac_address.startswith(_PROVIDERS_PREFIXES)


def resolve_bindings(
    requests: Sequence[BindingRequest], known: Mapping[Lease, Binding], hosts: Mapping[Lease, str]
) -> list[Binding]:
    """Return the bindings after a request, also of the other addresses of each MAC address, which move with it.

    `known` has the stored bindings of the requested IP addresses and their MAC addresses. `hosts` has the host of each
    address that is in use.
    """
    requested = _requests_by_address(requests, known)
    requests_by_mac: dict[str, list[BindingRequest]] = {}
    for request in requested.values():
        requests_by_mac.setdefault(request.mac_address or "", []).append(request)
    others_by_mac: dict[str, list[Binding]] = {}  # the stored bindings that the request does not name
    for binding in known.values():
        if binding.address not in requested:
            others_by_mac.setdefault(binding.mac_address, []).append(binding)
    found = []
    for mac_address, mac_requests in requests_by_mac.items():
        other_bindings = others_by_mac.get(mac_address, [])
        node_id = _choose_host(mac_address, mac_requests, other_bindings, known, hosts)
        found += [Binding(address, mac_address, node_id) for address, *_ in (*mac_requests, *other_bindings)]
    return sorted(found)


def _requests_by_address(
    requests: Sequence[BindingRequest], known: Mapping[Lease, Binding]
) -> dict[Lease, BindingRequest]:
    """Return one request for each IP address. A request without a MAC address gets the stored one."""
    requested: dict[Lease, BindingRequest] = {}
    for request in requests:
        completed = request
        if request.mac_address is None:
            if request.address not in known:
                problem = f"{request.address.network_address} has no MAC address yet"
                raise refuse(Reason.BAD_REQUEST, problem, fix="give the one that your upstream shows")
            completed = request._replace(mac_address=known[request.address].mac_address)
        if request.address in requested and requested[request.address] != completed:
            problem = f"{request.address.network_address} is given twice, with different MAC addresses or hosts"
            raise refuse(Reason.BAD_REQUEST, problem, fix="keep one")
        requested[request.address] = completed
    return requested


def _choose_host(
    mac_address: str,
    requests: Sequence[BindingRequest],
    other_bindings: Sequence[Binding],
    known: Mapping[Lease, Binding],
    hosts: Mapping[Lease, str],
) -> str:
    """Return the single host of a MAC address. With two, the upstream's switch would send all its packets to one.

    `requests` are those for this MAC address, and `other_bindings` are its stored bindings that they do not name.
    """
    former_bindings = [known[request.address] for request in requests if request.address in known]
    node_ids = {request.node_id for request in requests if request.node_id is not None}
    # A request that gives a bound IP address another host moves the MAC address there, with all its IP addresses.
    # One that only adds an IP address does not: another host is then likely a typing mistake, and is refused below.
    names_bound_address = any(binding.mac_address == mac_address for binding in former_bindings)
    may_move_others = bool(node_ids) and names_bound_address
    if not may_move_others:
        node_ids |= {binding.node_id for binding in other_bindings}
    # Take the hosts found so far, or else those of the earlier bindings, or else those where the addresses are in use.
    candidates = (
        node_ids
        or {binding.node_id for binding in former_bindings}
        or {hosts[request.address] for request in requests if request.address in hosts}
    )
    leases = sorted(address for address, *_ in (*requests, *other_bindings))
    listed = " and ".join(str(lease.network_address) for lease in leases[:2]) + (" and more" if len(leases) > 2 else "")
    if not candidates:
        fix = "give --node with the host that your upstream has bound it to, or `--node any`"
        raise refuse(Reason.BAD_REQUEST, f"the host of {listed} is not known", fix=fix)
    # An empty host means any host, which is allowed only for a MAC address with a single IP address.
    is_shared_on_any_host = len(leases) > 1 and candidates == {""}
    if len(candidates) > 1 or is_shared_on_any_host:
        on = " and ".join(sorted(candidate or "any host" for candidate in candidates)[:2])
        problem = f"{listed} would share the MAC address {mac_address} on {on}"
        raise conflict(Code.ADDRESS_TAKEN, problem, "give them one host, or different MAC addresses")
    return candidates.pop()


def mac_addresses_by_lease(spec: messages.InstanceSpec) -> dict[Lease, str]:
    """Return the MAC addresses that an instance's host uses."""
    return {parse_address(upstream_mac.address): upstream_mac.mac_address for upstream_mac in spec.upstream_macs}


def are_valid(spec: messages.InstanceSpec) -> bool:
    """Return whether a spec's MAC addresses are as the control plane writes them."""
    try:
        by_lease = mac_addresses_by_lease(spec)
        normalized = {str(lease.network_address): parse_mac_address(mac) for lease, mac in by_lease.items()}
    except Refused:
        return False
    stored = [(upstream_mac.address, upstream_mac.mac_address) for upstream_mac in spec.upstream_macs]
    return list(normalized.items()) == stored


def set_bindings(spec: messages.InstanceSpec, bindings: Iterable[Binding]) -> None:
    """Replace the MAC addresses of a spec."""
    del spec.upstream_macs[:]
    for binding in sorted(bindings):
        spec.upstream_macs.add(address=str(binding.address.network_address), mac_address=binding.mac_address)
