"""The records of wipes. Each has all that is needed to verify it, because it outlives its command and its machine."""

from __future__ import annotations

from dataclasses import asdict, dataclass

from bettercompute.store.database import Queries, Transaction

__all__ = ["Erasure", "add", "page"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Erasure:
    """A row of `erasures`."""

    command_id: str
    machine: str
    ramdisk_id: str
    asked_by: str
    started_at_ms: int
    ended_at_ms: int
    signed_update: bytes
    """The serialized `CommandUpdate` that ended the command, with its result and the ramdisk's signature."""
    certificate: bytes
    """The certificate of the key that signed it, as DER."""
    tenant: str = ""
    """The customer who had the machine."""


async def add(transaction: Transaction, erasure: Erasure) -> None:
    """Store the record of a wipe. Storing it again changes nothing."""
    await transaction.execute("erasures.add", **asdict(erasure))


async def page(queries: Queries, *, machine: str, before: str | None, page_size: int) -> list[Erasure]:
    """Return a machine's records, the newest first. The last command id is the next page's `before`."""
    rows = await queries.fetch("erasures.page", machine=machine, before=before, page_size=page_size)
    return [Erasure(**dict(row)) for row in rows]
