"""Roll an import back: delete the new instance, and put the original VM (the source) into service again.

The source starts only when the new host has confirmed that the instance is gone, so that the two never run together.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from typing import Any, Final

from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.instances.changes import wait_for_each
from bettercompute.cli.instances.importing import addresses, answers
from bettercompute.cli.instances.importing.programs import output_of
from bettercompute.cli.instances.importing.records import ImportRecord
from bettercompute.cli.instances.importing.source import Source, SourceVm, refuse_source
from bettercompute.errors import Refused, Unavailable
from bettercompute.system import system_world

__all__: list[str] = []

# A list rolls back only switches younger than this. An older instance has probably been in service, even if it is off.
_RECENT_MS: Final = 86_400_000


def why_may_be_in_service(client: ApiClient, record: ImportRecord, instance: Mapping[str, Any], *, probe: bool) -> str:
    """Return why the guest of an unfinished switch may have served its customer after all. Empty: nothing says so.

    The record only says that the guest had not answered when the command stopped waiting.
    """
    # An instance that is still importing has never run. If no switch is under way, though, somebody else may have shut
    # the source down on purpose, so the checks below apply.
    if instance["state"] == "importing" and record.is_switching:
        return ""
    began_at_ms = record.switch_began_at_ms or record.shutdown_at_ms
    if began_at_ms is None:
        return "the time of its switch is not known"
    if system_world().clock.now_ms() - began_at_ms > _RECENT_MS:
        return "its switch was over a day ago"
    if probe and instance["state"] == "running" and any(answers.probe_addresses(client, instance).values()):
        return "its guest answers"
    return ""


def check_no_successor(client: ApiClient, vm: SourceVm, record: ImportRecord, instance: Mapping[str, Any]) -> None:
    """Refuse to start a source whose MAC address or one of whose IP addresses has gone to another instance.

    That may be the same VM, from a backup or by another import, or one that has since been given a freed address.
    """
    is_deleted = instance["state"] == "deleted"
    instance_ips = list_addresses(instance)
    # An older record lacks the addresses, but a deleted instance still shows its last ones.
    source_ips = record.kept_addresses or ([] if record.has_new_addresses else instance_ips)
    # Another instance can have got only the addresses that this instance no longer holds.
    released_macs = {vm.hardware.mac_address, instance["mac_address"]} if is_deleted else set()
    released_ips = set(source_ips) if is_deleted else set(source_ips).difference(instance_ips)
    if not (released_macs or released_ips):
        return
    for other in client.pages("/v1/instances"):
        if other["state"] == "importing":  # it has never run
            continue
        if other["mac_address"] in released_macs:
            problem = f"its instance is deleted, but instance {other['name']} has its MAC address, so both would run"
            raise refuse_source(problem, "if you do want the old VM, first delete that instance")
        # The addresses of private networks repeat among customers.
        if not other.get("private_only") and (taken := released_ips.intersection(list_addresses(other))):
            raise refuse_source(
                f"instance {other['name']} has its IP address {' and '.join(sorted(taken))}, so both would answer",
                "first take the address from that instance, with `instances change-address` or `addresses unassign`",
            )


def list_addresses(instance: Mapping[str, Any]) -> list[str]:
    """Return an instance's own IP addresses, and its floating ones."""
    return [*instance["addresses"], *(floating["address"] for floating in instance["floating_addresses"])]


def list_rollback_commands(source: Source, record: ImportRecord, *, is_protected: bool = False) -> list[str]:
    """Return what `roll_back_import` does, for an operator to type."""
    unprotect = [f"better-compute instances set {record.instance_id} --no-protected"] if is_protected else []
    return [
        *unprotect,
        f"better-compute instances delete {record.instance_id} --wait",
        *_source_commands(source, record),
    ]


def roll_back_import(client: ApiClient, source: Source, record: ImportRecord, *, wait_ms: int) -> None:
    """Delete the instance, and put the source into service. It may be repeated."""
    path = path_of("instances", record.instance_id)
    instance = client.get(path)
    if instance["state"] != "deleted":
        # Lift the deletion protection only if the instance already had it at the cutover. One that somebody has added
        # since must block the rollback.
        if record.came_protected and instance["protected"] and instance["state"] not in {"importing", "deleting"}:
            client.patch(path, {"protected": False})
        [instance] = wait_for_each(client, [client.delete(path)], wait_ms=wait_ms)
        if instance["state"] != "deleted":
            problem = f"the host {instance['node_id']} has not confirmed that {instance['name']} is deleted"
            raise Unavailable(f"{problem}, so it may still run and the source stays off: repeat the command")
    for command in _source_commands(source, record):
        output_of(*shlex.split(command))
    # `was_switched` with a deleted instance marks a rollback, after which another import needs `--again`.
    record.was_switched = True
    record.is_switching = record.is_locked = record.shutdown_timed_out = False
    record.shutdown_at_ms = record.switch_began_at_ms = record.keep_stopped = None
    record.save()


def describe_state(source: Source) -> str:
    """Say whether the source runs after a rollback."""
    return f"the original VM {'is off: start it when you need it' if source.is_off() else 'runs again'}"


def describe_deleted_disks(instance: Mapping[str, Any]) -> str:
    """Say where an operator can still get what the guest has written since the switch."""
    where = f"the trash of {instance['node_id']}, as {instance['allocation_id']}"
    if instance.get("pool"):
        where = "`better-compute volumes deleted`"
    return f"the instance's disks usually stay for a day in {where}"


def floating_address_warnings(instance: Mapping[str, Any]) -> Iterator[str]:
    """Name the floating IPs that outlive a deleted instance. They stay, because a customer may have assigned them."""
    owner = f" --owner {shlex.quote(instance['owner'])}" if instance["owner"] else ""
    for address in instance["floating_addresses"]:
        yield (
            f"the floating IP {address['name']} remains, and may be billed: if the import has made it, "
            f"run `better-compute addresses remove {address['name']}{owner}`, also before --again"
        )


def unreserved_address_warnings(client: ApiClient, record: ImportRecord, instance: Mapping[str, Any]) -> Iterator[str]:
    """Name the source's IP addresses that a new instance may get, now that the import's instance is deleted."""
    if not (kept := [address for address in instance["addresses"] if address in record.kept_addresses]):
        return
    try:
        network = client.get(path_of("networks", instance["network"]))
    except Refused, Unavailable:
        return  # the rollback has succeeded all the same
    for address in kept:
        if not addresses.is_in_ranges(address, network["reserved"]):
            yield (
                f"its IP address {address} is not reserved, so a new instance may get it: "
                f"run `better-compute networks set {network['name']} --reserve {address}`"
            )


def _source_commands(source: Source, record: ImportRecord) -> list[str]:
    start = source.is_off() and not record.stays_stopped
    # A guest that shut down after the timeout was never locked by the import, so a lock is that of another task.
    return source.way_back(autostart=record.had_autostart, start=start, unlock=record.is_locked or record.was_switched)
