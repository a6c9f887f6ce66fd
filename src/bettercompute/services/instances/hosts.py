"""Reconcile one host with the database: apply its signed report, then publish the sections of its spec.

Both steps write only differences, so they may be repeated at any time. A host is *marked* while it needs reconciling. A
*statement* is its verified, signed report. To *adopt* an instance is to store the spec that a host reports, because a
restored database lacks it. See docs/vms/instance-states.md.

A report's `room` is the host's capacity, and an `entry` is an instance's spec. A `Reading` is the result of comparing a
report with the database, with one `Learned` item per instance. The `take` functions apply a report or a declared loss
to the database. `before` has the stored instances by id, as they were before the report.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from bettercompute import telemetry
from bettercompute.delivery.desired_state import overtaken_by
from bettercompute.errors import Bug
from bettercompute.protocol import messages
from bettercompute.protocol.frames import ProtocolError
from bettercompute.protocol.validation import validate_message
from bettercompute.services import specs
from bettercompute.services.backups import damage
from bettercompute.services.bookings import hosts as bookings
from bettercompute.services.capacity import memory, room
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import booked as booked_instances
from bettercompute.services.instances import editing, guards, rebuilds, rows
from bettercompute.services.instances.attachment_records import RECORDS
from bettercompute.services.instances.rows import OUT_OF_STEP
from bettercompute.services.ledger import traffic
from bettercompute.services.migration import departures, forgotten_moves, live_moves, losses
from bettercompute.services.network import block_announcers, contests, firewall_sources, nat_history, private_networks
from bettercompute.services.secrets.references import STORED_SCHEME, instance_prefix
from bettercompute.services.storage import disks, forgotten, left_behind, probes
from bettercompute.services.storage import snapshots as pool_snapshots
from bettercompute.store import capacity, channels, conditions, instance_samples, instances, lost_tail, pools, recovery
from bettercompute.store import specs as stored_specs
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Host, Instance
from bettercompute.store.notifications import notify_after_commit
from bettercompute.vms import sections, unchanged
from bettercompute.vms.sections import Held, Learned, Reading
from bettercompute.vms.states import HOST_FENCED, State, state_of
from bettercompute.vms.storage import pool_disks

__all__ = ["OUT_OF_STEP", "note_reports", "reconcile", "report_failure"]

_SHOWN_MAX: Final = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class _ReportOutcome:
    live: Sequence[messages.InstanceSpec]
    """The specs that the host must still get: all but those whose deletion is complete."""
    refused: Sequence[str] = ()
    """A message for each part of the report that was rejected."""
    complete: bool = False
    """The rows account for every instance on the host."""


async def note_reports(transaction: Transaction, statements: Sequence[messages.AttestedReportBody]) -> None:
    """Mark the hosts of these verified reports for the controller. It locks them, so call it before other writes."""
    by_node = {body.node_id: body for body in statements}
    if not by_node:
        return
    # Only a node that is or was enabled as a host has a row to lock.
    known_hosts = {row.node_id for row in await capacity.lock(transaction, node_ids=list(by_node))}
    if known_hosts:
        await room.mark(transaction, sorted(known_hosts))
    # A restored database may have forgotten a host. But root on any node could report instances and so pose as such a
    # host. Therefore only show a condition, and let an admin decide.
    for node_id in sorted(by_node.keys() - known_hosts):
        report = by_node[node_id]
        if report.HasField("room") and (report.instances or report.assignments):
            fix = f"`better-compute capacity enable {node_id}` takes them in"
            message = f"it has instances or bookings that the database does not know: if that was restored, {fix}"
            await _set_condition(transaction, node_id, reason="not-enabled", message=message)


async def reconcile(context: ServiceContext, transaction: Transaction, node_id: str) -> None:
    """Apply a marked host's report to the database, publish the host's new spec, and clear the mark."""
    locked = await room.lock_host(transaction, node_id, mark=False)
    if not (locked and locked.marked):
        return
    host = await instances.host(transaction, node_id, condition=OUT_OF_STEP)
    if host is None:
        return

    # Apply the report, or the loss of the host.
    booked = await bookings.take(context, transaction, node_id, statement=host.statement, now_ms=host.now_ms)
    # `losses.take` returns None unless an admin has declared the host lost.
    lost_specs = await losses.take(context, transaction, node_id)
    is_lost = lost_specs is not None
    if lost_specs is None:
        outcome = await _take_changed_report(context, transaction, node_id, host, knows_bookings=booked.complete)
    else:
        outcome = _ReportOutcome(live=lost_specs)
    live = outcome.live  # the specs that the host must still get; this is unrelated to live migrations
    # `awaited_peers` maps each instance in a forgotten live migration to the other host, which has not reported yet.
    awaited_peers = await forgotten_moves.recreate_missing_workflows(context, transaction, node_id, live)
    if outcome.complete:
        live = await live_moves.end_forgotten(
            context, transaction, node_id, live, now_ms=host.now_ms, spared=awaited_peers
        )
        if _is_first_report_since_restore(host):  # hosts that are out of sync may have waited for this report
            await instances.mark_out_of_step(transaction, condition=OUT_OF_STEP)
    # `granted` has the GPUs whose handover the node has confirmed, by booking. Instances start and stop with them.
    if booked.granted is not None and outcome.complete:
        live = await booked_instances.follow(context, transaction, node_id, live, booked.granted, now_ms=host.now_ms)

    # Build and publish the host's spec, and record the report's routes, NAT leases and pool probes on the way.
    memberships = await pools.hosts(transaction, node_id=node_id)
    live = await _without_copies_to_keep(transaction, node_id, live, memberships)
    section = sections.compose(await _fill_in_disks(context, transaction, node_id, live))
    report = None if is_lost else host.statement
    section.blocks.extend(await block_announcers.record_reported_routes(transaction, node_id, report))
    lease_conflicts = await nat_history.record_reported_leases(transaction, node_id, report, live)
    await probes.record_results(transaction, memberships, () if report is None else report.pools)
    section.pools.extend(membership.message for membership in memberships)
    if section.pools and outcome.complete and host.statement is not None:
        await forgotten.release_stale_attachments(transaction, node_id, host.statement)
    omitted_firewalls = await firewall_sources.add_members_to_host_spec(section, transaction)
    await _publish(context, transaction, node_id, host, section, booked, is_lost=is_lost)

    refusals = [*outcome.refused, *booked.refused, *omitted_firewalls, *lease_conflicts]
    refusals += [
        f"instance {key} is in a live migration with {peer}: wait for its report" for key, peer in awaited_peers.items()
    ]
    await _show_refusals(transaction, node_id, host, refusals)
    await room.unmark(transaction, node_id)


async def report_failure(queries: Queries, node_id: str, error: str) -> None:
    """Show operators why the controller cannot serve a host. The next success clears it."""
    await _set_condition(queries, node_id, reason="controller-failed", message=error)


async def _without_copies_to_keep(
    transaction: Transaction, node_id: str, live: Sequence[messages.InstanceSpec], memberships: Sequence[pools.PoolHost]
) -> Sequence[messages.InstanceSpec]:
    """Return the specs without the old copies of VMs whose new host has not reported them yet.

    The old host must not learn of a copy's deletion before then. See `left_behind`.
    """
    is_fenced = any(membership.fence for membership in memberships)
    if is_fenced or any(spec.left_over and pool_disks.is_pooled(spec) for spec in live):
        withheld = await left_behind.find_allocations_to_keep(transaction, node_id, is_fenced=is_fenced)
        live = [spec for spec in live if spec.instance_id not in withheld]
    return live


async def _show_refusals(transaction: Transaction, node_id: str, host: Host, refused: Sequence[str]) -> None:
    """Show the first refusals in the host's condition, or clear it if there are none."""
    message = "; ".join(refused[:_SHOWN_MAX])
    if len(refused) > _SHOWN_MAX:
        message += f"; and {len(refused) - _SHOWN_MAX} more"
    problem = f"entry-refused: {message}" if message else ""
    if problem != host.problem:  # that is the stored condition, as "reason: message"
        await _set_condition(transaction, node_id, reason="entry-refused" if message else "", message=message)


