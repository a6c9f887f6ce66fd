"""Inventory sections are compared by their hashes, and only changed ones are sent.

Hello and some heartbeats carry one hash per section. The gateway requests sections that are missing or have
changed. The inventory is current once every stored section has the reported hash. Labels do not wait for that, because
each comes from one section. See docs/internals/delivery.md, "Inventory and desired state".
"""

from __future__ import annotations

from collections.abc import Mapping

from bettercompute.protocol.limits import MAX_INVENTORY_SECTIONS

SECTIONS_MAX = MAX_INVENTORY_SECTIONS


def sections_to_request(*, stored: Mapping[str, bytes], reported: Mapping[str, bytes]) -> tuple[str, ...]:
    """Return the sections that are not stored with the reported hash, sorted."""
    return tuple(sorted(name for name, sha256 in reported.items() if stored.get(name) != sha256))


def changed_sections(*, before: Mapping[str, bytes], after: Mapping[str, bytes]) -> tuple[str, ...]:
    """Return the sections that are new or changed in `after`, sorted."""
    return sections_to_request(stored=before, reported=after)


def agree(*, stored: Mapping[str, bytes], reported: Mapping[str, bytes]) -> bool:
    """Return whether the stored sections have the reported hashes, so that the inventory is current."""
    return all(stored.get(name) == sha256 for name, sha256 in reported.items())
