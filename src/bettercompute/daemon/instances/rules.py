"""What a host does next for one instance, and what it reports about it. These are pure functions.

A step may be repeated, and the record says what is about to happen before it happens. So bcd may be killed at any
point: it finds the same next step again. See docs/internals/node-daemon.md.

An *allocation* is an instance's place on this host, and `entry` is its spec. A spec's `changed_at_ms` serves as its
version. The control plane raises its counter `boots` to request a restart, and `rebuilds` to request a new root disk. A
*pooled* instance has its disks in a Ceph storage pool, and a *fenced* host is locked out of that pool.

`move` is a live migration. In a spec it is the request, whose `incoming` marks the destination host. In a record it is
this host's progress, so `record.move.move` is the request again. Its `stage` is one of `handover`: after a stage in
`handover.BARRED`, the allocation never runs a guest again. `settled` means that the host has carried out a final stage.
A spec's `took_over` is the id of the migration that has handed the guest to this allocation.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, StrEnum, auto
from typing import Final

from bettercompute.daemon.instances.checks import is_backup, problem_of
from bettercompute.daemon.instances.migration import handover
from bettercompute.daemon.instances.runtime import GuestState, shutdown_s
from bettercompute.daemon.instances.storage import pool_choice
from bettercompute.daemon.instances.usage import Meter
from bettercompute.protocol import limits, messages
from bettercompute.vms import imports
from bettercompute.vms.guest.hardware import machine_uuid
from bettercompute.vms.states import DISK_FULL, DISK_FULL_PENDING, GROW_FAILED, ISO_HASH, ISO_PENDING, SNAPSHOT_PAUSE

__all__ = [
    "LOST",
    "Failure",
    "Phase",
    "Record",
    "Situation",
    "Step",
    "accept",
    "after_boot",
    "changed",
    "disks_at_rest",
    "failure_after",
    "fit",
    "for_network",
    "leaves_network",
    "needs_line",
    "next_step",
    "overtakes",
    "peer_stage",
    "stands_in_way",
    "status_of",
]

LOST: Final = "lost"
SNAPSHOT_LATE: Final = "snapshot-late"

_RUNNING: Final = messages.INSTANCE_STATE_RUNNING
_DELETED: Final = messages.INSTANCE_STATE_DELETED
# A guest that is still booting misses the power button.
_PRESS_AGAIN_MS: Final = 10_000
# The bounds of the delay before a failed step is retried.
_PAUSE_MS_MIN: Final = 1_000
_PAUSE_MS_MAX: Final = 300_000
# Retry far less often after these failures: a bad image stays bad and is downloaded in full each time, and each
# attempt at a late snapshot freezes or pauses its guest.
_BAD_IMAGE_FACTOR: Final = 60
# After so long without a failure, the delay between retries starts at its minimum again.
_HEALTHY_MS: Final = 600_000
# Up to this many crashes in a row, a disk copy waits for the guest's next boot. That boot is at most 32 s away.
_CRASHES_AWAITED_MAX: Final = 6
_PAUSE_FIX: Final = "it goes on by itself, and loses no data, when you have freed space there"
_PAUSED_MESSAGE: Final = f"the host's disk is full, so the guest is paused: {_PAUSE_FIX}"
_PAUSED: Final = (messages.INSTANCE_STATE_FAILED, DISK_FULL, _PAUSED_MESSAGE)
# The statuses' share of the host's signed report. The other 64 KiB are for its capacity and a few hashes.
_STATUSES_BYTES_MAX: Final = limits.MAX_COMMAND_BODY_BYTES - (64 << 10)
_FIELD_BYTES: Final = 8  # an allowance for the protobuf tag and length of each embedded message


class Phase(StrEnum):
    """How far the host has got with a guest."""

    DOWN = "down"
    """It has no process and no tap."""
    STARTING = "starting"
    UP = "up"
    STOPPING = "stopping"
    """It must stop before it may run again, whatever later specs say."""


class Step(Enum):
    """One thing that the host does for an instance."""

    ADMIT = auto()
    """Read or write the first record."""
    ACCEPT = auto()
    """Record a newer spec."""
    PREPARE = auto()
    """Fetch the secrets and make the disks."""
    START = auto()
    ADJUST = auto()
    """Give the running guest its rules, routes, limits and the sizes of its local disks."""
    CHANGE_MEDIA = auto()
    """Give the running guest the ISO files that the host has. Its failure is only a remark on the running instance."""
    PRESS = auto()
    """Press the power button."""
    NOTE_OFF = auto()
    """Record that the guest has turned itself off, before the runtime forgets it."""
    NOTE_CRASH = auto()
    CLEAR = auto()
    """Cut the power, and remove the guest and its tap."""
    REST = auto()
    """Check that the disk of a stopped instance is still there."""
    DISCARD = auto()
    SEND = auto()
    """Copy the running guest to another host, and decide which host keeps it."""
    RECEIVE = auto()
    SETTLE = auto()
    """Take the next stage of a live migration, and carry it out."""
    MAKE_EMPTY = auto()
    """Make the disks into which an import copies."""
    CLOSE_IMPORT = auto()
    """Stop all writes to the imported disks, and record that the import may never write again."""
    CHANGE_VOLUMES = auto()
    """Attach, detach and grow the images of the running guest."""
    RELEASE_DISKS = auto()
    """Record that the pooled disks which the spec no longer lists are closed. They are, because no guest runs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """What a host keeps on disk about an allocation."""

    entry: messages.InstanceSpec
    """The newest spec that the host has accepted."""
    boot_id: str
    """The boot of the host to which `phase`, `turned_off` and the meter's readings belong."""
    phase: Phase = Phase.DOWN
    since_ms: int = 0
    """When `phase` last changed."""
    turned_off: bool = False
    """The guest has turned itself off."""
    made: bool = False
    """The disks have been created."""
    done_ms: int = 0
    """`changed_at_ms` of the last spec that was carried out."""
    meter: Meter = field(default_factory=Meter)
    machine_type: str = ""
    """The QEMU machine type with which the guest has last run here."""
    power_cut_ms: int = 0
    """`changed_at_ms` of the last spec for which the guest did not shut down in time."""
    move: messages.LiveMoveStatus = field(default_factory=messages.LiveMoveStatus)
    """This host's progress in the allocation's last live migration."""
    untouched_boots: int | None = None
    """The spec's `boots` at the running guest's start, while a rebuild is pending and no shutdown was requested.

    If the rebuild is cancelled and `boots` has this value again, the guest can simply keep running.
    """
    import_open: bool = False
    """An import may write to the disks, and the guest has never run here. Only a new record can start with True."""
    held_disks: tuple[str, ...] = ()
    """The ids of the pooled disks that may be open here: a spec has listed them, and they were not seen closed."""
    filled_disks: tuple[str, ...] = ()
    """The ids of the pooled disks that have received their OS image or backup, or that start empty."""
    volumes_ms: int = 0
    """`changed_at_ms` of the last spec whose pooled disks the guest has got."""
    may_have_run: bool = True
    """A guest may have written to the disks here. Only a new record can start with False."""

    @property
    def deleted(self) -> bool:
        """Whether the allocation has ended. No later spec undoes that."""
        return self.entry.state == _DELETED

    @property
    def rests(self) -> bool:
        """Whether the guest should be stopped."""
        return self.turned_off or self.import_open or not _wants_guest(self.entry, self.move)

    @property
    def has_addresses(self) -> bool:
        """Whether the guest's addresses are this host's, and not those of the other host of a live migration."""
        return handover.may_run(self.move.stage)

    @property
    def shares_disks(self) -> bool:
        """Whether a migration has left this stopped allocation behind, and only the other host may write its disks."""
        return (
            self.entry.HasField("pool")
            and self.entry.left_over
            and self.rests
            and not pool_choice.disks_not_confirmed_filled(self.entry)
        )

    @property
    def has_just_arrived(self) -> bool:
        """Whether it has come from another host with finished pooled disks, and no spec was carried out here yet."""
        spec = self.entry
        is_finished = (
            spec.HasField("pool")
            and spec.made
            and not (spec.rebuilding or pool_choice.disks_not_confirmed_filled(spec))
        )
        # `machine_uuid` is set for an instance that has come from elsewhere, and empty for one that was created here.
        return is_finished and bool(spec.machine_uuid) and not self.done_ms

    @property
    def has_arrived_stopped(self) -> bool:
        """Whether it has come from another host without its ISO files, and has only been stopped here."""
        return bool(self.entry.machine_uuid and self.done_ms) and not self.may_have_run

    @property
    def forced(self) -> bool:
        """Whether a stop or restart that cuts the power at once has yet to be carried out."""
        return self.entry.forced_at_ms > self.done_ms or self.move.stage in handover.BARRED


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """Why a step has failed, and when it is tried again."""

    step: Step
    reason: str
    message: str
    count: int
    retry_at_ms: int
    """On the monotonic clock."""