async def _take_changed_report(
    context: ServiceContext, transaction: Transaction, node_id: str, host: Host, *, knows_bookings: bool
) -> _ReportOutcome:
    """Apply a report, skipping the instances whose status is the same as in the last one."""
    # `digests` are the hashes of the statuses that were applied (see `vms.unchanged`). `unreported_after_ms` is set
    # from a database restore until a newer report has been stored completely, and nothing is skipped during that time.
    skipped: Sequence[messages.InstanceSpec] = ()
    digests = b""
    if host.statement is not None and host.statement.instances and host.unreported_after_ms is None:
        converged = await instances.list_converged_on_host(transaction, node_id)
        skipped, changed_report, digests = unchanged.compare(host.statement, converged, taken=host.taken_digests)
        host = replace(host, statement=changed_report)
    skipped_ids = [spec.allocation_id for spec in skipped]
    outcome = await _take_report(context, transaction, node_id, host, skipped_ids, knows_bookings=knows_bookings)
    if outcome.refused or not outcome.complete:
        digests = b""  # skip nothing next time
    if digests != host.taken_digests:
        await instances.set_stored_status_digests(transaction, node_id, digests)
    return replace(outcome, live=[*skipped, *outcome.live])


async def _take_report(
    context: ServiceContext,
    transaction: Transaction,
    node_id: str,
    host: Host,
    skipped_ids: Sequence[str],
    *,
    knows_bookings: bool,
) -> _ReportOutcome:
    """Store a report's instances, usage and capacity. `knows_bookings`: the database has all bookings of the host."""
    body = host.statement
    is_usable, refused = _validate_report(body)
    # A report without runtimes is a GPU node's, and says nothing about instances.
    describes_instances = body is not None and is_usable and bool(body.room.runtimes)
    statuses = body.instances if body is not None and describes_instances else ()
    before = await _lock_instances(transaction, node_id, statuses, skipped_ids)
    _wake_migration_workers(transaction, before)
    if body is None or not describes_instances:  # store only the capacity, and leave the instances as they are
        if body is not None:
            reported_capacity = body.room if is_usable else None
            session_id = body.session_id if knows_bookings else ""
            await room.take_room(
                transaction, node_id, reported_capacity, at_ms=max(0, body.at_ms), session_id=session_id
            )
        return _ReportOutcome(live=[instance.entry for instance in before.values()], refused=refused)

    # Compare the report with the database, and settle the differences.
    is_restored = await _may_have_forgotten_changes(transaction, node_id, statuses)
    reading = await _compare_with_stored(transaction, body, before, now_ms=host.now_ms, is_restored=is_restored)
    await _note_forgotten_changes(transaction, node_id, reading, before)
    refused += reading.refused
    reading = await _settle_rebuilds(context, transaction, node_id, reading, before)
    await _adopt_allocations(transaction, node_id, reading)
    before = await departures.reconcile_moved_instances(context, transaction, reading, before, node_id=node_id)
    live = [item.entry for item in reading.learned if not _is_deletion_complete(item)]
    refused += await _adopt_attachments(transaction, node_id, live, before)

    # Store the instances, and then their usage and the host's capacity.
    current = [item for item in reading.learned if not _predates_fence(item, before.get(item.entry.instance_id))]
    await editing.store_reported_instances(
        context, transaction, current, node_id=node_id, before=before, by=f"node/{node_id}", boot_id=body.boot_id
    )
    await pool_snapshots.sync_from_host_report(transaction, statuses, reading.learned, before=before)
    await contests.record_lost_host_releases(transaction, node_id, statuses, reading.learned)
    usage = await instances.put_usage(transaction, reading.learned, at_ms=body.at_ms)
    await traffic.record(transaction, usage, host)
    await instance_samples.put(transaction, reading.learned, at_ms=body.at_ms)
    await _record_disk_usage(transaction, node_id, statuses, live)
    overcommits_memory = host.memory_factor > 1
    if overcommits_memory or memory.find_worst_problem(body.room):
        await memory.record_usage_report(context, transaction, body)
    # If the database cannot account for everything on the host, store no session id. The host then counts as
    # `not-reported`, and gets no new instances.
    session_id = body.session_id if reading.complete and knows_bookings else ""
    await room.take_room(transaction, node_id, body.room, at_ms=body.at_ms, session_id=session_id)
    return _ReportOutcome(live=live, refused=refused, complete=reading.complete)


