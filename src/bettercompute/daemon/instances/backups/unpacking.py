"""Join the parts of a backup's file, check its hash, and decrypt and unpack it."""

from __future__ import annotations

import hashlib
import mmap
import signal
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import BinaryIO, Final, TypeAlias

from bettercompute.daemon.instances.backups import pipes
from bettercompute.daemon.instances.backups.pipes import Argv, in_thread
from bettercompute.daemon.instances.programs import ProgramFailed
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.tasks import run_all
from bettercompute.protocol import messages
from bettercompute.transport.memory_file import in_memory
from bettercompute.vms.backups import backup_chains
from bettercompute.vms.backups.backup_chains import PART_BYTES

__all__: list[str] = []

CHANGED: Final = "a file of the backup was changed in the backup storage"

_SLICE_BYTES: Final = 512 << 10
# The messages with which age and zstd reject their input. If the file's hash is right, it was already bad when it was
# uploaded.
_BAD_INPUT: Final = (
    "no identity matched",
    "failed to read header",
    "failed to decrypt and authenticate",
    "unsupported format",
    "premature end",
    "Data corruption detected",
    "Corrupted block detected",
    "doesn't match checksum",
)

Fetch: TypeAlias = Callable[[str, int, int, memoryview], Awaitable[memoryview]]
"""Downloads a part. Arguments: backup id, file number, part index, and a buffer one byte longer than the part."""


class Damaged(InstanceFailed):
    """A file of a backup is missing from the store, or does not match the manifest that its host signed."""

    def __init__(self, backup_id: str, reason: str, problem: str) -> None:
        super().__init__(reason, f"{problem}: put the file back, or use another backup")
        self.backup_id = backup_id
        self.problem = problem


@dataclass(frozen=True, slots=True, kw_only=True)
class Chain:
    """A backup and the earlier backups that it depends on, the full backup first."""

    manifests: Sequence[messages.BackupManifest]
    identity: str
    """The age private key that decrypts the files. Empty: they are not encrypted."""
    is_template: bool = False
    """A VM made from it gets only the boot entries of its UEFI variables, and not its TPM."""

    @staticmethod
    def number_of(manifest: messages.BackupManifest, volume_id: str) -> int:
        """Return the index of a volume's file in a manifest. An empty `volume_id` means the root disk."""
        for number, file in enumerate(manifest.files):
            if file.volume_id == volume_id:
                return number
        raise InstanceFailed("download-failed", f"the backup has no volume {volume_id}: use another backup")


async def download(
    fetch: Fetch, chain: Chain, manifest: messages.BackupManifest, number: int, sink: BinaryIO | Argv | None
) -> None:
    """Unpack file `number` into an open file, a program or nowhere. The output is valid only if this returns."""
    file = manifest.files[number]
    parts = _Parts(fetch, manifest, number)
    is_to_file = not (sink is None or isinstance(sink, Sequence))  # a sequence is a program's argv
    with in_memory(chain.identity.encode()) as identity:
        programs = pipes.unpack(
            compressed=manifest.compressed,
            identity=identity if chain.identity else None,
            sparse=is_to_file,
        )
        try:
            if isinstance(sink, Sequence):
                await pipes.feed([*programs, sink], parts.copy_to, sink=None)
            else:
                await pipes.feed(programs or [("cat",)], parts.copy_to, sink=sink, bytes_max=file.unpacked_bytes)
        except ProgramFailed as failure:
            is_too_large = failure.status == -signal.SIGXFSZ  # the output has exceeded `bytes_max`
            if failure.is_hosts_fault and not is_too_large:
                raise
            # Read the rest of the file: only its hash shows whether it was changed in the backup storage.
            await parts.copy_to(None)
            if is_too_large or any(complaint in failure.problem for complaint in _BAD_INPUT):
                problem = f"a file of the backup was stored in a form that cannot be unpacked ({failure.message})"
                raise Damaged(manifest.order.backup_id, "image-unreadable", problem) from None
            raise


def part_buffer() -> memoryview:
    """Return a buffer for a part, plus one byte to detect a longer one. Only the written pages take memory."""
    return memoryview(mmap.mmap(-1, PART_BYTES + 1, flags=mmap.MAP_PRIVATE))


class _Parts:
    """Reads a file once, from its first part to its last, and hashes it on the way."""

    def __init__(self, fetch: Fetch, manifest: messages.BackupManifest, number: int) -> None:
        self._backup_id, self._file = manifest.order.backup_id, manifest.files[number]
        self._fetch = partial(fetch, self._backup_id, number)
        self._digest = hashlib.sha256()
        self._hashed_count = 0

    async def copy_to(self, sink: BinaryIO | None) -> None:
        """Write the parts that no earlier call has written. Raises `Damaged` if the file's hash is wrong."""
        # Two buffers take turns: while one part is written, the next is downloaded.
        buffers = (part_buffer(), part_buffer())
        parts = [memoryview(b""), memoryview(b"")]

        async def get(index: int) -> None:
            if (wanted_bytes := min(self._file.size_bytes - index * PART_BYTES, PART_BYTES)) > 0:
                parts[index % 2] = await self._fetch(index, buffers[index % 2][: wanted_bytes + 1])

        def write(part: memoryview) -> None:
            # In slices, so that the programs work on one while the next is hashed.
            slices = [part[start : start + _SLICE_BYTES] for start in range(0, len(part), _SLICE_BYTES)]
            # Hash into a copy. If a write fails, the next call of `copy_to` starts this part again.
            digest = self._digest.copy()
            for chunk in slices:
                digest.update(chunk)
                if sink is not None:
                    sink.write(chunk)
                    sink.flush()
            self._digest = digest
            self._hashed_count += 1

        await get(self._hashed_count)
        for index in range(self._hashed_count, backup_chains.part_count(self._file)):
            await run_all(in_thread(partial(write, parts[index % 2])), get(index + 1))
        if self._digest.digest() != self._file.sha256:
            raise Damaged(self._backup_id, "image-hash", CHANGED)
