"""Decide how much of a large file its receiver already has.

Each large file is sent separately into a partial file (a "part") in the scratch folder, which survives a lost
connection. A part or an existing target is reused only if its SHA-256 matches that of the same bytes of the source.
"""

from __future__ import annotations

import hashlib
import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from types import FrameType
from typing import Final

from bettercompute.cli.copy_dialogue import Dialogue
from bettercompute.cli.light_command import STANDARD_ERROR, end_by_signal
from bettercompute.protocol.limits import KIB, MIB

__all__ = [
    "DIGEST",
    "DIGEST_FUNCTION",
    "KEPT_MINUTES",
    "LARGE_BYTES",
    "PARTIAL_PREFIX",
    "begins_alike",
    "hint_at_resuming",
    "hint_on_interrupt",
    "key_of",
]

LARGE_BYTES: Final = MIB
"""Smaller files are sent together in an archive, because checking each one would take longer than sending it."""
PARTIAL_PREFIX: Final = ".better-compute.partial."
KEPT_MINUTES: Final = 24 * 60
"""A copy removes other copies' scratch folders in the same directory if nothing was written to them for this long."""
DIGEST: Final = r"([0-9a-f]{64})\b.*"
"""Matches what `digest` prints."""
DIGEST_FUNCTION: Final = r"""
# OpenSSL uses the processor's instructions for SHA-256, and most builds of sha256sum do not.
digest() { if openssl dgst -sha256 -r </dev/null >/dev/null 2>&1; then openssl dgst -sha256 -r; else sha256sum; fi; }
"""

_SAMPLE_BYTES: Final = 64 * KIB
# Copies to many nodes ask for the same digest at the same time. The first computes it; the others hit the cache.
_HASHING: Final = threading.Lock()


def key_of(*names: str) -> str:
    """Return a short hash of `names` that is safe to use as a file name."""
    return hashlib.sha256(os.fsencode("\0".join(names))).hexdigest()[:16]


def hint_at_resuming() -> None:
    """Say after Ctrl-C that the copy can be resumed. Safe in a signal handler, which `sys.stderr` is not."""
    with suppress(OSError):
        os.write(STANDARD_ERROR, b"\ninterrupted: the same command resumes the copy of large files\n")


@contextmanager
def hint_on_interrupt(*, resumes: bool) -> Iterator[None]:
    """If the copy `resumes`, let Ctrl-C say so before it ends the process."""

    def end(_number: int, _frame: FrameType | None) -> None:
        hint_at_resuming()
        end_by_signal(signal.SIGINT)

    if not resumes or signal.getsignal(signal.SIGINT) is not signal.SIG_DFL:
        yield
        return
    signal.signal(signal.SIGINT, end)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, signal.SIG_DFL)


def begins_alike(dialogue: Dialogue, verb: str, subject: str, *, local: Path, length: int) -> bool:
    """Return whether a file on the node and `local` have the same first `length` bytes.

    Both sides hash at the same time. A sample comes first, so that most files that differ are not read whole.
    The script on the node gets the request `verb COUNT subject`, where `subject` names the file, and answers with the
    SHA-256 of the first COUNT bytes.
    """
    for count in (_SAMPLE_BYTES, length) if length > _SAMPLE_BYTES else (length,):
        dialogue.request(verb, count, subject)
        dialogue.flush()
        status = local.stat()
        with _HASHING:
            local_digest = _digest(local, count, (status.st_ino, status.st_size, status.st_ctime_ns))
        if dialogue.answer(DIGEST) != (local_digest,):
            return False
    return True


@lru_cache(maxsize=4096)
def _digest(path: Path, length: int, _version: tuple[int, ...]) -> str:
    """Return the SHA-256 of a file's first bytes. `_version` only makes the cache miss once the file has changed."""
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while chunk := file.read(min(length, MIB)):
            digest.update(chunk)
            length -= len(chunk)
    return digest.hexdigest()
