"""The network of a host's guests: a tap for each, and the host routes. See docs/vms/networks.md."""

from bettercompute.daemon.instances.network.cards import tap_name
from bettercompute.daemon.instances.network.host import HostNetwork, try_forwarding

__all__ = ["HostNetwork", "tap_name", "try_forwarding"]
