"""How the rows and a host come to agree: the section that goes down, and what the host's signed report changes.

The newer entry wins on both sides, so a restored database undoes nothing. See docs/instance-states.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from bettercompute.capacity import entries
from bettercompute.capacity.states import NOTHING
from bettercompute.errors import Refused
from bettercompute.pki.attestation import AHEAD_MAX_MS
from bettercompute.protocol import messages
from bettercompute.protocol.limits import KIB, MAX_COMMAND_BODY_BYTES, MAX_SPEC_BODY_BYTES
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quoting import printable, shown

__all__ = ["HOST_BYTES_MAX", "Held", "Learned", "Reading", "compose", "read_report", "weight"]

HOST_BYTES_MAX: Final = MAX_COMMAND_BODY_BYTES - 64 * KIB
"""What the entries of one host may weigh. After a restore, one signed report must be able to bring them all back."""
assert HOST_BYTES_MAX <= MAX_SPEC_BODY_BYTES // 4, "the other sections keep most of the spec"
_STATUS_BYTES: Final = 512
# Stopping, deleting and `made` are never refused, and make an entry a few bytes longer.
_SLACK_BYTES: Final = 32 * KIB


@dataclass(frozen=True, slots=True, kw_only=True)
class Held:
    """What the rows hold of an instance that lives on the reporting host, or that its report names."""

    entry: messages.InstanceSpec
    node_id: str
    ended: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Learned:
    """An instance after a report."""

    entry: messages.InstanceSpec
    adopted: bool = False
    """The allocation must be written, because the host knew better than the rows."""
    reported: int = NOTHING
    reason: str = ""
    message: str = ""
    usage: messages.InstanceUsage | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Reading:
    """What a report means for the rows."""

    learned: tuple[Learned, ...]
    refused: tuple[str, ...]
    """Why some of the host's entries were not taken, a sentence for each."""
    complete: bool
    """The rows account for everything on the host, so its free room may be sold."""


def weight(*, entries_bytes: int, count: int) -> int:
    """Return how much of `HOST_BYTES_MAX` some entries take, with their statuses."""
    return entries_bytes + count * _STATUS_BYTES


def compose(live: Iterable[messages.InstanceSpec]) -> messages.InstancesSection:
    """Return a host's section from the entries of its allocations that have not ended."""
    return messages.InstancesSection(instances=sorted(live, key=lambda entry: entry.instance_id))


def read_report(
    statuses: Iterable[messages.InstanceStatus],
    held: Mapping[str, Held],
    *,
    node_id: str,
    now_ms: int,
    secret_prefix: str,
) -> Reading:
    """Compare a host's statuses with the rows, which `held` has by instance id.

    `secret_prefix` is how the references of an instance begin, with `{}` for its id.
    """
    live = {key: row.entry for key, row in held.items() if row.node_id == node_id and not row.ended}
    learned = {key: Learned(entry=entry) for key, entry in live.items()}
    used = weight(entries_bytes=sum(entry.ByteSize() for entry in live.values()), count=len(live))
    allocations = {row.entry.allocation_id: key for key, row in held.items()}
    refused, complete = [], True
    for key, status in {status.instance_id: status for status in statuses}.items():
        row = held.get(key)
        is_gone = status.state == messages.INSTANCE_STATE_DELETED
        try:
            if row is not None and (row.node_id, row.entry.allocation_id) != (node_id, status.allocation_id):
                raise _refuse(f"it is another allocation, on node {row.node_id}")
            if row is None and allocations.setdefault(status.allocation_id, key) != key:
                raise _refuse("its allocation is another instance's")
            entry = _winner(status, row, now_ms=now_ms, secret_prefix=secret_prefix.format(key))
            if entry is not None and entry is not live.get(key):
                before = live[key].ByteSize() if key in live else -_STATUS_BYTES
                if used + entry.ByteSize() - before > HOST_BYTES_MAX + _SLACK_BYTES:
                    raise _refuse("the host has more instances than its spec can hold")
                used += entry.ByteSize() - before
        except Refused as why:
            if not is_gone:
                refused.append(f"instance {shown(key)}: {why.message}")
            continue
        if entry is not None:
            learned[key] = _learn(entry, status, adopted=entry is not live.get(key))
        if (entry is None and row is None) or (entry is not None and status.changed_at_ms > entry.changed_at_ms):
            # The host knows more, and sends its entry once it has the spec that the rows make.
            complete &= is_gone
    return Reading(learned=tuple(learned.values()), refused=tuple(refused), complete=complete and not refused)


def _winner(
    status: messages.InstanceStatus, row: Held | None, *, now_ms: int, secret_prefix: str
) -> messages.InstanceSpec | None:
    """Return the entry that counts. None: the instance has no place in the host's section."""
    theirs = status.spec if status.HasField("spec") else None
    if row is not None and row.ended:
        # A host whose own disk was restored has a guest again that was deleted. It gets the deletion once more.
        return row.entry if theirs is not None and status.state != messages.INSTANCE_STATE_DELETED else None
    if theirs is None or (row is not None and theirs.changed_at_ms <= row.entry.changed_at_ms):
        return None if row is None else row.entry
    if theirs.changed_at_ms > now_ms + AHEAD_MAX_MS:
        raise _refuse("its entry is more than 2 hours ahead of the database's clock")
    if (theirs.instance_id, theirs.allocation_id) != (status.instance_id, status.allocation_id):
        raise _refuse("its entry has other ids")
    if row is not None and theirs.state == messages.INSTANCE_STATE_DELETED:
        entry = messages.InstanceSpec.FromString(row.entry.SerializeToString())
        entry.state, entry.changed_at_ms = theirs.state, theirs.changed_at_ms
        return entry
    entries.check_entry(theirs)
    # The entry goes into a signed spec, and the broker gives a host the secrets that its spec names.
    if not all(ref.startswith(secret_prefix) for ref in (theirs.user_data_ref, theirs.password_ref) if ref):
        raise _refuse("its entry refers to a secret that is not its own")
    if row is not None and _identity(theirs) != _identity(row.entry):
        raise _refuse("its entry has another name, owner, runtime or network")
    entry = messages.InstanceSpec()
    entry.CopyFrom(theirs)
    entry.DiscardUnknownFields()
    entry.made |= row is not None and row.entry.made
    return entry


def _identity(entry: messages.InstanceSpec) -> tuple[object, ...]:
    """Return what no request changes."""
    return entry.name, entry.owner, entry.runtime, list(entry.networks)


def _learn(entry: messages.InstanceSpec, status: messages.InstanceStatus, *, adopted: bool) -> Learned:
    if status.made and not entry.made:
        entry = messages.InstanceSpec.FromString(entry.SerializeToString())
        entry.made = True
    usage = status.usage if status.HasField("usage") else None
    if status.changed_at_ms != entry.changed_at_ms or status.state not in messages.InstanceState.values():
        return Learned(entry=entry, adopted=adopted, usage=usage)
    return Learned(
        entry=entry,
        adopted=adopted,
        reported=status.state,
        reason=printable(status.reason),
        message=printable(status.message),
        usage=usage,
    )


def _refuse(why: str) -> Refused:
    return refuse(Reason.CONFLICT, why)