def _validate_report(body: messages.AttestedReportBody | None) -> tuple[bool, list[str]]:
    """Return whether a report is usable, and the refusal if it is invalid."""
    if body is None or not body.HasField("room"):
        return False, []
    try:
        validate_message(body)
    except ProtocolError as error:
        return False, [f"its report is invalid: {error.message}"]
    return True, []


async def _lock_instances(
    transaction: Transaction, node_id: str, statuses: Sequence[messages.InstanceStatus], skipped_ids: Sequence[str]
) -> dict[str, Instance]:
    """Return the stored instances that a report concerns, by id. Lock those that another host could claim."""
    if any(status.HasField("spec") for status in statuses):
        await instances.lock_adoptions(transaction)
    found = await instances.of_host(transaction, node_id, statuses=statuses, except_allocations=skipped_ids)
    before = {instance.instance_id: instance for instance in found}
    hostless_ids = [instance_id for instance_id, instance in before.items() if instance.awaits_host]
    for instance_id in hostless_ids:
        before[instance_id] = await rows.lock_hostless_instance(transaction, instance_id) or before[instance_id]
    # If the host was declared lost and has returned, reactivate its instances.
    before |= await losses.take_back(
        transaction, [instance for instance in before.values() if instance.node_id == node_id]
    )
    return before


