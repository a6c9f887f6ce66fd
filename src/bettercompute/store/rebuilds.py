"""An instance's spec from before its last rebuild, kept so that the rebuild can be undone.

A *rebuild* reinstalls an instance from an image.
"""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute.protocol import messages
from bettercompute.store.database import Transaction

__all__ = ["before", "remember"]


async def remember(
    transaction: Transaction,
    entry: messages.InstanceSpec,
    *,
    asked: messages.InstanceSpec | None = None,
    replaced: Sequence[messages.InstanceSpec] = (),
) -> None:
    """Store an instance's spec from before a rebuild (`entry`), and the spec that the rebuild requests (`asked`).

    `replaced` are the specs of the unconfirmed rebuilds between these two.
    The caller holds the lock of the instance's host.
    """
    await transaction.execute(
        "rebuilds.remember",
        instance_id=(asked or entry).instance_id,
        before=entry.SerializeToString(),
        asked=None if asked is None else asked.SerializeToString(),
        replaced=[spec.SerializeToString() for spec in replaced] or None,
    )


async def forget(transaction: Transaction, instance_id: str) -> None:
    """Delete the specs, because the rebuild has ended."""
    await transaction.execute("rebuilds.remember", instance_id=instance_id, before=None, asked=None, replaced=None)


async def before(transaction: Transaction, instance_id: str) -> messages.InstanceSpec | None:
    """Return the spec from before the last rebuild. If release 0.3.0 stored it, it has only `image` and `rebuilds`."""
    before_spec, _after_spec = await read(transaction, instance_id)
    return before_spec


async def replaced(transaction: Transaction, instance_id: str) -> list[messages.InstanceSpec]:
    """Return the specs of the unconfirmed rebuilds that later ones have replaced, the oldest first."""
    rows = await transaction.fetch("rebuilds.replaced", instance_id=instance_id)
    return [messages.InstanceSpec.FromString(row["entry"]) for row in rows]


async def read(
    transaction: Transaction, instance_id: str
) -> tuple[messages.InstanceSpec | None, messages.InstanceSpec | None]:
    """Return the specs before and after the last rebuild, as far as they are known."""
    row = await transaction.fetch_one("rebuilds.before", instance_id=instance_id)
    if row is None:
        return None, None
    before_spec = messages.InstanceSpec.FromString(row["before_rebuild"])
    # Release 0.3.0 stores the old spec without an id and does not update `after_rebuild`, so ignore that column then.
    if row["after_rebuild"] is None or not before_spec.instance_id:
        return before_spec, None
    return before_spec, messages.InstanceSpec.FromString(row["after_rebuild"])
