"""The snapshots in an instance's spec: what requests do to them, and what is left to do for a host.

`entry` is the instance's spec. Times serve as ids, so that a restored database never reuses one:

- A snapshot's `taken_at_ms` is its id: the `changed_at_ms` of the spec that requested it. The flag `taken` is set
  later, once its host has confirmed it.
- While a revert is pending, `revert_to_ms` is the id of its snapshot, and `reverted_at_ms` the time of its request.

A guest is `OFF` if it shut itself down, and `STOPPED` if a request stopped it. See docs/vms/snapshots.md.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import Final

from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_SNAPSHOTS
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.text.quoting import shown
from bettercompute.vms.guest.hardware import new_generation_id
from bettercompute.vms.states import State

__all__ = ["add", "after", "are_valid", "drop_all", "is_settled", "kept", "remove", "reserved_bytes", "revert"]

_NAME: Final = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")
_RUNTIME: Final = "libvirt-kvm"
_STATES_FOR_SNAPSHOT: Final = (State.RUNNING, State.STOPPED, State.OFF)
_BYTES_MAX: Final = 1 << 55


def kept(entry: messages.InstanceSpec) -> list[messages.InstanceSnapshot]:
    """Return the snapshots that are not being removed, the oldest first."""
    return [snapshot for snapshot in entry.snapshots if not snapshot.deleted]


def list_local_snapshots(entry: messages.InstanceSpec) -> list[messages.InstanceSnapshot]:
    """Return the kept snapshots that are in the host's own files, which a migration must copy."""
    return [] if entry.pool.name else kept(entry)


def copy_to_target_spec(entry: messages.InstanceSpec, *, to: messages.InstanceSpec) -> None:
    """List the local snapshots in the spec of a migration's new host, which must never take them itself."""
    to.ClearField("snapshots")
    to.snapshots.extend(list_local_snapshots(entry))
    for snapshot in to.snapshots:
        snapshot.taken = True  # the old host takes any pending snapshot before it sends the disks


def reserved_bytes(entry: messages.InstanceSpec) -> int:
    """Return the space that the snapshots reserve. A removed one counts until its host confirms the removal."""
    return sum(snapshot.size_bytes for snapshot in entry.snapshots)


def next_snapshot_bytes(entry: messages.InstanceSpec) -> int:
    """Return the bytes that a new snapshot would reserve: the size of all disks."""
    return entry.root_disk_bytes + sum(volume.size_bytes for volume in entry.volumes if not volume.deleted)


def add(entry: messages.InstanceSpec, state: State, *, name: str | None) -> None:
    """Ask for a snapshot of all disks. Without a name, it is named after its time."""
    if name is None:
        name = f"{datetime.fromtimestamp(entry.changed_at_ms // 1000, UTC):%Y%m%d-%H%M%S}"
    if not _NAME.fullmatch(name):
        raise refuse(
            Reason.BAD_REQUEST,
            f"{shown(name)} cannot name a snapshot: use up to 63 lower-case letters, digits, dots, hyphens and "
            "underscores, such as before-upgrade",
        )
    if entry.runtime != _RUNTIME:
        problem = f"instance {entry.name} has the runtime {entry.runtime}, and only {_RUNTIME} has snapshots"
        raise conflict(Code.WRONG_STATE, problem, "back it up")
    if state not in _STATES_FOR_SNAPSHOT:
        raise conflict(Code.INSTANCE_BUSY, f"instance {entry.name} is {state}", "try again when it runs or has stopped")
    if not entry.made:  # the host has not reported a disk yet
        raise conflict(Code.WRONG_STATE, f"instance {entry.name} has no disks yet", "start it once")
    if any(snapshot.name == name for snapshot in entry.snapshots):
        problem = f"instance {entry.name} has a snapshot {name} already"
        raise conflict(Code.NAME_TAKEN, problem, "choose another --name", customer_fix="choose another name")
    if len(entry.snapshots) >= MAX_SNAPSHOTS:
        fix = f"`better-compute instances snapshot {entry.name} --remove {entry.snapshots[0].name}`"
        problem = f"instance {entry.name} has {MAX_SNAPSHOTS} snapshots, which is the limit"
        raise conflict(Code.LIMIT_REACHED, problem, f"first run {fix}", customer_fix="remove one first")
    volumes = [volume for volume in entry.volumes if not volume.deleted]
    entry.snapshots.add(
        name=name,
        taken_at_ms=entry.changed_at_ms,
        size_bytes=next_snapshot_bytes(entry),
        volume_ids=[volume.volume_id for volume in volumes],
        secure_boot=entry.secure_boot,
        tpm=entry.tpm,
    )
    _keep_stopped_if_off(entry, state)


def remove(entry: messages.InstanceSpec, state: State, *, name: str) -> None:
    """Ask for the removal of a snapshot. If a revert to that snapshot has failed, this also cancels the revert."""
    snapshot = _get_snapshot(entry, name)
    is_target_of_revert = snapshot.taken_at_ms == entry.revert_to_ms
    if is_target_of_revert:
        if state is not State.FAILED:
            problem = f"instance {entry.name} is returning to snapshot {name}"
            raise conflict(Code.INSTANCE_BUSY, problem, "remove it when that has ended")
        entry.revert_to_ms = 0
    snapshot.deleted = True
    _keep_stopped_if_off(entry, state)


