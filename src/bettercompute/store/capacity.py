"""Hosts of instances and their allocations. The lock order is `capacity`, `node_sessions`, `nodes`, then the rest.

An *allocation* is the share of one host that an instance or a booking takes. A host is *marked* when the controller
must look at it again. A host's *room* is the capacity that it has reported.

A host's *terms* are its settings for selling capacity, such as its overcommit ratios.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from bettercompute.capacity.calendar import BookedTotals
from bettercompute.capacity.room import (
    CAPACITY_SHORT,
    DEFAULT_TERMS,
    SIZE_BYTES_MAX,
    WARM_UP_MS,
    Amounts,
    Host,
    Share,
    Terms,
)
from bettercompute.delivery.selectors import Requirement, Source
from bettercompute.protocol import capabilities, messages
from bettercompute.store import capacity_gpus, channels
from bettercompute.store.database import Queries, Row, Transaction
from bettercompute.store.label_matching import selector_arguments
from bettercompute.store.notifications import notify_after_commit
from bettercompute.store.slices import slices

__all__ = [
    "Allocation",
    "Locked",
    "allocation",
    "begin_attempt",
    "configure",
    "disable_for_rollout",
    "enable_after_rollout",
    "end_attempt",
    "has_older_host",
    "hosts",
    "insert",
    "is_lost",
    "labels",
    "lock",
    "mark",
    "marked",
    "node_ids",
    "put_allocation",
    "roomiest",
    "set_cpu_model",
    "set_hints",
    "set_lost",
    "set_room",
    "set_state",
    "unmark",
]

_HOSTS_PER_SLICE = 500


@dataclass(frozen=True, slots=True, kw_only=True)
class Locked:
    """A node's row of `capacity`, whose lock the transaction holds."""

    node_id: str
    enabled: bool
    marked: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Allocation:
    """A share of one node. `state` is booked, active, ending or ended."""

    node_id: str
    state: str
    share: Share
    data_bytes: int | None = None
    """What its local disks really take. None: its host has not reported that."""


async def insert(transaction: Transaction, *, node_ids: Sequence[str]) -> None:
    """Give each of these nodes a row, disabled, unless it has one or does not exist."""
    await transaction.execute("capacity.insert", node_ids=list(node_ids), **DEFAULT_TERMS._asdict())


async def lock(transaction: Transaction, *, node_ids: Sequence[str]) -> list[Locked]:
    """Lock the rows of those nodes that have one, in the order of their ids."""
    rows = await transaction.fetch("capacity.lock", node_ids=list(node_ids))
    return [Locked(**{name: row[name] for name in Locked.__dataclass_fields__}) for row in rows]


async def set_reboot_pending(transaction: Transaction, *, command_ids: Mapping[str, str]) -> None:
    """Lock hosts, and record that commands may have scheduled their reboots. The commands are given by node id."""
    await transaction.execute(
        "capacity.set_reboot_pending", node_ids=list(command_ids), command_ids=list(command_ids.values())
    )


async def begin_attempt(transaction: Transaction) -> None:
    """Set a savepoint, so that a lock which is taken next can be released early."""
    await transaction.script("SAVEPOINT attempt")


async def end_attempt(transaction: Transaction, *, keep: bool) -> None:
    """Keep what was done since `begin_attempt`, or undo it and release its locks."""
    if not keep:
        await transaction.script("ROLLBACK TO SAVEPOINT attempt")
    await transaction.script("RELEASE SAVEPOINT attempt")


async def mark(transaction: Transaction, *, node_ids: Sequence[str]) -> None:
    """Lock and mark the rows of those nodes that have one, and wake the controller after the commit."""
    await transaction.execute("capacity.set_marked", node_ids=list(node_ids), marked=True)
    notify_after_commit(transaction, {channels.CAPACITY: [""]})


async def unmark(transaction: Transaction, *, node_ids: Sequence[str]) -> None:
    """Record that the controller has looked at these nodes. It must have held their locks since before it looked."""
    await transaction.execute("capacity.set_marked", node_ids=list(node_ids), marked=False)


async def marked(queries: Queries, *, page_size: int) -> list[str]:
    """Return the marked nodes, by id."""
    return [row["node_id"] for row in await queries.fetch("capacity.marked", page_size=page_size)]


async def configure(
    transaction: Transaction, *, node_ids: Sequence[str], enabled: bool, terms: Mapping[str, float]
) -> None:
    """Enable or disable nodes that have a row. `terms` has the fields of `Terms` that change."""
    changes = {name: terms.get(name) for name in Terms._fields}
    await transaction.execute("capacity.configure", node_ids=list(node_ids), enabled=enabled, **changes)


async def disable_for_rollout(transaction: Transaction, *, node_id: str) -> bool:
    """Disable a host until `enable_after_rollout`. Return whether it was enabled."""
    return bool(await transaction.fetch("capacity.disable_for_rollout", node_id=node_id))


