"""Look up an instance by its address in the node's spec."""

from __future__ import annotations

import ipaddress

from bettercompute.protocol import messages


def instance_at(section: messages.InstancesSection, address: str) -> str | None:
    """Return the id of the running instance with this address. None: there is none, or more than one."""
    try:
        ip = ipaddress.ip_address(address.partition("%")[0])
    except ValueError:
        return None
    if isinstance(ip, ipaddress.IPv6Address) and ip.ipv4_mapped is not None:
        ip = ip.ipv4_mapped
    instance_ids = {
        instance.instance_id
        for instance in section.instances
        if instance.state == messages.INSTANCE_STATE_RUNNING
        for network in instance.networks
        for text in network.addresses
        if _has_ip(text, ip)
    }
    return instance_ids.pop() if len(instance_ids) == 1 else None


def _has_ip(text: str, ip: ipaddress.IPv4Address | ipaddress.IPv6Address) -> bool:
    try:
        return ipaddress.ip_interface(text).ip == ip
    except ValueError:
        return False
