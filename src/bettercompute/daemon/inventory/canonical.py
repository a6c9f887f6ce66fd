"""The canonical encoding of an inventory section, from which its hash is computed (docs/fleet/inventory.md).

Every list of every section is sorted, so that two collections of one machine give the same bytes whatever the kernel's
order is. The section is then serialized deterministically and hashed with SHA-256.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType

from google.protobuf import message_factory
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from bettercompute.daemon.inventory.host import TOO_LARGE
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_INVENTORY_SECTION_BYTES, MAX_INVENTORY_SECTIONS

FACTS = "facts"
_FIELDS = messages.NodeInventory.DESCRIPTOR.fields
SECTION_NAMES: tuple[str, ...] = tuple(field.name for field in _FIELDS)
"""Every section, in the order of NodeInventory."""

SECTION_CLASSES: Mapping[str, type[messages.ProtoMessage]] = MappingProxyType(
    {
        field.name: message_factory.GetMessageClass(field.message_type)
        for field in _FIELDS
        if field.message_type is not None  # every field is a section
    }
)
assert len(SECTION_NAMES) <= MAX_INVENTORY_SECTIONS, "a Hello carries a hash for each"

# The sort order of each list, by `message.field`: the member fields to sort by, SELF for a list of plain values, or
# AS_GIVEN if the order is significant.
SELF: tuple[str, ...] = ()
AS_GIVEN = None
LIST_ORDER: Mapping[str, tuple[str, ...] | None] = MappingProxyType(
    {
        "CpuInventory.sockets": ("number",),
        "CpuInventory.flags": SELF,
        "CpuInventory.vulnerabilities": ("name",),
        "CpuInventory.caches": ("level", "type", "shared_cpus"),
        "MemoryInventory.numa_nodes": ("number",),
        "MemoryInventory.huge_pages": ("size_bytes",),
        "MemoryInventory.modules": ("locator", "serial"),
        "MemoryInventory.ecc_controllers": SELF,
        "NumaNode.distances": AS_GIVEN,
        "NumaNode.huge_pages": ("size_bytes",),
        "DisksInventory.disks": ("name",),
        "DisksInventory.mounts": ("mount_point", "source"),
        "Disk.partitions": ("number", "name"),
        "NetworkInventory.interfaces": ("name",),
        "NetworkInventory.default_routes": ("metric", "family", "interface", "gateway"),
        "NetworkInventory.name_servers": AS_GIVEN,
        "NetworkInventory.loopback_addresses": SELF,
        "NetworkInterface.addresses": SELF,
        "PciInventory.functions": ("address",),
        "GpusInventory.gpus": ("pci_address", "index"),
        "Gpu.mig_devices": ("name", "uuid"),
        "SoftwareInventory.programs": ("name", "path"),
        "SoftwareInventory.kernel_modules": SELF,
        "FactsInventory.facts": ("name",),
    }
)
# Every section has a list of gaps (values that could not be read), and so does each GPU.
_GAPS_FIELD = "unreadable"
_GAPS_ORDER = ("what", "reason")
_GAP_BYTES = 256  # the space to leave for the gap that reports a truncation


@dataclass(frozen=True, slots=True)
class CanonicalSection:
    """A section as it is hashed, kept and sent: `body` is the canonical encoding, `sha256` its digest."""

    name: str
    body: bytes
    sha256: bytes


class SectionTooLarge(ValueError):
    """The canonical encoding exceeds the size limit of a section."""


def canonical_section(name: str, section: messages.ProtoMessage) -> CanonicalSection:
    """Return the section's canonical form; sorts the lists of `section` in place. Raises `SectionTooLarge`."""
    _sort_lists(section)
    if section.ByteSize() > MAX_INVENTORY_SECTION_BYTES:
        raise SectionTooLarge(f"section {name} has {section.ByteSize()} bytes, more than {MAX_INVENTORY_SECTION_BYTES}")
    return section_of_body(name, section.SerializeToString(deterministic=True))


def bounded_section(name: str, section: messages.ProtoMessage) -> CanonicalSection:
    """Return the section's canonical form. If it is too large, truncate its longest list and record that.

    `section` is cut in place.
    """
    _sort_lists(section)
    while (excess_bytes := section.ByteSize() - MAX_INVENTORY_SECTION_BYTES) > 0:
        lists = {field.name: value for field, value in section.ListFields() if field.is_repeated}
        longest_name, members = max(lists.items(), key=lambda item: sum(map(_member_bytes, item[1])))
        total = len(members)
        freed_bytes = 0
        while members and freed_bytes < excess_bytes + _GAP_BYTES:
            freed_bytes += _member_bytes(members.pop())
        reason = f"{TOO_LARGE}: {total - len(members)} of {total} are left out"
        getattr(section, _GAPS_FIELD).add(what=longest_name, reason=reason)
    return canonical_section(name, section)


def _member_bytes(member: messages.ProtoMessage | str | int) -> int:
    return member.ByteSize() if isinstance(member, Message) else len(str(member).encode())


def section_of_body(name: str, body: bytes) -> CanonicalSection:
    """Return the section whose canonical encoding is `body`."""
    return CanonicalSection(name=name, body=body, sha256=hashlib.sha256(body).digest())


def changed_sections(
    before: Mapping[str, CanonicalSection], after: Mapping[str, CanonicalSection]
) -> dict[str, CanonicalSection]:
    """Return the sections of `after` that are new or differ from `before`."""
    return {name: section for name, section in after.items() if before.get(name) != section}


def list_order(field: FieldDescriptor) -> tuple[str, ...] | None:
    """Return a list's sort order. Raises KeyError for a list that has no entry in the table."""
    if field.name == _GAPS_FIELD:
        return _GAPS_ORDER
    container = field.containing_type
    return LIST_ORDER[f"{container.name if container is not None else ''}.{field.name}"]


def _sort_lists(message: messages.ProtoMessage) -> None:
    for field, value in message.ListFields():
        if not field.is_repeated:
            if field.message_type is not None:
                _sort_lists(value)
            continue
        if field.message_type is not None:
            for member in value:
                _sort_lists(member)
        order = list_order(field)
        if order is not AS_GIVEN:
            # With SELF the tuple is empty, so the member itself is the key.
            value.sort(key=lambda member, order=order: tuple(getattr(member, name) for name in order) or member)