async def enable_after_rollout(transaction: Transaction, *, node_id: str) -> bool:
    """Enable a host, and return True, if a rollout was the last to disable it."""
    return bool(await transaction.fetch("capacity.enable_after_rollout", node_id=node_id))


async def set_cpu_model(transaction: Transaction, *, node_ids: Sequence[str], cpu_model: str) -> None:
    """Store the CPU that the guests of locked hosts get."""
    await transaction.execute("capacity.set_cpu_model", node_ids=list(node_ids), cpu_model=cpu_model)


async def set_room(
    transaction: Transaction, *, node_id: str, room: messages.HostRoom | None, at_ms: int, session_id: str | None
) -> None:
    """Store the capacity from a signed report. Without `room`, the last one stays."""
    body = None if room is None else room.SerializeToString()
    link_mtu = None if room is None else room.link.mtu
    await transaction.execute(
        "capacity.set_room", node_id=node_id, room=body, at_ms=at_ms, session_id=session_id, link_mtu=link_mtu
    )


async def set_lost(transaction: Transaction, *, node_id: str) -> None:
    """Disable a node, and count it as lost until it signs another report."""
    await transaction.execute("capacity.set_lost", node_id=node_id)


async def has_older_host(queries: Queries) -> bool:
    """Return whether an enabled host still has the VM firewall of 0.4.0. Hosts that a rollout disabled count too."""
    # Such a host has a firewall, but does not know the rules that name another firewall as their source.
    present_label = capabilities.LABEL_PREFIX + capabilities.INSTANCE_NETWORK_POLICY
    absent_label = capabilities.LABEL_PREFIX + capabilities.INSTANCE_FIREWALL_SOURCES
    return await queries.fetch_one("capacity.one_without", has=present_label, lacks=absent_label) is not None


async def find_host_deleting_instance(queries: Queries, *, node_ids: Sequence[str], since_ms: int) -> str:
    """Return one of these hosts that is deleting an instance, ignoring deletions before `since_ms`. Empty: none."""
    row = await queries.fetch_one("capacity.one_freeing", node_ids=list(node_ids), since_ms=since_ms)
    return "" if row is None else str(row["node_id"])


async def is_lost(queries: Queries, *, node_id: str) -> bool:
    """Return whether the node was declared lost and has signed no report since."""
    return bool(await queries.fetch("capacity.is_lost", node_id=node_id))


async def set_hints(transaction: Transaction, free_memory_bytes: Mapping[str, int], *, condition: str) -> set[str]:
    """Store each host's free memory, by which placement orders hosts. Return the nodes where `condition` is true."""
    rows = await transaction.fetch(
        "capacity.set_hints",
        node_ids=list(free_memory_bytes),
        hints=list(free_memory_bytes.values()),
        condition=condition,
    )
    return {row["node_id"] for row in rows}


async def roomiest(
    queries: Queries, requirements: Sequence[Requirement], *, dedicated: bool, page_size: int
) -> list[str]:
    """Return the enabled and connected hosts that meet the requirements and had most free memory when last written."""
    # Pick one operator's label by which the query narrows the hosts first. System labels, such as capabilities, would
    # exclude few hosts, because nearly every host has them.
    label = next(filter(_requires_operator_label_value, requirements), None)
    rows = await queries.fetch(
        "capacity.roomiest",
        label_key=None if label is None else label.key,
        label_values=None if label is None else label.values,
        dedicated=dedicated,
        page_size=page_size,
        **selector_arguments(requirements),
    )
    return [row["node_id"] for row in rows]


def _requires_operator_label_value(requirement: Requirement) -> bool:
    return requirement.source is Source.OPERATOR and bool(requirement.values) and not requirement.negated


async def node_ids(queries: Queries, *, with_others: bool = False) -> tuple[list[str], list[str]]:
    """Return two lists: the nodes that are or were enabled, and the nodes with the role `node` that never were.

    The second list is filled only with `with_others`.
    """
    [row] = await queries.fetch("capacity.node_ids", with_others=with_others)
    return row["hosts"], row["others"]


async def hosts(
    queries: Queries,
    *,
    node_ids: Sequence[str],
    label_keys: Collection[str] = (),
    with_gpus: bool = False,
    with_peaks: bool = True,
) -> list[Host]:
    """Return those of the nodes that exist, by id, with their allocations added up and the labels of these keys.

    `with_gpus` adds the devices of old daemons, and who holds each device. `with_peaks` adds the peak of each host's
    booked vCPUs and memory. Without it, only hosts with the condition `CAPACITY_SHORT` get their peak. That is enough
    to place a booking, because its placement reads the other bookings of its own period separately.
    """
    found: list[Host] = []
    for batch in slices(sorted(set(node_ids)), _HOSTS_PER_SLICE):
        found += await _hosts(queries, batch, label_keys=label_keys, with_gpus=with_gpus, with_peaks=with_peaks)
    return found


