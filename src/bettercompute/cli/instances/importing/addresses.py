"""Decide which IP addresses an imported VM keeps, and report the addresses that it would lose.

Only the operator and the platform's configuration grant an address. A customer controls the guest agent, and may
have made the cloud-init drive, so addresses found there can only cause a warning or a refusal.

The IP filter is the old platform's anti-spoofing list for the VM. Below, `kept` is the addresses that the new instance
will get, and `in_guest` maps an origin, such as "its cloud-init drive", to the addresses found there.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import IPv4Interface, IPv6Interface, ip_interface
from typing import Final

from bettercompute.cli.instances.importing.source import SourceVm, join_printable
from bettercompute.vms.network.addresses import parse_span

__all__: list[str] = []

_Address = IPv4Interface | IPv6Interface
# The warning for a guest that gets its address dynamically, by IP version.
_DYNAMIC_ADDRESS_WARNINGS: Final = {
    4: "it gets IPv4 by DHCP, and the instance has no IPv4 address: give all its addresses with --address",
    6: "it gets IPv6 by SLAAC or DHCPv6, which hosts do not serve: make that address static, and add it to --address",
}


def default_kept_addresses(vm: SourceVm) -> list[str]:
    """Return the addresses that the VM keeps by default."""
    return list(dict.fromkeys([*vm.addresses, *single_addresses(vm.allowed_addresses)]))


def keepable_addresses(vm: SourceVm, ranges: Sequence[str]) -> list[str]:
    """Return the addresses that the VM keeps with `--drop addresses`, which are those in the networks' `ranges`.

    The option only allows a loss, so it renumbers no other VM of a list. An instance gets new addresses only if it
    keeps none, so a VM that uses IPv4 and cannot keep that address gives up its IPv6 addresses too.
    """
    kept = [address for address in default_kept_addresses(vm) if is_in_ranges(address, ranges)]
    uses_ipv4 = vm.uses_dhcp or has_ipv4([*vm.addresses, *vm.allowed_addresses])
    return [] if uses_ipv4 and not has_ipv4(kept) else kept


def unconfigured_addresses(vm: SourceVm, texts: Iterable[str]) -> list[str]:
    """Return those of these addresses that the VM's configuration does not grant."""
    configured = _usable(default_kept_addresses(vm))
    return [text for text in texts if _is_lost(text, configured)]


def has_ipv4(texts: Iterable[str]) -> bool:
    """Return whether an IPv4 address or prefix is among these."""
    return any(address.version == 4 for address in _usable(texts))


def is_in_ranges(text: str, ranges: Iterable[str]) -> bool:
    """Return whether an address is in one of these ranges, which are in the API's form."""
    address = _parse(text)
    return address is not None and any(
        span.version == address.version and int(span.first) <= int(address.ip) <= int(span.last)
        for span in map(parse_span, ranges)
    )


def single_addresses(ip_filter: Sequence[str]) -> list[str]:
    """Return the single addresses in an IP filter. Prefixes are left out, because other VMs may share them."""
    return [str(address.ip) for address in _usable(ip_filter) if address.network.num_addresses == 1]


def lost_address_warnings(vm: SourceVm, kept: Sequence[str], in_guest: Mapping[str, Sequence[str]]) -> Iterator[str]:
    """Yield a warning for each lost address. `in_guest` has the guest's addresses, by where they were found."""
    kept_addresses = _usable(kept)
    by_origin = {"its configuration": vm.addresses, "its IP filter": vm.allowed_addresses, **in_guest}
    for origin, texts in by_origin.items():
        if lost := [text for text in texts if _is_lost(text, kept_addresses)]:
            yield (
                f"{origin} has {join_printable(lost)}, which the instance does not get: "
                "give all its addresses with --address"
            )
    keeps_only_ipv6 = {address.version for address in kept_addresses} == {6}
    if 4 in vm.dynamic_versions and keeps_only_ipv6:
        yield _DYNAMIC_ADDRESS_WARNINGS[4]
    if 6 in vm.dynamic_versions:
        yield _DYNAMIC_ADDRESS_WARNINGS[6]


def address_mismatch_refusals(kept: Sequence[str], in_guest: Mapping[str, Sequence[str]]) -> Iterator[str]:
    """Yield a refusal if the guest uses addresses of an IP version and keeps none of them, so it would be offline."""
    kept_addresses = _usable(kept)
    # Compare IPv6 only if the instance keeps an IPv6 address, because many guests have an unused one from SLAAC.
    versions = sorted({4, *(address.version for address in kept_addresses)}) if kept_addresses else []
    for origin, texts in in_guest.items():
        for version in versions:
            used = [str(address.ip) for address in _usable(texts) if address.version == version]
            if used and all(_is_lost(text, kept_addresses) for text in used):
                fix = "restart it to apply a change, give the right ones with --address, or give --drop addresses"
                yield f"{origin} has {join_printable(used)}, and its configuration {join_printable(kept)}: {fix}"


def _parse(text: str) -> _Address | None:
    try:
        return ip_interface(text.partition("%")[0].strip("[] "))
    except ValueError:
        return None


def _usable(texts: Iterable[str]) -> list[_Address]:
    """Parse addresses. Link-local and loopback addresses are left out, and so is text that is no address."""
    return [
        address
        for address in map(_parse, texts)
        if address and not (address.ip.is_link_local or address.ip.is_loopback)
    ]


def _is_lost(text: str, kept: Sequence[_Address]) -> bool:
    """Return whether `kept` lacks an address. Other text, such as an alias in an IP filter, counts as lost."""
    address = _parse(text)
    if address is None:
        return True
    if not _usable([text]):  # a link-local or loopback address is never lost
        return False
    return not any(_covers(kept_address, address) for kept_address in kept)


def _covers(kept_address: _Address, other: _Address) -> bool:
    """Return whether `other` is the kept address, or is inside it if that is a whole IPv6 prefix."""
    is_prefix = kept_address.version == 6 and kept_address.ip == kept_address.network.network_address
    return other.ip in kept_address.network if is_prefix else other.ip == kept_address.ip
