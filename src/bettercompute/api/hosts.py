"""A summary of a node's machine: host name, address and operating system.

It is built from three small inventory sections, so adding it to a page of nodes costs one query and little data.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TypeVar

from google.protobuf.message import DecodeError

from bettercompute.models.nodes import HostShape
from bettercompute.protocol import messages
from bettercompute.store import inventory
from bettercompute.store.database import Queries
from bettercompute.store.inventory import StoredSection

SECTIONS = ("network", "software", "system")

Message = TypeVar("Message", bound=messages.ProtoMessage)


async def read(queries: Queries, node_ids: Collection[str]) -> Mapping[str, HostShape]:
    """Return the hosts of the nodes that have reported an inventory."""
    found = await inventory.read(queries, node_ids=list(node_ids), sections=SECTIONS)
    return {node_id: host for node_id, sections in found.items() if (host := host_of(sections)) is not None}


def host_of(sections: Mapping[str, StoredSection]) -> HostShape | None:
    """Return the host that these inventory sections describe, or None if none was reported."""
    if not any(name in sections for name in SECTIONS):
        return None
    system = _decoded(messages.SystemInventory(), sections.get("system"))
    software = _decoded(messages.SoftwareInventory(), sections.get("software"))
    return HostShape(
        hostname=system.hostname,
        address=_address(_decoded(messages.NetworkInventory(), sections.get("network"))),
        os_name=software.os_name,
        os_id=software.os_id,
        os_version=software.os_version,
        kernel=software.kernel_release,
    )


def _decoded(message: Message, section: StoredSection | None) -> Message:
    """Return a section's message. An undecodable section counts as empty, as it does in the inventory."""
    if section is not None:
        try:
            message.ParseFromString(section.body)
        except DecodeError:
            message.Clear()
    return message


def _address(network: messages.NetworkInventory) -> str:
    route_rank = {route.interface: rank for rank, route in reversed([*enumerate(network.default_routes)])}
    interfaces = sorted(network.interfaces, key=lambda item: route_rank.get(item.name, len(route_rank)))
    addresses = [address for interface in interfaces for address in interface.addresses]
    return addresses[0].partition("/")[0] if addresses else ""
