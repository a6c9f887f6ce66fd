"""What a recovery or a transfer takes out of an instance's spec, in the words of their dry runs.

The two specs are compared, so a dry run cannot differ from the code that makes the change.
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


def _if(has: object, text: str) -> list[str]:
    return [text] if has else []


def _rules(spec: InstanceSpec) -> list[str]:
    return _named("inbound rule", (rules.format_rule(rule) for rule in spec.network_policy.ingress if rule.firewall))


def _firewalls(spec: InstanceSpec) -> list[str]:
    limits_outbound = firewalls.allow_out(spec) != rules.EVERYTHING
    return [
        *(f"its firewall {one.name}, whose inbound rules become its own" for one in spec.firewalls),
        *_if(limits_outbound, "the outbound rules of its firewalls, so that only the provider's limit what it sends"),
    ]


LOSABLE: Final[Mapping[str, Callable[[InstanceSpec], list[str]]]] = {
    "snapshots": lambda entry: _named("snapshot", (one.name for one in snapshots.kept(entry))),
    "rescue_image": lambda entry: _named("rescue system", [entry.rescue_image.name]),
    "cd_drives": lambda entry: _named("inserted ISO", cd_drives.names(entry)),
    "tpm": lambda entry: _if(entry.tpm, "its TPM"),
    "secure_boot": lambda entry: _if(entry.secure_boot, "Secure Boot"),
    "timezone": lambda entry: _named("time zone", [entry.timezone]),
    "firewalls": _firewalls,
    "network_policy": _rules,
    "spread_group": lambda entry: _named("place in the spread group", [entry.spread_group.name]),
    "booking_id": lambda entry: _named("place in the ended booking", [entry.booking_id]),
    "reference": lambda entry: _named("order reference", [entry.reference]),
    "shop": lambda entry: _if(entry.shop.ByteSize(), "what a shop has sold with it"),
    "ssh_authorized_keys": lambda entry: _if(entry.ssh_authorized_keys, "its stored SSH keys"),
    "ssh_password": lambda entry: _if(entry.ssh_password, "the option --ssh-password"),
    "password_ref": lambda entry: _if(entry.password_ref, "its stored password"),
    "user_data_ref": lambda entry: _if(entry.user_data_ref, "its user data"),
    "vendor_data_ref": lambda entry: _if(entry.vendor_data_ref, "the vendor data of its cluster"),
    "hostname": lambda entry: _named("host name", [entry.hostname]),
    "title": lambda entry: _if(entry.title, "its title"),
    "labels": lambda entry: _named("label", labels.labels_of(entry)),
}
"""For each field that can be lost, the things that a spec has in it."""


def between(before: InstanceSpec, after: InstanceSpec) -> list[str]:
    """Return what the first spec has and the second lacks, a phrase for each."""
    return [thing for things in LOSABLE.values() for thing in things(before) if thing not in things(after)]