@dataclass(slots=True, kw_only=True)
class Situation:
    """All that decides the next step. Only the record outlives the process."""

    entry: messages.InstanceSpec
    """The newest spec that the host knows."""
    record: Record | None = None
    looked: bool = False
    """Whether `guest` is up to date: it is from a poll that began after the last change to the guest."""
    guest: GuestState | None = None
    cleared: bool = False
    """CLEAR has removed the old guest."""
    prepared: bool = False
    """PREPARE has made the disks."""
    attached: bool = False
    """The guest's network is attached."""
    rested: bool = False
    """REST has checked the stopped instance's disks."""
    gone: bool = False
    """DISCARD has removed the allocation."""
    first_press_ms: int | None = None
    """When the power button was first pressed for this shutdown, on the monotonic clock. None: not yet."""
    last_press_ms: int = 0
    failure: Failure | None = None
    held: bool = False
    """A disk of the stopped guest is being copied, so no step may write to its disks."""
    disks_fit: messages.InstanceSpec | None = None
    """While `held`: the spec that the disks are known to match."""
    stalled: bool = False
    """The guest waits for space on the host's disk."""
    may_have_run: bool = False
    """A guest may have written to the disks. The record's field of this name follows with the next write."""
    is_paused_by_removal: bool = False
    """The removal of a snapshot has kept the guest from running for some seconds."""
    layout: int | None = None
    """The version of the virtual hardware with which the running guest was booted."""
    rebuilds: int | None = None
    """The value of the spec's `rebuilds` for which the root disk was made, as last read from the host's disks."""
    may_receive: bool = False
    """This process has admitted the allocation for an incoming live migration, and has not begun to receive it."""
    peer_stage: handover.Stage = handover.NONE
    """The stage that the other host of a live migration has sent directly to this one."""
    percent: int = 0
    """How much of a live migration has been copied."""
    media: tuple[bytes, ...] | None = None
    """What the running guest's CD drives hold, as `iso_hashes_of` says it. None: this process has not looked."""
    awaits_iso: bool = False
    """Nothing can be inserted until a download ends."""
    wants_snapshot: str = ""
    """The RBD snapshot that the host waits for."""
    pending: tuple[Step, str] | None = None
    """A step of a pooled instance that waits for a later spec, and why."""
    host_pool: messages.HostPool | None = None
    """What the spec says of the instance's pool."""
    refused: bool = False
    """Ceph has refused the IP address of the running guest's host."""
    has_old_key: bool = False
    """The running guest has opened a disk with a key that Ceph no longer has."""

    @property
    def fenced(self) -> bool:
        """Whether the host is fenced from the instance's pool."""
        return self.host_pool is not None and self.host_pool.fence > 0

    @property
    def pool_name(self) -> str:
        """The storage pool that has its disks. Empty: they are files on the host."""
        return (self.record or self).entry.pool.name


