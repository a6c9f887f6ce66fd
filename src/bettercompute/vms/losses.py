"""List what an instance loses in a recovery or in a transfer to another customer, for their dry runs.

The specs before and after the change are compared, so a dry run cannot differ from the code that makes the change.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from bettercompute.protocol.messages import InstanceSpec
from bettercompute.vms import labels
from bettercompute.vms.backups import snapshots
from bettercompute.vms.images import cd_drives
from bettercompute.vms.network import firewalls, rules

__all__: list[str] = []


def _named(noun: str, names: Iterable[str]) -> list[str]:
    return [f"its {noun} {name}" for name in names if name]


def _if(condition: object, text: str) -> list[str]:
    return [text] if condition else []


def _rules(spec: InstanceSpec) -> list[str]:
    """Describe the inbound rules whose source is a named firewall. No other inbound rule can be lost."""
    return _named("inbound rule", (rules.format_rule(rule) for rule in spec.network_policy.ingress if rule.firewall))


def _firewalls(spec: InstanceSpec) -> list[str]:
    limits_outbound = firewalls.allow_out(spec) != rules.EVERYTHING
    return [
        *(f"its firewall {firewall.name}, whose inbound rules become its own" for firewall in spec.firewalls),
        *_if(limits_outbound, "the outbound rules of its firewalls, so that only the provider's limit what it sends"),
    ]


LOSABLE: Final[Mapping[str, Callable[[InstanceSpec], list[str]]]] = {
    "snapshots": lambda spec: _named("snapshot", (snapshot.name for snapshot in snapshots.kept(spec))),
    "rescue_image": lambda spec: _named("rescue system", [spec.rescue_image.name]),
    "cd_drives": lambda spec: _named("inserted ISO", cd_drives.list_iso_names(spec)),
    "tpm": lambda spec: _if(spec.tpm, "its TPM"),
    "secure_boot": lambda spec: _if(spec.secure_boot, "Secure Boot"),
    "timezone": lambda spec: _named("time zone", [spec.timezone]),
    "firewalls": _firewalls,
    "network_policy": _rules,
    "spread_group": lambda spec: _named("place in the spread group", [spec.spread_group.name]),
    "booking_id": lambda spec: _named("place in the ended booking", [spec.booking_id]),
    "reference": lambda spec: _named("order reference", [spec.reference]),
    "shop": lambda spec: _if(spec.shop.ByteSize(), "what a shop has sold with it"),
    "ssh_authorized_keys": lambda spec: _if(spec.ssh_authorized_keys, "its stored SSH keys"),
    "ssh_password": lambda spec: _if(spec.ssh_password, "the option --ssh-password"),
    "password_ref": lambda spec: _if(spec.password_ref, "its stored password"),
    "user_data_ref": lambda spec: _if(spec.user_data_ref or spec.withheld_user_data_ref, "its user data"),
    "vendor_data_ref": lambda spec: _if(spec.vendor_data_ref, "the vendor data of its cluster"),
    "hostname": lambda spec: _named("host name", [spec.hostname]),
    "title": lambda spec: _if(spec.title, "its title"),
    "labels": lambda spec: _named("label", labels.labels_of(spec)),
}
"""For each field that can be lost, a function that describes each item which a spec has in that field."""


def list_removed_items(before: InstanceSpec, after: InstanceSpec) -> list[str]:
    """Return what the first spec has and the second lacks, a phrase for each."""
    return [item for list_items in LOSABLE.values() for item in list_items(before) if item not in list_items(after)]
