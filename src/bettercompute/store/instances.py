"""Instances and their usage. An instance changes only under the lock on its host's row of `capacity`.

An *allocation* is an instance's resources on one host. Fields named `entry` hold an instance's spec. A host's *section*
is the part of its node's spec that lists its instances. A `Learned` is an instance as updated from its host's report.
A host is *out of step* while it has the condition `OUT_OF_STEP`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import date
from ipaddress import ip_address
from typing import Any, Final

from bettercompute.billing.meters import holding_of
from bettercompute.billing.quotas import Holding
from bettercompute.delivery.selectors import Requirement
from bettercompute.protocol import messages
from bettercompute.store import transfers
from bettercompute.store.columns import columns
from bettercompute.store.database import Database, Queries, Row, Transaction
from bettercompute.store.label_matching import scope_arguments
from bettercompute.vms import labels
from bettercompute.vms.backups import snapshots
from bettercompute.vms.guest import hardware
from bettercompute.vms.sections import Learned, weight
from bettercompute.vms.states import HOST_UNKNOWN, State, derive_state, state_after_transition

__all__ = [
    "EVERYTHING",
    "DayOfUsage",
    "Host",
    "Instance",
    "Scope",
    "beginning_with",
    "count_addresses",
    "delete_ended",
    "get",
    "get_many",
    "has_allocation",
    "host",
    "list_page",
    "lock",
    "lock_adoptions",
    "lock_name",
    "lock_uncounted",
    "mark_out_of_step",
    "named",
    "of_booking",
    "of_host",
    "put",
    "put_usage",
    "remove",
    "reveal",
    "set_given_up",
    "usage",
    "weight_of_host",
]

_UUID_LENGTH: Final = 36

OUT_OF_STEP: Final = "InstancesOutOfStep"
"""The condition of a host whose report cannot be applied completely, or whose section cannot be published."""
_AFTER_EVERY_ID: Final = "g"  # ids are hexadecimal
# An IP address or the start of one: hex digits with at least one dot or colon.
_LIKE_AN_ADDRESS: Final = re.compile(r"[0-9a-f]*[.:][0-9a-f.:]*")
# The quota counts that each instance's row stores: the fields of `Holding` before `backups`.
_QUOTA_COLUMNS: Final = Holding._fields[: Holding._fields.index("backups")]
# The array arguments of the statement `instances.put`.
_WRITTEN_COLUMNS: Final = (
    "instance_ids",
    "allocation_ids",
    "entries",
    "names",
    "owners",
    "reported",
    "states",
    "reasons",
    "messages",
    "references",
    "suspensions",
    *_QUOTA_COLUMNS,
    "throttles",
    "folded_titles",
    "label_terms",
    "spread_group_ids",
    "included_backups",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Instance:
    """An instance: its spec, and the status that its host has reported."""

    entry: messages.InstanceSpec
    node_id: str
    reported: int
    """The state that its host has reported, as the number of the protocol's enum."""
    state: State
    """Derived from the spec and `reported`. It is `starting` or `stopping` while the host applies any change.

    `steady_state` hides that for a change that needs no restart. Users see `shown_state`.
    """
    reason: str
    message: str
    state_since_ms: int
    created_at_ms: int
    created_by: str
    host_away_since_ms: int | None
    part_of: str | None = None
    """Set on the hidden row of a migration's second allocation: the id of the instance that is migrated."""
    given_up: bool = False
    """Its allocation has ended, because its host was declared lost."""
    gpu_model: str = ""
    """The model of its permanently assigned GPUs."""
    site: str = ""
    """The site of its host."""
    steady_since_ms: int | None = None
    """When the guest really began to run or to be stopped. None: `state_since_ms` tells that.

    It is set by a change that needs no restart, because such a change moves `state` and `state_since_ms` all the same.
    """
    provisioning: bool = False
    """It has been in no state but `starting` and `failed`."""
    outdated: bool = False
    """Its host has not reported since the database was restored."""
    ran_in_boot: str | None = None
    """The host's boot id when the VM last ran. Empty: it has not run yet. None: the VM is meant to be off."""
    outage: str | None = None
    """The cause of its ongoing outage."""

    @property
    def awaits_host(self) -> bool:
        """Whether it has left `node_id` for a host that a restored database does not know yet."""
        return self.given_up and self.state is State.LOST and self.reason == HOST_UNKNOWN

    @property
    def steady_state(self) -> State:
        """Return its state, but do not show a change that needs no restart as starting or stopping."""
        return self.state if self.steady_since_ms is None else state_after_transition(self.state)

    @property
    def shown_state(self) -> State:
        """Return the state that users see.

        This is `steady_state`, except during a snapshot operation: a program that requests a snapshot and then waits
        for `running` must find the snapshot taken by then.
        """
        return self.steady_state if snapshots.is_settled(self.entry) else self.state

    @property
    def instance_id(self) -> str:
        """Return its id."""
        return self.entry.instance_id


