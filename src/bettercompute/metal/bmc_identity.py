"""Check that a BMC belongs to a machine, so that a mistyped BMC address never powers off another machine.

The identifiers that the BMC reports are compared with a `MachineGuard`, which has the UUID, serial and MAC addresses
that we know of the machine. A BMC may manage several systems, such as the nodes of a blade chassis.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from bettercompute.protocol import messages
from bettercompute.text.quoting import shown

__all__ = ["BmcIdentity", "WrongMachine", "best_matches", "recognize"]

# Placeholders that a manufacturer has left in the firmware are the same on many machines, so they identify nothing.
_AMI_UUID: Final = bytes.fromhex("03000200040005000006000700080009")
_PLACEHOLDER_UUIDS: Final = frozenset({bytes(16), b"\xff" * 16, _AMI_UUID})
_PLACEHOLDER_SERIAL: Final = re.compile(
    r"(.)\1*|0?123456789?0?|0123456789abcdef|na|none|null|empty|unknown|invalid|default(string)?|tobefilled.*"
    r"|not(specified|available|applicable|provided|set)|(system|chassis|product)?serial(number)?|sku(number)?"
)


class WrongMachine(Exception):
    """The BMC is another machine's. The text says how the two differ."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BmcIdentity:
    """The identifiers that a BMC reports, in any spelling. Empty values and placeholders may be among them."""

    uuids: tuple[str, ...] = ()
    uuids_may_be_its_own: bool = False
    """Whether the UUIDs may identify the BMC and not the host, as with IPMI. If so, a mismatch proves nothing."""
    serials: tuple[str, ...] = ()
    aliases: tuple[str, ...] = ()
    """Values that may be the serial or something else, such as `SKU`. One that differs proves nothing."""
    mac_addresses: tuple[str, ...] = ()


def recognize(
    machine: messages.MachineGuard, said: BmcIdentity, *, other_serials: Iterable[str] = (), guid: str = ""
) -> str:
    """Return which identifier matches (`uuid`, `serial` or `mac`), or "" if there is nothing to compare.

    `said` is what the BMC reports now, and `guid` is the BMC's known GUID. Raises `WrongMachine` if the identifiers
    contradict each other.
    """
    uuids, their_uuids = _uuids([machine.uuid]), _uuids(said.uuids)
    serials, their_serials = _serials([machine.serial, *other_serials]), _serials(said.serials)
    if (uuids | _uuids([guid])) & their_uuids:
        return "uuid"
    same_serial = serials & (their_serials | _serials(said.aliases))
    host_uuid_differs = bool(uuids and their_uuids) and not said.uuids_may_be_its_own
    if same_serial and not host_uuid_differs:  # the nodes of a chassis may share a serial
        return "serial"
    # A MAC address counts even if the serial differs: a supplier's list may have another of the machine's serials.
    # BMCs omit some NICs, so a missing address proves nothing.
    if _mac_addresses(machine.mac_addresses) & _mac_addresses(said.mac_addresses):
        return "mac"
    if serials and their_serials and not same_serial:
        theirs = next(serial for serial in said.serials if _serials([serial]))  # the first that is no placeholder
        raise WrongMachine(f"its machine has the serial {shown(theirs)}, and this one has {shown(machine.serial)}")
    # No UUID has matched. That proves a mismatch only if we know the kind of UUID that this BMC reports.
    expected_uuids = _uuids([guid]) if said.uuids_may_be_its_own else uuids
    if their_uuids and expected_uuids:
        theirs = next(uuid for uuid in said.uuids if _uuids([uuid]))
        raise WrongMachine(f"its machine has the UUID {shown(theirs)}, and this one has {shown(guid or machine.uuid)}")
    return ""


def best_matches(
    machine: messages.MachineGuard, systems: Mapping[str, BmcIdentity], *, other_serials: Iterable[str] = ()
) -> list[str]:
    """Return the names of the BMC's systems that match the machine best.

    A UUID that only one system has decides alone, because it was read from the machine itself. Otherwise a system must
    match by UUID, serial and MAC address, ignoring any of the three that matches no system. The nodes of a blade may
    share a serial or a UUID, and then the MAC address decides. Empty: the identifiers match different systems.
    """
    uuids, serials = _uuids([machine.uuid]), _serials([machine.serial, *other_serials])
    addresses = _mac_addresses(machine.mac_addresses)
    by_uuid = {name for name, identity in systems.items() if uuids & _uuids(identity.uuids)}
    if len(by_uuid) == 1:
        return list(by_uuid)
    by_serial = {name for name, identity in systems.items() if serials & _serials(identity.serials + identity.aliases)}
    by_address = {name for name, identity in systems.items() if addresses & _mac_addresses(identity.mac_addresses)}
    nonempty_matches = [names for names in (by_uuid, by_serial, by_address) if names]
    return sorted(set(systems).intersection(*nonempty_matches))  # all systems, if no identifier matches any


def _uuids(texts: Iterable[str]) -> set[bytes]:
    """Return each UUID in every byte order: firmware swaps the first three fields, and IPMI reverses the whole."""
    uuids: set[bytes] = set()
    for text in texts:
        digits = text.strip().strip("{}").replace("-", "")
        if not re.fullmatch("[0-9A-Fa-f]{32}", digits):
            continue
        plain = bytes.fromhex(digits)
        swapped = plain[3::-1] + plain[5:3:-1] + plain[7:5:-1] + plain[8:]
        spellings = {plain, swapped, plain[::-1], swapped[::-1]}
        if spellings.isdisjoint(_PLACEHOLDER_UUIDS):
            uuids |= spellings
    return uuids


def _serials(texts: Iterable[str]) -> set[str]:
    """Return the serials in lower case, without placeholders such as `To Be Filled By O.E.M.`."""
    serials: set[str] = set()
    for text in texts:
        alphanumerics = re.sub(r"[\W_]", "", text.lower())
        if alphanumerics and not _PLACEHOLDER_SERIAL.fullmatch(alphanumerics):
            serials.add(text.strip().lower())
    return serials


def _mac_addresses(texts: Iterable[str]) -> set[str]:
    return {re.sub(r"[\s:.-]", "", text.lower()) for text in texts} - {"", "0" * 12, "f" * 12}
