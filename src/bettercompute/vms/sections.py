"""Reconcile the database with a host: build its instances section, and apply its signed report.

The newer spec wins on both sides, so a restored database undoes nothing. See docs/internals/vm-design.md.

A row (`Held`) is the database's record of an instance, and a status is the host's report on it. The database adopts a
spec when the host's version wins. An allocation is an instance's place on one host. It has passed when a migration or
recovery has given it to another instance id (see `handover`). A request is forgotten if a restore of the database has
lost it.

A host's section is the list of instance specs that the control plane sends to it. A row is `ended` once its allocation
is over. A spec is `left_over` if it is the stopped placeholder of a migration or recovery, and its `left_by` names the
real instance. An arrival is the HMAC in a spec which proves that the control plane gave the instance to a host.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from ipaddress import ip_network
from typing import Final

from bettercompute.errors import Refused
from bettercompute.pki.attestation import AHEAD_MAX_MS
from bettercompute.protocol import messages
from bettercompute.protocol.limits import KIB, MAX_COMMAND_BODY_BYTES, MAX_SPEC_BODY_BYTES
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quoting import printable, shown
from bettercompute.vms import arrivals, attachments, entries, handover, imports
from bettercompute.vms.backups import snapshots
from bettercompute.vms.guest import agent_use, hardware
from bettercompute.vms.network import floating
from bettercompute.vms.states import DISK_FULL, NOTHING
from bettercompute.vms.storage import pool_disks

__all__ = ["HOST_BYTES_MAX", "Held", "Learned", "Reading", "compose", "read_report", "weight"]

HOST_BYTES_MAX: Final = MAX_COMMAND_BODY_BYTES - 64 * KIB
"""The size limit for all specs of one host. After a restore, one signed report must be able to bring them all back."""
assert HOST_BYTES_MAX <= MAX_SPEC_BODY_BYTES // 4, "the other sections keep most of the spec"
_STATUS_BYTES: Final = 512
# Headroom for changes that are never refused but lengthen a spec: a stop, a deletion, `made` and the machine type.
_SLACK_BYTES: Final = 32 * KIB


@dataclass(frozen=True, slots=True, kw_only=True)
class Held:
    """The database's record of an instance that lives on the reporting host, or that its report names."""

    entry: messages.InstanceSpec
    node_id: str
    ended: bool
    awaits_host: bool = False
    """Its former host has reported that the instance has left, so another host's allocation may claim the instance."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Learned:
    """An instance after a report."""

    entry: messages.InstanceSpec
    adopted: bool = False
    """The allocation must be written, because the host's spec won over the database's."""
    reported: int = NOTHING
    """The state that the host reports for this version of the spec. `NOTHING`: it reports none."""
    reason: str = ""
    message: str = ""
    usage: messages.InstanceUsage | None = None
    shrunk: bool = False
    """The allocation must be written, because the host has removed a snapshot or finished a resize."""
    rebuilds: int | None = None
    """The value of the spec's `rebuilds` for which the host made the root disk. None: not reported."""
    since_ms: int = 0
    """When its guest last started or stopped, by the host's clock."""
    open_disk_ids: frozenset[str] | None = None
    """The pooled disks that its host has open or may open. None: not reported for this version of the spec."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Reading:
    """The changes that a host's report makes to the database."""

    learned: tuple[Learned, ...]
    refused: tuple[str, ...]
    """Why some of the host's specs were not taken, a sentence for each."""
    complete: bool
    """The rows account for everything on the host, so its free capacity may be sold."""
    departed: tuple[str, ...] = ()
    """Instances whose allocations have passed to others, in a migration or recovery that a restore has lost.

    Their new hosts may claim them from now on.
    """


def weight(*, entries_bytes: int, count: int) -> int:
    """Return how much of `HOST_BYTES_MAX` some specs take, with their statuses."""
    return entries_bytes + count * _STATUS_BYTES


def compose(live: Iterable[messages.InstanceSpec]) -> messages.InstancesSection:
    """Return a host's section from the specs of its allocations that have not ended."""
    return messages.InstancesSection(instances=sorted(live, key=lambda spec: spec.instance_id))