async def _hosts(
    queries: Queries, node_ids: Sequence[str], *, label_keys: Collection[str], with_gpus: bool, with_peaks: bool
) -> list[Host]:
    found = {row["node_id"]: _host(row) for row in await queries.fetch("capacity.hosts", node_ids=list(node_ids))}
    await _add_booked_peaks(queries, found, only_short_hosts=not with_peaks)
    if with_gpus:
        await capacity_gpus.complete(queries, found)
    occupied = {node_id: host for node_id, host in found.items() if host.allocations}
    await _add_pinned_cpus_and_huge_pages(queries, occupied)
    await _add_memory_of_overcommitted(queries, occupied)
    for node_id, host_labels in (await labels(queries, node_ids=found, keys=label_keys)).items():
        found[node_id].labels = host_labels
    return list(found.values())


async def _add_booked_peaks(queries: Queries, by_node: dict[str, Host], *, only_short_hosts: bool) -> None:
    """Fill in the most that each host's bookings take at one time. A *short* host has `CAPACITY_SHORT`."""
    wanted_ids = [node_id for node_id, host in by_node.items() if host.bookings]
    if wanted_ids and only_short_hosts:
        short = await queries.fetch("capacity.short", node_ids=wanted_ids, condition=CAPACITY_SHORT)
        wanted_ids = [row["node_id"] for row in short]
    if not wanted_ids:
        return
    for row in await queries.fetch("capacity.booked", node_ids=wanted_ids, without=""):
        peak = Amounts(row["vcpus"], row["memory_bytes"])
        whole_host_bookers = frozenset(row["booked_whole_by"] or ())
        host = by_node[row["node_id"]]
        by_node[host.node_id] = replace(
            host, booked=peak, is_booked_whole=bool(whole_host_bookers), booked_whole_by=whole_host_bookers
        )


async def peak_of_other_bookings(queries: Queries, *, node_id: str, booking_id: str) -> Amounts:
    """Return the most that a node's bookings take at one time, without this booking."""
    row = await queries.fetch_one("capacity.booked", node_ids=[node_id], without=booking_id)
    return Amounts() if row is None else Amounts(row["vcpus"], row["memory_bytes"])


async def booked_totals(queries: Queries, *, node_ids: Sequence[str]) -> dict[str, BookedTotals]:
    """Return what each node's current and future bookings take together."""
    rows = await queries.fetch("capacity.booked_totals", node_ids=list(node_ids)) if node_ids else []
    return {row["node_id"]: BookedTotals(*(row[name] for name in BookedTotals._fields)) for row in rows}


async def _add_pinned_cpus_and_huge_pages(queries: Queries, by_node: Mapping[str, Host]) -> None:
    if not by_node:
        return
    # A host has one row per huge page size and NUMA node.
    for row in await queries.fetch("capacity.pinned", node_ids=list(by_node)):
        host = by_node[row["node_id"]]
        host.dedicated += row["dedicated"]
        host.taken_cpus |= frozenset(map(int, row["cpus"].split()))
        if row["huge_bytes"]:
            host.taken_huge_bytes[row["huge_page_bytes"], row["numa_node"]] = row["huge_bytes"]


async def _add_memory_of_overcommitted(queries: Queries, by_node: Mapping[str, Host]) -> None:
    overcommitted = [node_id for node_id, host in by_node.items() if host.terms.memory_factor > 1]
    if not overcommitted:
        return
    for row in await queries.fetch("capacity.running_memory", node_ids=overcommitted, warm_up_ms=WARM_UP_MS):
        host = by_node[row["node_id"]]
        host.running_memory_bytes = row["running_bytes"]
        host.incoming_memory_bytes = row["incoming_bytes"]


async def labels(queries: Queries, *, node_ids: Collection[str], keys: Collection[str]) -> dict[str, dict[str, str]]:
    """Return each node's labels with these keys. A key's name decides its `Source`, such as an operator."""
    # The statement has one parameter `SOURCE_keys` for each source of labels.
    by_source: dict[str, list[str]] = {f"{source}_keys": [] for source in Source}
    for key in sorted(keys):
        key_source = Requirement(key=key, values=None).source
        by_source[f"{key_source}_keys"].append(key)
    found: dict[str, dict[str, str]] = {}
    rows = await queries.fetch("capacity.labels", node_ids=list(node_ids), **by_source) if keys else []
    for row in rows:
        key, value = row["key"], row["value"]
        for node_id in row["node_ids"]:
            found.setdefault(node_id, {})[key] = value
    return found