@dataclass(frozen=True, slots=True, kw_only=True)
class Scope:
    """Which instances somebody may see."""

    owner: str | None = None
    """None: instances of every owner."""
    labels: Sequence[Requirement] = ()
    """The labels that the instances' hosts must have. Each requirement has a single value."""
    owner_prefix: str | None = None
    """The owner's name must begin with this. Even an empty prefix excludes instances without an owner."""

    def has_owner(self, owner: str) -> bool:
        """Return whether this owner's instances may be within the scope."""
        if self.owner_prefix is not None and not (owner and owner.startswith(self.owner_prefix)):
            return False
        return self.owner in {None, owner}


EVERYTHING: Final = Scope()


@dataclass(frozen=True, slots=True, kw_only=True)
class Host:
    """What the controller needs to know of a host, and the database's time."""

    enabled: bool
    statement: messages.AttestedReportBody | None
    """The host's newest report whose signature was verified."""
    problem: str
    """The reason and message of the condition that was passed to `host`. Empty: that condition is not true."""
    now_ms: int
    cpu_model: str = ""
    disk_factor: float = 1
    """The overcommit ratio for disks, as `memory_factor` is for memory."""
    reported_at_ms: int = 0
    """The time of the last report that was stored in the instance rows."""
    unreported_after_ms: int | None = None
    """The time of its last report before a restore. None: a later report has been stored completely."""
    taken_digests: bytes = b""
    """Digests of the last stored instance statuses, for skipping unchanged instances. See `vms.unchanged`."""
    memory_factor: float = 1
    keep_memory_bytes: int = 0
    """The memory that the host keeps for itself."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UsageIncrease:
    """The traffic that one allocation has sent since the last report, and the day on which it counts."""

    instance_id: str
    day: date
    running_ms: int
    """How long the guest has run since the last report. It only tells over which period the bytes were sent."""
    sent_bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class DayOfUsage:
    """What an instance has used on one day (UTC)."""

    instance_id: str
    name: str
    owner: str
    day: date
    running_ms: int
    cpu_ms: int
    received_bytes: int
    sent_bytes: int
    gpus: int = 0
    is_shared: bool = False
    """It was transferred on that day, so this has the use of two owners. `owner` is the later one."""


async def get(queries: Queries, instance_id: str) -> Instance | None:
    """Return an instance, also a deleted one."""
    return next(iter(await get_many(queries, [instance_id])), None)


async def get_many(queries: Queries, instance_ids: Sequence[str]) -> list[Instance]:
    """Return those of these instances that exist, ordered by id."""
    rows = await queries.fetch("instances.get", instance_ids=list(instance_ids)) if instance_ids else []
    return [_instance(row) for row in rows]


def _instance(row: Row) -> Instance:
    values: dict[str, Any] = {name: row[name] for name in Instance.__dataclass_fields__}
    values["entry"] = messages.InstanceSpec.FromString(row["entry"])
    values["state"] = State(row["state"])
    return Instance(**values)


async def failed_with_image(queries: Queries, sha256: bytes = b"") -> list[Instance]:
    """Return the instances that have failed because of an image. With a hash, only those whose spec has it."""
    rows = await queries.fetch("instances.failed_with_image", sha256=sha256)
    return await get_many(queries, [row["instance_id"] for row in rows])


async def list_page(
    database: Database,
    scope: Scope = EVERYTHING,
    *,
    after: str = "",
    page_size: int,
    name: str | None = None,
    node_id: str | None = None,
    state: State | None = None,
    with_deleted: bool = False,
    reference: str | None = None,
    label_terms: Sequence[str] = (),
    search: str = "",
    steady: bool = False,
) -> list[Instance]:
    """Return instances in the order of their ids, which is that of their age.

    `search` is a part of a name, title or host name, or the start of an id or an IP address. Unless the scope is one
    owner's, it may also be a part of the owner. `label_terms` come from `labels.parse_filter`.
    With `steady`, `state` means `Instance.steady_state`.
    """
    search = labels.fold_for_search(search)
    filters = {"name": name, "node_id": node_id, "state": state, "with_deleted": with_deleted, **_scope_filters(scope)}
    filters |= {
        "label_terms": json.dumps(list(label_terms)) if label_terms else None,
        "search": search or None,
        "steady": steady,
        "found_ids": await _ids_with_address(database, search, scope) if _LIKE_AN_ADDRESS.fullmatch(search) else [],
    }
    rows = await _fetch_with_custom_plan(
        database, "instances.choose", after=after, beginning="", page_size=page_size, reference=reference, **filters
    )
    return await get_many(database, [row["instance_id"] for row in rows])


async def beginning_with(queries: Queries, beginning: str, scope: Scope, *, page_size: int) -> list[Instance]:
    """Return the first instances whose ids begin with a text, also deleted ones."""
    unused_filters = ("name", "reference", "node_id", "state", "label_terms", "search", "found_ids")
    filters = {
        **dict.fromkeys(unused_filters),
        "steady": False,
        "with_deleted": True,
        **_scope_filters(scope),
    }
    rows = await queries.fetch("instances.choose", after="", beginning=beginning, page_size=page_size, **filters)
    return await get_many(queries, [row["instance_id"] for row in rows])


async def named(queries: Queries, name: str, *, owner: str | None) -> dict[str, State]:
    """Return the states of the instances with this name that are not deleted, by id. `owner=None` means any owner."""
    rows = await queries.fetch("instances.named", name=name)
    return {row["instance_id"]: State(row["state"]) for row in rows if owner in {None, row["owner"]}}


async def with_uuid(queries: Queries, uuid: str) -> list[Instance]:
    """Return the instances that are not deleted and whose guests see this UUID."""
    candidate_ids = await _ids_mentioning(queries, uuid)
    # A spec need not contain the UUID: by default, it is derived from the id of the instance's first allocation.
    if hardware.may_be_first_uuid(uuid):
        rows = await queries.fetch("instances.allocations")
        candidate_ids += [row["instance_id"] for row in rows if hardware.first_uuid(row["allocation_id"]) == uuid]
    candidates = await get_many(queries, candidate_ids)
    return [instance for instance in candidates if hardware.machine_uuid(instance.entry) == uuid]


async def with_mac_address(queries: Queries, mac_address: str) -> list[Instance]:
    """Return the instances that are not deleted and whose first NIC has this MAC address."""
    found = await get_many(queries, await _ids_mentioning(queries, mac_address))
    return [
        instance for instance in found if any(network.mac_address == mac_address for network in instance.entry.networks)
    ]


async def lock_name(transaction: Transaction, name: str, *, owner: str) -> int:
    """Wait for other creates of this name. Return the database's time."""
    [row] = await transaction.fetch("instances.lock_name", name=name, owner=owner)
    return int(row["now_ms"])