def read_report(
    statuses: Iterable[messages.InstanceStatus],
    held: Mapping[str, Held],
    *,
    node_id: str,
    now_ms: int,
    secret_prefix: str,
    is_restored: bool = False,
    arrival_key: bytes = b"",
) -> Reading:
    """Compare a host's statuses with the rows, which `held` has by instance id.

    `secret_prefix` is how the references to an instance's secrets begin, with `{}` for its id. Only a database that
    `is_restored` accepts a host's report of a transfer to another owner, or of a change of address. `arrival_key`, the
    key for the HMACs of arrivals, is needed if a row awaits its host or is left over.

    Each status goes through three steps, and a refusal in the first two leaves its row as it is:

    1. If it claims an instance, that instance must have no other allocation (`_check_unclaimed`).
    2. `_winner` picks the newer spec. If that is the host's, it must pass the checks for adoption.
    3. `_learn` adds the state and the usage that the host reports.
    """
    statuses = list({status.allocation_id: status for status in statuses}.values())  # one for each allocation
    # `host_rows`, `live` and `learned` are by allocation id.
    host_rows = {
        row.entry.allocation_id: row for row in held.values() if row.node_id == node_id and not row.awaits_host
    }
    live = {row.entry.allocation_id: row.entry for row in host_rows.values() if not row.ended}
    learned = {allocation_id: Learned(entry=spec) for allocation_id, spec in live.items()}
    used_bytes = weight(entries_bytes=sum(spec.ByteSize() for spec in live.values()), count=len(live))
    rows_by_instance = dict(held)
    foreign_allocation_ids = {row.entry.allocation_id for row in held.values()} - host_rows.keys()
    refused: list[str] = []
    departed: list[str] = []
    complete = True
    # Known allocations come first: an instance may have left one of them for another on the same host.
    for status in sorted(statuses, key=lambda status: status.allocation_id not in host_rows):
        allocation_id, row = status.allocation_id, host_rows.get(status.allocation_id)
        is_deleted = status.state == messages.INSTANCE_STATE_DELETED
        try:
            if allocation_id in foreign_allocation_ids:
                raise _refuse("its allocation is another instance's")
            is_stale = _is_stale_copy(status, row, rows_by_instance.get(status.instance_id), arrival_key)
            if _claims_instance(status, row, is_stale=is_stale):
                _check_unclaimed(rows_by_instance.get(status.instance_id), status, node_id=node_id)
            own_secret_prefix = secret_prefix.format(status.instance_id)
            spec = _winner(status, row, now_ms=now_ms, secret_prefix=own_secret_prefix, is_restored=is_restored)
            # If the winner is not the database's own object, the database adopts it.
            is_adopted = spec is not live.get(allocation_id)
            if spec is not None and is_adopted:
                if row is not None and is_stale:  # the instance lives elsewhere now, so this copy must stop
                    spec = _set_aside(spec, row.entry)
                _check_same_instance(spec, rows_by_instance.get(spec.instance_id), is_restored=is_restored)
                _check_arrival_proof(status.spec, held.get(spec.instance_id), arrival_key, node_id=node_id)
                used_bytes = _checked_weight(used_bytes, spec, replaced=live.get(allocation_id))
        except Refused as refusal:
            if not is_deleted:  # a deleted instance uses no capacity, so its refusal does not matter
                refused.append(f"instance {shown(status.instance_id)}: {refusal.message}")
            continue
        if spec is not None:
            learned[allocation_id] = _learn(spec, status, adopted=is_adopted)
            if row is not None and spec.instance_id != row.entry.instance_id:  # the allocation has passed
                departed.append(row.entry.instance_id)
                rows_by_instance[row.entry.instance_id] = replace(row, awaits_host=True)
            rows_by_instance[spec.instance_id] = Held(entry=spec, node_id=node_id, ended=False)
        if _is_host_ahead(status, row, spec) and not is_deleted:
            # The report is incomplete until the host sends its newer spec, which it does after it has received the
            # database's version. A deleted instance uses no capacity, so it does not count.
            complete = False
    return Reading(
        learned=tuple(learned.values()),
        refused=tuple(refused),
        complete=complete and not refused,
        departed=tuple(departed),
    )