def _wants_guest(spec: messages.InstanceSpec, move: messages.LiveMoveStatus) -> bool:
    is_arriving = spec.move.incoming and spec.state != _DELETED
    return move.stage not in handover.BARRED and (spec.state == _RUNNING or is_arriving)


def iso_hashes_of(entry: messages.InstanceSpec) -> tuple[bytes, ...]:
    """Return the SHA-256 of the ISO file in each CD drive. That of an empty drive is empty."""
    return tuple(drive.iso.sha256 for drive in entry.cd_drives)


def peer_stage(situation: Situation) -> handover.Stage:
    """Return the other host's stage in a live migration, as that host or the control plane has reported it."""
    record = situation.record
    # The control plane hands the guest to this host (`took_over`) only after the old host has released it.
    if record is not None and record.move.move.incoming and record.entry.took_over == record.move.move.move_id:
        return handover.RELEASED
    return situation.peer_stage


def needs_line(situation: Situation) -> bool:
    """Return whether a live migration still needs its connection, so that the other host can learn this stage."""
    record = situation.record
    if record is None or record.deleted or record.move.stage == handover.NONE:
        return False
    if record.move.stage not in handover.FINAL:
        return True
    if record.move.move.incoming or situation.peer_stage in handover.FINAL:
        return False
    # The new host may not know this host's decision yet. KEPT is sent only while the spec still names the migration.
    return record.move.stage == handover.RELEASED or record.entry.move.move_id == record.move.move.move_id


def for_network(
    record: Record, blocks: Sequence[messages.AddressBlock] | None = None, is_here: bool = True
) -> messages.InstanceSpec:
    """Return the record's spec in the form that `Network.apply` takes.

    The state DELETED becomes STOPPED. `move.incoming` is set if the guest must get no routes, which `is_here=False`
    also requests. `blocks` replaces the spec's null-routed addresses.
    """
    spec = changed(record.entry, state=messages.INSTANCE_STATE_STOPPED if record.deleted else record.entry.state)
    spec.ClearField("move")
    if blocks is not None:
        spec.ClearField("blocks")
        spec.blocks.extend(blocks)
    if not (record.has_addresses and is_here):
        spec.move.incoming = True
    return spec


def changed(entry: messages.InstanceSpec, **values: int | str) -> messages.InstanceSpec:
    """Return a copy of an instance's spec with other values. A copy does not keep the whole node spec in memory."""
    copy = messages.InstanceSpec.FromString(entry.SerializeToString())
    for name, value in values.items():
        setattr(copy, name, value)
    return copy