async def lock(transaction: Transaction, instance_id: str) -> None:
    """Lock an instance whose host was forgotten, so that there is no host's lock to take."""
    await transaction.execute("instances.lock", instance_id=instance_id)


async def lock_uncounted(transaction: Transaction, *, page_size: int) -> list[Instance]:
    """Lock and return instances that were last written without their quota counts, as by an earlier release."""
    rows = await transaction.fetch("instances.lock_uncounted", page_size=page_size)
    return await get_many(transaction, [row["instance_id"] for row in rows])


async def lock_adoptions(transaction: Transaction) -> None:
    """Take the lock for adopting instances that a host reports and the database lacks."""
    await transaction.execute("instances.lock_adoptions")


async def lock_imports(transaction: Transaction) -> None:
    """Wait for other requests that begin an import."""
    await transaction.execute("instances.lock_imports")


async def set_switching(transaction: Transaction, instance_id: str, *, is_switching: bool) -> None:
    """Record whether an import is switching over: the source VM is shut down, and the new guest has not answered."""
    await transaction.execute("instances.set_switching", instance_id=instance_id, is_switching=is_switching)


async def of_host(
    queries: Queries,
    node_id: str,
    *,
    statuses: Sequence[messages.InstanceStatus],
    except_allocations: Sequence[str] = (),
) -> list[Instance]:
    """Return a host's instances that are not deleted, and every instance that shares an id with one of the statuses."""
    rows = await queries.fetch(
        "instances.of_host",
        node_id=node_id,
        instance_ids=[status.instance_id for status in statuses],
        allocation_ids=[status.allocation_id for status in statuses],
        except_allocations=list(except_allocations),
    )
    return await get_many(queries, [row["instance_id"] for row in rows])


