"""NICs and reserved addresses as Neutron's ports, and as Nova's addresses.

A port that a client has created is a reserved address in our native API. Any other port of a server is just one of its
NICs. A NIC is filtered if it has port security. `join` is the native field that puts a server into a private network.
Its options are `+unfiltered`, or `+filtered` followed by `+CIDR` for each allowed address pair.

`key` is a Neutron id. `pins` names the labels that store what only OpenStack has, such as a port's description.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from typing import Final

from bettercompute.models.instances import InstanceShape, PrivateCardShape
from bettercompute.models.networks import PrivateNetworkShape
from bettercompute.models.reserved_addresses import ReservedAddressShape
from bettercompute.openstack import networks, pins, security_groups, tags
from bettercompute.openstack.cloud import Cloud, Json, derived_id

__all__: list[str] = []

RESERVED: Final = "reserved-addresses"
OPTIONS: Final = "openstack/nic-options"
"""The label that holds a reserved address's options for `join`, such as `+unfiltered`."""


def list_server_ports(cloud: Cloud, server: InstanceShape) -> list[Json]:
    """Return a server's ports. A floating IP that names no port is shown on the first one."""

    def port(network_id: str, mac_address: str, subnet_ids: Mapping[str, str], *, key: str = "") -> Json:
        key = key or derived_id("port", server.instance_id, network_id)
        labels = read_port_labels(server, key)
        return build_base_port(cloud, key, network_id, mac_address, subnet_ids) | {
            "name": labels.get("name", ""),
            "description": labels.get("description", ""),
            "tags": tags.from_labels(labels),
            "device_id": server.instance_id,
            "device_owner": f"compute:{server.labels.get(pins.ZONE, cloud.region)}",
            "status": "ACTIVE" if server.state in {"running", "stopping"} else "DOWN",
        }

    found = []
    security_fields = security_groups.port_security_fields(server)
    if not server.private_only:
        public = {address: networks.SHARED_SUBNETS[6 if ":" in address else 4] for address in server.addresses}
        found.append(port(networks.SHARED_ID, server.mac_address, public) | security_fields)
    for nic in _private_nics(server):
        interface = IPv4Interface(nic.address)
        private = {str(interface.ip): networks.subnet_id(nic.network_id, str(interface.network))}
        view = port(nic.network_id, nic.mac_address, private, key=nic.reservation_id)
        allowed = [address.removesuffix("/32") for address in nic.allowed_addresses]
        if nic.filtered:
            view |= security_fields | _pairs_field(allowed, nic.mac_address)
        found.append(view)
    return found


def read_port_labels(server: InstanceShape, key: str) -> dict[str, str]:
    """Return the labels of a port that was created with its server. They are stored among the server's labels."""
    prefix = pins.port_label_prefix(key)
    return {name.removeprefix(prefix): text for name, text in server.labels.items() if name.startswith(prefix)}


def build_reserved_port(
    cloud: Cloud, reserved: ReservedAddressShape, network: PrivateNetworkShape, nic: Json | None
) -> Json:
    """Return a port that its client has created. `nic` is its item in `list_server_ports`, if a server has it."""
    address, subnets = IPv4Address(reserved.address), networks.subnets_of(network)
    subnet_id = next((key for key, item in subnets.items() if address in IPv4Network(item.range)), "")
    view = build_base_port(
        cloud, reserved.reservation_id, network.network_id, reserved.mac_address, {reserved.address: subnet_id}
    )
    # The options are `+filtered+CIDR+CIDR...`, so the allowed addresses begin at the third part.
    allowed = reserved.labels.get(OPTIONS, "").split("+")[2:]
    if has_port_security(reserved, network):
        view |= {"port_security_enabled": True, "security_groups": reserved.firewalls}
        view |= _pairs_field(allowed, reserved.mac_address)
    if nic:
        # While a server has the port, its NIC has the current settings, so that view replaces the one above.
        # Terraform compares the pairs as strings, so restore the `/32` wherever the client wrote it.
        nic_allowed = [pair["ip_address"] for pair in nic["allowed_address_pairs"]]
        as_written = [f"{prefix}/32" if f"{prefix}/32" in allowed else prefix for prefix in nic_allowed]
        view = nic | _pairs_field(as_written, nic["mac_address"])
    description = reserved.labels.get(pins.DESCRIPTION, "")
    return view | {"name": reserved.title, "description": description, "tags": tags.from_labels(reserved.labels)}


def has_port_security(reserved: ReservedAddressShape, network: PrivateNetworkShape) -> bool:
    """Return whether a port has port security. A port without stored options follows its network."""
    return reserved.labels[OPTIONS] != "+unfiltered" if OPTIONS in reserved.labels else network.filtered


def build_base_port(cloud: Cloud, key: str, network_id: str, mac_address: str, subnet_ids: Mapping[str, str]) -> Json:
    """Return a port without a device and without port security. `subnet_ids` has the subnet of each IP address."""
    return {
        **cloud.owner_fields,
        "id": key,
        "network_id": network_id,
        "status": "DOWN",
        "admin_state_up": True,
        "mac_address": mac_address,
        "fixed_ips": [{"ip_address": address, "subnet_id": subnet_id} for address, subnet_id in subnet_ids.items()],
        "port_security_enabled": False,
        "binding:vnic_type": "normal",
        **dict.fromkeys(("name", "description", "device_id", "device_owner"), ""),
        **{name: [] for name in ("security_groups", "allowed_address_pairs", "extra_dhcp_opts", "tags")},
    }


def addresses_of(instance: InstanceShape) -> dict[str, list[Json]]:
    """Return a server's IP addresses by the names of their networks. Floating ones are on its first port."""
    ports = [] if instance.private_only else [(networks.SHARED, instance.mac_address, instance.addresses)]
    for nic in _private_nics(instance):
        name = instance.labels.get(pins.network(nic.name), nic.name)
        ports.append((name, nic.mac_address, [nic.address.partition("/")[0]]))
    found: dict[str, list[Json]] = {}
    for index, (name, mac_address, addresses) in enumerate(ports):
        views = [_address(address, mac_address) for address in addresses]
        if index == 0:
            views += [_address(floating.address, mac_address, "floating") for floating in instance.floating_addresses]
        found.setdefault(name, []).extend(views)
    return found


def brief_addresses_of(instance: InstanceShape) -> dict[str, list[Json]]:
    """Return a server's IP addresses without their kinds and MAC addresses."""
    return {
        network: [{"addr": address["addr"], "version": address["version"]} for address in addresses]
        for network, addresses in addresses_of(instance).items()
    }


def _private_nics(server: InstanceShape) -> list[PrivateCardShape]:
    """Return a server's private NICs, beginning with the one that has its default route."""
    return sorted(server.private_networks, key=lambda nic: not nic.gateway)


def _address(address: str, mac_address: str, kind: str = "fixed") -> Json:
    version = 6 if ":" in address else 4
    return {"addr": address, "version": version, "OS-EXT-IPS:type": kind, "OS-EXT-IPS-MAC:mac_addr": mac_address}


def _pairs_field(prefixes: Sequence[str], mac_address: str) -> Json:
    return {"allowed_address_pairs": [{"ip_address": prefix, "mac_address": mac_address} for prefix in prefixes]}