def accept(record: Record, entry: messages.InstanceSpec) -> Record:
    """Return the record with a newer spec.

    An increase of `boots` or `rebuilds` changes the phase in the same write, so it causes exactly one restart.
    """
    before = record.entry
    if entry.state == _DELETED and (problem_of(entry) or entry.pool.name != before.pool.name):
        # Keep the old spec: a delete needs only the ids, and removing the tap needs the values that it was made with.
        entry = changed(before, state=_DELETED, changed_at_ms=entry.changed_at_ms)
    if _repeats_past_power_cut(record, entry):
        entry = changed(entry, forced_at_ms=0)
    # `device_ids` are its GPUs, which a running guest cannot change.
    must_stop = (
        not _wants_guest(entry, record.move) or entry.device_ids != before.device_ids or leaves_network(record, entry)
    )
    stops_or_restarts = must_stop or entry.boots > before.boots or entry.rebuilds > before.rebuilds
    if stops_or_restarts:
        phase = Phase.DOWN if record.phase is Phase.DOWN else Phase.STOPPING
        untouched_boots = None if must_stop else _untouched_boots_after(record, entry)
    elif _cancels_rebuild_in_time(record, entry):
        phase, untouched_boots = Phase.UP, None
    else:
        phase, untouched_boots = record.phase, _untouched_boots_after(record, entry)
    return replace(
        record,
        entry=entry,
        phase=phase,
        move=messages.LiveMoveStatus() if _boots_after_dropped_migration(record) else record.move,
        turned_off=record.turned_off and not stops_or_restarts,
        untouched_boots=untouched_boots,
        held_disks=tuple(sorted({*record.held_disks, *pool_choice.allowed_disk_ids(entry)})),
    )


def _repeats_past_power_cut(record: Record, entry: messages.InstanceSpec) -> bool:
    """Return whether a spec still names a forced restart that has been carried out, although `done_ms` is older.

    `done_ms` stays behind while a snapshot keeps failing. The guest's next stop must be graceful all the same.
    """
    was_accepted = record.done_ms < entry.forced_at_ms <= record.entry.changed_at_ms
    return was_accepted and (record.phase is Phase.UP or not record.entry.forced_at_ms)


def _untouched_boots_after(record: Record, entry: messages.InstanceSpec) -> int | None:
    """Return `Record.untouched_boots`: a rebuild of a running guest sets it, and it lasts only through STOPPING."""
    if record.phase is Phase.UP and entry.rebuilds > record.entry.rebuilds:
        return record.entry.boots
    return record.untouched_boots if record.phase is Phase.STOPPING else None


def _cancels_rebuild_in_time(record: Record, entry: messages.InstanceSpec) -> bool:
    """Return whether a spec cancels a rebuild before the guest was asked to shut down, so that it can keep running."""
    is_cancelled = entry.rebuilds < record.entry.rebuilds
    return is_cancelled and record.phase is Phase.STOPPING and entry.boots == record.untouched_boots


def _boots_after_dropped_migration(record: Record) -> bool:
    """Return whether a pooled guest was released to this host, which has dropped it because its record was lost.

    The disks are intact, and the old host never runs the guest again. So the guest boots here, once the migration has
    been cleaned up.
    """
    is_dropped = record.move.stage == handover.DROPPED and record.move.settled and record.phase is Phase.DOWN
    return is_dropped and record.entry.HasField("pool") and record.entry.took_over == record.move.move.move_id


def leaves_network(record: Record, entry: messages.InstanceSpec) -> bool:
    """Return whether a spec takes a guest's addresses away, as after a recovery. Another guest may have them now."""
    before = record.entry
    if record.phase is Phase.DOWN or entry.state == _DELETED:
        return False
    has_other_instance = entry.instance_id != before.instance_id and not before.move.incoming
    return has_other_instance or _addresses(entry) != _addresses(before)


def stands_in_way(other: Situation, entry: messages.InstanceSpec) -> bool:
    """Return whether another guest is about to stop, and still has an address, a GPU or the UUID that a spec needs."""
    if other.record is None or other.record.phase is Phase.DOWN or other.entry.state == _RUNNING or other.failure:
        return False
    other_spec = other.record.entry
    if _addresses(other_spec) & _addresses(entry) or set(other_spec.device_ids) & set(entry.device_ids):
        return True
    return other_spec.allocation_id != entry.allocation_id and machine_uuid(other_spec) == machine_uuid(entry)


def _addresses(spec: messages.InstanceSpec) -> set[str]:
    return {text for network in spec.networks for text in network.addresses}


def after_boot(record: Record, boot_id: str) -> Record:
    """Return the record for this boot. The shutdown of a host looks as if its guests had turned themselves off."""
    if record.boot_id == boot_id:
        return record
    return replace(record, boot_id=boot_id, phase=Phase.DOWN, turned_off=False, meter=record.meter.without_readings())


def overtakes(entry: messages.InstanceSpec, record: Record) -> bool:
    """Return whether a newer spec makes it pointless to finish the disks that are being made for the recorded one."""
    before = record.entry
    if entry.state == _DELETED or (entry.state != before.state and not record.made):
        return True
    return _disk_sources(entry) != _disk_sources(before)


def _disk_sources(spec: messages.InstanceSpec) -> tuple[object, ...]:
    """Return the parts of a spec that decide what its disks are made from. The result is only compared."""
    images = [volume.image for volume in spec.volumes if volume.HasField("image")]
    disk_ids = (
        [disk and disk.disk_id for disk in pool_choice.select_disks(spec).values()] if spec.HasField("pool") else []
    )
    root_image = messages.InstanceImage.FromString(spec.image.SerializeToString())
    root_image.ClearField("licences")  # staff may end a backup's licence while it is being restored
    return spec.rebuilds, root_image, spec.rescue_image, images, disk_ids


