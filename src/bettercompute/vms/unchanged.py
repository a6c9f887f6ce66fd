"""Find the instances about which a host's report has no news, so that one VM's change does not cost its whole host.

A digest covers an instance's row and its status. If the last report has left the same digest, taking this status again
would change nothing. It also covers the session and the step of the graphs, so each step takes every status once.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Final, NamedTuple

from bettercompute.protocol import messages
from bettercompute.vms.samples import FINEST_MS

__all__: list[str] = []

_DIGEST_BYTES: Final = 16


class Comparison(NamedTuple):
    """The result of comparing a report with the previous one."""

    unchanged: list[messages.InstanceSpec]
    news: messages.AttestedReportBody
    """The report without the statuses of the unchanged instances."""
    digests: bytes
    """For the next comparison, if the rows have accepted all of this report."""


def compare(body: messages.AttestedReportBody, steady: Iterable[tuple[bytes, int]], *, taken: bytes) -> Comparison:
    """Compare a report with the digests that were `taken`.

    `steady` has the serialized spec and the reported state of each instance for which no change is under way.
    """
    statuses = {status.allocation_id: status for status in body.instances}
    instance_ids = {status.instance_id for status in statuses.values() if not status.HasField("spec")}
    # A spec that the host sends back, or an id that it names twice, is judged against all its other instances.
    if len(instance_ids) < len(body.instances):
        return Comparison([], body, b"")
    known = {taken[start : start + _DIGEST_BYTES] for start in range(0, len(taken), _DIGEST_BYTES)}
    step = f"{body.session_id} {body.at_ms // FINEST_MS} ".encode()
    unchanged, digests = [], []
    for serialized, reported in steady:
        spec = messages.InstanceSpec.FromString(serialized)
        status = statuses.get(spec.allocation_id)
        if status is not None and status.state == reported and not _depends_on_other_rows(spec, status):
            digests.append(hashlib.sha256(step + serialized + status.SerializeToString()).digest()[:_DIGEST_BYTES])
            if digests[-1] in known:
                unchanged.append(spec)
                del statuses[spec.allocation_id]
    news = messages.AttestedReportBody()
    news.CopyFrom(body)
    news.ClearField("instances")
    news.instances.extend(statuses.values())
    return Comparison(unchanged, news, b"".join(sorted(digests)))


def _depends_on_other_rows(spec: messages.InstanceSpec, status: messages.InstanceStatus) -> bool:
    return bool(spec.floating_addresses or spec.HasField("move") or status.pool.wants_snapshot)
