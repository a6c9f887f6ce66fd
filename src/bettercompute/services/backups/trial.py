"""Test backup storage with each kind of request. It must refuse all that a host's signed URLs do not allow.

Storage that `is_signed` gives hosts access by signed URLs, which the code and the messages call addresses. The test
uses two made-up backup ids: its own, and one that stands for another host's backup.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import Final

from bettercompute.errors import BetterComputeError, Refused
from bettercompute.object_storage import StoreKind, length_of, md5_of
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.services.backups import bucket_settings
from bettercompute.services.backups.bucket_settings import BucketWarning
from bettercompute.services.store_addresses import CONDITION
from bettercompute.services.store_client import Answer, StoreClient
from bettercompute.text.quantities import format_duration
from bettercompute.vms.backups.backup_chains import ID_BYTES
from bettercompute.vms.backups.backup_store import not_kept
from bettercompute.world import World

__all__ = ["run"]

# More than nginx takes by default.
_LARGE_BYTES: Final = (1 << 20) + 1
_TAIL_BYTES: Final = 64 << 10
# A third of a signed URL's lifetime.
_SKEW_MS_MAX: Final = 300_000
_OTHER_CONTENT: Final = b"another trial"


async def run(client: StoreClient, *, world: World) -> list[BucketWarning]:
    """Raise `Refused` or `Unavailable` unless the store passes, and return what could be better. It leaves no file."""
    store = client.store
    # The two ids differ only in their last digit, so they are adjacent in a listing, whatever else the store holds.
    stem = world.ids.random_bytes(ID_BYTES).hex()[:-1]
    own_id, other_id = f"{stem}0", f"{stem}1"
    small_file, small_content = store.manifest_name(own_id), own_id.encode()
    large_file = store.part_name(own_id, 0, 0)
    large_content = bytes(_LARGE_BYTES - len(small_content)) + small_content
    warnings: list[BucketWarning] = []
    signer = await client.signer()
    # This URL is signed first and tried last, so that it expires while the other checks run.
    short_lived_url = signer.address("GET", small_file, lifetime_s=1)
    # By this time it has surely expired, although signatures and the header Date count only whole seconds.
    expired_at_ms = (world.clock.now_ms() // 1000 + 3) * 1000
    probe = await client.request("GET", small_file)
    if store.is_signed:
        _check_clock(probe, now_ms=world.clock.now_ms())
    if probe.is_success:
        raise _refuse(
            f"answers {probe.status} for a file that cannot exist, so it is no backup storage: correct its address"
        )
    if probe.status == HTTPStatus.BAD_REQUEST:  # fail now: MinIO names the right region only in answer to a GET
        raise client.failure(probe)
    try:
        # A server that refuses a large upload may close the connection before we read why, so a small one goes first.
        for name, body in ((small_file, small_content), (large_file, large_content)):
            await client.write(name, body)
            if await client.read(name, bytes_max=len(body) + 1) != body:
                raise conflict(Code.BACKUP_STORAGE_UNUSABLE, not_kept("it is missing, or has other bytes"))
        await _try_ranges(client, large_file, large_content)
        # Deleting a missing file must succeed, because real deletions are repeated and cover parts never sent.
        await client.delete(store.manifest_name(other_id))
        if store.authorization and await _allows(client, "GET", store.url_of(small_file)):
            raise _refuse("gives its files to anybody: make the bucket or the folder private")
        if await _allows(client, "GET", store.url_of("")):
            raise _refuse("lists its files for anybody: make the bucket or the folder private")
        if store.is_signed:
            await _try_signed_urls(client, own=own_id, other=other_id)
            if store.kind is StoreKind.S3:
                warnings += await _try_checksum(client, store.manifest_name(other_id))
            await _try_listing(client, own=own_id, other=other_id)
            if store.kind is StoreKind.S3:
                warnings += await bucket_settings.find_warnings(client)
            await _try_expired_url(client, short_lived_url, expired_at_ms=expired_at_ms, world=world)
        elif (await client.request("GET", "")).is_success:  # a listing with the password that all hosts share
            raise _refuse("lists its files, whose names are all that keeps one host from another's: turn that off")
        await client.delete(small_file)
        if await client.read(small_file, bytes_max=1) is not None:
            raise _refuse("keeps a file that it was asked to delete: let it take DELETE")
    finally:
        for name in (small_file, large_file, store.manifest_name(other_id)):
            with contextlib.suppress(BetterComputeError):
                await client.delete(name)
    return warnings


async def _try_expired_url(client: StoreClient, url: str, *, expired_at_ms: int, world: World) -> None:
    """Wait until a signed URL has expired, and check that the store refuses it."""
    await asyncio.sleep(max(expired_at_ms - world.clock.now_ms(), 0) / 1000)
    answer = await client.send("GET", url)
    # Judge the expiry by the store's own clock, which may be a little behind.
    if answer.is_success and _time_of(answer, otherwise_ms=expired_at_ms) >= expired_at_ms:
        raise _refuse("takes an address after its time: let it check the signature's `expires`")


async def _try_ranges(client: StoreClient, file: str, content: bytes) -> None:
    """Ask for a file's length as the control plane does, and for its end as a host does after an upload."""
    headers = {"range": f"bytes={len(content) - _TAIL_BYTES}-"}
    end = await client.request("GET", file, headers=headers, bytes_max=len(content) + 1)
    if not end.is_success:
        raise client.failure(end)
    # A server may ignore the range, and send the whole file.
    has_end = end.body in (content[-_TAIL_BYTES:], content) and length_of(end.status, end.headers) == len(content)
    if not has_end or await client.length(file) != len(content):
        raise _refuse("answers a request for a range with other bytes or another length: let it support `Range`")


