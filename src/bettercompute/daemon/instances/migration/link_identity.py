"""The key and the endpoint by which other hosts reach this one for live migrations. See docs/vms/moves.md.

The link is the WireGuard tunnel between hosts, and an endpoint is its `address:port`.
"""

from __future__ import annotations

import contextlib
import os
import socket
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from bettercompute.daemon.instance_settings import LINK_PORT, InstancesSettings, parse_endpoint
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.pki.durable_files import LocalFiles, replace_file
from bettercompute.protocol import messages
from bettercompute.protocol.limits import LINK_KEY_BYTES

__all__ = ["KEY_FILE", "has_programs", "own_link", "private_key", "public_key"]

KEY_FILE: Final = "link.key"
# Remote addresses, used only to ask the kernel for the default route's source address. No packet is sent to them.
_FAR: Final = {socket.AF_INET: "192.88.99.1", socket.AF_INET6: "3fff::1"}
# By IP version: the family, level and socket option (IP_MTU or IPV6_MTU of <linux/in.h> and <linux/in6.h>).
_MTU_OPTIONS: Final = {4: (socket.AF_INET, socket.IPPROTO_IP, 14), 6: (socket.AF_INET6, socket.IPPROTO_IPV6, 24)}


def has_programs(root: HostRoot | None = None) -> bool:
    """Return whether wireguard-tools is installed."""
    return (root or HostRoot.live()).has_program("wg")


def has_ipv6(root: HostRoot) -> bool:
    """Return whether the kernel was booted with IPv6, which the link carries."""
    return root.exists("proc/net/if_inet6")


def private_key(file: Path) -> bytes:
    """Return this host's key, which is made at its first use. Raises `OSError`."""
    files = LocalFiles()
    key = files.read(file) or b""
    if len(key) != LINK_KEY_BYTES:
        key = os.urandom(LINK_KEY_BYTES)
        replace_file(files, file, key)
    return key


def public_key(file: Path) -> bytes:
    """Return this host's WireGuard public key. Raises `OSError`."""
    return X25519PrivateKey.from_private_bytes(private_key(file)).public_key().public_bytes_raw()


def own_link(settings: InstancesSettings, state_dir: Path) -> messages.HostLink | None:
    """Return the public key, endpoint and MTU to report. None: it has no address or cannot store a key."""
    if not (endpoint := settings.link_endpoint or _uplink_address(settings)):
        return None
    try:
        key = public_key(state_dir / KEY_FILE)
    except OSError:
        return None  # the host must still report its capacity
    endpoint = parse_endpoint(endpoint, default_port=settings.link_port)
    # The route to the host's own address is the loopback, so take the MTU to the address that differs in the last bit.
    own = parse_endpoint_address(endpoint)
    neighbour = type(own)(int(own) ^ 1)
    return messages.HostLink(public_key=key, endpoint=endpoint, mtu=route_mtu(neighbour))


def parse_endpoint_address(endpoint: str) -> IPv4Address | IPv6Address:
    """Return the address of an endpoint. Raises `ValueError`."""
    return ip_address(parse_endpoint(endpoint).rpartition(":")[0].strip("[]"))


def route_mtu(address: IPv4Address | IPv6Address) -> int:
    """Return the MTU of the route to an address, or 0 if there is none. Nothing is sent."""
    family, level, option = _MTU_OPTIONS[address.version]
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)  # or `connect` would refuse a broadcast address
        probe.connect((str(address), LINK_PORT))
        return probe.getsockopt(level, option)
    return 0


def _uplink_address(settings: InstancesSettings) -> str:
    uplink = settings.uplink if isinstance(settings.uplink, str) else next(iter(settings.uplink), "")
    for family, far in _FAR.items():
        with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            if uplink:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, uplink.encode())
            probe.connect((far, LINK_PORT))
            return str(probe.getsockname()[0])
    return ""