def revert(entry: messages.InstanceSpec, *, name: str) -> None:
    """Request a revert of the disks to a snapshot before the next boot."""
    snapshot = _get_snapshot(entry, name)
    if entry.rebuilding:
        fix = f"first run `better-compute instances rebuild {entry.name} --cancel`"
        problem = f"instance {entry.name} is being rebuilt, which replaces the disk that holds its snapshots"
        raise conflict(Code.INSTANCE_BUSY, problem, fix, customer_fix="cancel the rebuild first")
    if not snapshot.taken:
        problem = f"instance {entry.name} does not have snapshot {name} yet"
        fix = "wait until `instances show` lists it as taken"
        raise conflict(Code.INSTANCE_BUSY, problem, fix, customer_fix="wait until it is taken")
    if not all(other.taken for other in kept(entry)):
        problem = f"instance {entry.name} is taking a snapshot"
        fix = "wait until `instances show` lists it as taken"
        raise conflict(Code.INSTANCE_BUSY, problem, fix, customer_fix="wait until it is taken")
    entry.revert_to_ms, entry.reverted_at_ms = snapshot.taken_at_ms, entry.changed_at_ms
    if entry.generation_id:  # the VM Generation ID, whose change tells the guest that it was rolled back
        entry.generation_id = new_generation_id(entry)
    # The snapshot's disks may need Secure Boot and the TPM to unlock. Turn neither off, because the revert may fail.
    entry.secure_boot |= snapshot.secure_boot
    entry.tpm |= snapshot.tpm


def cancel_revert(entry: messages.InstanceSpec, state: State, *, reason: str) -> None:
    """Give up a revert that has failed. `reverted_at_ms` stays, so that the host undoes the partial revert."""
    if not (entry.revert_to_ms and state is State.FAILED and reason == "snapshot-failed"):
        raise conflict(
            Code.WRONG_STATE,
            f"instance {entry.name} is {state}, and only a revert that could not change the disks can be cancelled",
        )
    entry.revert_to_ms = 0


def undo_interrupted_revert(entry: messages.InstanceSpec) -> None:
    """Have the host put back the attached volumes that the revert of a deleted instance has left half rolled back."""
    if entry.revert_to_ms:  # a new `reverted_at_ms` would repeat that revert
        problem = f"instance {entry.name} is returning to a snapshot"
        raise conflict(Code.INSTANCE_BUSY, problem, "attach the volume when that has ended")
    entry.reverted_at_ms = entry.changed_at_ms


def may_have_half_reverted_volume(entry: messages.InstanceSpec) -> bool:
    """Return whether a pooled volume may be in the middle of a rollback, which Ceph makes object by object."""
    return entry.HasField("pool") and entry.reverted_at_ms > 0 and any(not volume.deleted for volume in entry.volumes)


def drop_all(entry: messages.InstanceSpec) -> None:
    """Ask for the removal of every snapshot, because the root disk was replaced."""
    for snapshot in entry.snapshots:
        snapshot.deleted = True
    entry.revert_to_ms = entry.reverted_at_ms = 0


def is_settled(entry: messages.InstanceSpec) -> bool:
    """Return whether a spec asks for no snapshot, removal or revert."""
    is_reverting = entry.revert_to_ms or entry.reverted_at_ms
    return not is_reverting and all(snapshot.taken and not snapshot.deleted for snapshot in entry.snapshots)


def after(entry: messages.InstanceSpec, *, done_ms: int) -> messages.InstanceSpec:
    """Return the spec without the snapshot work that its host has finished.

    `done_ms` is the `changed_at_ms` of the last spec that the host has carried out.
    """
    if is_settled(entry):
        return entry
    remaining = messages.InstanceSpec.FromString(entry.SerializeToString())
    if entry.reverted_at_ms <= done_ms:  # the host has carried out the revert, if there was one
        remaining.revert_to_ms = remaining.reverted_at_ms = 0
    if entry.changed_at_ms <= done_ms:  # a removal has no time of its own, so it waits for the whole spec
        del remaining.snapshots[:]
        remaining.snapshots.extend(kept(entry))  # drops the removed ones
    for snapshot in remaining.snapshots:
        snapshot.taken |= snapshot.taken_at_ms <= done_ms
    return remaining


def are_valid(entry: messages.InstanceSpec) -> bool:
    """Return whether a spec's snapshots are valid, which means that API requests could have made them."""
    times = {snapshot.taken_at_ms for snapshot in entry.snapshots}
    return (
        len(times) == len(entry.snapshots) <= MAX_SNAPSHOTS
        and all(0 < time_ms <= entry.changed_at_ms for time_ms in times)
        and all(_NAME.fullmatch(item.name) and item.size_bytes <= _BYTES_MAX for item in entry.snapshots)
        and entry.revert_to_ms in {0, *times}
        and entry.reverted_at_ms <= entry.changed_at_ms
    )


def _get_snapshot(spec: messages.InstanceSpec, name: str) -> messages.InstanceSnapshot:
    for snapshot in kept(spec):
        if snapshot.name == name:
            return snapshot
    known = ", ".join(snapshot.name for snapshot in kept(spec)) or "none"
    raise refuse(Reason.NOT_FOUND, f"instance {spec.name} has no snapshot {shown(name)}: it has {known}")


def _keep_stopped_if_off(spec: messages.InstanceSpec, state: State) -> None:
    """Keep a guest that shut itself down stopped. Otherwise it would show `starting` until its host answers."""
    if state is State.OFF:
        spec.state = messages.INSTANCE_STATE_STOPPED
