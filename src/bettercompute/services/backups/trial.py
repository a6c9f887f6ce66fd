"""Try a store with a file of its own: it must keep it, and refuse all that a host's addresses do not allow."""

from __future__ import annotations

import asyncio
import contextlib
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import Final

from bettercompute.capacity.backup_chains import ID_BYTES
from bettercompute.capacity.backup_store import StoreKind, not_kept
from bettercompute.errors import BetterComputeError, Refused
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.store_addresses import CONDITION
from bettercompute.services.store_client import Answer, StoreClient
from bettercompute.text.quantities import format_duration
from bettercompute.world import World

__all__ = ["run"]

# More than nginx takes by default.
_LARGE_BYTES: Final = (1 << 20) + 1
# A third of an address's life.
_SKEW_MS_MAX: Final = 300_000
_OTHER: Final = b"another trial"


async def run(client: StoreClient, *, world: World) -> None:
    """Raise `Refused` or `Unavailable` unless the store passes. It leaves no file."""
    store, own, other = client.store, *(world.ids.random_bytes(ID_BYTES).hex() for _ in range(2))
    file, large, content = store.manifest_name(own), store.part_name(own, 0, 0), own.encode()
    signer = await client.signer()
    # Signatures and the header Date count whole seconds.
    brief, expired_at_ms = signer.address("GET", file, lifetime_s=1), (world.clock.now_ms() // 1000 + 3) * 1000
    first = await client.request("GET", file)
    if store.is_signed:
        _check_clock(first, now_ms=world.clock.now_ms())
    if first.is_success:
        raise _refuse(f"answers {first.status} for a file that cannot exist, so it is no store: correct its address")
    if first.status == HTTPStatus.BAD_REQUEST:  # only for a GET does MinIO name its region
        raise client.failure(first)
    try:
        # A server that refuses a large upload may close the connection before it is heard, so a small one goes first.
        for name, body in ((file, content), (large, bytes(_LARGE_BYTES))):
            await client.write(name, body)
            if await client.read(name, bytes_max=len(body) + 1) != body:
                raise refuse(Reason.CONFLICT, not_kept("it is missing, or has other bytes"))
        if store.authorization and (await client.send("GET", store.url_of(file))).is_success:
            raise _refuse("gives its files to anybody: make the bucket or the folder private")
        if (await client.send("GET", store.url_of(""))).is_success:
            raise _refuse("lists its files for anybody: make the bucket or the folder private")
        if store.is_signed:
            await _try_addresses(client, own=own, other=other)
            await asyncio.sleep(max(expired_at_ms - world.clock.now_ms(), 0) / 1000)
            late = await client.send("GET", brief)
            # By its own clock, which may be a little behind.
            if late.is_success and _time_of(late, otherwise_ms=expired_at_ms) >= expired_at_ms:
                raise _refuse("takes an address after its time: let it check the signature's `expires`")
        elif (await client.request("GET", "")).is_success:
            raise _refuse("lists its files, whose names are all that keeps one host from another's: turn that off")
        await client.delete(file)
        if await client.read(file, bytes_max=1) is not None:
            raise _refuse("keeps a file that it was asked to delete: let it take DELETE")
    finally:
        for name in (file, large, store.manifest_name(other)):
            with contextlib.suppress(BetterComputeError):
                await client.delete(name)


async def _try_addresses(client: StoreClient, *, own: str, other: str) -> None:
    """Do what a host could with the address for one upload."""
    store, file = client.store, client.store.manifest_name(own)
    put, headers = (await client.signer()).address("PUT", file), CONDITION if store.conditional else {}
    attempts = {
        "read it": ("GET", put),
        "delete it": ("DELETE", put),
        "write another": ("PUT", put.replace(own, other)),
    }
    for what, (method, url) in attempts.items():
        if (await client.send(method, url, headers=headers, content=_OTHER if method == "PUT" else b"")).is_success:
            raise _refuse(f"lets the address for the upload of a file {what}: let it check the whole signature")
    for sent in (CONDITION, {}) if store.conditional else ():
        answer = await client.send("PUT", put, headers=sent, content=_OTHER)
        if answer.is_success or (sent and answer.status != HTTPStatus.PRECONDITION_FAILED):
            cure = "upgrade it" if store.kind is StoreKind.S3 else "let it answer 412 to a PUT for a file that exists"
            raise _refuse(
                f"ignores conditional writes, so a host could overwrite its own backup for 15 minutes: {cure}, or "
                "accept that with --allow-overwrites"
            )
    if own not in (await client.manifests(after=own[:-1]))[0]:
        cure = "allow s3:ListBucket" if store.kind is StoreKind.S3 else "set `autoindex on` and `autoindex_format json`"
        raise _refuse(f"does not list its files, which `stores scan` needs: {cure}")


def _time_of(answer: Answer, *, otherwise_ms: int) -> int:
    try:
        return int(1000 * parsedate_to_datetime(answer.headers.get("date", "")).timestamp())
    except (ValueError, OverflowError):
        return otherwise_ms


def _check_clock(answer: Answer, *, now_ms: int) -> None:
    if abs(skew_ms := _time_of(answer, otherwise_ms=now_ms) - now_ms) > _SKEW_MS_MAX:
        apart = f"{format_duration(abs(skew_ms) // 60_000 * 60_000)} {'ahead of' if skew_ms > 0 else 'behind'}"
        raise _refuse(f"has a clock that is {apart} the control plane's, and may differ by 5m: set both clocks")


def _refuse(problem: str) -> Refused:
    return refuse(Reason.CONFLICT, f"the backup store {problem}")