async def list_converged_on_host(queries: Queries, node_id: str) -> list[tuple[bytes, int]]:
    """Return the serialized spec and the reported state of those instances whose host has nothing left to do."""
    # "Steady" here means that `state` is `running`, `stopped` or `off`. It is unrelated to `Instance.steady_state`.
    return [(row["entry"], row["reported"]) for row in await queries.fetch("instances.steady_on_host", node_id=node_id)]


async def set_stored_status_digests(transaction: Transaction, node_id: str, digests: bytes) -> None:
    """Record the digests of the statuses in a locked host's report that have been stored in the rows."""
    await transaction.execute("instances.set_taken_digests", node_id=node_id, digests=digests)


async def of_booking(queries: Queries, booking_id: str, *, node_id: str) -> list[Instance]:
    """Return the instances that a booking has on a host, unless they are being deleted."""
    on_host = await of_host(queries, node_id, statuses=())
    booked = (instance for instance in on_host if instance.entry.booking_id == booking_id)
    return [instance for instance in booked if instance.entry.state != messages.INSTANCE_STATE_DELETED]


async def list_booked(queries: Queries) -> list[Instance]:
    """Return the instances that were created in a booking, unless they are being deleted. It scans all instances."""
    # No column has the booking. So search the specs for the bytes that precede a booking's id, and check each match.
    marker = messages.InstanceSpec(booking_id="0" * _UUID_LENGTH).SerializeToString()[:-_UUID_LENGTH]
    rows = await queries.fetch("instances.with_marker", marker=marker)
    found = await get_many(queries, [row["instance_id"] for row in rows])
    return [instance for instance in found if instance.entry.booking_id]


async def has_allocation(queries: Queries, allocation_id: str) -> bool:
    """Return whether an instance has this allocation, also a deleted one."""
    return bool(await queries.fetch("instances.has_allocation", allocation_id=allocation_id))


async def weight_of_host(queries: Queries, node_id: str) -> int:
    """Return how much of `sections.HOST_BYTES_MAX` a host's specs take."""
    return (await weights_of_hosts(queries, [node_id]))[node_id]


async def weights_of_hosts(queries: Queries, node_ids: Sequence[str]) -> dict[str, int]:
    """Return the `weight_of_host` of each host."""
    rows = await queries.fetch("instances.weight", node_ids=list(node_ids))
    return {row["node_id"]: weight(entries_bytes=row["entries_bytes"], count=row["count"]) for row in rows}


