"""The releases of `bcd` (the nodes' daemon), and their files in chunks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Final

from bettercompute.protocol import messages
from bettercompute.protocol.limits import KIB
from bettercompute.protocol.versions import RELEASE_KINDS, UPGRADE_KIND
from bettercompute.store.database import Queries, Transaction

# Half an HTTP/2 flow-control window, so that a chunk does not hold up session frames on the same connection for long.
PIECE_BYTES: Final = 256 * KIB


@dataclass(frozen=True, slots=True, kw_only=True)
class NewRelease:
    """One version of `bcd` for one platform."""

    sha256: bytes
    version: str
    platform: str
    size_bytes: int
    signature: bytes
    added_by: str


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredRelease(NewRelease):
    """A row of `releases`."""

    added_at_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Piece:
    """A part of a release's file."""

    data: bytes
    last: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Daemon:
    """A node's `bcd`, as of its last connection."""

    node_id: str
    version: str
    capabilities: Sequence[str]
    upgrading_to: Sequence[str]
    """The versions of its unfinished `daemon.upgrade` commands."""


async def daemons(queries: Queries, *, node_ids: Sequence[str]) -> list[Daemon]:
    """Return the daemons of these nodes."""
    return [
        Daemon(
            node_id=row["node_id"],
            version=row["daemon_version"] or "",
            capabilities=row["capabilities"],
            upgrading_to=[_target_version(body) for body in row["bodies"]],
        )
        for row in await queries.fetch("releases.daemons", node_ids=list(node_ids), kind=UPGRADE_KIND)
    ]


def _target_version(command_body: bytes) -> str:
    payload = messages.CommandBody.FromString(command_body).payload
    return messages.DaemonUpgradePayload.FromString(payload.value).target_version


async def lock(transaction: Transaction) -> None:
    """Serialize changes until the transaction ends."""
    await transaction.execute("releases.lock")


async def put(transaction: Transaction, release: NewRelease) -> StoredRelease:
    """Insert a release, or replace the signature of the one with this hash."""
    [row] = await transaction.fetch("releases.put", **asdict(release))
    return StoredRelease(**dict(row))


async def insert_file(transaction: Transaction, *, sha256: bytes, file: bytes) -> None:
    """Store the file of a new release."""
    for number, start in enumerate(range(0, len(file), PIECE_BYTES)):
        data = file[start : start + PIECE_BYTES]
        await transaction.execute("releases.insert_piece", sha256=sha256, number=number, data=data)


async def list_all(queries: Queries) -> list[StoredRelease]:
    """Return every release."""
    return [StoredRelease(**dict(row)) for row in await queries.fetch("releases.list_all")]


async def size_bytes(queries: Queries, *, sha256: bytes) -> int | None:
    """Return the size of a release's file, or None if there is no such release."""
    row = await queries.fetch_one("releases.size", sha256=sha256)
    return None if row is None else int(row["size_bytes"])


async def delete(transaction: Transaction, *, hashes: Sequence[bytes]) -> None:
    """Delete these releases with their files."""
    await transaction.execute("releases.delete", hashes=list(hashes))


async def piece(queries: Queries, *, sha256: bytes, number: int) -> Piece | None:
    """Return a chunk of a file; the first has number 0."""
    row = await queries.fetch_one("releases.piece", sha256=sha256, number=number)
    return None if row is None else Piece(**dict(row))


async def is_upgrading(queries: Queries, *, node_id: str) -> bool:
    """Return whether an upgrade or downgrade of this node is in flight."""
    [row] = await queries.fetch("releases.is_upgrading", node_id=node_id, kinds=sorted(RELEASE_KINDS))
    return bool(row["upgrading"])