def disks_at_rest(situation: Situation) -> bool:
    """Return whether the guest is steadily running or stopped, so that a disk copy can begin.

    The caller must ensure that no step is under way.
    """
    record = situation.record
    if record is None or not situation.looked or situation.entry.changed_at_ms > record.entry.changed_at_ms:
        return False
    if situation.guest is GuestState.RUNNING:
        return situation.first_press_ms is None and not record.rests
    return record.phase is Phase.DOWN and not _is_about_to_boot(situation, record)


def _is_about_to_boot(situation: Situation, record: Record) -> bool:
    """Return whether the guest will boot soon, which a disk copy would delay until its end.

    A guest that cannot start, or keeps crashing, does not count, so that it can still be copied.
    """
    if record.rests or situation.pending is not None or situation.fenced:
        return False
    failure = situation.failure
    return failure is None or (failure.reason == "crashed" and failure.count <= _CRASHES_AWAITED_MAX)


def next_step(situation: Situation, *, now_ms: int) -> tuple[Step | None, int]:
    """Return the next step and how many milliseconds from now it is due. None: there is nothing to do."""
    step, due_ms = _step_of(situation), now_ms
    if situation.pending is not None and step is situation.pending[0]:
        return None, 0
    if step is Step.PRESS and situation.first_press_ms is not None:
        press_ms = situation.last_press_ms + _PRESS_AGAIN_MS
        cut_ms = situation.first_press_ms + 1000 * shutdown_s(situation.entry)
        if max(now_ms, press_ms) < cut_ms:
            due_ms = press_ms
        else:  # the shutdown timeout ends before the next press, so cut the power then
            step, due_ms = Step.CLEAR, cut_ms
    failure = situation.failure
    # What a failed start has left behind is cleared at once. Only the next attempt waits, which begins with PREPARE.
    if failure is not None and (step is failure.step or (step is Step.PREPARE and failure.step is Step.START)):
        due_ms = max(due_ms, failure.retry_at_ms)
    return step, max(0, due_ms - now_ms)


def _step_of(situation: Situation) -> Step | None:
    """Return the most urgent step, without regard to its delay."""
    record = situation.record
    if record is None:
        return Step.ADMIT
    if record.deleted:
        return _step_of_deleted(situation, record)
    if situation.entry.changed_at_ms > record.entry.changed_at_ms:
        return Step.ACCEPT
    is_locked_out_of_pool = situation.fenced or situation.refused
    if is_locked_out_of_pool and _has_guest(situation, record):
        return Step.CLEAR
    if record.import_open:
        return _step_of_importing(situation, record)
    if record.move.stage != handover.NONE and not record.move.settled:
        return _step_of_migrating(situation, record)
    if not situation.looked:
        return None
    return (
        _step_of_guest(situation, record)
        or _step_of_volumes(situation, record)
        or _step_of_new_migration(record)
        or _step_of_media(situation, record)
    )


def _step_of_new_migration(record: Record) -> Step | None:
    has_new_migration = record.entry.HasField("move") and record.entry.move.move_id != record.move.move.move_id
    return Step.SEND if has_new_migration and record.has_addresses else None


def _has_guest(situation: Situation, record: Record) -> bool:
    return record.phase is not Phase.DOWN or (situation.looked and situation.guest is GuestState.RUNNING)


def _step_of_volumes(situation: Situation, record: Record) -> Step | None:
    return Step.CHANGE_VOLUMES if situation.guest is GuestState.RUNNING and _has_pending_volume_change(record) else None


def _has_pending_volume_change(record: Record) -> bool:
    return record.entry.HasField("pool") and record.volumes_ms != record.entry.changed_at_ms


def _step_of_media(situation: Situation, record: Record) -> Step | None:
    """Return the step for the CD drives. It is the last step, so a stalled ISO download delays no other."""
    if situation.guest is not GuestState.RUNNING or not record.entry.cd_drives or situation.awaits_iso:
        return None
    return None if situation.media == iso_hashes_of(record.entry) else Step.CHANGE_MEDIA


def _step_of_importing(situation: Situation, record: Record) -> Step | None:
    if not imports.is_unfinished(record.entry):
        return Step.CLOSE_IMPORT
    return None if situation.rested and record.done_ms == record.entry.changed_at_ms else Step.MAKE_EMPTY


def _step_of_migrating(situation: Situation, record: Record) -> Step | None:
    stage = record.move.stage
    if stage == handover.RECEIVING and situation.may_receive:
        return Step.RECEIVE
    is_waiting = stage == handover.RECEIVED and handover.next_stage(stage, peer=peer_stage(situation)) == stage
    return None if is_waiting else Step.SETTLE


