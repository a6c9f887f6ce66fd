"""The `network` section: interfaces, their addresses and routes.

Data that changes by itself is left out: counters, temporary and link-local addresses, and interfaces for guests (a veth
or tap without an address of its own), which come and go with every container.

`Findings` reads the host's files, and records a *gap* for each thing that it cannot read.
"""

from __future__ import annotations

import ipaddress
from collections import defaultdict
from collections.abc import Iterator

from bettercompute.daemon.inventory.findings import Findings, key_values
from bettercompute.daemon.inventory.host import MALFORMED, READ_FAILED, HostRoot
from bettercompute.daemon.inventory.places import numa_node, pci_address
from bettercompute.daemon.kernel_text import fields
from bettercompute.protocol import messages

NET = "sys/class/net"
IPV6_ADDRESSES = "proc/net/if_inet6"
IPV4_ROUTES = "proc/net/route"
IPV6_ROUTES = "proc/net/ipv6_route"
LOOPBACK = "lo"

# linux/if_arp.h, linux/if.h and linux/if_addr.h.
_LINK_ETHERNET = 1
_LINK_INFINIBAND = 32
_INTERFACE_UP = 0x1
_ADDRESS_TEMPORARY = 0x01
_ADDRESS_TENTATIVE = 0x40
_ROUTE_UP = 0x1
_ROUTE_REJECT = 0x200
_GUEST_KINDS = ("veth", "tap")


def collect(root: HostRoot) -> messages.NetworkInventory:
    """Return the interfaces, the addresses added to the loopback interface, default routes and name servers."""
    findings = Findings(root)
    addresses = _addresses(findings)
    section = messages.NetworkInventory()
    for name in findings.entries(NET):
        # An entry without `ifindex`, such as the file `bonding_masters`, is no interface.
        if name == LOOPBACK or not findings.root.exists(f"{NET}/{name}/ifindex"):
            continue
        interface = _interface(findings, name)
        if not findings.root.exists(f"{NET}/{name}/ifindex"):
            continue  # it was removed while being read
        interface.addresses.extend(addresses.get(name, set()))
        if interface.addresses or interface.kind not in _GUEST_KINDS:
            section.interfaces.append(interface)
    # In a routed network, a host's own address is on the loopback interface.
    section.loopback_addresses.extend(
        address for address in addresses.get(LOOPBACK, ()) if not ipaddress.ip_interface(address).ip.is_loopback
    )
    section.default_routes.extend(_default_routes(findings))
    for line in findings.lines("etc/resolv.conf"):
        words = fields(line)
        if len(words) > 1 and words[0] == "nameserver":
            section.name_servers.append(words[1])
    section.unreadable.extend(findings.unreadable())
    return section


def _interface(findings: Findings, name: str) -> messages.NetworkInterface:
    folder = f"{NET}/{name}"
    device = f"{folder}/device"
    sysfs_path = findings.root.device_path(folder)
    mac_address = findings.optional(f"{folder}/address").lower()
    permanent = findings.optional(f"{folder}/bonding_slave/perm_hwaddr").lower()
    speed_mbps = findings.number(f"{folder}/speed")
    return messages.NetworkInterface(
        name=name,
        mac_address=mac_address,
        permanent_mac_address="" if permanent == mac_address else permanent,
        kind=_kind(findings, name),
        driver=findings.root.link_name(f"{device}/driver"),
        pci_address=pci_address(sysfs_path),
        numa_node=numa_node(findings, sysfs_path),
        mtu_bytes=findings.number(f"{folder}/mtu") or 0,
        # Some drivers write 2^32 - 1 for "no link".
        speed_mbps=speed_mbps if speed_mbps is not None and speed_mbps < 0xFFFF_FFFF else None,
        up=bool((findings.number(f"{folder}/flags", radix=16) or 0) & _INTERFACE_UP),
        carrier=findings.number(f"{folder}/carrier") == 1,
        master=findings.root.link_name(f"{folder}/master"),
        sriov_functions=findings.number(f"{device}/sriov_numvfs") or 0,
        sriov_functions_max=findings.number(f"{device}/sriov_totalvfs") or 0,
    )


