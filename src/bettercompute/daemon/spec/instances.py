"""Look up an instance by its address in the node's spec."""

from __future__ import annotations

import ipaddress

from bettercompute.protocol import messages


def instance_at(section: messages.InstancesSection, address: str) -> str | None:
    """Return the id of the running instance with this address. None: there is none, or more than one."""
    try:
        wanted = ipaddress.ip_address(address.partition("%")[0])
    except ValueError:
        return None
    if isinstance(wanted, ipaddress.IPv6Address) and wanted.ipv4_mapped is not None:
        wanted = wanted.ipv4_mapped
    found = {
        instance.instance_id
        for instance in section.instances
        if instance.state == messages.INSTANCE_STATE_RUNNING
        for network in instance.networks
        for text in network.addresses
        if _same(text, wanted)
    }
    return found.pop() if len(found) == 1 else None


def _same(text: str, wanted: ipaddress.IPv4Address | ipaddress.IPv6Address) -> bool:
    try:
        return ipaddress.ip_interface(text).ip == wanted
    except ValueError:
        return False