def _step_of_guest(situation: Situation, record: Record) -> Step | None:
    if situation.guest is GuestState.RUNNING:
        return _step_of_running(situation, record)
    if record.phase is Phase.DOWN:
        return _step_of_down(situation, record)
    return _step_after_guest_ended(situation, record)


def _step_of_deleted(situation: Situation, record: Record) -> Step | None:
    if situation.gone:
        return None
    if record.phase is Phase.DOWN and not (record.made or situation.entry.made):
        return Step.DISCARD  # it never ran, so this works while the runtime is down
    if not situation.looked:
        return None
    runtime_has_guest = situation.guest is GuestState.RUNNING or (situation.guest is not None and not situation.cleared)
    return Step.CLEAR if runtime_has_guest or record.phase is not Phase.DOWN else Step.DISCARD


def _step_of_running(situation: Situation, record: Record) -> Step | None:
    if record.phase is Phase.STOPPING or not _wants_guest(record.entry, record.move):
        return Step.CLEAR if record.forced else Step.PRESS
    adjusted = record.phase is Phase.UP and situation.attached and record.done_ms == record.entry.changed_at_ms
    return None if adjusted else Step.ADJUST


def _step_after_guest_ended(situation: Situation, record: Record) -> Step:
    if record.phase is Phase.STOPPING:
        return Step.CLEAR
    if situation.guest is GuestState.SHUT_DOWN:
        return Step.NOTE_OFF
    # Without proof that it turned itself off, a guest that should run is started again.
    return Step.NOTE_CRASH if record.phase is Phase.UP else Step.CLEAR


def _step_of_down(situation: Situation, record: Record) -> Step | None:
    """Return the step for a guest that has no process: clean up, then start it, or confirm that it is stopped."""
    if situation.guest is not None and not situation.cleared:
        return Step.CLEAR  # an old exit reason must not be taken for that of the next guest
    if _boots_after_dropped_migration(record):
        return Step.ACCEPT  # accepting the same spec again erases the dropped migration from the record
    is_being_copied = situation.held
    unlisted_disks = set(record.held_disks) - pool_choice.allowed_disk_ids(record.entry)
    if unlisted_disks and not is_being_copied:
        return Step.RELEASE_DISKS
    if record.rests and record.done_ms == record.entry.changed_at_ms:
        return None if situation.rested else Step.REST
    if is_being_copied:
        # Only a spec that leaves the guest stopped and its disks unchanged can be carried out during the copy.
        matched = situation.disks_fit
        are_disks_unchanged = matched is not None and _disk_settings(matched) == _disk_settings(record.entry)
        return Step.REST if record.rests and are_disks_unchanged else None
    if not record.rests:
        return Step.START if situation.prepared and not situation.fenced else Step.PREPARE
    needs_disks = (record.made or _cannot_await_first_start(record.entry)) and record.move.stage not in handover.BARRED
    return Step.PREPARE if needs_disks and not (situation.prepared or record.shares_disks) else Step.REST


def _cannot_await_first_start(spec: messages.InstanceSpec) -> bool:
    """Return whether a stopped instance must get its disks now, because their source may be deleted before it starts.

    That happens to a backup after a cold migration, and to the snapshot that undoes a volume's interrupted revert.
    """
    has_revert_to_undo = spec.HasField("pool") and spec.reverted_at_ms > 0 and not spec.left_over
    return is_backup(spec.image) or has_revert_to_undo


def _disk_settings(spec: messages.InstanceSpec) -> tuple[object, ...]:
    """Return the parts of a spec whose change requires work on its disks. The result is only compared."""
    volumes = [(volume.volume_id, volume.size_bytes, volume.deleted) for volume in spec.volumes]
    snapshots = [(snapshot.taken_at_ms, snapshot.deleted) for snapshot in spec.snapshots]
    requests_ms = spec.reverted_at_ms, spec.new_tpm_at_ms, spec.new_variables_at_ms
    return spec.rebuilds, spec.root_disk_bytes, spec.rescue_image, volumes, snapshots, requests_ms


def should_still_report_crash(earlier: messages.InstanceSpec, entry: messages.InstanceSpec) -> bool:
    """Return whether a crash under the earlier spec is still to be reported under this one.

    A crash ends a live migration, and so causes a new spec at once. The control plane ignores reports about older
    specs, so the crash must be reported again under the new one.
    """
    ends_migration = earlier.HasField("move") and not entry.HasField("move") and entry.state == _RUNNING
    return ends_migration or entry.changed_at_ms == earlier.changed_at_ms


def failure_after(earlier: Failure | None, step: Step, *, reason: str, message: str, now_ms: int) -> Failure:
    """Return a failure whose retry delay doubles from 1 s to 5 minutes, before `_BAD_IMAGE_FACTOR` applies."""
    # A download may take longer than `_HEALTHY_MS` to fail, and that time must not reset the delay.
    downloads = step in {Step.PREPARE, Step.PRESS, Step.CHANGE_MEDIA}  # PRESS first fetches what the next start needs
    if earlier is not None and ((downloads and earlier.step is step) or now_ms - earlier.retry_at_ms <= _HEALTHY_MS):
        count = earlier.count + 1
    else:
        count = 1
    delay_ms = min(_PAUSE_MS_MIN << min(count - 1, 16), _PAUSE_MS_MAX)
    if reason.startswith("image-") or reason in (ISO_HASH, SNAPSHOT_LATE):
        delay_ms *= _BAD_IMAGE_FACTOR
    return Failure(step=step, reason=reason, message=message, count=count, retry_at_ms=now_ms + delay_ms)


