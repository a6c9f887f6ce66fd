"""Store the releases of `bcd`, and find the one for each node's platform.

Only hosts verify a release's signature. The control plane has no release key, so an intruder here cannot make nodes run
a program of their own this way. See docs/fleet/upgrade-bcd.md.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
from collections.abc import Mapping, Sequence
from typing import Any, Final

from google.protobuf.message import DecodeError

from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.protocol.versions import release_order
from bettercompute.rollouts.release_file import read_release
from bettercompute.services.context import ServiceContext
from bettercompute.store import inventory, releases
from bettercompute.store.database import Queries
from bettercompute.store.releases import NewRelease, StoredRelease
from bettercompute.text.quoting import shown

# The limit on stored releases, because every backup contains all of them.
RELEASES_MAX: Final = 100
PAGE_ROWS: Final = 1_000
NAMED_MAX: Final = 5
"""How many versions or nodes an error message lists."""


async def add(context: ServiceContext, *, file: bytes, signature: bytes, added_by: str) -> StoredRelease:
    """Store a release. Adding the same file again only replaces its signature, for example after a key rotation."""
    archive = await asyncio.to_thread(read_release, file, name="the file")
    release = NewRelease(
        sha256=archive.sha256,
        version=archive.version,
        platform=archive.platform,
        size_bytes=len(file),
        signature=signature,
        added_by=added_by,
    )
    async with context.database.transaction() as transaction:
        await releases.lock(transaction)
        existing = await releases.list_all(transaction)
        is_new = all(other.sha256 != release.sha256 for other in existing)
        if is_new:
            _check_can_add(release, existing)
        stored = await releases.put(transaction, release)
        if is_new:
            await releases.insert_file(transaction, sha256=release.sha256, file=file)
        await context.record(
            transaction,
            actor=added_by,
            action="release.add",
            target=f"release/{release.version}",
            details={"platform": release.platform, "sha256": release.sha256.hex()},
        )
    return stored


def _check_can_add(release: NewRelease, existing: Sequence[StoredRelease]) -> None:
    if any((other.version, other.platform) == (release.version, release.platform) for other in existing):
        raise refuse(
            Reason.CONFLICT,
            f"a different file is already stored as {release.version} for {release.platform}: give this one a new "
            f"version, or first run `better-compute releases remove {release.version}`",
        )
    if len(existing) >= RELEASES_MAX:
        raise refuse(
            Reason.CONFLICT,
            f"{RELEASES_MAX} releases are stored, which is the limit: `better-compute releases remove` an old one",
        )


async def remove(context: ServiceContext, *, version: str, removed_by: str) -> None:
    """Remove a version for all platforms. Nodes that run it keep it, and a rollout of it halts at its next node."""
    async with context.database.transaction() as transaction:
        await releases.lock(transaction)
        found = await of_version(transaction, version)
        await releases.delete(transaction, hashes=[release.sha256 for release in found.values()])
        await context.record(transaction, actor=removed_by, action="release.remove", target=f"release/{version}")


async def newest_first(queries: Queries) -> list[StoredRelease]:
    """Return every release, the highest version first."""
    return sorted(await releases.list_all(queries), key=lambda release: release_order(release.version), reverse=True)


async def of_version(queries: Queries, version: str) -> dict[str, StoredRelease]:
    """Return the releases of a version by platform. Refuses with NOT_FOUND if there are none."""
    existing = await newest_first(queries)
    found = {release.platform: release for release in existing if release.version == version}
    if not found:
        others = list(dict.fromkeys(release.version for release in existing))
        only = f", only {_abbreviated_list(others)}" if others else ""
        raise refuse(
            Reason.NOT_FOUND, f"there is no release {shown(version)}{only}: `better-compute releases add` adds one"
        )
    return found


async def platforms_of(queries: Queries, node_ids: Sequence[str]) -> dict[str, str]:
    """Return the platform of each of these nodes that has reported its architecture."""
    platforms = {}
    for start in range(0, len(node_ids), PAGE_ROWS):
        found = await inventory.read(queries, node_ids=node_ids[start : start + PAGE_ROWS], sections=["cpu"])
        for node_id, sections in found.items():
            with contextlib.suppress(DecodeError):
                if architecture := messages.CpuInventory.FromString(sections["cpu"].body).architecture:
                    platforms[node_id] = f"linux-{architecture}"
    return platforms


async def check_platforms(queries: Queries, *, version: str, node_ids: Sequence[str]) -> None:
    """Refuse a version that has no release for the platform of one of these nodes."""
    available = await of_version(queries, version)
    platforms = await platforms_of(queries, node_ids)
    missing_platforms = set(platforms.values()) - set(available)
    if lacking := min(missing_platforms, default=None):  # the refusal names only one
        names = [node_id for node_id, platform in platforms.items() if platform == lacking]
        raise refuse(
            Reason.NOT_FOUND,
            f"{version} has no release for {shown(lacking)}, the platform of {_abbreviated_list(names)}: add one with "
            "`better-compute releases add`, or leave these nodes out",
        )


def release_for(platform: str | None, available: Mapping[str, StoredRelease]) -> StoredRelease | None:
    """Return the release for a node's platform.

    If the platform is unknown and there is exactly one release, return that one. The node checks whether it fits.
    """
    if platform is not None:
        return available.get(platform)
    return next(iter(available.values())) if len(available) == 1 else None


def payload_of(release: StoredRelease) -> dict[str, Any]:
    """Return the payload of the `daemon.upgrade` that installs a release."""
    return {
        "target_version": release.version,
        "sha256": base64.b64encode(release.sha256).decode(),
        "size_bytes": release.size_bytes,
        "release_signature": base64.b64encode(release.signature).decode(),
    }


def _abbreviated_list(names: Sequence[str]) -> str:
    more = len(names) - NAMED_MAX
    return ", ".join(names[:NAMED_MAX]) + (f" and {more} more" if more > 0 else "")
