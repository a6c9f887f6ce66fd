"""The machine that the inventory reads: files below one folder, with size limits and a reason for each failure.

For the live machine the folder is `/`, and NVML and the kernel answer the system calls. A test uses files and answers
that were captured from a machine. A section is one part of the inventory, such as the CPUs or the disks.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NewType

from bettercompute.daemon.inventory.addresses import InterfaceAddress, ipv4_addresses
from bettercompute.daemon.kernel_text import BLANKS

# The limit for a file about one value or one device. Files that grow with the machine are read line by line.
MAX_FILE_BYTES = 1024 * 1024
# The kernel's longest lines are those of overlayfs mounts with hundreds of layers. Longer lines are truncated.
MAX_LINE_BYTES = 1024 * 1024

Reason = NewType("Reason", str)
NOT_FOUND = Reason("not-found")
PERMISSION_DENIED = Reason("permission-denied")
TOO_LARGE = Reason("too-large")
MALFORMED = Reason("malformed")
READ_FAILED = Reason("read-failed")
PLACEHOLDER = Reason("placeholder")
NO_DRIVER = Reason("no-driver")
UNSUPPORTED = Reason("unsupported")
TIMED_OUT = Reason("timed-out")
COLLECTOR_FAILED = Reason("collector-failed")
PROGRAM_FAILED = Reason("program-failed")

_ABSENT_ERRNOS = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ENODEV, errno.ENXIO})
_DENIED_ERRNOS = frozenset({errno.EACCES, errno.EPERM})
# sysfs returns these errors if a device lacks a property, such as the speed or carrier of a link that is down.
_NO_PROPERTY_ERRNOS = frozenset({errno.EINVAL, errno.EOPNOTSUPP})
_ERRNO_REASONS = {
    **dict.fromkeys(_ABSENT_ERRNOS, NOT_FOUND),
    **dict.fromkeys(_DENIED_ERRNOS, PERMISSION_DENIED),
    **dict.fromkeys(_NO_PROPERTY_ERRNOS, UNSUPPORTED),
}


class Unreadable(Exception):
    """A file, folder or library that could not be read, with the reason to report in the section."""

    def __init__(self, path: str, reason: Reason, detail: str = "") -> None:
        super().__init__(f"{path}: {reason}{f' ({detail})' if detail else ''}")
        self.path = path
        self.reason = reason
        self.detail = detail

    @property
    def stated(self) -> str:
        """The reason with its detail, as it appears in a section's `unreadable` list."""
        return f"{self.reason}: {self.detail}" if self.detail else self.reason


def unreadable(path: str, error: OSError) -> Unreadable:
    """Convert the error of a failed system call into an `Unreadable`."""
    reason = _ERRNO_REASONS.get(error.errno or 0)
    if reason is not None:
        return Unreadable(path, reason)
    return Unreadable(path, READ_FAILED, errno.errorcode.get(error.errno or 0, "unknown error"))


def read_file(file: Path, *, shown: str, limit_bytes: int) -> bytes:
    """Return a file's bytes. Raises `Unreadable`, with the path `shown`, if it is unreadable, too long or special."""
    try:
        with os.fdopen(_open_regular(file, shown), "rb", buffering=0) as opened:
            return _read_bounded(opened.read, shown, limit_bytes)
    except OSError as error:
        raise unreadable(shown, error) from None


def _open_regular(file: Path, reported_path: str) -> int:
    # Non-blocking: a named pipe in a file's place must not block the collector.
    descriptor = os.open(file, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC | os.O_NOCTTY)
    if stat.S_ISREG(os.fstat(descriptor).st_mode):
        return descriptor
    os.close(descriptor)
    raise Unreadable(reported_path, MALFORMED, "not a regular file")


def _load_nvml() -> Any:
    # Check for the driver first: `pynvml` takes 10 MB, which would be wasted on a host without one.
    import ctypes

    try:
        ctypes.CDLL("libnvidia-ml.so.1")
    except OSError as error:
        raise ImportError(str(error)) from None
    from bettercompute.daemon.inventory.nvml_process import NvmlProcess

    return NvmlProcess(gpus=HostRoot.live().count_nvidia_gpus())


def _libc_version() -> str:
    try:
        return os.confstr("CS_GNU_LIBC_VERSION") or ""
    except ValueError:  # only glibc knows this name
        return ""


def _file_system_bytes(mount_point: str) -> int:
    size = os.statvfs(mount_point)
    return size.f_blocks * size.f_frsize


@dataclass(frozen=True, slots=True)
class SystemCalls:
    """Sources of data other than files. `nvml` returns an object with the same API as the module `pynvml`."""

    nvml: Callable[[], Any]
    ipv4_addresses: Callable[[], Sequence[InterfaceAddress]]
    file_system_bytes: Callable[[str], int]
    architecture: str
    page_size_bytes: int
    libc_version: str