def is_failure_obsolete(situation: Situation) -> bool:
    """Return whether an instance that has no next step still has the failure of a step that it does not need."""
    return situation.failure is not None and situation.looked and not situation.held and not retries_iso(situation)


def retries_iso(situation: Situation) -> bool:
    """Return whether a failed change of media waits for a download. Its failure stays until the file has arrived."""
    return situation.awaits_iso and situation.failure is not None and situation.failure.step is Step.CHANGE_MEDIA


def status_of(situation: Situation, *, runtime_down: str = "") -> messages.InstanceStatus:
    """Return the status for the newest spec. It has the stored usage, so a restart of bcd never lowers the usage."""
    spec, record = situation.entry, situation.record
    status = messages.InstanceStatus(
        instance_id=spec.instance_id, allocation_id=spec.allocation_id, changed_at_ms=spec.changed_at_ms
    )
    status.state, status.reason, status.message = _state_of(situation)
    if status.state == messages.INSTANCE_STATE_CHANGING and runtime_down:
        status.reason, status.message = "runtime-down", runtime_down
    elif status.state == messages.INSTANCE_STATE_CHANGING and situation.held and spec.state != _DELETED:
        status.reason, status.message = (
            "copying",
            "its disk is being copied for a backup: the change follows after that",
        )
    elif status.state == messages.INSTANCE_STATE_CHANGING and situation.pending is not None:
        status.reason, status.message = pool_choice.PENDING, situation.pending[1]
    if status.state == messages.INSTANCE_STATE_FAILED and situation.rebuilds is not None:
        status.rebuilds = situation.rebuilds
    if record is not None:
        status.made, status.since_ms, status.machine_type = record.made, record.since_ms, record.machine_type
        status.usage.CopyFrom(record.meter.usage())
        status.may_have_run = record.may_have_run or situation.may_have_run
        is_down = record.phase in (Phase.DOWN, Phase.STARTING) and situation.guest is not GuestState.RUNNING
        status.guest_down = is_down and status.state == messages.INSTANCE_STATE_FAILED
        status.import_closed = imports.is_imported(record.entry) and not record.import_open
        if record.entry.HasField("pool"):
            status.pool.CopyFrom(_pool_status(situation, record))
        if situation.layout is not None:
            status.layout = situation.layout
        if record.move.stage != handover.NONE and record.move.move.move_id in (spec.move.move_id, spec.took_over):
            status.move.CopyFrom(record.move)
            status.move.percent = situation.percent
        if not record.deleted:
            status.addresses.extend(text.partition("/")[0] for net in record.entry.networks for text in net.addresses)
    return status


def _pool_status(situation: Situation, record: Record) -> messages.InstancePoolStatus:
    held_disk_ids = (
        () if situation.gone else sorted({*record.held_disks, *pool_choice.allowed_disk_ids(situation.entry)})
    )
    return messages.InstancePoolStatus(
        filled_disk_ids=record.filled_disks, held_disk_ids=held_disk_ids, wants_snapshot=situation.wants_snapshot
    )


def _state_of(situation: Situation) -> tuple[messages.InstanceState.ValueType, str, str]:
    """Return the state, the reason and the message of the instance's status."""
    spec, record, failure = situation.entry, situation.record, situation.failure
    if situation.gone:
        if spec.state == _DELETED:
            return _DELETED, "", ""
        return _DELETED, LOST, "the host has deleted this instance before, and does not make it again: delete it"
    if situation.is_paused_by_removal:
        message = "the guest is paused while a snapshot is removed, and goes on by itself"
        return messages.INSTANCE_STATE_CHANGING, SNAPSHOT_PAUSE, message
    if failure is not None and (paused := _state_of_paused_guest(failure, situation)):
        return paused
    if failure is not None and failure.step is not Step.CHANGE_MEDIA:
        return _state_after_failure(failure), failure.reason, failure.message
    if record is not None and spec.state == _RUNNING and (migrated := _state_without_guest(situation, record)):
        return migrated
    # RUNNING and STOPPED are reported only once the newest spec has been carried out.
    if record is not None and not record.deleted and record.done_ms == spec.changed_at_ms:
        if record.phase is Phase.UP and situation.stalled:
            return _PAUSED
        if record.phase is Phase.UP and not _has_pending_volume_change(record):
            return _RUNNING, *(_remark_on_media(situation) or _remark_on_keys(situation) or _remark(record))
        if record.phase is Phase.DOWN and record.rests:
            return messages.INSTANCE_STATE_STOPPED, *_remark(record)
    return messages.INSTANCE_STATE_CHANGING, "", ""


