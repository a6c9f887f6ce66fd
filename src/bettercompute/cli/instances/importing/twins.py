"""Keep a VM away from the instance of its twin, which is another VM with the same UUID.

The API and the `ImportRecord` both find an import by the UUID. But a restored backup or a copied configuration keeps
the UUID, often with the MAC address. Such a twin must neither overwrite the instance's disks nor delete the instance.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from bettercompute.cli.instances.importing.records import ImportRecord
from bettercompute.cli.instances.importing.source import Source, SourceVm, refuse_source

__all__: list[str] = []


def check_may_continue(source: Source, record: ImportRecord, instance: Mapping[str, Any], *, again: bool) -> None:
    """Refuse a source that may be a twin of the VM for which an existing instance was reserved.

    `again`: the operator states that it is the same VM.
    """
    name = instance["name"]
    is_recorded = record.instance_id == instance["instance_id"]  # this user has begun the import, on this host
    own_uuid_fix = "give this VM a UUID and a MAC address of its own"
    fix = f"if it is the same VM, import it by itself with --again, or else {own_uuid_fix}"
    if is_recorded and record.is_of_another(source):
        problem = f"instance {name} is the import of {record.source}, which has the same UUID"
        # From the shutdown on, the other VM needs the record for its rollback.
        if record.is_switching or record.was_switched:
            raise refuse_source(problem, own_uuid_fix)
        if not again:
            raise refuse_source(problem, fix)
    # The import began elsewhere. A source that runs is the VM in service, which has since migrated to this host.
    # A source that is off may be an old copy.
    elif not (is_recorded or again) and source.is_off():
        problem = f"another host or user has begun to import a VM with this UUID as {name}, and this one is off"
        raise refuse_source(f"{problem}, so it may be an old copy", fix)


def check_may_roll_back(source: Source, vm: SourceVm, record: ImportRecord, instance: Mapping[str, Any]) -> None:
    """Refuse a rollback that would delete the instance of another VM."""
    name = instance["name"]
    if record.is_of_another(source):
        problem = f"instance {name} is the import of {record.source}, which has the same UUID"
        raise refuse_source(problem, "give --back only for the VM that was switched over")
    # An older record does not name its VM, so only the MAC address can tell.
    if not record.source and instance["state"] != "deleted" and instance["mac_address"] != vm.hardware.mac_address:
        problem = f"instance {name} was imported from a VM with this UUID and another MAC address"
        raise refuse_source(problem, "name that VM, with the options for its NICs that --finish had")
