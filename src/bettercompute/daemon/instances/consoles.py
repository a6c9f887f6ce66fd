"""Reach a guest's console socket and its serial log, in the same way for every runtime."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from pathlib import Path

from bettercompute.daemon.instances.folders import file_errors, make_folder
from bettercompute.daemon.instances.runtime import InstanceFailed

__all__ = ["SERIAL_LOG", "connect_console", "own_log_folder", "read_serial_log"]

SERIAL_LOG = "serial.log"


def connect_console(path: str | Path, name: str) -> socket.socket:
    """Return a connected, non-blocking socket. Raises `InstanceFailed`."""
    try:
        return _connect(path)
    except BlockingIOError:
        raise InstanceFailed("console-busy", f"the {name} console is in use: close it and try again") from None
    except OSError:
        raise InstanceFailed("not-running", "the guest does not run: start it") from None


def own_log_folder(folder: Path) -> Path:
    """Return the path `folder/log/serial.log`, and make `folder/serial.log` a symlink to it. Raises `OSError`.

    To rotate the log, virtlogd must write to its folder. SELinux forbids that in a folder that holds disks.
    """
    log, link = folder / "log" / SERIAL_LOG, folder / SERIAL_LOG
    make_folder(log.parent, 0o700)
    if not link.is_symlink():
        for earlier in folder.glob(f"{SERIAL_LOG}*"):
            earlier.rename(log.with_name(earlier.name))
        link.symlink_to(log.relative_to(folder))
    return log


async def read_serial_log(folder: Path, last_bytes: int) -> bytes:
    """Return the end of the serial log in an instance's folder. The log spans all boots."""
    with file_errors():
        return await asyncio.to_thread(_read_end, folder / SERIAL_LOG, last_bytes)


def _connect(path: str | Path) -> socket.socket:
    """Connect without following a symlink, which QEMU could plant to make bcd, as root, open another socket."""
    descriptor = os.open(path, os.O_PATH | os.O_NOFOLLOW)
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.setblocking(False)
        connection.connect(f"/proc/self/fd/{descriptor}")
    except OSError:
        connection.close()
        raise
    finally:
        os.close(descriptor)
    return connection


def _read_end(log: Path, last_bytes: int) -> bytes:
    log = log.resolve()  # it may be the symlink of `own_log_folder`
    end = b""
    for path in (log, log.with_name(f"{log.name}.0")):  # The log may just have been rotated.
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            wanted = last_bytes - len(end)
            size_bytes = file.seek(0, os.SEEK_END)
            file.seek(max(0, size_bytes - wanted))
            end = file.read(wanted) + end
    return end