def _claims_instance(status: messages.InstanceStatus, row: Held | None, *, is_stale: bool) -> bool:
    """Return whether a status claims its instance for its allocation.

    A host that is behind does not: it names the instance that had the allocation before a migration or recovery.
    """
    return row is None or (status.changed_at_ms >= row.entry.changed_at_ms and not is_stale)


def _checked_weight(used_bytes: int, spec: messages.InstanceSpec, *, replaced: messages.InstanceSpec | None) -> int:
    """Return the weight of a host's section with one new or replaced spec. Refuse a spec that does not fit."""
    if replaced is None:
        total_bytes = used_bytes + weight(entries_bytes=spec.ByteSize(), count=1)
    else:
        total_bytes = used_bytes + spec.ByteSize() - replaced.ByteSize()
    if total_bytes > HOST_BYTES_MAX + _SLACK_BYTES:
        raise _refuse("the host has more instances than its spec can hold")
    return total_bytes


def _is_host_ahead(status: messages.InstanceStatus, row: Held | None, winner: messages.InstanceSpec | None) -> bool:
    """Return whether the host has an instance, or a version of its spec, that the database still lacks."""
    if winner is None:
        return row is None
    return status.changed_at_ms > winner.changed_at_ms


def _is_stale_copy(
    status: messages.InstanceStatus, row: Held | None, instance_row: Held | None, arrival_key: bytes
) -> bool:
    """Return whether a host still reports an instance that has since arrived on another host.

    This happens after a restore: the allocation's row is still the placeholder `NAME-new` of a forgotten migration, and
    the database has already learned of the instance's later arrival elsewhere.
    """
    if row is None or row.ended or not row.entry.left_over or row.entry.left_by != status.instance_id:
        return False
    if (
        instance_row is None
        or not (arrival_key and status.HasField("spec"))
        or status.spec.state == messages.INSTANCE_STATE_DELETED
    ):
        return False
    has_arrived_since = status.spec.changed_at_ms <= instance_row.entry.arrival.at_ms
    return has_arrived_since and arrivals.is_proven(
        instance_row.entry, arrival_key, node_id=instance_row.node_id, after=status.spec
    )


def _set_aside(stale: messages.InstanceSpec, placeholder: messages.InstanceSpec) -> messages.InstanceSpec:
    """Return the spec that stops a stale copy and keeps its disks, with the placeholder's id and addresses."""
    spec = handover.aside(stale, instance_id=placeholder.instance_id, name=placeholder.name, now_ms=0)
    handover.drop_rebuild(spec)
    spec.ClearField("networks")
    spec.networks.extend(placeholder.networks)
    return spec


def _check_unclaimed(row: Held | None, status: messages.InstanceStatus, *, node_id: str) -> None:
    """Refuse a status whose instance has another allocation, which only its host or an operator can release."""
    if row is not None and row.entry.allocation_id != status.allocation_id and not row.awaits_host:
        fix = f"`better-compute instances repair {row.entry.instance_id} --node {node_id}` takes this one"
        # This copy has no row, so only this message reveals that its host still answers for these floating IPs.
        if status.spec.floating_addresses and floating.are_valid(status.spec):
            floating_ips = (
                floating.address_in(ip_network(address.prefix)) for address in status.spec.floating_addresses
            )
            fix += f". It still has {', '.join(map(str, floating_ips))}, which another instance may have too"
        raise _refuse(
            f"it is {row.entry.name}, which the database has on node {row.node_id}; if that has forgotten a migration "
            f"or recovery, and that node does not report or you have deleted the instance there, {fix}"
        )


def _check_same_instance(spec: messages.InstanceSpec, row: Held | None, *, is_restored: bool) -> None:
    """Refuse a spec that claims a row which awaits its host, but describes a different instance.

    The IP addresses may differ, because a recovery can change them.
    """
    if row is not None and row.awaits_host:
        _check_identity(spec, row.entry, has_passed=True, is_restored=is_restored)
        if spec.name != row.entry.name and spec.state != messages.INSTANCE_STATE_DELETED:
            raise _refuse("its spec has another name")


