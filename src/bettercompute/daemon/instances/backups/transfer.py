"""Transfer backup files between a host and backup storage, in parts that are retried separately.

The control plane hands out the URLs and encryption keys as secrets, which `_access` requests by a path such as
`BACKUP_ID/FILE_NUMBER/PART_INDEX`. No message shows a URL or a key, because customers read these messages.
A *chain* is a backup and the earlier backups that it depends on.

A download's buffer is one byte longer than the expected part, so that a part that is too long is noticed.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import BinaryIO, Final, TypeVar

from bettercompute.daemon.instances.backups import pipes, unpacking
from bettercompute.daemon.instances.backups.pipes import Argv, in_thread
from bettercompute.daemon.instances.backups.requests import Answer, ConnectionFailed, Pace, Requests
from bettercompute.daemon.instances.backups.store import authorization_headers
from bettercompute.daemon.instances.backups.unpacking import CHANGED, Chain, Damaged, part_buffer
from bettercompute.daemon.instances.ports import Progress, Secret
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.daemon.tasks import cancel_all
from bettercompute.object_storage import checksum_header, length_of, md5_of
from bettercompute.protocol import messages
from bettercompute.protocol.references import BACKUP_PREFIX
from bettercompute.text.quantities import format_size
from bettercompute.transport.memory_file import in_memory
from bettercompute.vms.backups import backup_chains
from bettercompute.vms.backups.backup_chains import ADDRESS_LIFETIME_S, ADDRESSES_AT_ONCE, PART_BYTES
from bettercompute.vms.backups.backup_store import not_kept
from bettercompute.vms.backups.store_faults import MISSING, fault_of

__all__ = ["Chain", "Damaged", "Transfer"]

_TAIL_BYTES: Final = 64 << 10
# Read and hash half a pipe's capacity at a time. The programs that fill the pipe would stall while a whole part is
# hashed.
_HASHED_BYTES: Final = 512 << 10
# Retries are short until the first byte is transferred, because a cold-migrated VM is off meanwhile.
_FIRST_PAUSE_S_MAX: Final = 2
_PAUSES_S: Final = (0, 0, 1, 2, 4, 8, 15, 30, *[60] * 9)

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True, kw_only=True)
class _PartUrls:
    """The URLs and headers for one part. `put_url` is empty if the part may only be read."""

    get_url: str
    put_url: str
    headers: Sequence[tuple[str, str]]
    conditional: bool
    """A PUT must have `If-None-Match: *`, so that it overwrites nothing."""
    signs_checksums: bool
    """The signature of a PUT covers the part's MD5, so its URL must be requested with that MD5."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Grant:
    """The URLs for `ADDRESSES_AT_ONCE` consecutive parts of a file, and the path by which they were requested."""

    ref: str
    asked_at_s: float
    access: messages.BackupAccess


class _TransientFailure(InstanceFailed):
    """A storage error that a retry may fix."""


async def _ignore_progress(_stage: str, _percent: int | None) -> None:
    pass