async def _try_checksum(client: StoreClient, file: str) -> list[BucketWarning]:
    """Upload other bytes than the checksum says. Return a warning if the store accepts them."""
    signer = await client.signer()
    wrong_md5 = md5_of(b"")
    url, headers = signer.address("PUT", file, md5=wrong_md5), signer.upload_headers(wrong_md5)
    answer = await client.send("PUT", url, headers=headers, content=_OTHER_CONTENT, retries=False)
    if not answer.is_success:
        return []
    problem = f"backup storage {client.store.name} ignores Content-MD5, so it would keep a corrupted upload"
    return [BucketWarning(problem, "use https, and let each plan verify its backups")]


async def _try_listing(client: StoreClient, *, own: str, other: str) -> None:
    """List two files in pages of one."""
    await client.write(client.store.manifest_name(other), _OTHER_CONTENT)
    # `own[:-1]` is the stem of both ids, which sorts just before them.
    listed, _ = await client.manifests(after=own[:-1], page_keys=1, at_least=2)
    if listed[:2] != [own, other]:
        is_s3 = client.store.kind is StoreKind.S3
        fix = "allow s3:ListBucket" if is_s3 else "set `autoindex on` and `autoindex_format json`"
        raise _refuse(f"does not list its files, which `stores scan` needs: {fix}")


async def _try_signed_urls(client: StoreClient, *, own: str, other: str) -> None:
    """Check that the signed URL for one upload lets a host do nothing else."""
    store = client.store
    signer = await client.signer()
    md5 = md5_of(_OTHER_CONTENT)
    upload_url, headers = signer.address("PUT", store.manifest_name(own), md5=md5), signer.upload_headers(md5)
    attempts = {
        "read it": ("GET", upload_url),
        "delete it": ("DELETE", upload_url),
        "write another": ("PUT", upload_url.replace(own, other)),
    }
    for what, (method, url) in attempts.items():
        if await _allows(client, method, url, headers=headers):
            raise _refuse(f"lets the address for the upload of a file {what}: let it check the whole signature")
    if not store.conditional:  # it is not expected to refuse a PUT for a file that exists
        return
    # The file exists, so the store must refuse this upload, both with and without the header If-None-Match.
    answer = await client.send("PUT", upload_url, headers=headers, content=_OTHER_CONTENT)
    if not (answer.is_success or answer.status == HTTPStatus.PRECONDITION_FAILED):
        raise client.failure(answer)
    unconditional = {name: value for name, value in headers.items() if name not in CONDITION}
    if answer.is_success or await _allows(client, "PUT", upload_url, headers=unconditional):
        problem = "ignores conditional writes, so a host could overwrite its own backup for 15 minutes"
        if "x-amz-version-id" in answer.headers:  # as Ceph 16 does, only in buckets with versioning
            raise _refuse(f"{problem}: the bucket's versioning keeps the original, so add --allow-overwrites")
        fix = "upgrade it" if store.kind is StoreKind.S3 else "let it answer 412 to a PUT for a file that exists"
        raise _refuse(f"{problem}: {fix}, or accept that with --allow-overwrites")


async def _allows(client: StoreClient, method: str, url: str, *, headers: Mapping[str, str] | None = None) -> bool:
    """Return whether the store accepts a request that it should refuse. Raise on a transient error."""
    answer = await client.send(method, url, headers=headers, content=_OTHER_CONTENT if method == "PUT" else b"")
    if answer.is_transient:
        raise client.failure(answer)
    return answer.is_success


def _time_of(answer: Answer, *, otherwise_ms: int) -> int:
    try:
        return int(1000 * parsedate_to_datetime(answer.headers.get("date", "")).timestamp())
    except ValueError, OverflowError:
        return otherwise_ms


def _check_clock(answer: Answer, *, now_ms: int) -> None:
    skew_ms = _time_of(answer, otherwise_ms=now_ms) - now_ms
    if abs(skew_ms) > _SKEW_MS_MAX:
        apart = f"{format_duration(abs(skew_ms) // 60_000 * 60_000)} {'ahead of' if skew_ms > 0 else 'behind'}"
        raise _refuse(f"has a clock that is {apart} the control plane's, and may differ by 5m: set both clocks")


def _refuse(problem: str) -> Refused:
    return conflict(Code.BACKUP_STORAGE_UNUSABLE, f"the backup storage {problem}")
