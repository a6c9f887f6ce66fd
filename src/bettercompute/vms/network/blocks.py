"""The null routes (blocks) in an instance's spec. See docs/vms/null-routes.md.

A block makes the host drop the traffic of one public IP address, such as during an attack. It stays in the spec when
the instance gives that address up. A lease is one IPv4 address or IPv6 prefix. An instance's `entry` is its spec.
"""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import ip_network
from typing import Final

from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_ADDRESS_BLOCKS, MAX_NAME_CHARS
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.vms.network import floating
from bettercompute.vms.network.addresses import Lease

__all__: list[str] = []

# The year 9999, after which a time cannot be printed.
_TIME_MS_MAX: Final = 253_402_300_799_000


def public_leases(entry: messages.InstanceSpec) -> list[Lease]:
    """Return the public addresses of an instance: its own, and its floating ones."""
    from_own_network = floating.public_leases(entry)
    return [*from_own_network, *(ip_network(address.prefix) for address in entry.floating_addresses)]


def enforced_blocks(entry: messages.InstanceSpec) -> dict[Lease, messages.AddressBlock]:
    """Return the blocks that an instance's host enforces, also those of addresses that the instance has given up."""
    return {ip_network(block.prefix): block for block in entry.blocks}


def blocks_of_own_addresses(entry: messages.InstanceSpec) -> list[messages.AddressBlock]:
    """Return the blocks of the addresses that an instance has."""
    leases = set(map(str, public_leases(entry))) if entry.blocks else set()
    return [block for block in entry.blocks if block.prefix in leases]


def set_blocks(entry: messages.InstanceSpec, blocks: Iterable[messages.AddressBlock]) -> None:
    """Replace a spec's blocks. Beyond the limit, drop the oldest blocks of addresses that it no longer has."""
    leases = set(map(str, public_leases(entry)))
    ranked = sorted(blocks, key=lambda block: (block.prefix not in leases, -block.since_ms, block.prefix))
    entry.ClearField("blocks")
    entry.blocks.extend(ranked[:MAX_ADDRESS_BLOCKS])


def are_valid(entry: messages.InstanceSpec) -> bool:
    """Return whether a spec's blocks are as the control plane writes them."""
    are_distinct = len({block.prefix for block in entry.blocks}) == len(entry.blocks)
    return are_distinct and len(entry.blocks) <= MAX_ADDRESS_BLOCKS and all(map(is_valid, entry.blocks))


def is_valid(block: messages.AddressBlock) -> bool:
    """Return whether a block is as the control plane writes it."""
    return (
        floating.prefix_of(block.prefix) is not None
        and len(block.reason) <= MAX_NAME_CHARS
        and block.reason.isprintable()
        and 0 < block.since_ms <= block.changed_at_ms <= _TIME_MS_MAX
        and 0 <= block.until_ms <= _TIME_MS_MAX
    )


def recovery_warnings(entry: messages.InstanceSpec, *, keeps_address: bool) -> list[str]:
    """Return what a recovery does with each block of an instance."""
    # A recovery replaces only the addresses from the instance's own network, which `floating.public_leases` returns.
    replaced = set() if keeps_address else set(map(str, floating.public_leases(entry)))
    return [
        f"{format_prefix(block.prefix)} stays null-routed ({block.reason})"
        + (", and the address that replaces it is blocked too" if block.prefix in replaced else "")
        for block in blocks_of_own_addresses(entry)
    ]


def release_blocked_error(prefix: Lease | str) -> Refused:
    """Return the refusal for a customer who would release a blocked address."""
    return address_blocked_error(prefix, "cannot be released")


def address_blocked_error(prefix: Lease | str, consequence: str) -> Refused:
    """Return the refusal of a customer's request that would get around a block."""
    problem = f"{format_prefix(prefix)} is blocked, and {consequence}"
    return conflict(Code.ADDRESS_BLOCKED, problem, "wait for the end of the block, or contact support")


def format_prefix(prefix: Lease | str) -> str:
    """Return an IPv4 address without its length, and an IPv6 prefix as it is."""
    return str(prefix).removesuffix("/32")
