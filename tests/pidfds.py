"""Open pidfds on any Python. One that was built for old kernels, such as conda-forge's, has no `os.pidfd_open`."""

from __future__ import annotations

import ctypes
import os

SYS_PIDFD_OPEN = 434  # on x86-64 and arm64 alike


def pidfd_open(process_id: int) -> int:
    """Return a descriptor that becomes readable when the process ends."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(SYS_PIDFD_OPEN, process_id, 0)
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return descriptor