@dataclass(frozen=True, slots=True)
class HostRoot:
    """A machine: files below `folder`, and its system calls. Paths are given without a leading slash."""

    folder: Path
    calls: SystemCalls

    @classmethod
    def live(cls) -> HostRoot:
        """Return the machine that this process runs on."""
        return cls(
            folder=Path("/"),
            calls=SystemCalls(
                nvml=_load_nvml,
                ipv4_addresses=ipv4_addresses,
                file_system_bytes=_file_system_bytes,
                architecture=os.uname().machine,
                page_size_bytes=os.sysconf("SC_PAGE_SIZE"),
                libc_version=_libc_version(),
            ),
        )

    def count_nvidia_gpus(self) -> int:
        """Return how many GPUs are bound to NVIDIA's driver, without calling the driver."""
        devices = "sys/bus/pci/devices"
        try:
            return sum(self.link_name(f"{devices}/{address}/driver") == "nvidia" for address in self.entries(devices))
        except Unreadable:
            return 0

    def data(self, path: str, *, limit_bytes: int = MAX_FILE_BYTES) -> bytes:
        """Return a file's bytes. Raises `Unreadable` if the file cannot be read, is too long or is not regular."""
        return read_file(self.folder / path, shown=path, limit_bytes=limit_bytes)

    def text(self, path: str, *, limit_bytes: int = MAX_FILE_BYTES) -> str:
        """Return a file's stripped text. NULs become spaces, and invalid UTF-8 becomes U+FFFD.

        Sections must not contain NULs, because PostgreSQL cannot store them.
        """
        return self.data(path, limit_bytes=limit_bytes).decode(errors="replace").replace("\0", " ").strip(BLANKS)

    def byte_lines(self, path: str) -> Iterator[bytes]:
        """Yield any number of lines without holding the whole file in memory.

        Raises `Unreadable`.
        """
        try:
            with os.fdopen(_open_regular(self.folder / path, path), "rb") as opened:
                at_line_start = True
                while line := opened.readline(MAX_LINE_BYTES):
                    if at_line_start:  # otherwise this is the rest of a truncated line
                        yield line
                    at_line_start = line.endswith(b"\n")
        except OSError as error:
            raise unreadable(path, error) from None

    def lines(self, path: str) -> Iterator[str]:
        """Yield a file's lines without line endings, decoded as in `text()`. Raises `Unreadable`."""
        for line in self.byte_lines(path):
            yield line.decode(errors="replace").replace("\0", " ").rstrip("\r\n")

    def entries(self, path: str) -> list[str]:
        """Return the sorted names in a folder, with invalid UTF-8 escaped as `os` does. Raises `Unreadable`."""
        try:
            return sorted(os.listdir(self.folder / path))  # noqa: PTH208 - names only
        except OSError as error:
            raise unreadable(path, error) from None

    def exists(self, path: str) -> bool:
        """Return whether the path exists and is accessible, following symlinks."""
        return os.path.exists(self.folder / path)  # noqa: PTH110 - Path.exists raises on a permission error

    def has_program(self, name: str) -> bool:
        """Return whether a program is installed in a folder of the PATH."""
        # Each folder of the PATH, without its leading slash, is looked up below `self.folder`.
        folders = (self.folder.joinpath(*Path(folder).absolute().parts[1:]) for folder in os.get_exec_path())
        return shutil.which(name, path=os.pathsep.join(map(str, folders))) is not None

    def link_target(self, path: str) -> str:
        """Return a symlink's target without resolving it. Empty if the path is not a symlink."""
        try:
            target = os.readlink(self.folder / path)  # noqa: PTH115 - Path would normalize the target
            return os.fsencode(target).decode(errors="replace")
        except OSError:
            return ""

    def link_name(self, path: str) -> str:
        """Return the last part of a symlink's target, such as a driver's name in sysfs. Empty for other files."""
        return self.link_target(path).rpartition("/")[2]

    def device_path(self, path: str) -> str:
        """Return the resolved path, relative to the folder. In sysfs it encodes the device's bus topology."""
        folder = os.path.realpath(self.folder)
        return os.path.relpath(os.path.realpath(self.folder / path), folder)


def _read_bounded(read: Callable[[int], bytes | None], path: str, limit_bytes: int) -> bytes:
    """Read to the end: sysfs and procfs files report no size, and give short reads."""
    chunks = []
    remaining = limit_bytes + 1
    while remaining > 0 and (chunk := read(remaining)):
        chunks.append(chunk)
        remaining -= len(chunk)
    if remaining <= 0:
        raise Unreadable(path, TOO_LARGE, f"more than {limit_bytes} bytes")
    return b"".join(chunks)