async def allocation(queries: Queries, *, allocation_id: str) -> Allocation | None:
    """Return one allocation."""
    row = await queries.fetch_one("capacity.allocation", allocation_id=allocation_id)
    if row is None:
        return None
    share = Share(**dict[str, Any]({name: row[name] for name in Share.__dataclass_fields__}, cpus=tuple(row["cpus"])))
    return Allocation(node_id=row["node_id"], state=row["state"], share=share, data_bytes=row["data_bytes"])


async def put_allocation(
    transaction: Transaction, *, allocation_id: str, node_id: str, share: Share, expected_bytes: int = 0
) -> bool:
    """Insert an active allocation, or change its share. False: it is another node's, and stays as it is.

    `expected_bytes` is the disk space that it is expected to use once its disks are filled.
    """
    return bool(
        await transaction.fetch(
            "capacity.put_allocation",
            allocation_id=allocation_id,
            node_id=node_id,
            expected_bytes=expected_bytes,
            **asdict(share),
        )
    )


async def set_disk_usage(
    transaction: Transaction, statuses: Sequence[messages.InstanceStatus], *, node_id: str
) -> None:
    """Store what the local disks of a locked host really take."""
    if measured := [status for status in statuses if status.HasField("disk_used_bytes")]:
        await transaction.execute(
            "capacity.set_disk_usage",
            node_id=node_id,
            allocation_ids=[status.allocation_id for status in measured],
            used_bytes=[min(status.disk_used_bytes, SIZE_BYTES_MAX) for status in measured],
            filled=[status.disk_filled for status in measured],
        )


async def set_memory_usage(
    transaction: Transaction, statuses: Sequence[messages.InstanceStatus], *, node_id: str
) -> None:
    """Store the real memory use of the guests of a locked, overcommitted host."""
    await transaction.execute(
        "capacity.set_memory_usage",
        node_id=node_id,
        allocation_ids=[status.allocation_id for status in statuses],
        used_bytes=[_memory_use_to_store(status) for status in statuses],
    )


def _memory_use_to_store(status: messages.InstanceStatus) -> int:
    """Count a running guest without a measurement as using one byte, because 0 means that its memory was freed."""
    if status.memory_used_bytes:
        return min(status.memory_used_bytes, SIZE_BYTES_MAX)
    return 1 if status.state == messages.INSTANCE_STATE_RUNNING else 0


async def may_start_without_free_memory(queries: Queries, *, allocation_id: str, within_ms: int) -> bool:
    """Return whether a guest may start on its overcommitted host without free memory.

    It may if it has used memory there within `within_ms`, or after `allow_start_without_free_memory`.
    """
    return bool(await queries.fetch("capacity.is_owed_start", allocation_id=allocation_id, within_ms=within_ms))


async def allow_start_without_free_memory(transaction: Transaction, *, allocation_id: str) -> None:
    """Let the next start of a guest on this locked host need no free memory."""
    await transaction.execute("capacity.owe_start", allocation_id=allocation_id)


async def largest_guests(queries: Queries, *, node_id: str, count: int) -> list[tuple[str, int]]:
    """Return the names of the instances that take most of an overcommitted host's memory, with the bytes."""
    rows = await queries.fetch("capacity.largest_guests", node_id=node_id, page_size=count)
    return [(row["name"], row["used_memory_bytes"]) for row in rows]


async def set_state(transaction: Transaction, *, allocation_id: str, state: str) -> str | None:
    """Change an allocation's state and return its node. None: nothing has changed."""
    row = await transaction.fetch_one("capacity.set_state", allocation_id=allocation_id, state=state)
    return None if row is None else str(row["node_id"])


def _host(row: Row) -> Host:
    has_row = row["enabled"] is not None  # a node that was never a host has no row in `capacity`
    return Host(
        node_id=row["node_id"],
        enabled=has_row and row["enabled"],
        terms=Terms(*[row[name] for name in Terms._fields]) if has_row else DEFAULT_TERMS,
        room=messages.HostRoom.FromString(row["room"] or b""),
        is_reported=row["is_reported"],
        upgrade_only=row["upgrade_only"],
        barred=row["barred"],
        away_since_ms=row["away_since_ms"],
        allocations=row["allocations"],
        sold=Amounts(row["vcpus"], row["memory_bytes"], row["disk_bytes"]),
        incoming_bytes=row["incoming_bytes"],
        is_draining=row["is_draining"],
        rebooting_rollout_id=row["rebooting_rollout_id"],
        reboot_pending_for_ms=row["reboot_pending_for_ms"],
        cpu_model=row["cpu_model"] or "",
        is_lost=row["is_lost"],
        drops_packets=row["drops_packets"],
        fails_arrivals=row["fails_arrivals"],
        bookings=row["bookings"],
        lacking_devices=tuple(row["lacking_devices"] or ()),
        disabled_gpus=capacity_gpus.disabled_of(row["disabled_gpus"]),
    )