def _wake_migration_workers(transaction: Transaction, before: dict[str, Instance]) -> None:
    # `part_of` is set on the hidden copy that a migrating instance has on its other host.
    if any(instance.part_of is not None or instance.entry.HasField("move") for instance in before.values()):
        # A migration's stages and its hidden copy publish no event, so wake the workers as such an event would.
        notify_after_commit(transaction, {channels.OUTBOX: [telemetry.EVENT_INSTANCE_CHANGED]})


async def _may_have_forgotten_changes(
    transaction: Transaction, node_id: str, statuses: Sequence[messages.InstanceStatus]
) -> bool:
    """Return whether the report has a transfer or a change of IP addresses that a restored database may lack."""
    has_such_change = any(status.spec.transferred_at_ms or status.spec.addresses_changed_at_ms for status in statuses)
    return has_such_change and await lost_tail.may_host_know_more(transaction, node_id)


async def _note_forgotten_changes(
    transaction: Transaction, node_id: str, reading: Reading, before: dict[str, Instance]
) -> None:
    """Record that the host is ahead of the database, and since when."""
    if forgotten_at_ms := [item.entry.changed_at_ms for item in reading.learned if _was_forgotten(item, before)]:
        await recovery.record_host_ahead_of_database(transaction, node_id, changed_at_ms=min(forgotten_at_ms))


async def _settle_rebuilds(
    context: ServiceContext, transaction: Transaction, node_id: str, reading: Reading, before: dict[str, Instance]
) -> Reading:
    """Act on the reported results of restores and rebuilds, and return the reading with the settled specs."""
    for item in reading.learned:
        if old := before.get(item.entry.instance_id):
            await damage.record_restore_damage(context, transaction, item, node_id=node_id, reason_before=old.reason)
    # A status from before a fence is not stored, so it must not delete disks that the stored spec goes on listing.
    settled = [
        item
        if _predates_fence(item, before.get(item.entry.instance_id))
        else await rebuilds.finish_or_revert_from_report(context, transaction, item, node_id=node_id)
        for item in reading.learned
    ]
    return replace(reading, learned=tuple(settled))


