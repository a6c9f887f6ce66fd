"""Find the unchanged instances in a host's report, so that one VM's change does not reprocess all of them.

A digest is computed from an instance's spec and status. If the last report had the same digest, applying this status
again would change nothing. The digest also includes the session and the current five-minute step of the usage graphs,
so every status is applied once per step.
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
    """The concatenated digests. They serve as `taken` in the next comparison, if the database accepts this report."""


def compare(body: messages.AttestedReportBody, steady: Iterable[tuple[bytes, int]], *, taken: bytes) -> Comparison:
    """Compare a report with `taken`, the digests of the last accepted report.

    `steady` has the serialized spec and the reported state of each instance for which no change is under way.
    """
    statuses = {status.allocation_id: status for status in body.instances}
    distinct_ids_without_spec = {status.instance_id for status in statuses.values() if not status.HasField("spec")}
    # If the host sends a spec back or lists an id twice, validation needs all its instances, so skip none.
    if len(distinct_ids_without_spec) < len(body.instances):
        return Comparison([], body, b"")
    known = {taken[start : start + _DIGEST_BYTES] for start in range(0, len(taken), _DIGEST_BYTES)}
    step = f"{body.session_id} {body.at_ms // FINEST_MS} ".encode()
    unchanged, digests = [], []
    for serialized, reported in steady:
        spec = messages.InstanceSpec.FromString(serialized)
        status = statuses.get(spec.allocation_id)
        if status is not None and status.state == reported and not _depends_on_other_rows(spec, status):
            digest = hashlib.sha256(step + serialized + status.SerializeToString()).digest()[:_DIGEST_BYTES]
            digests.append(digest)
            if digest in known:
                unchanged.append(spec)
                del statuses[spec.allocation_id]
    news = messages.AttestedReportBody()
    news.CopyFrom(body)
    news.ClearField("instances")
    news.instances.extend(statuses.values())
    return Comparison(unchanged, news, b"".join(sorted(digests)))


def _depends_on_other_rows(spec: messages.InstanceSpec, status: messages.InstanceStatus) -> bool:
    """Return whether the effect of a status also depends on other database rows, which the digest does not cover."""
    # `wants_snapshot` names a snapshot of the pooled disks that the host is waiting for.
    return bool(spec.floating_addresses or spec.HasField("move") or status.pool.wants_snapshot)
