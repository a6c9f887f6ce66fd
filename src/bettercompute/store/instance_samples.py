"""The samples behind the graphs of instances."""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute.protocol.limits import MAX_BIGINT
from bettercompute.store.database import Queries, Transaction
from bettercompute.vms.samples import FINEST_MS, Sample, slot_of
from bettercompute.vms.sections import Learned

__all__ = ["of_instance", "put"]

_COUNTERS = Sample._fields[1:]  # the first field is the sample's time


async def put(transaction: Transaction, learned: Sequence[Learned], *, at_ms: int) -> None:
    """Store the usage counters that a host signed at `at_ms`, unless that sampling interval has a sample already."""
    # Each item of `learned` is an instance in the host's report, and `entry` is its spec.
    if spec_usages := [(item.entry, item.usage) for item in learned if item.usage is not None]:
        await transaction.execute(
            "instance_samples.put",
            # The sample's position in the instance's ring buffers, where it overwrites an older sample.
            slot=slot_of(at_ms),
            at_ms=at_ms,
            step_began_ms=at_ms - at_ms % FINEST_MS,
            allocation_ids=[spec.allocation_id for spec, _ in spec_usages],
            instance_ids=[spec.instance_id for spec, _ in spec_usages],
            **{name: [min(getattr(usage, name), MAX_BIGINT) for _, usage in spec_usages] for name in _COUNTERS},
        )


async def of_instance(queries: Queries, *, instance_id: str) -> list[Sample]:
    """Return the samples of an instance, the oldest first."""
    return [Sample(**dict(row)) for row in await queries.fetch("instance_samples.of_instance", instance_id=instance_id)]
