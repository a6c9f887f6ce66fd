"""Stamps: proofs that a moment belongs to this database's history.

Each API and worker process commits a stamp soon after a change, and twice a minute otherwise. It remembers its last
one, and the gateways give the newest to the nodes. Processes and nodes keep their stamps through a database rollback.
A restart or crash loses no commit, so a stamp that they present and that the database lacks proves a rollback.

A stamp is authenticated with a key that neither nodes nor gateways have. A node that lies can only keep its stamp to
itself, and a cloned node has an older one. See docs/operate/recovery.md.

A stamp has a *generation*, which rises when a restore or rollback becomes known. So a missing stamp of an earlier
generation is no evidence of a new rollback.
"""

from __future__ import annotations

import hmac
import struct
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from bettercompute.store import channels
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.notifications import notify_after_commit

__all__: list[str] = []

INTERVAL_MS: Final = 30_000
PROCESS_DOWN_AFTER_MS: Final = 4 * INTERVAL_MS
"""A process without a stamp for this long was not running."""
NONCE_BYTES: Final = 16

# Stamps kept: a week's worth of one idle process, or 5 hours of a busy one. An older stamp proves nothing.
_KEPT: Final = 20_000
# Generation, number, time in ms, and nonce. Numbers repeat after a rollback, and even times may repeat if the server's
# memory was rolled back too. The nonce never repeats.
_BODY: Final = struct.Struct(f">qqq{NONCE_BYTES}s")
_MAC_BYTES: Final = 32


@dataclass(frozen=True, slots=True)
class Stamp:
    """A stamp's bytes, and what they claim."""

    data: bytes
    generation: int
    number: int
    made_ms: int


class Verdict(Enum):
    """What a stamp says about the database."""

    NO_LOSS = auto()
    """The database has it. Or it is too old, forged, or was lost in a restore that is known."""
    LOST_IN_TAIL = auto()
    """The stamp is among the commits that were lost at the database's last switch to a new timeline."""
    ROLLED_BACK = auto()


def parse(data: bytes) -> Stamp | None:
    """Read a stamp without verifying it. None: it is not one."""
    if len(data) != _BODY.size + _MAC_BYTES:
        return None
    generation, number, made_ms, _ = _BODY.unpack_from(data)
    return Stamp(data, generation, number, made_ms)


async def make(transaction: Transaction, *, made_by: str, nonce: bytes, is_last: bool = False) -> Stamp:
    """Add a stamp. It must not be shown to anybody before the commit.

    `is_last`: the process is stopping.
    """
    [row] = await transaction.fetch("history_stamps.next")
    body = _BODY.pack(row["generation"], row["number"], row["made_ms"], nonce)
    stamp = Stamp(body + await _mac(transaction, body), row["generation"], row["number"], row["made_ms"])
    await transaction.execute(
        "history_stamps.add",
        number=stamp.number,
        stamp=stamp.data,
        made_ms=stamp.made_ms,
        made_by=made_by,
        is_last=is_last,
        kept=_KEPT,
    )
    notify_after_commit(transaction, {channels.GATEWAYS: [channels.ANY]})  # gateways read it at lease renewal
    return stamp


async def compare_with_database(queries: Queries, stamp: Stamp) -> Verdict:
    """Compare a stamp, which may be forged, with the database."""
    [row] = await queries.fetch(
        "history_stamps.judge", stamp=stamp.data, generation=stamp.generation, number=stamp.number
    )
    # `is_ours`: the database has the stamp, or the stamp is older than all that it keeps.
    # `is_explained`: the stamp is of an earlier generation, so a known restore or rollback explains its loss.
    # `is_of_tail`: it is recent enough to have been lost at the last switch to a new timeline.
    body, mac = stamp.data[: _BODY.size], stamp.data[_BODY.size :]
    if row["is_ours"] or not hmac.compare_digest(mac, await _mac(queries, body)):
        return Verdict.NO_LOSS
    if not row["is_explained"]:
        return Verdict.ROLLED_BACK
    return Verdict.LOST_IN_TAIL if row["is_of_tail"] else Verdict.NO_LOSS


async def queue_unknown_for_review(transaction: Transaction, shown: Mapping[str, bytes]) -> set[str]:
    """Queue for a worker the nodes' stamps that the database lacks. Return the nodes that await its verdict."""
    parsed = {node_id: stamp for node_id, data in shown.items() if (stamp := parse(data)) is not None}
    if not parsed:
        return set()
    rows = await transaction.fetch(
        "history_stamps.refer",
        node_ids=list(parsed),
        stamps=[stamp.data for stamp in parsed.values()],
        generations=[stamp.generation for stamp in parsed.values()],
        numbers=[stamp.number for stamp in parsed.values()],
    )
    return {row["node_id"] for row in rows}


async def list_awaiting_review(queries: Queries, *, page_size: int) -> dict[str, bytes]:
    """Return the stamps that wait for a verdict, by node."""
    rows = await queries.fetch("history_stamps.referred", page_size=page_size)
    return {row["node_id"]: bytes(row["missing_stamp"]) for row in rows}


async def mark_reviewed(queries: Queries, node_id: str, data: bytes) -> None:
    """Record that a worker has judged this stamp, so that the node can connect with it."""
    await queries.execute("history_stamps.examined", node_id=node_id, stamp=data)


async def running_processes(queries: Queries) -> list[str] | None:
    """Return the processes that were running at the last stamp. None: there is no stamp, so nobody knows."""
    rows = await queries.fetch("history_stamps.running_processes", within_ms=PROCESS_DOWN_AFTER_MS)
    return [row["made_by"] for row in rows if not row["has_stopped"]] if rows else None


async def are_audited(queries: Queries, ids: Collection[str]) -> bool:
    """Return whether the audit log has all these entries."""
    if not ids:
        return True
    [row] = await queries.fetch("history_stamps.count_audited", ids=list(ids))
    return bool(row["found"] == len(ids))


async def _mac(queries: Queries, body: bytes) -> bytes:
    # Derive the key from an existing secret, the arrival key of `store.recovery`, because a backup made by the previous
    # release would lack a separate key. Query it directly: importing `store.recovery` would load the product modules.
    [secret] = await queries.fetch("recovery.arrival_key")
    key = hmac.digest(bytes(secret["secret"]), b"stamps", "sha256")
    return hmac.digest(key, body, "sha256")
