"""The firewall of a host's guests, as a pure function of their NICs.

A packet meets the same few rules however many guests there are: sets and maps lead from its tap to the rules of that
guest alone. Taps are named, not numbered, so the rules are in force before a tap exists. A tap that the sets do not
know can neither send nor receive.

A `Card` is a guest's NIC, and `STAND_IN` is the dummy guest of probe.py. A *mark* is the hash of a script, which is
loaded as a rule's comment and so tells whether those rules are in place. `Surroundings` is what the rules depend
on besides the NICs. The *ledger* rules count traffic, in `ACCOUNTING_TABLE`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from bettercompute.daemon.instances.network import forward_rules, ledger_rules, nat_rules, tap_rules
from bettercompute.daemon.instances.network.cards import STAND_IN, Address, Card
from bettercompute.daemon.instances.network.forward_rules import (
    FORWARD_PRIORITY,
    NEVER_REACHED,
    may_resolve_at,
    strangers,
)
from bettercompute.daemon.instances.network.guest_isolation import neighbour_sets
from bettercompute.daemon.instances.network.ledger_rules import ACCOUNTING_TABLE, LAST_PRIORITY, SENT
from bettercompute.daemon.instances.network.nft_syntax import (
    HASH_PLACEHOLDER,
    HEADER,
    TAPS,
    bandwidth_limit,
    chain,
    verdict_map,
)
from bettercompute.daemon.instances.network.surroundings import Surroundings

__all__ = [
    "LIST_MARK",
    "LIST_MARKS",
    "NEVER_REACHED",
    "OWN_TABLES",
    "PROBE_TABLE",
    "REMOVAL",
    "SENT",
    "TABLE",
    "TAPS",
    "Ruleset",
    "Surroundings",
    "bandwidth_limit",
    "chain",
    "may_resolve_at",
    "probe_table",
    "removal",
    "ruleset",
    "strangers",
    "verdict_map",
]

TABLE: Final = "bettercompute"
PROBE_TABLE: Final = f"{TABLE}_probe"
OWN_TABLES: Final = (TABLE, PROBE_TABLE, ACCOUNTING_TABLE)
# Each table is declared and then deleted, because nft refuses to delete a table that does not exist.
_DELETE_RULE_TABLES: Final = "".join(
    f"table {family} {TABLE}\ndelete table {family} {TABLE}\n" for family in ("inet", "arp")
)
REMOVAL: Final = _DELETE_RULE_TABLES + "".join(
    f"table inet {each}\ndelete table inet {each}\n" for each in (ACCOUNTING_TABLE, PROBE_TABLE)
)
LIST_MARK: Final = f"list chain inet {TABLE} sources"
# Some versions of nft list only the last of two chains that one call names.
LIST_MARKS: Final = (LIST_MARK, f"list chain inet {ACCOUNTING_TABLE} to_host")


@dataclass(frozen=True, slots=True, kw_only=True)
class Ruleset:
    """A script for `nft -f`, which runs it as one transaction."""

    script: str
    mark: str
    """Appears in the output of each of `LIST_MARKS` while exactly these rules are loaded."""


def ruleset(cards: Iterable[Card], around: Surroundings) -> Ruleset:
    """Return the script that replaces all our rules."""
    ordered = sorted([*cards, STAND_IN], key=lambda card: card.tap)
    inet = [
        *tap_rules.inet_table(ordered, around),
        *neighbour_sets(ordered),
        *forward_rules.inet_table(ordered, around),
        *nat_rules.inet_table(ordered, around),
    ]
    tables = {"inet": inet, "arp": tap_rules.arp_table(ordered)}
    lines = [line for family, body in tables.items() for line in (f"table {family} {TABLE} {{", *body, "}")]
    return embed_script_hash(_DELETE_RULE_TABLES + "\n".join([*lines, *ledger_rules.script(ordered, around), ""]))


def embed_script_hash(script: str) -> Ruleset:
    """Return a script with its hash in the place of each `HASH_PLACEHOLDER`."""
    mark = hashlib.sha256(script.encode()).hexdigest()[:32]
    return Ruleset(script=script.replace(HASH_PLACEHOLDER, f'comment "{mark}"'), mark=mark)


def removal(table: str) -> str:
    """Return the script that deletes a table of the family `inet`, if it exists."""
    return f"table inet {table}\ndelete table inet {table}\n"


def probe_table(far: Mapping[int, Address], guard: Sequence[str], *, untracked: bool = False) -> str:
    """Return the script that traces the packets from and to these addresses, and drops them before they leave.

    `far` has the probe's remote address for each IP version. `guard` are rules for all other forwarded packets. With
    `untracked`, the probe's packets bypass conntrack.
    """
    matches = [f"{HEADER[version]} {side} {address}" for version, address in far.items() for side in ("saddr", "daddr")]
    traced = [f"{match} meta nftrace set 1 {'notrack ' if untracked else ''}accept" for match in matches]
    chains = [
        *chain("trace", traced, hook="filter hook prerouting priority -10000"),
        *chain(
            "guard",
            [*(f"{match} accept" for match in matches), *guard],
            hook=f"filter hook forward priority {FORWARD_PRIORITY}",
        ),
        *chain(
            "catch",
            [f"{match} drop" for match in matches],
            hook=f"filter hook postrouting priority {LAST_PRIORITY - 1}",
        ),
    ]
    return removal(PROBE_TABLE) + "\n".join([f"table inet {PROBE_TABLE} {{", *chains, "}", ""])
