"""Keep `--finish` from taking an IP address from a VM only because the import does not know that address.

Also keep it from starting the instance with an address that the VM has given up since the first copy.

The first request fixes the instance's addresses: those that it names, or else new ones. The API does not say which it
was, so only the `ImportRecord` can, and without it an address counts as unknown.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from bettercompute.cli.instances.importing import addresses, way_back
from bettercompute.cli.instances.importing.records import ImportRecord
from bettercompute.cli.instances.importing.review import Review
from bettercompute.cli.instances.importing.source import Feature

__all__: list[str] = []


def finish_obstacle(review: Review, record: ImportRecord, instance: Mapping[str, Any]) -> str:
    """Return why the switch to this instance would give the VM the wrong IP addresses. Empty: it may go ahead."""
    choices, vm = review.choices, review.vm
    is_named = record.has_named_addresses and record.is_for(instance["instance_id"], review.source)
    if choices.address or is_named:
        return ""
    if removed := _removed_addresses(review, record, instance):
        return (
            f"its configuration does not have {' and '.join(removed)}, which {instance['name']} got at the first copy: "
            f"run `better-compute instances delete {instance['instance_id']}` and import it again, or, if the VM "
            "still owns them all, name the instance's addresses with --address"
        )
    if _lacks_ipv4_unasked(review, instance):
        fix = "give all its addresses with --address, also if it has only IPv6, or --drop addresses"
        if instance["existed"]:
            fix += f"; to give {instance['name']} an IPv4 address, first delete that instance"
        return f"no IPv4 address of it is known, so the instance gets none: {fix}"
    accepts_new_address = Feature.ADDRESSES in choices.drop or choices.dhcp or vm.uses_dhcp or review.source.is_off()
    if accepts_new_address or is_address_known(review, record, instance):
        return ""
    return "its IP address is not known: give --address, or --drop addresses if it may get a new one"


def is_address_known(review: Review, record: ImportRecord, instance: Mapping[str, Any]) -> bool:
    """Return whether an option, the configuration or an earlier run has stated an IP address of the VM."""
    was_known = record.has_new_addresses is False and record.is_for(instance["instance_id"], review.source)
    return bool(review.choices.address or addresses.default_kept_addresses(review.vm) or was_known)


def record_origin(record: ImportRecord, review: Review, instance: Mapping[str, Any], *, is_new_instance: bool) -> None:
    """Note where the instance's addresses came from. The API has checked that it has those of the `review`."""
    if is_new_instance:
        record.has_named_addresses = False
        began_elsewhere = instance["existed"] and not review.addresses
        record.has_new_addresses = None if began_elsewhere else not review.addresses
    if review.choices.address:
        record.has_named_addresses, record.has_new_addresses = True, False
    elif record.has_new_addresses is None and Feature.ADDRESSES in review.choices.drop:
        record.has_new_addresses = True


def _removed_addresses(review: Review, record: ImportRecord, instance: Mapping[str, Any]) -> list[str]:
    """Return the addresses that the instance has from the source, and that the source's configuration now lacks.

    The old platform may have given them to another customer. The API itself refuses an address that was added.
    """
    are_new = record.has_new_addresses if record.is_for(instance["instance_id"], review.source) else None
    if are_new is None:
        are_new = not review.addresses
    if are_new or not instance["existed"]:
        return []
    return addresses.unconfigured_addresses(review.vm, way_back.list_addresses(instance))


def _lacks_ipv4_unasked(review: Review, instance: Mapping[str, Any]) -> bool:
    """Return whether the instance has no IPv4 address because the configuration states only IPv6 addresses."""
    if addresses.has_ipv4(instance["addresses"]):
        return False
    if Feature.ADDRESSES not in review.choices.drop:
        return bool(review.addresses)
    # The option comes too late for a VM that needs new addresses, if an earlier run has reserved its old ones.
    configured = addresses.default_kept_addresses(review.vm)
    return not review.addresses and not set(configured).isdisjoint(instance["addresses"])