class Transfer:
    """One backup, restore or verification. Its methods raise `InstanceFailed`."""

    def __init__(
        self, secret: Secret, settings: LogsSettings, *, pace: Pace | None = None, progress: Progress = _ignore_progress
    ) -> None:
        self._secret = secret
        self._requests = Requests(settings, pace or Pace())
        self._progress = progress
        self._granted: dict[str, _Grant] = {}
        """The latest grant of each file, because a restore fetches several at once."""
        self._transferred_bytes = 0

    async def chain(self, backup_id: str) -> Chain:
        """Return what a restore of a backup reads."""
        access = await self._with_retries(partial(self._access, f"{backup_id}/chain"))
        return Chain(manifests=access.chain, identity=access.identity, is_template=access.is_template)

    async def upload(
        self, manifest: messages.BackupManifest, file: messages.BackupFile, source: BinaryIO | Argv
    ) -> None:
        """Pack and store an open file or a program's output, and add it to the manifest."""
        if manifest.order.recovery_key and not manifest.recipient:
            ask = partial(self._access, f"{backup_chains.chain_of(manifest)}/recipient")
            manifest.recipient = (await self._with_retries(ask)).recipient
        recipients = [manifest.recipient, manifest.order.recovery_key] if manifest.order.recovery_key else []
        programs = pipes.pack(compressed=manifest.compressed, recipients=recipients)
        store = partial(self._store_file, f"{manifest.order.backup_id}/{len(manifest.files)}")
        if isinstance(source, Sequence):  # a program's argv
            file.size_bytes, file.sha256 = await pipes.drain([source, *programs], store, source=None)
        else:
            file.size_bytes, file.sha256 = await pipes.drain(programs, store, source=source)
        manifest.files.append(file)

    async def write(self, manifest: messages.BackupManifest, file: messages.BackupFile, content: bytes) -> None:
        """Like `upload`, for a small file."""
        with in_memory(content) as path, path.open("rb") as source:
            await self.upload(manifest, file, source)

    async def download(
        self, chain: Chain, manifest: messages.BackupManifest, number: int, sink: BinaryIO | Argv | None
    ) -> None:
        """Unpack a file into an open file, a program or nowhere. The output is valid only if this returns."""
        await unpacking.download(self._fetch, chain, manifest, number, sink)

    async def read(self, chain: Chain, manifest: messages.BackupManifest, number: int) -> bytes:
        """Return a small file."""
        with in_memory(b"") as path:
            with path.open("wb") as sink:
                await self.download(chain, manifest, number, sink)
            return path.read_bytes()

    async def read_through(self, chain: Chain) -> None:
        """Fail unless every file of a chain is intact, and can be decrypted and unpacked. It needs no disk space."""
        for manifest in chain.manifests:
            for number in range(len(manifest.files)):
                await self.download(chain, manifest, number, None)

    async def image_size(self, sha256: bytes, number: int) -> int:
        """Return the length of an image's copy in the backup storage, or 0 if absent. `number` 0 is the newest copy."""
        return (await self._with_retries(partial(self._access, f"image/{sha256.hex()}/{number}/0"))).size_bytes

    async def image_part(self, sha256: bytes, number: int, index: int, into: memoryview) -> memoryview:
        """Download a part of an image's copy into a buffer one byte longer than the part. It may raise `Damaged`."""
        return await self._fetch(f"image/{sha256.hex()}", number, index, into)

    async def _store_file(self, path: str, source: BinaryIO) -> tuple[int, bytes]:
        """Upload `source` in parts, and return its size and SHA-256. Two buffers take turns."""
        digest = hashlib.sha256()
        buffers = (part_buffer(), part_buffer())
        size_bytes = 0

        def read(buffer: memoryview) -> tuple[memoryview, bytes]:
            md5, filled_bytes = hashlib.md5(usedforsecurity=False), 0
            while filled_bytes < PART_BYTES:
                free = buffer[filled_bytes:PART_BYTES][:_HASHED_BYTES]
                # Every binary file has readinto, but typing.BinaryIO leaves it out.
                if not (chunk := free[: source.readinto(free)]):  # type: ignore[attr-defined]
                    break
                digest.update(chunk)
                md5.update(chunk)
                filled_bytes += len(chunk)
            return buffer[:filled_bytes], md5.digest()

        sending: list[asyncio.Task[None]] = []
        try:
            for index in count():
                part, md5 = await in_thread(partial(read, buffers[index % 2]))
                if not part:
                    break
                size_bytes += len(part)
                # Overlap with the previous part, so that the storage has work while a URL is signed.
                sending.append(asyncio.create_task(self._store_part(path, index, part, md5)))
                if len(sending) == len(buffers):  # the next read needs the older part's buffer
                    await sending.pop(0)
            await asyncio.gather(*sending)
        finally:
            await cancel_all(*sending)
        return size_bytes, digest.digest()

    async def _fetch(self, backup_id: str, number: int, index: int, into: memoryview) -> memoryview:
        return await self._with_retries(partial(self._get, backup_id, number, index, into))

    async def _store_part(self, path: str, index: int, part: memoryview, md5: bytes) -> None:
        """Upload a part, and verify it by reading it back. A failed read does not repeat the upload."""
        existed = await self._with_retries(partial(self._put, path, index, part, md5))
        await self._with_retries(partial(self._read_back, path, index, part, md5, existed=existed))
        await self._report_progress("uploading", len(part))

    async def _put(self, path: str, index: int, part: memoryview, md5: bytes) -> bool:
        """Upload a part. Return whether the backup storage already had a part of this name."""
        urls = await self._urls_of(path, index)
        condition = [("if-none-match", "*")] if urls.conditional else []
        url = urls.put_url
        if urls.signs_checksums:
            [url] = (await self._access(f"{path}/{index}/{md5.hex()}")).put_urls
        answer = await self._requests.put(url, [*urls.headers, *condition, *checksum_header(md5).items()], part)
        # 412: an earlier attempt succeeded after all, or a killed daemon has left other bytes under this name.
        existed = answer.status == 412
        if not (existed or answer.is_success):
            raise _refusal("PUT", answer)
        return existed

    async def _read_back(self, path: str, index: int, part: memoryview, md5: bytes, *, existed: bool) -> None:
        """Fail unless the stored part equals `part`. If it `existed` before our PUT, all of it is compared."""
        urls = await self._urls_of(path, index)
        # Web servers ignore the checksum. Without TLS, only reading the whole part back reveals damage in transit.
        is_protected = urls.signs_checksums or urls.put_url.startswith("https:")
        tail = part if existed or not is_protected else part[-_TAIL_BYTES:]
        range_header = [("range", f"bytes={len(part) - len(tail)}-")] if len(tail) < len(part) else []
        response = await self._requests.get(urls.get_url, [*urls.headers, *range_header], into=part_buffer())
        if not response.is_success and (refusal := _refusal("GET", response)).reason != MISSING:
            raise refusal
        has_length = length_of(response.status, response.headers) in (None, len(part))
        # A server may ignore the range, and send the whole part.
        found_md5 = await in_thread(partial(md5_of, response.body[-len(tail) :]))
        has_bytes = found_md5 == (md5 if tail is part else md5_of(tail))
        if not (response.is_success and has_length and has_bytes):
            # The other bytes under this name are from an earlier attempt, by a bcd that was killed.
            if existed:
                raise InstanceFailed("interrupted", "the host's bcd was restarted during the upload: try again")
            fault = "it has other bytes" if response.is_success else f"status {response.status}"
            raise InstanceFailed("store-failed", not_kept(fault))

    async def _get(self, backup_id: str, number: int, index: int, into: memoryview) -> memoryview:
        """Download a part that is one byte shorter than the buffer."""
        urls = await self._urls_of(f"{backup_id}/{number}", index)
        answer = await self._requests.get(urls.get_url, urls.headers, into=into)
        if not answer.is_success:
            if (refusal := _refusal("GET", answer)).reason == MISSING:
                raise Damaged(backup_id, "download-failed", "a file of the backup is missing from the backup storage")
            raise refusal
        if len(answer.body) != len(into) - 1:
            # Without a length or chunking, a broken connection looks like a short file. So retry, and blame no backup.
            if length_of(answer.status, answer.headers) is None and "transfer-encoding" not in answer.headers:
                raise ConnectionFailed("download-failed", "the backup storage's answer was cut off")
            raise Damaged(backup_id, "image-hash", CHANGED)
        await self._report_progress("downloading", len(answer.body))
        return answer.body

    async def _report_progress(self, stage: str, size_bytes: int) -> None:
        self._transferred_bytes += size_bytes
        await self._progress(f"{stage}, {format_size(self._transferred_bytes)} so far", None)

    async def _urls_of(self, path: str, index: int) -> _PartUrls:
        """Return a part's URLs. Request a new grant if the last one is for other parts, or may expire soon."""
        offset = index % ADDRESSES_AT_ONCE
        ref = f"{path}/{index - offset}"
        grant = self._granted.get(path)
        if grant is None or grant.ref != ref or time.monotonic() - grant.asked_at_s > ADDRESS_LIFETIME_S / 3:
            grant = self._granted[path] = _Grant(ref=ref, asked_at_s=time.monotonic(), access=await self._access(ref))
        access = grant.access
        if not access.get_urls:
            raise InstanceFailed("download-failed", "the image's copy has just been replaced: the host tries again")
        return _PartUrls(
            get_url=access.get_urls[offset],
            put_url=access.put_urls[offset] if access.put_urls else "",
            headers=authorization_headers(access.authorization),
            conditional=access.conditional,
            signs_checksums=access.signs_checksums,
        )

    async def _access(self, path: str) -> messages.BackupAccess:
        """Request URLs or keys from the control plane. A failure's message omits the secret's name."""
        try:
            return messages.BackupAccess.FromString(await self._secret(BACKUP_PREFIX + path))
        except InstanceFailed as failure:
            message = failure.message.replace(BACKUP_PREFIX + path, "for the backup storage")
            kind = _TransientFailure if failure.reason == "secret-unavailable" else InstanceFailed
            raise kind(failure.reason, message) from None

    async def _with_retries(self, work: Callable[[], Awaitable[_T]]) -> _T:
        for pause_s in _PAUSES_S:
            if pause_s > _FIRST_PAUSE_S_MAX and not self._transferred_bytes:
                break
            with contextlib.suppress(ConnectionFailed, _TransientFailure):
                return await work()
            await asyncio.sleep(pause_s)
        return await work()  # the last attempt, whose failure is raised


def _refusal(method: str, answer: Answer) -> InstanceFailed:
    fault = fault_of(method, answer.status, bytes(answer.body))
    # A fault `passes` if the same request may succeed later.
    return (_TransientFailure if fault.passes else InstanceFailed)(fault.reason, fault.message)
