"""What each type of workflow remembers between its steps, as dataclasses over the JSON in its row.

During an upgrade, another release may run the next step of the same workflow.
So a field is never renamed, and keys that this release does not know are kept.

A migrating instance has an allocation on each of its two hosts. The switch is the step that gives it the new one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from typing import Any, ClassVar, Self

from bettercompute.workflows.copying import Copy

__all__: list[str] = []


@dataclass(frozen=True, kw_only=True)
class WorkflowData:
    """The base class of a workflow's stored data.

    A field that has its default is left out of the JSON, unless it is in `ALWAYS_STORED`, because release 0.3.0 treats
    the presence of some keys as a flag.
    """

    ALWAYS_STORED: ClassVar[tuple[str, ...]] = ()

    @classmethod
    def of(cls, stored: Mapping[str, Any]) -> Self:
        """Read a workflow's `data`."""
        values = _known_fields(cls, stored)
        if "copies" in values:
            values["copies"] = tuple(Copy(**_known_fields(Copy, copy)) for copy in values["copies"])
        return cls(**values)

    def stored(self, over: Mapping[str, Any] | None = None) -> dict[str, Any]:
        """Return the JSON to store: the earlier JSON `over`, updated with the fields that have changed."""
        before = asdict(self.of(over or {}))  # with the default of each field that `over` lacks
        values = asdict(self)
        changed = {name: value for name, value in values.items() if value != before[name] or name in self.ALWAYS_STORED}
        return {**(over or {}), **changed}


@dataclass(frozen=True, kw_only=True)
class CopyingData(WorkflowData):
    """What backups and cold migrations share."""

    store: str | None = None
    """The backup storage that it streams into. None: it makes plain copies in the configured one."""
    copies: tuple[Copy, ...] = ()


@dataclass(frozen=True, kw_only=True)
class BackupData(CopyingData):
    """A backup."""

    ALWAYS_STORED = ("keep",)

    allocation_id: str = ""
    image: str = ""
    """The backup's name."""
    keep: int | None = None
    """How many of the instance's backups to keep, including this one. None: all."""
    whole: bool = False
    """A full backup was requested, not an incremental one."""
    by_customer: bool = False
    """A customer has requested it, not the provider."""
    quota_exempt: bool = False
    """It does not count against the customer's quota of backups."""
    plan: str = ""
    bits_per_second: int = 0
    uploaded: bool = False
    """The host has finished, and the storage has yet to confirm the files."""
    doubted: bool = False
    """It has succeeded without that confirmation. Only servers of 0.3.0 read this, during an upgrade."""
    title: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    root_only: bool = False
    """The instance has volumes, which are left out."""


@dataclass(frozen=True, kw_only=True)
class MoveData(CopyingData):
    """A migration. A live one that fails may go on as a cold one."""

    ALWAYS_STORED = ("runs",)

    source_allocation_id: str = ""
    target_allocation_id: str = ""
    second_id: str = ""
    """The id of the hidden instance that holds the other allocation: the new one before the switch, then the old."""
    machine_uuid: str = ""
    runs: bool = False
    """The VM was running when the migration began."""
    why_not_live: str | None = None
    reason: str | None = None
    """This and `message` say why the migration was rolled back."""
    message: str | None = None
    host_is_off: bool = False
    """An operator has stated that the new host is off."""
    source_pool: str = ""
    """The storage pool of the disks before the migration. Empty: they are local."""
    target_pool: str = ""
    new_disks: Mapping[str, Any] | None = None
    """The `InstancePool` that was made for the new host, as JSON. None: it shares the old disks, or gets local ones."""
    prepared_from_ms: int | None = None
    """When it began to wait for the new host's keys."""

    # Only in a cold migration.
    device_ids: Sequence[str] | None = None
    changed_at_ms: int | None = None
    """The version of the spec that it has written last."""
    keeps_snapshots: bool = False
    """The local snapshots are copied too. A live migration always copies them."""
    remark: str = ""
    """A note for the workflow's final message."""
    was_switched: bool = False
    """The switch has happened, even if the migration is rolled back later."""
    old_ports: Sequence[Sequence[Any]] = ()
    """Protocol, guest port and public port of each port on the old host."""
    may_have_run: bool = False
    """The new host was told to run the guest."""
    turned_at_ms: int | None = None
    """When the rollback began."""

    # Only in a live migration.
    live: bool = False
    may_restart: bool = False
    """It may fall back to a cold migration."""
    bits_per_second: int = 0
    percent: int = 0
    pause_ms: int | None = None
    """How long the guest was paused."""
    received_at_ms: int | None = None
    """When the new host was first known to have received the whole guest."""
    overruled: bool = False
    """It has switched although the old host had not released the VM."""

    @property
    def shares_disks(self) -> bool:
        """Whether both allocations have the same disks."""
        return bool(self.source_pool) and self.source_pool == self.target_pool


@dataclass(frozen=True, kw_only=True)
class ReassignmentData(WorkflowData):
    """A request to pass a resource, such as a floating address, to another instance or to none."""

    resource: str = ""
    """The key by which its kind looks the resource up."""
    owner: str = ""
    target_id: str = ""
    forced: bool = False
    """It does not wait for the hosts of the owner's other instances."""
    removing: bool = False
    """The resource is deleted when no host has it any more."""
    awaited_use_id: int | None = None
    """The workflow takes no step until this use, an instance's recorded hold on the resource, has ended."""


def _known_fields(cls: Any, stored: Mapping[str, Any]) -> dict[str, Any]:
    return {data_field.name: stored[data_field.name] for data_field in fields(cls) if data_field.name in stored}