def _check_arrival_proof(
    reported: messages.InstanceSpec, row: Held | None, arrival_key: bytes, *, node_id: str
) -> None:
    """Refuse a host's claim to an instance that awaits its host, unless an arrival proves the claim."""
    if row is None or not row.awaits_host or row.node_id == node_id:
        return
    if not (arrival_key and arrivals.is_proven(reported, arrival_key, node_id=node_id, after=row.entry)):
        fix = f"if it was, run `better-compute instances repair {row.entry.instance_id} --node {node_id}`"
        raise _refuse(f"nothing proves that {row.entry.name} was migrated or recovered to this host; {fix}")


def _winner(
    status: messages.InstanceStatus, row: Held | None, *, now_ms: int, secret_prefix: str, is_restored: bool
) -> messages.InstanceSpec | None:
    """Return the host's spec or the database's, whichever wins. None: the instance has no place in the section."""
    reported = status.spec if status.HasField("spec") else None
    # A migration or a recovery gives an allocation to another instance, with another name and perhaps another address.
    has_passed = (
        row is not None
        and status.instance_id != row.entry.instance_id
        and status.changed_at_ms > row.entry.changed_at_ms
    )
    is_on_host = status.state != messages.INSTANCE_STATE_DELETED
    if row is not None and row.ended and not (has_passed and is_on_host):
        # If the host was restored from a backup, it may have a deleted guest again. Send it the deletion once more.
        return row.entry if reported is not None and is_on_host else None
    # The database's spec wins unless the host has sent a newer one. Everything below checks that newer one.
    if reported is None or (row is not None and reported.changed_at_ms <= row.entry.changed_at_ms):
        return None if row is None or row.ended else row.entry
    if reported.changed_at_ms > now_ms + AHEAD_MAX_MS:
        raise _refuse("its spec is more than 2 hours ahead of the database's clock")
    if (reported.instance_id, reported.allocation_id) != (status.instance_id, status.allocation_id):
        raise _refuse("its spec has other ids")
    if row is not None and reported.state == messages.INSTANCE_STATE_DELETED:
        return _as_deleted(row.entry, reported, has_passed=has_passed)
    attachments.check_entry(reported)
    # An adopted spec gets signed, and the secret broker gives a host every secret that its signed spec refers to.
    if not all(ref.startswith(secret_prefix) for ref in entries.secret_refs(reported)):
        raise _refuse("its spec refers to a secret that is not its own")
    if row is not None:
        _check_identity(reported, row.entry, has_passed=has_passed, is_restored=is_restored)
    return _adopted_copy(reported, row)


def _as_deleted(
    stored: messages.InstanceSpec, reported: messages.InstanceSpec, *, has_passed: bool
) -> messages.InstanceSpec:
    """Return the database's spec with the deletion that the host has reported."""
    spec = messages.InstanceSpec.FromString(stored.SerializeToString())
    spec.state, spec.changed_at_ms = reported.state, reported.changed_at_ms
    if has_passed:  # the deleted instance is not the stored one, so it gets neither that one's secrets nor its name
        spec.instance_id = reported.instance_id
        spec.user_data_ref = spec.password_ref = spec.vendor_data_ref = spec.kept_seed_ref = ""
        spec.withheld_user_data_ref = ""
        spec.name = handover.suffixed(spec.name, "old")
        attachments.check_entry(spec)
    return spec


def _adopted_copy(reported: messages.InstanceSpec, row: Held | None) -> messages.InstanceSpec:
    """Return a copy of the host's spec for the database. Refuse one that would reopen a finished import."""
    spec = messages.InstanceSpec()
    spec.CopyFrom(reported)
    spec.DiscardUnknownFields()
    spec.made |= row is not None and row.entry.made  # never forget that the disks were created
    if row is not None and row.entry.imported.finished and imports.is_unfinished(spec):
        raise _refuse("its spec would reopen an import that was finished")
    return spec


