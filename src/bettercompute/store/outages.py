"""The outages of instances. They change under the lock of the instance's host.

An *outage* is a period in which a guest should have run, and did not. It is *unproven* if its cause, such as a crash of
the guest, does not show that the provider is at fault.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from bettercompute.protocol import messages
from bettercompute.store.database import Database, Queries, Transaction
from bettercompute.store.instances import Scope
from bettercompute.store.label_matching import scope_arguments
from bettercompute.vms.outages import CAUSES_WITHOUT_PROVEN_FAULT, SILENT_MS, Cause, Outage

__all__: list[str] = []


class HostTimestamps(NamedTuple):
    """The timestamps from which a host's outages are dated, by the database's clock. None: it has never happened."""

    now_ms: int
    last_seen_ms: int | None
    connected_at_ms: int | None
    seen_before_boot_ms: int | None
    """When the host was last seen before its current boot."""


async def get_host_timestamps(queries: Queries, node_id: str) -> HostTimestamps:
    """Return the current time, and when a host was last seen and last connected."""
    [row] = await queries.fetch("outages.times", node_id=node_id)
    return HostTimestamps(**row)


async def set_boot_ids(transaction: Transaction, boot_ids: Mapping[str, str | None]) -> None:
    """Store the boot of its host in which each guest last ran (`Instance.ran_in_boot`), by instance id."""
    await transaction.execute("outages.set_boots", instance_ids=list(boot_ids), boot_ids=list(boot_ids.values()))


async def begin(
    transaction: Transaction, outage_id: str, entry: messages.InstanceSpec, cause: Cause, *, node_id: str, since_ms: int
) -> None:
    """Begin an outage, but not before the end of the instance's last one."""
    subject = {"instance_id": entry.instance_id, "owner": entry.owner, "reference": entry.reference}
    await transaction.execute(
        "outages.begin", outage_id=outage_id, **subject, node_id=node_id, cause=cause.value, since_ms=since_ms
    )


async def end(transaction: Transaction, instance_id: str, *, until_ms: int | None = None) -> None:
    """End an instance's open outage. It ends now if `until_ms` is None, or lies before its beginning."""
    await transaction.execute("outages.end", instance_id=instance_id, until_ms=until_ms)


async def truncate_unproven(transaction: Transaction, instance_id: str, *, at_ms: int) -> None:
    """End an instance's unproven outages by `at_ms` at the latest, and delete those that began then or later."""
    causes = [cause.value for cause in CAUSES_WITHOUT_PROVEN_FAULT]
    await transaction.execute("outages.cut_off", instance_id=instance_id, causes=causes, at_ms=at_ms)


async def delete_open(transaction: Transaction, instance_id: str) -> None:
    """Delete an instance's open outage, because its guest has run all the time."""
    await transaction.execute("outages.withdraw", instance_id=instance_id)


async def of_instance(queries: Queries, instance_id: str, *, before: str, page_size: int) -> list[Outage]:
    """Return the outages before an id, the newest first."""
    rows = await queries.fetch("outages.of_instance", instance_id=instance_id, before=before, page_size=page_size)
    return [Outage(**row) for row in rows]


async def list_page(
    database: Database,
    scope: Scope,
    *,
    instance_id: str | None,
    from_ms: int,
    until_ms: int,
    after: str,
    page_size: int,
) -> list[Outage]:
    """Return the outages that overlap a period, in the order of their ids.

    A running instance whose host has been offline for `SILENT_MS` is listed too, although it has no stored outage yet.
    """
    async with database.transaction() as transaction:
        await transaction.execute("instances.plan_for_arguments")  # generic plans are slow with optional filters
        rows = await transaction.fetch(
            "outages.list",
            instance_id=instance_id,
            from_ms=from_ms,
            until_ms=until_ms,
            silent_ms=SILENT_MS,
            after=after,
            page_size=page_size,
            owner=scope.owner,
            owner_prefix=scope.owner_prefix,
            **scope_arguments(scope.labels),
        )
    return [Outage(**row) for row in rows]


async def delete_old(queries: Queries, *, older_than_ms: int, batch_size: int) -> int:
    """Delete outages that ended long ago. Return their number."""
    return len(await queries.fetch("outages.delete_old", older_than_ms=older_than_ms, batch_size=batch_size))
