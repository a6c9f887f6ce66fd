"""An image on its way from the site agent: fetched, resumed after a broken connection, and decompressed by zstd.

Only a few MiB of it are in memory at a time.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import hashlib
import io
import os
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import dataclass, field
from typing import Final

import httpx

from bettercompute.daemon.blocking import run_blocking
from bettercompute.daemon.download_progress import DownloadProgress
from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.metal.image_manifest import MANIFEST_BYTES_MAX, ImageManifest
from bettercompute.metal.partitions import MIB

__all__ = ["ImageStream", "fetch_manifest", "open_image"]

_CHUNK_BYTES: Final = 4 * MIB
# How long the agent may send nothing. Its host can restart in this time.
_PATIENCE_S: Final = 600.0
# An agent that has just started may not know its DHCP leases yet, and then refuses this machine with a 4xx status.
_NO_LEASE_PATIENCE_S: Final = 30.0
_RETRY_S: Final = 1.0
_HTTP_TIMEOUT_S: Final = 60.0


@dataclass(slots=True)
class ImageStream:
    """The raw image, to be read once from its start."""

    _manifest: ImageManifest
    _raw: io.BufferedReader
    _feeder: asyncio.Task[None]
    _digest: hashlib._Hash
    _read_bytes: int = 0
    _buffer: memoryview = field(default_factory=lambda: memoryview(bytearray(_CHUNK_BYTES)))

    async def read(self, length: int = _CHUNK_BYTES) -> memoryview:
        """Return the next `length` bytes, or fewer at the end of the image.

        The last bytes are returned only if the SHA-256 of the whole image matches. The next call overwrites the
        returned buffer. Raises `HandlerFailed`.
        """
        length = min(length, self._manifest.raw_bytes - self._read_bytes)
        data = await run_blocking(lambda: self._read(length))
        self._read_bytes += len(data)
        if len(data) < length:
            if self._feeder.done():
                self._feeder.result()  # raises the download's error, if there was one
            raise _damaged(f"it ends after {self._read_bytes} of {self._manifest.raw_bytes} bytes")
        if self._read_bytes == self._manifest.raw_bytes and self._digest.hexdigest() != self._manifest.raw_sha256:
            raise _damaged(f"its SHA-256 is {self._digest.hexdigest()}, not {self._manifest.raw_sha256}")
        return data

    def _read(self, length: int) -> memoryview:
        data = self._buffer[: self._raw.readinto(self._buffer[:length])]
        self._digest.update(data)
        return data


async def fetch_manifest(image_url: str) -> ImageManifest:
    """Return the image's manifest from the site agent. Raises `HandlerFailed`."""
    data = b""
    async with contextlib.aclosing(_download(f"{image_url}/manifest")) as chunks:
        async for chunk in chunks:
            data += chunk
            if len(data) > MANIFEST_BYTES_MAX:
                break
    try:
        return ImageManifest.decode(data)
    except ValueError, RecursionError:
        raise _damaged("its manifest cannot be read") from None


@contextlib.asynccontextmanager
async def open_image(image_url: str, manifest: ImageManifest) -> AsyncIterator[ImageStream]:
    """Begin to fetch the image.

    Unlike other programs, zstd is not recorded in the journal for cleanup: if bcd dies, its pipes close and it exits.
    """
    read_end, write_end = os.pipe()
    with os.fdopen(read_end, "rb") as raw:
        try:
            zstd = await asyncio.create_subprocess_exec(
                "zstd", "--decompress", "--stdout", "--no-sparse", stdin=asyncio.subprocess.PIPE, stdout=write_end
            )
        except FileNotFoundError:
            raise HandlerFailed("program-failed", "zstd is not installed: build the ramdisk with it") from None
        finally:
            os.close(write_end)
        assert zstd.stdin is not None, "it was started with a pipe"
        for pipe in (raw, zstd.stdin.get_extra_info("pipe")):
            with contextlib.suppress(OSError):  # a larger pipe is only faster
                fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, MIB)
        feeder = asyncio.create_task(_feed(image_url, zstd.stdin))
        try:
            yield ImageStream(manifest, raw, feeder, hashlib.sha256())
        finally:
            feeder.cancel()
            with contextlib.suppress(ProcessLookupError):
                zstd.kill()
            await asyncio.gather(feeder, zstd.wait(), return_exceptions=True)


async def _feed(url: str, zstd: asyncio.StreamWriter) -> None:
    # If zstd gives up, the reader sees the image end early.
    with contextlib.closing(zstd), contextlib.suppress(ConnectionError):
        async with contextlib.aclosing(_download(url)) as chunks:
            async for chunk in chunks:
                zstd.write(chunk)
                await zstd.drain()


async def _download(url: str) -> AsyncGenerator[bytes]:
    """Yield each byte of a file once, over as many connections as it takes."""
    progress = DownloadProgress()
    # The agent speaks plain HTTP, so no certificates are loaded.
    async with httpx.AsyncClient(trust_env=False, timeout=_HTTP_TIMEOUT_S, verify=False) as client:  # noqa: S501
        while True:
            timeout_s = _PATIENCE_S
            try:
                async with client.stream("GET", url, headers=progress.headers) as response:
                    if response.status_code in {httpx.codes.OK, httpx.codes.PARTIAL_CONTENT}:
                        async for chunk in progress.iter_new_chunks(response):
                            yield chunk
                        return
                    problem = f"it answers {response.status_code}"
                    if response.is_client_error:
                        timeout_s = _NO_LEASE_PATIENCE_S
            except httpx.TransportError as error:
                problem = str(error) or type(error).__name__
            if progress.stalled_s >= timeout_s:
                raise HandlerFailed(
                    "image-unavailable",
                    f"the site agent has not sent {url} for {timeout_s:g} s ({problem}): check that `bcd site` runs, "
                    "and deploy again",
                )
            await asyncio.sleep(_RETRY_S)


def _damaged(problem: str) -> HandlerFailed:
    return HandlerFailed(
        "image-damaged",
        f"the site agent sent a damaged image: {problem}; empty its `[boot] cache_dir`, and deploy again",
    )
