"""Files that are on no disk, for libraries and programs that read a secret only from a path. They need Linux."""

from __future__ import annotations

import contextlib
import ctypes
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

__all__ = ["in_memory", "is_available"]

_OPEN_FILES: Final = Path("/proc/self/fd")
_MFD_CLOEXEC: Final = 1
# The Python of the packages was built for an old C library, and lacks os.memfd_create.
_memfd_create: Final = getattr(ctypes.CDLL(None, use_errno=True), "memfd_create", None) if os.name == "posix" else None


def is_available() -> bool:
    """Return whether `in_memory` works on this system."""
    return _memfd_create is not None and _OPEN_FILES.is_dir()


@contextlib.contextmanager
def in_memory(content: bytes) -> Iterator[Path]:
    """Yield the path of a file with `content`. Our own child processes can open it too."""
    assert _memfd_create is not None
    if (descriptor := _memfd_create(b"file", _MFD_CLOEXEC)) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    with os.fdopen(descriptor, "wb") as file:
        file.write(content)
        file.flush()
        yield _OPEN_FILES.resolve() / str(descriptor)
