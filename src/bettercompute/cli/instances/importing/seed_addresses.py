"""Find the static IP addresses that a cloud-init drive gives to a NIC. A customer may have written its files."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

__all__: list[str] = []

_Nic = tuple[str, list[str]]
"""Its MAC address, which may be empty, and its IP addresses."""
# Lists are cut to this length, because YAML's aliases let a small file expand into huge nested lists.
_ITEMS_MAX: Final = 256


def find_static_addresses(files: Mapping[str, bytes], mac_address: str) -> list[str] | None:
    """Return the addresses without their prefix lengths. None: the network configuration is not understood."""
    try:
        nics = list(_nics(files))
        # A NIC without a MAC address counts as the wanted one only if it is the only NIC.
        wanted_macs = {mac_address, ""} if len(nics) == 1 else {mac_address}
        matching = [addresses for mac, addresses in nics if mac.lower() in wanted_macs]
        if nics and not matching:
            return None
        return [address.partition("/")[0] for addresses in matching for address in addresses]
    except ValueError, TypeError, AttributeError, LookupError, RecursionError:  # the parsers assume a valid structure
        return None


def _nics(files: Mapping[str, bytes]) -> Iterator[_Nic]:
    if data := files.get("network-config"):
        document = _document(data) or {}
        yield from _nics_of_no_cloud(document.get("network", document))
    elif data := files.get("openstack/latest/network_data.json"):
        yield from _nics_of_openstack(json.loads(data))
    elif data := files.get("openstack/content/0000"):
        yield from _nics_of_interfaces(data.decode(errors="replace"))


def _document(data: bytes) -> Any:
    """Parse JSON, or else YAML. JSON may be indented by tabs, which YAML forbids."""
    with contextlib.suppress(ValueError):
        return json.loads(data)
    import yaml  # type: ignore[import-untyped]  # slow to import, and it has no types

    try:
        # This loader makes only texts, lists and mappings. Others take 52:54:00:12:34:56 for a number in base 60.
        return yaml.BaseLoader(data).get_single_data()
    except yaml.YAMLError as error:
        raise ValueError from error


def _nics_of_no_cloud(network: Any) -> Iterator[_Nic]:
    """Yield the NICs of a NoCloud network configuration: `config` in version 1, and `ethernets` in version 2."""
    if network.get("config") == "disabled":
        return
    kinds = {item["type"] for item in network.get("config", [])}
    if kinds - {"physical", "nameserver", "route"} or network.keys() & {"bonds", "bridges", "vlans"}:
        raise ValueError("addresses may be on a device above the NIC")
    for nic in network.get("config", [])[:_ITEMS_MAX]:
        if nic["type"] == "physical":
            subnets = nic.get("subnets", [])[:_ITEMS_MAX]
            yield nic.get("mac_address", ""), [subnet["address"] for subnet in subnets if "address" in subnet]
    for nic in list(network.get("ethernets", {}).values())[:_ITEMS_MAX]:
        yield nic.get("match", {}).get("macaddress", ""), nic.get("addresses", [])[:_ITEMS_MAX]


def _nics_of_openstack(document: Any) -> Iterator[_Nic]:
    for link in document.get("links", []):
        networks = [candidate for candidate in document["networks"] if candidate["link"] == link["id"]]
        yield (
            link.get("ethernet_mac_address", ""),
            [network["ip_address"] for network in networks if "ip_address" in network],
        )


def _nics_of_interfaces(text: str) -> Iterator[_Nic]:
    """Return the NICs in the format of Debian's /etc/network/interfaces, which Proxmox writes for Windows guests."""
    found: dict[str, list[str]] = {}
    name = "lo"
    for word, value in re.findall(r"^[ \t]*(iface|address)[ \t]+(\S+)", text, re.MULTILINE):
        if word == "iface":
            name = value.partition(":")[0]  # the alias `eth0:1` belongs to `eth0`
            found.setdefault(name, [])
        elif name in found:
            found[name].append(value)
    return (("", addresses) for name, addresses in found.items() if name != "lo")