async def count_addresses(queries: Queries, instance_ids: Sequence[str]) -> dict[str, int]:
    """Return how many addresses are recorded for each of these instances that has any."""
    rows = await queries.fetch("instances.count_addresses", instance_ids=list(instance_ids)) if instance_ids else []
    return {row["instance_id"]: row["count"] for row in rows}


async def put(
    transaction: Transaction,
    changed: Sequence[Learned],
    *,
    created_by: str,
    part_of: str | None = None,
    steady_since_ms: Mapping[str, int] | None = None,
) -> None:
    """Insert or update instances of one host, whose lock the caller holds.

    `created_by` and `part_of` count only for an insert. `steady_since_ms` is by instance id.
    """
    rows = [_written_row(item) for item in changed]
    await transaction.execute(
        "instances.put",
        created_by=created_by,
        part_of=part_of,
        steady_since=json.dumps(dict(steady_since_ms or {})),
        **columns(rows, *_WRITTEN_COLUMNS),
    )


def _written_row(item: Learned) -> tuple[object, ...]:
    """Return an instance's values in the order of `_WRITTEN_COLUMNS`."""
    spec = item.entry
    return (
        spec.instance_id,
        spec.allocation_id,
        spec.SerializeToString(deterministic=True),
        spec.name,
        spec.owner,
        item.reported,
        derive_state(spec, reported=item.reported),
        item.reason,
        item.message,
        spec.reference,
        _suspension(spec),
        *holding_of(spec)[: len(_QUOTA_COLUMNS)],
        spec.throttle_bits_per_second,
        labels.fold_for_search(f"{spec.title}\n{spec.hostname}".strip()),  # the search finds both
        json.dumps(labels.list_filter_terms(spec)),
        spec.spread_group.group_id or None,
        spec.shop.included_backups,
    )


async def remove(transaction: Transaction, instance_ids: Sequence[str]) -> None:
    """Remove instances' rows, but not their allocations. The caller holds their host's lock.

    For example, a migration ends by removing its hidden second row, whose allocation passes to the migrated instance.
    """
    await transaction.execute("instances.remove", instance_ids=list(instance_ids))


async def reveal(transaction: Transaction, instance_id: str) -> None:
    """Make the second row of a migration an instance in its own right."""
    await transaction.execute("instances.reveal", instance_id=instance_id)


async def set_given_up(transaction: Transaction, allocation_ids: Sequence[str], *, given_up: bool) -> None:
    """Record whether allocations have ended only because their host was declared lost."""
    await transaction.execute("instances.set_given_up", allocation_ids=list(allocation_ids), given_up=given_up)


async def mark_out_of_step(transaction: Transaction, *, condition: str) -> None:
    """Queue the hosts that have this condition for the controller, which processes their reports again."""
    await transaction.execute("instances.mark_out_of_step", condition=condition)


async def host(queries: Queries, node_id: str, *, condition: str) -> Host | None:
    """Return a host, with `problem` set if it has this condition. None: the node has no row in `capacity`."""
    row = await queries.fetch_one("instances.host", node_id=node_id, condition=condition)
    if row is None:
        return None
    body = row["attested_body"]
    return Host(
        enabled=row["enabled"],
        statement=None if body is None else messages.AttestedReportBody.FromString(body),
        problem=row["problem"] or "",
        cpu_model=row["cpu_model"],
        disk_factor=row["disk_factor"],
        memory_factor=row["memory_factor"],
        keep_memory_bytes=row["keep_memory_bytes"],
        now_ms=row["now_ms"],
        reported_at_ms=row["reported_at_ms"],
        unreported_after_ms=row["unreported_after_ms"],
        taken_digests=row["taken_digests"],
    )


async def find_host_by_link_key(queries: Queries, public_key: bytes) -> str | None:
    """Return the id of the host whose link to other hosts has this key. None: no host has it, or several do."""
    found = await queries.fetch("instances.hosts_with_link", public_key=public_key)
    return str(found[0]["node_id"]) if len(found) == 1 else None


