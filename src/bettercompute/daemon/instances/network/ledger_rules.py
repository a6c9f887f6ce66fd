"""The rules that limit each guest's connections and count its bytes, behind the last firewall.

Their nftables table, the *ledger*, holds what must outlive a change of the rules: byte counters, and the lists in which
`ct count` keeps each guest's connections. So the table is never replaced. Only its rules are.

A *side* is `iifname` for the connections that a guest opens, and `oifname` for those that others open to it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from bettercompute.daemon.instances.network.cards import TAP_PREFIX, Card
from bettercompute.daemon.instances.network.netlink import Flow
from bettercompute.daemon.instances.network.nft_syntax import (
    HASH_PLACEHOLDER,
    HEADER,
    TAPS,
    chain,
    named_set,
    verdict_map,
)
from bettercompute.daemon.instances.network.surroundings import Surroundings

__all__: list[str] = []

ACCOUNTING_TABLE: Final = f"{TAP_PREFIX}_ledger"
SENT: Final = f"inet {ACCOUNTING_TABLE} sent"
LIMITED: Final = f"inet {ACCOUNTING_TABLE} limited"
"""The taps whose limit has refused a connection within `LIMITED_MINUTES`."""
LIMITED_MINUTES: Final = 15
# The kernel confirms a connection at the next priority, which is the last.
LAST_PRIORITY: Final = 2**31 - 2
# The kernel walks a whole list of connections to add one, so a guest's are spread over many lists of this length.
_LIST_LENGTH: Final = 64
_LISTS_MAX: Final = 1 << 18
# The connections that a guest opens and those that others open to it have a limit each, so that outsiders cannot use
# up the guest's outbound limit. Each direction has its set of rates, and its range of keys in `lists`.
_RATES: Final = {"iifname": "rates", "oifname": "incoming_rates"}
_FIRST_KEYS: Final = {"iifname": 0, "oifname": 2 * _LIST_LENGTH * _LISTS_MAX}
# Divisors: in each direction a guest may take 1/8 of the host's conntrack table by default, and 1/3 at most.
_DEFAULT_SHARE: Final = 8
_LARGEST_SHARE: Final = 3
# A closed TCP connection leaves our lists, but stays in the conntrack table for 120 s. A guest may open only as many
# connections as its limit within this many seconds, so its closed ones stay below four times the limit.
_REFILL_S: Final = 30
# When tracking.py deletes a connection that the rules forbid, its replies are blocked for this long. The time is long
# for TCP, whose connections may be idle. It is short for UDP: with fixed ports at both ends, as in NTP and WireGuard,
# what looks like a reply may be a new request that the rules allow.
_BLOCKED_FOR: Final = {"tcp": "1d", "udp": "2m"}


def script(cards: Sequence[Card], around: Surroundings) -> Iterator[str]:
    """Yield the lines that make the table, or replace its rules."""
    # `connections_max` is the size of the host's conntrack table. A NIC whose `connections` is 0 gets the default.
    default_limit = around.connections_max // _DEFAULT_SHARE
    largest_limit = min(around.connections_max // _LARGEST_SHARE, _LISTS_MAX * _LIST_LENGTH)
    limit_by_tap = {nic.tap: max(min(nic.connections or default_limit, largest_limit), 1) for nic in cards}
    # First declare the table with its sets, which changes nothing if they exist.
    yield f"table inet {ACCOUNTING_TABLE} {{"
    yield "  set sent { type ifname; counter; }"
    yield f"  set lists {{ typeof iifname . numgen random mod 2; flags dynamic; size {1 << 24}; }}"
    yield from named_set("limited", f"ifname; flags dynamic, timeout; timeout {LIMITED_MINUTES}m", [])
    for version in HEADER:
        end = f"ipv{version}_addr . inet_service"
        for protocol, duration in _BLOCKED_FOR.items():
            yield from named_set(f"blocked_{protocol}{version}", f"{end} . {end}; timeout {duration}", [])
    for side, rates in _RATES.items():
        yield from named_set(rates, "ifname; flags dynamic, timeout; timeout 1m", [])
        yield from verdict_map(f"by_{side}", {})
    yield "}"
    # Then replace the rules. `flush table` keeps the elements of sets, and so the counters.
    yield f"flush table inet {ACCOUNTING_TABLE}"
    for side, rates in _RATES.items():
        yield f"flush set inet {ACCOUNTING_TABLE} {rates}"
        yield f"flush map inet {ACCOUNTING_TABLE} by_{side}"
    yield f"table inet {ACCOUNTING_TABLE} {{"
    for side in _RATES:
        yield from verdict_map(f"by_{side}", {tap: f"jump {side}_{limit}" for tap, limit in limit_by_tap.items()})
        yield from chain(f"{side}_refused", [f"update @limited {{ {side} }}", "drop"])
        for limit in sorted(set(limit_by_tap.values())):
            yield from chain(f"{side}_{limit}", _limit_rules(side, limit))
    # `iif 0` exempts the host's own connections to a guest, such as tunnels, so that they work during a flood.
    yield from chain(
        "opening", ["iif 0 return", *_blocked_answer_rules(), "iifname vmap @by_iifname", "oifname vmap @by_oifname"]
    )
    # An unconfirmed connection is a new one. The lookup in `@sent` increments the tap's counter.
    passing = ["ct status ! confirmed jump opening", f"iifname {TAPS} iifname @sent"]
    yield from chain("leaving", passing, hook=f"filter hook postrouting priority {LAST_PRIORITY}")
    # `HASH_PLACEHOLDER` stands for a comment with the hash of the whole script.
    yield from chain(
        "to_host",
        [f"iifname != {TAPS} accept {HASH_PLACEHOLDER}", *passing],
        hook=f"filter hook input priority {LAST_PRIORITY}",
    )
    yield "}"


def block_replies_script(flows: Iterable[Flow]) -> str:
    """Return the script that keeps the answers of these TCP and UDP connections from opening new ones."""
    return "".join(
        f"add element inet {ACCOUNTING_TABLE} blocked_{flow.protocol}{flow.source.address.version} "
        f"{{ {' . '.join(map(str, (*flow.translated_target, *flow.translated_source)))} }}\n"
        for flow in flows
        if flow.protocol in _BLOCKED_FOR
    )


def _blocked_answer_rules() -> Iterator[str]:
    for version, header in HEADER.items():
        # NAT has already rewritten the packet here, so match conntrack's original addresses and ports.
        ends = " . ".join(
            f"ct original {key}" for key in (f"{header} saddr", "proto-src", f"{header} daddr", "proto-dst")
        )
        for protocol in _BLOCKED_FOR:
            yield f"meta nfproto ipv{version} meta l4proto {protocol} {ends} @blocked_{protocol}{version} drop"


def _limit_rules(side: str, limit: int) -> list[str]:
    """Return the rules that limit the rate and the number of connections. Each new one goes into a random list."""
    lists = -(-limit // _LIST_LENGTH)  # rounded up
    length = limit // lists
    # A list keeps the length with which it was made, so the length is a part of its key.
    key = f"{side} . numgen random mod {lists} offset {_FIRST_KEYS[side] + length * _LISTS_MAX}"
    rate = f"{max(limit // _REFILL_S, 10)}/second burst {limit} packets"
    return [
        f"update @{_RATES[side]} {{ {side} limit rate over {rate} }} goto {side}_refused",
        f"add @lists {{ {key} ct count over {length} }} goto {side}_refused",
    ]