async def _adopt_allocations(transaction: Transaction, node_id: str, reading: Reading) -> None:
    """Store the allocations of instances that were adopted or have shrunk."""
    for item in reading.learned:
        if (item.adopted or item.shrunk) and not await room.adopt(transaction, node_id, item.entry):
            raise Bug(f"allocation {item.entry.allocation_id} is another node's, although no instance has it")


async def _adopt_attachments(
    transaction: Transaction, node_id: str, live: Sequence[messages.InstanceSpec], before: dict[str, Instance]
) -> list[str]:
    """Record the attachments that the specs name, and return the refusals."""
    # A migration's copy shares the attachments of its instance, so it must not claim them.
    copy_ids = {key for key, instance in before.items() if instance.part_of is not None}
    originals = [spec for spec in live if spec.instance_id not in copy_ids]
    refused: list[str] = []
    for kind in RECORDS:
        if kind.adopt:
            refused += await kind.adopt(transaction, originals, node_id)
    return refused


async def _record_disk_usage(
    transaction: Transaction,
    node_id: str,
    statuses: Sequence[messages.InstanceStatus],
    live: Sequence[messages.InstanceSpec],
) -> None:
    live_ids = {spec.allocation_id for spec in live}
    counted = [status for status in statuses if status.allocation_id in live_ids]
    await capacity.set_disk_usage(transaction, counted, node_id=node_id)


async def _fill_in_disks(
    context: ServiceContext, transaction: Transaction, node_id: str, live: Sequence[messages.InstanceSpec]
) -> Sequence[messages.InstanceSpec]:
    """Add the Ceph images and keys that storage agents have created to the specs of pooled instances.

    Return all specs, changed or not.
    """
    pooled = [spec for spec in live if pool_disks.is_pooled(spec) and spec.state != messages.INSTANCE_STATE_DELETED]
    filled = await disks.specs_with_signed_disks(transaction, pooled) if pooled else []
    newer = {new.instance_id: new for old, new in zip(pooled, filled, strict=True) if new != old}
    if newer:
        caller = editing.make_system_caller(context, specs.CONTROLLER, overrules=guards.CANNOT_WAIT)
        for stored in await instances.get_many(transaction, list(newer)):
            new_spec = newer[stored.instance_id]
            # Advance by the minimum, so that after a restore this spec cannot override a newer one that the host has.
            new_spec.changed_at_ms += 1
            await editing.write(caller, transaction, new_spec, before=stored, node_id=node_id)
    return [newer.get(spec.instance_id, spec) for spec in live]


async def _compare_with_stored(
    queries: Queries, body: messages.AttestedReportBody, before: dict[str, Instance], *, now_ms: int, is_restored: bool
) -> Reading:
    stored = {
        key: Held(
            entry=instance.entry,
            node_id=instance.node_id,
            ended=instance.state is State.DELETED,
            awaits_host=instance.awaits_host,
        )
        for key, instance in before.items()
    }
    secret_prefix = STORED_SCHEME + instance_prefix("{}")  # `read_report` puts each instance's id into the braces
    needs_proofs = any(row.awaits_host or row.entry.left_over for row in stored.values())
    arrival_key = await recovery.get_arrival_signing_key(queries) if needs_proofs else b""
    return sections.read_report(
        body.instances,
        stored,
        node_id=body.node_id,
        now_ms=now_ms,
        secret_prefix=secret_prefix,
        is_restored=is_restored,
        arrival_key=arrival_key,
    )


def _was_forgotten(item: Learned, before: dict[str, Instance]) -> bool:
    """Return whether the host has a newer spec than the database, or one that the database lacks."""
    old = before.get(item.entry.instance_id)
    return item.adopted and (old is None or old.entry.changed_at_ms < item.entry.changed_at_ms)


def _is_first_report_since_restore(host: Host) -> bool:
    """Return whether the database has awaited a new report of the host since a restore, and this is such a report."""
    after_ms = host.unreported_after_ms
    return after_ms is not None and host.statement is not None and host.statement.at_ms > after_ms