def _state_after_failure(failure: Failure) -> messages.InstanceState.ValueType:
    if failure.reason == LOST:
        return _DELETED
    if failure.reason in (pool_choice.VOLUME_BUSY, SNAPSHOT_LATE, GROW_FAILED):
        return messages.INSTANCE_STATE_CHANGING  # the guest runs on, and the step is tried again
    return messages.INSTANCE_STATE_FAILED


def _state_of_paused_guest(
    failure: Failure, situation: Situation
) -> tuple[messages.InstanceState.ValueType, str, str] | None:
    """Return the state of a paused guest whose change fails. A full disk causes both, and the pause matters more."""
    if not situation.stalled or failure.reason == LOST or failure.step is Step.CHANGE_MEDIA:
        return None
    if failure.reason == GROW_FAILED:
        return _PAUSED
    if situation.pool_name or situation.record is None or situation.record.phase is not Phase.UP:
        return None
    message = f"{_PAUSED_MESSAGE}; its last change keeps failing too ({failure.reason}): {failure.message}"
    return messages.INSTANCE_STATE_FAILED, DISK_FULL_PENDING, message


def _state_without_guest(
    situation: Situation, record: Record
) -> tuple[messages.InstanceState.ValueType, str, str] | None:
    """Return the state, reason and message if a live migration keeps the guest from running here, or else None."""
    stage, move_id = record.move.stage, record.move.move.move_id
    if stage == handover.RELEASED and situation.entry.move.move_id == move_id:
        return _RUNNING, "", ""  # on the new host, to which the control plane is about to give the instance
    if stage in handover.BARRED and record.entry.HasField("pool"):
        problem = "a live migration has left the guest on another host, so it never starts here again"
        return messages.INSTANCE_STATE_FAILED, "moved-away", f"{problem}: if it runs nowhere, migrate it with --no-live"
    if stage in handover.BARRED:
        problem = "a live migration has left the guest on another host, so these disks never start again"
        return messages.INSTANCE_STATE_FAILED, "moved-away", f"{problem}: back them up if you need them, and delete it"
    if stage == handover.RECEIVED and situation.entry.took_over != move_id:
        problem = (
            "the guest has arrived by a live migration, and is paused until its old host says whether it runs on there"
        )
        fix = "start bcd on that host, or, if that host is connected and still runs the guest, delete this copy"
        return messages.INSTANCE_STATE_FAILED, "move-undecided", f"{problem}: {fix}"
    return None


def _remark_on_media(situation: Situation) -> tuple[str, str] | None:
    """Return the reason and the message while a running guest's CD drives may differ from its spec."""
    if situation.failure is not None:  # it is of CHANGE_MEDIA, because `_state_of` has dealt with all others
        return situation.failure.reason, situation.failure.message
    if situation.media is None:  # bcd may have been killed in the middle of a change
        return (ISO_PENDING, "the host is checking the CD drives") if situation.entry.cd_drives else None
    drives = zip(situation.entry.cd_drives, situation.media, strict=False)
    # The name is empty for a drive that should be empty.
    names = [drive.iso.name for drive, inserted_hash in drives if drive.iso.sha256 != inserted_hash]
    if not names:
        return None
    if pending_names := " and ".join(dict.fromkeys(filter(None, names))):
        return ISO_PENDING, f"the host is fetching {pending_names}, and inserts it then"
    return ISO_PENDING, "the host is ejecting a disc"


def _remark_on_keys(situation: Situation) -> tuple[str, str] | None:
    problem = "the key of a disk was changed in the storage pool, so that disk may hang later"
    return ("pool-key-changed", f"{problem}: migrate or restart the instance") if situation.has_old_key else None


def _remark(record: Record) -> tuple[str, str]:
    """Return the reason and the message for a spec that was carried out."""
    if record.turned_off:
        return "", "the guest has turned itself off"
    if record.power_cut_ms == record.entry.changed_at_ms:
        problem = f"the guest did not shut down within {shutdown_s(record.entry)} s, so its power was cut"
        return "power-cut", f"{problem}: `instances set --shutdown-timeout` gives it more time"
    return "", ""


def fit(statuses: Sequence[messages.InstanceStatus], *, beside: Sequence[messages.ProtoMessage] = ()) -> None:
    """Trim statuses until they fit into a signed report: first messages, then addresses, then specs.

    A status carries its spec only until the control plane lists that spec, so the specs that are trimmed now fit
    into a later report. `beside` are the other messages that take space in the same report.
    """
    excess_bytes = sum(status.ByteSize() + _FIELD_BYTES for status in statuses) - _STATUSES_BYTES_MAX
    excess_bytes += sum(message.ByteSize() + _FIELD_BYTES for message in beside)
    for name in ("message", "addresses", "spec"):
        for status in reversed(statuses):
            if excess_bytes <= 0:
                return
            excess_bytes -= status.ByteSize()
            status.ClearField(name)
            excess_bytes += status.ByteSize()