async def refused_reports(queries: Queries, *, naming: str) -> list[messages.AttestedReportBody]:
    """Return the reports that contain the id `naming` and come from hosts that are out of step."""
    found = await queries.fetch("instances.refused_reports", condition=OUT_OF_STEP, text=naming.encode())
    return [messages.AttestedReportBody.FromString(row["attested_body"]) for row in found]


async def put_usage(transaction: Transaction, learned: Sequence[Learned], *, at_ms: int) -> list[UsageIncrease]:
    """Store the usage counters that a host signed at `at_ms`. Return the new outbound traffic, for billing."""
    rows = [
        (
            item.entry.allocation_id,
            item.entry.instance_id,
            used.running_ms,
            used.cpu_ms,
            used.received_bytes,
            used.sent_bytes,
        )
        for item in learned
        if (used := item.usage) is not None
    ]
    if not rows:
        return []
    names = ("allocation_ids", "instance_ids", "running_ms", "cpu_ms", "received_bytes", "sent_bytes")
    increases = await transaction.fetch("instances.put_usage", at_ms=at_ms, **columns(rows, *names))
    return [UsageIncrease(**row) for row in increases]


async def usage(
    database: Database,
    scope: Scope = EVERYTHING,
    *,
    instance_id: str | None = None,
    from_day: date = date.min,
    until_day: date = date.max,
    after: tuple[str, date] = ("", date.min),
    page_size: int,
) -> list[DayOfUsage]:
    """Return usage by instance and day. `until_day` is exclusive."""
    # The query reads a range of ids. For one instance, that range begins and ends at its id.
    after_id, after_day = max(after, (instance_id or "", date.min))
    # A customer still sees the usage of a transferred instance for the days before the transfer.
    former_ids = [] if scope.owner is None else await transfers.list_transferred_from(database, scope.owner)
    rows = await _fetch_with_custom_plan(
        database,
        "instances.usage",
        former_ids=former_ids or None,
        after_id=after_id,
        after_day=after_day,
        last_id=instance_id or _AFTER_EVERY_ID,
        from_day=from_day,
        until_day=until_day,
        page_size=page_size,
        **_scope_filters(scope),
    )
    return [DayOfUsage(**{name: row[name] for name in DayOfUsage.__dataclass_fields__}) for row in rows]


async def delete_ended(queries: Queries, *, older_than_ms: int, batch_size: int) -> int:
    """Delete allocations that ended long ago, with their instances and usage. Return their number."""
    return len(await queries.fetch("instances.delete_ended", older_than_ms=older_than_ms, batch_size=batch_size))


async def _ids_mentioning(queries: Queries, text: str) -> list[str]:
    """Return the ids of the instances that are not deleted and whose serialized spec contains this text."""
    return [row["instance_id"] for row in await queries.fetch("instances.mentioning", text=text.encode())]


async def _ids_with_address(database: Database, text: str, scope: Scope) -> list[str]:
    """Return the ids of the instances that have the IP address `text`. An incomplete address matches as a prefix."""
    try:
        address = str(ip_address(text))
    except ValueError:
        address = None
    rows = await _fetch_with_custom_plan(
        database, "instances.with_address", owner=scope.owner, address=address, beginning=text
    )
    return [row["instance_id"] for row in rows]


async def _fetch_with_custom_plan(database: Database, statement: str, /, **arguments: object) -> list[Row]:
    """Run a statement with optional filters under a custom plan, because a generic plan would take seconds."""
    async with database.transaction() as transaction:
        await transaction.execute("instances.plan_for_arguments")
        return await transaction.fetch(statement, **arguments)


def _suspension(spec: messages.InstanceSpec) -> str:
    if spec.suspended_with_owner:
        return "with-owner"
    return "single" if spec.suspended else ""


def _scope_filters(scope: Scope) -> dict[str, object]:
    return {
        "owner": scope.owner,
        "owner_prefix": scope.owner_prefix,
        **scope_arguments(scope.labels),
    }