def _predates_fence(item: Learned, old: Instance | None) -> bool:
    """Return whether a status is from before its host was fenced.

    The last report of an offline host is applied repeatedly, and still says that its guests run.
    """
    is_fenced = old is not None and old.reason == HOST_FENCED and old.host_away_since_ms is not None
    return is_fenced and not item.adopted


def _is_deletion_complete(item: Learned) -> bool:
    return state_of(wanted=item.entry.state, reported=item.reported) is State.DELETED


async def _publish(
    context: ServiceContext,
    transaction: Transaction,
    node_id: str,
    host: Host,
    section: messages.InstancesSection,
    booked: bookings.Taken,
    *,
    is_lost: bool,
) -> None:
    """Put the instances' `section` and the bookings into the node's spec, and publish it if the node needs it."""
    locked = await stored_specs.lock(transaction, node_id=node_id)
    if locked is None:
        return
    current = messages.NodeSpec() if locked.body is None else locked.body.full
    # `segments` are the host's private networks, and `private_cards` an instance's NICs in them.
    if current.instances.segments or any(instance.private_cards for instance in section.instances):
        reported_capacity = messages.HostRoom() if host.statement is None or is_lost else host.statement.room
        link = reported_capacity.link if reported_capacity.HasField("link") else None
        await private_networks.write_into(section, transaction, node_id, link=link)
    spec = messages.NodeSpec()
    spec.CopyFrom(current)
    if _controller_manages_section(host, new=section, current=current.instances):
        spec.instances.CopyFrom(section)
        spec.instances.SetInParent()
        spec.instances.cpu_model = host.cpu_model
        spec.instances.thin_disks = host.disk_factor > 1
        if host.memory_factor > 1:
            spec.instances.memory_overcommit.ratio = host.memory_factor
            spec.instances.memory_overcommit.keep_bytes = host.keep_memory_bytes
        # An old daemon may still be enabled for GPU bookings. It would never converge on a spec with this section, so
        # leave the empty section out.
        if not section.instances and _is_too_old_for_instances(host):
            spec.ClearField("instances")
    booked.write_into(spec)
    if spec != current or _has_another_spec(host, locked):
        await specs.publish(
            transaction,
            locked,
            spec,
            node_id=node_id,
            trust_domain=context.trust_domain,
            signing=context.signing,
            issued_by=specs.CONTROLLER,
            why="instances changed",
        )


def _controller_manages_section(
    host: Host, *, new: messages.InstancesSection, current: messages.InstancesSection
) -> bool:
    """Return whether this controller writes the node's section `instances`. On other nodes, operators manage it."""
    has_content = bool(new.instances or new.pools or new.blocks)  # `blocks` are null routes
    # The instance specs that this controller writes always have a `changed_at_ms`.
    has_written_before = bool(current.blocks) or any(spec.changed_at_ms for spec in current.instances)
    return host.enabled or has_content or has_written_before


def _is_too_old_for_instances(host: Host) -> bool:
    """Return whether the host's daemon is too old to run instances, judging by the fields of its report."""
    report = host.statement
    return report is not None and not report.knows_assignments and not report.HasField("room")


def _has_another_spec(host: Host, locked: stored_specs.LockedSpec) -> bool:
    """Return whether the host has a spec that a restored database has lost, so that a new one must be published.

    The host reports the instances that the database lacks only after it has received a new spec.
    """
    # `overtaken_by` returns the host's spec generation if that is higher than the database's.
    if overtaken_by(locked.generations) is not None:
        return True
    # The restored database may also have published other content under the generation that the host already has.
    return (
        host.statement is not None
        and locked.body is not None
        and host.statement.applied_generation == locked.body.generation
        and host.statement.spec_sha256 != locked.body.spec_sha256
    )


async def _set_condition(queries: Queries, node_id: str, *, reason: str, message: str) -> None:
    """Show that the host is out of sync with the database. An empty `reason` clears the condition."""
    condition = conditions.NewCondition(
        node_id=node_id,
        type=OUT_OF_STEP,
        source="controller",
        status=conditions.TRUE if reason else conditions.FALSE,
        reason=reason,
        message=message,
    )
    await conditions.set_all(queries, [condition])
