"""What an instance's spec says about its import. See docs/vms/instance-states.md.

An import copies a VM from another platform into a new instance. It is unfinished until an operator finishes it.

The spec of an unfinished import changes only when the import is finished, deleted or given other options. After a
restore of the database, all three requests wait for the hosts' reports. So if a host has the finished spec, that is
newer than the unfinished one in the restored database, and replaces it.
"""

from __future__ import annotations

from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Code, conflict

__all__: list[str] = []


def is_imported(entry: messages.InstanceSpec) -> bool:
    """Return whether an instance has come, or is coming, from a virtual machine elsewhere."""
    return entry.HasField("imported")


def is_unfinished(entry: messages.InstanceSpec) -> bool:
    """Return whether the disks may be incomplete, and the source may still run with the instance's IP addresses."""
    return is_imported(entry) and not entry.imported.finished


def is_ready(entry: messages.InstanceSpec, *, reported: int) -> bool:
    """Return whether the host has confirmed that the disks of an unfinished import can be written."""
    # `made`: the host has created the disks. `reported` is the `InstanceState` in its report.
    return is_unfinished(entry) and entry.made and entry.state == reported == messages.INSTANCE_STATE_STOPPED


def has_imported_root_disk(entry: messages.InstanceSpec) -> bool:
    """Return whether the root disk was imported, so that the spec's `image` has only a firmware.

    That also holds for the stopped copy that a migration or a recovery leaves behind, whose spec has no `imported`.
    """
    # `machine_uuid` overrides the guest's SMBIOS UUID. An import sets it to the UUID of the source VM.
    return bool(entry.machine_uuid) and entry.image == messages.InstanceImage(firmware=entry.image.firmware)


def may_have_incomplete_pool_disks(entry: messages.InstanceSpec) -> bool:
    """Return whether pooled disks may lack a part of the source. Only the host that writes them can tell."""
    # The root disk has an empty `volume_id`. It is `filled` once a host has confirmed its content.
    return has_imported_root_disk(entry) and any(disk.volume_id == "" and not disk.filled for disk in entry.pool.disks)


def is_valid(entry: messages.InstanceSpec) -> bool:
    """Return whether a spec's import is as the control plane writes it."""
    if is_unfinished(entry) and entry.state == messages.INSTANCE_STATE_RUNNING:
        return False
    has_uuid_of_source = bool(entry.machine_uuid) and entry.machine_uuid == entry.imported.source_uuid
    return not is_imported(entry) or has_uuid_of_source


def fix_for_unfinished_import(entry: messages.InstanceSpec) -> str:
    """Return the fix for what an unfinished import cannot change."""
    return f"run `better-compute instances delete {entry.instance_id}` and import it again"


def check_finished(entry: messages.InstanceSpec) -> None:
    """Refuse a request for an instance that is being imported."""
    if is_unfinished(entry) and entry.state != messages.INSTANCE_STATE_DELETED:
        raise conflict(
            Code.WRONG_STATE,
            f"instance {entry.name} is being imported",
            "first run `better-compute instances import` with --finish on its old host, or delete it",
            customer_fix="wait until support has finished that",
        )
