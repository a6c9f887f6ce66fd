"""Decide which NIC of an imported VM becomes the public one, which join private networks, and which are dropped.

The source is the original VM on the old platform.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from ipaddress import ip_interface
from typing import Final

from bettercompute.cli.instances.importing.source import NicChoice, refuse_source
from bettercompute.protocol import messages
from bettercompute.text.quoting import shown

__all__: list[str] = []

# Matches `--join NIC=NETWORK[=ADDRESS]`. `net1=10.0.0.5` does not match: that is an address in a network named net1.
_JOIN: Final = re.compile(r"((?:net|eth|ens)[0-9]+) *= *([a-z0-9-]+) *(?:= *(.*))?")


@dataclass(frozen=True, slots=True, kw_only=True)
class Nic:
    """A NIC of a source."""

    key: str
    """What the options call it, such as `net1`."""
    mac_address: str
    addresses: Sequence[str]
    """The address values in its configuration, such as `10.0.0.5/24` or `dhcp`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PrivateNic:
    """A NIC that is kept in a private network."""

    nic: Nic
    network: str
    address: str

    def to_kept_nic(self, device: messages.KeptNic) -> messages.KeptNic:
        """Return `device`, which has the NIC's model and PCI address, with the network and the MAC address added."""
        kept = messages.KeptNic(network=self.network, mac_address=self.nic.mac_address)
        kept.MergeFrom(device)
        return kept


@dataclass(frozen=True, slots=True, kw_only=True)
class NicRoles:
    """What becomes of each NIC."""

    public: Nic
    joined: Sequence[PrivateNic]
    dropped: Sequence[Nic]
    join: Sequence[str]
    """The API's field `join`: all private networks, including those that get a new NIC."""

    @property
    def kept(self) -> list[str]:
        """The keys of the NICs that the instance has, with the public one first."""
        return [self.public.key, *(private_nic.nic.key for private_nic in self.joined)]

    @property
    def loss(self) -> str:
        """A description of the dropped NICs, which need `--drop nics`."""
        if not self.dropped:
            return ""
        named = ", ".join(f"{nic.key} {nic.mac_address}".strip() for nic in self.dropped)
        option = f"--join {self.dropped[0].key}=NETWORK"
        return f"further NICs ({named}) beside the public {self.public.key}, which options such as {option} would keep"


def assign_nic_roles(nics: Sequence[Nic], choice: NicChoice) -> NicRoles:
    """Return the roles of a source's NICs, or refuse the options."""
    joined: dict[str, PrivateNic] = {}
    joins_without_nic: list[str] = []  # the instance gets a new NIC for each of these
    for join_option in choice.join:
        if (found := _JOIN.fullmatch(join_option.strip().lower())) is None:
            joins_without_nic.append(join_option)
            continue
        key, network, address = found.groups()
        nic = _nic_by_key(nics, key, "--join")
        if nic.key in joined or nic.key == choice.public:
            raise refuse_source(f"its NIC {nic.key} is given two networks", "name it once in --join or --public-nic")
        joined[nic.key] = PrivateNic(nic=nic, network=network, address=address or _private_address(nic, network))
    if not (unjoined := [nic for nic in nics if nic.key not in joined]):
        raise refuse_source(
            "all its NICs would be private, and an instance has a public one", "leave one out of --join"
        )
    if choice.public:
        public = _nic_by_key(nics, choice.public, "--public-nic")
    else:
        public = _default_public_nic(unjoined, choice.addresses)
    private_nics = [joined[nic.key] for nic in nics if nic.key in joined]  # in the source's order, not the options'
    return NicRoles(
        public=public,
        joined=private_nics,
        dropped=[nic for nic in unjoined if nic is not public],
        join=[*(f"{private_nic.network}={private_nic.address}" for private_nic in private_nics), *joins_without_nic],
    )


def private_network_warnings(devices: messages.KeptDevices) -> Iterator[str]:
    """Yield how each private network differs from the bridge or the VLAN that a NIC was in."""
    for nic in devices.further_nics:
        yield f"in {nic.network} it reaches only instances, and not its old bridge or VLAN: switch its peers with it"
        if nic.model == "virtio":
            yield f"its NIC in {nic.network} gets that network's MTU, by default 1,350: the guest must set none higher"
        else:
            yield f"its {nic.model} NIC cannot learn the MTU of {nic.network}: that network needs --mtu 1500"


def _default_public_nic(candidates: Sequence[Nic], kept_addresses: Iterable[str]) -> Nic:
    """Return the NIC that has one of the IP addresses that the instance is to keep, or else the first NIC."""
    for address in _bare_ips(kept_addresses):
        for nic in candidates:
            if address in _bare_ips(nic.addresses):
                return nic
    return candidates[0]


def _nic_by_key(nics: Sequence[Nic], key: str, option: str) -> Nic:
    if (found := next((nic for nic in nics if nic.key == key), None)) is None:
        raise refuse_source(f"it has no NIC {shown(key)}", f"give {option} one of {', '.join(nic.key for nic in nics)}")
    return found


def _private_address(nic: Nic, network: str) -> str:
    """Return the NIC's static IPv4 address. The guest keeps using it, so no other instance may get it."""
    if (address := next((ip for ip in _bare_ips(nic.addresses) if ":" not in ip), None)) is None:
        problem = f"no static IPv4 address of its NIC {nic.key} is known, and a private network has no DHCP"
        raise refuse_source(problem, f"give the guest's as --join {nic.key}={network}=ADDRESS")
    return address


def _bare_ips(texts: Iterable[str]) -> Iterator[str]:
    for text in texts:
        with contextlib.suppress(ValueError):
            yield str(ip_interface(text.strip()).ip)
