"""The check of IP addresses that have their own MAC address. See docs/vms/mac-addresses.md.

The *upstream* is the provider of the hosts' network. It may bind an IP address to one MAC address and one host, and
drop all other packets from that IP address.
"""

from __future__ import annotations

from typing import Final

from bettercompute.services.doctor.finding import DoctorContext, Finding, ok, warning
from bettercompute.services.network import mac_addresses
from bettercompute.store import mac_addresses as stored

__all__: list[str] = []

_PAGE_ROWS: Final = 500


async def check(context: DoctorContext) -> Finding:
    """Whether each VM has the host and the MAC address that the upstream expects for its IP address."""
    problems = []
    after = stored.FIRST_PAGE_CURSOR
    while bindings := await stored.page(context.database, after=after, page_size=_PAGE_ROWS):
        problems += [
            binding.problem for binding in await mac_addresses.show(context.database, bindings) if binding.problem
        ]
        after = bindings[-1].address
    if not problems:
        return ok("no VM disagrees with a stored MAC address")
    more = f"; `mac-addresses list` shows {len(problems) - 1} more" if problems[1:] else ""
    return warning("the upstream may drop a VM's packets", cure=problems[0] + more)