def _kind(findings: Findings, name: str) -> str:
    """Return an interface's kind, from the type that its driver declares or from attributes unique to that kind."""
    folder = f"{NET}/{name}"
    declared = key_values(findings.optional(f"{folder}/uevent"), separator="=").get("DEVTYPE")
    if declared:
        return declared
    link_type = findings.number(f"{folder}/type")
    tunnel_flags = findings.number(f"{folder}/tun_flags", radix=16)
    if tunnel_flags is not None:
        return "tap" if tunnel_flags & 0x2 else "tun"  # IFF_TAP
    if findings.root.exists(f"{folder}/device"):
        return {_LINK_ETHERNET: "ethernet", _LINK_INFINIBAND: "infiniband"}.get(link_type or 0, "other")
    # Unlike a stacked device, a veth has an `iflink` to its peer but no `lower_*` link.
    peer_index = findings.number(f"{folder}/iflink")  # an interface without a peer has its own index here
    has_lower_link = any(entry.startswith("lower_") for entry in findings.entries(folder, expected=False))
    if (
        link_type == _LINK_ETHERNET
        and not has_lower_link
        and peer_index not in (None, 0, findings.number(f"{folder}/ifindex"))
    ):
        return "veth"
    return "virtual"


def _addresses(findings: Findings) -> dict[str, set[str]]:
    """Return each interface's addresses, without link-local, temporary and tentative ones."""
    found: defaultdict[str, set[str]] = defaultdict(set)
    try:
        for entry in findings.root.calls.ipv4_addresses():
            if not ipaddress.ip_interface(entry.address).is_link_local:
                found[entry.interface].add(entry.address)
    except OSError as error:
        findings.gap("IPv4 addresses", READ_FAILED, str(error))
    for line in findings.lines(IPV6_ADDRESSES):
        try:
            address_hex, _index, prefix_hex, _scope, flags, interface = fields(line)
            address = ipaddress.IPv6Interface((int(address_hex, 16), int(prefix_hex, 16)))
            transient = int(flags, 16) & (_ADDRESS_TEMPORARY | _ADDRESS_TENTATIVE)
        except ValueError:
            findings.gap(f"/{IPV6_ADDRESSES}", MALFORMED, repr(line[:80]))
            continue
        if not address.is_link_local and not transient:
            found[interface].add(str(address))
    return found


def _default_routes(findings: Findings) -> Iterator[messages.DefaultRoute]:
    readers = ((IPV4_ROUTES, _ipv4_default_route), (IPV6_ROUTES, _ipv6_default_route))
    for path, read in readers:
        for line in findings.lines(path):
            try:
                route = read(fields(line))
            except ValueError, IndexError:
                findings.gap(f"/{path}", MALFORMED, repr(line[:80]))
                continue
            if route is not None:
                yield route


def _ipv4_default_route(route: list[str]) -> messages.DefaultRoute | None:
    """Parse one line as a default route. Return None for other destinations and for the header."""
    # The columns: 0 interface, 1 destination, 2 gateway, 3 flags, 6 metric, 7 mask.
    if route[1] != "00000000" or route[7] != "00000000" or not _usable(int(route[3], 16)):
        return None
    # The kernel prints the address as a number in host byte order, which is little-endian on our platforms.
    gateway = ipaddress.IPv4Address(bytes.fromhex(route[2])[::-1])
    hop = "" if gateway.is_unspecified else str(gateway)
    return messages.DefaultRoute(family=4, gateway=hop, interface=route[0], metric=int(route[6]))


def _ipv6_default_route(route: list[str]) -> messages.DefaultRoute | None:
    """Parse one line as a default route. Return None for other destinations and for the kernel's reject route."""
    # The columns: 0 destination, 1 prefix length, 4 gateway, 5 metric, 8 flags, 9 interface.
    interface = route[9]
    if int(route[0], 16) != 0 or route[1] != "00" or interface == LOOPBACK or not _usable(int(route[8], 16)):
        return None
    gateway = ipaddress.IPv6Address(bytes.fromhex(route[4]))
    hop = "" if gateway.is_unspecified else str(gateway)
    return messages.DefaultRoute(family=6, gateway=hop, interface=interface, metric=int(route[5], 16))


def _usable(flags: int) -> bool:
    return bool(flags & _ROUTE_UP) and not flags & _ROUTE_REJECT