def _check_identity(
    reported: messages.InstanceSpec, stored: messages.InstanceSpec, *, has_passed: bool, is_restored: bool
) -> None:
    """Refuse a host's newer spec that no forgotten request explains."""
    is_transferred = stored.transferred_at_ms < reported.transferred_at_ms <= reported.changed_at_ms
    # No request changes the runtime, and the name changes only when the allocation passes to another instance.
    keeps_runtime_and_name = reported.runtime == stored.runtime and (has_passed or reported.name == stored.name)
    has_other_network = not has_passed and reported.networks != stored.networks
    is_readdressed = stored.addresses_changed_at_ms < reported.addresses_changed_at_ms
    if (
        not keeps_runtime_and_name
        or (reported.owner != stored.owner and not is_transferred)
        or (has_other_network and not is_readdressed)
    ):
        raise _refuse("its spec has another name, owner, runtime or network")
    # A request could explain the rest. But only a restored database can have forgotten one, so any other refuses it.
    if has_other_network and not is_restored:
        options = "".join(f" --address {address}" for address in entries.plain_addresses(reported))
        repeat = f"`better-compute instances change-address {reported.instance_id}{options} --restart`"
        raise _refuse(f"its spec says that its address was changed; if the database has forgotten that, run {repeat}")
    if reported.owner != stored.owner and not is_restored:
        fix = f"if the database has forgotten that, repeat `better-compute instances transfer {reported.instance_id}`"
        raise _refuse(f"its spec says that it was transferred to {shown(reported.owner)}; {fix}")


def _learn(spec: messages.InstanceSpec, status: messages.InstanceStatus, *, adopted: bool) -> Learned:
    """Return the winning spec, updated with what its host has done, together with the reported state and usage."""
    # A host whose QEMU lacks the spec's machine type takes another, and the guest has got used to that one.
    machine_type = (
        hardware.find_machine_type_for_chipset(spec.kept_devices.chipset, status.machine_type) or spec.machine_type
    )
    if (status.made and not spec.made) or machine_type != spec.machine_type:
        spec = messages.InstanceSpec.FromString(spec.SerializeToString())
        spec.made |= status.made
        spec.machine_type = machine_type
    if status.import_closed and imports.is_unfinished(spec):  # a restored database has forgotten the finish
        spec = messages.InstanceSpec.FromString(spec.SerializeToString())
        spec.imported.finished = True
    if spec.state != messages.INSTANCE_STATE_DELETED:
        spec = pool_disks.with_filled(spec, status.pool.filled_disk_ids)
        spec = agent_use.with_failure(spec, status)  # a failed freeze of the guest's file systems
    usage = status.usage if status.HasField("usage") else None
    # The state in a status counts only if it is about this version of the spec, and this release knows the state.
    if status.changed_at_ms != spec.changed_at_ms or status.state not in messages.InstanceState.values():
        return Learned(entry=spec, adopted=adopted, usage=usage)
    is_done = status.state in (messages.INSTANCE_STATE_RUNNING, messages.INSTANCE_STATE_STOPPED)
    is_done |= status.reason == DISK_FULL  # the guest is only paused, and the host has carried out the spec
    # `remaining` is the spec without the work that the host has finished.
    remaining = snapshots.after(spec, done_ms=spec.changed_at_ms) if is_done else spec
    is_resized = is_done and remaining.resizing
    if is_resized:
        remaining = messages.InstanceSpec.FromString(remaining.SerializeToString())
        remaining.resizing = False
    return Learned(
        entry=remaining,
        adopted=adopted,
        shrunk=is_resized or len(remaining.snapshots) < len(spec.snapshots),
        reported=status.state,
        reason=printable(status.reason),
        message=printable(status.message),
        rebuilds=status.rebuilds if status.HasField("rebuilds") else None,
        usage=usage,
        since_ms=status.since_ms,
        open_disk_ids=frozenset(status.pool.held_disk_ids) if status.HasField("pool") else None,
    )


def _refuse(why: str) -> Refused:
    return refuse(Reason.CONFLICT, why)
