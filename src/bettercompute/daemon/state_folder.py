"""The state folder: making it private, refusing a file system without reliable locks, and locking it.

See docs/install/daemon.md, "The state folder".

Beside identity and journal it holds `facts.bin`, a cache of the inventory section `facts`; `lock`, for one daemon per
folder; and `bcd.sock` and `control.sock`, the sockets of `bcd status` and `bcd rejoin`.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import stat
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from bettercompute.daemon import kernel_text
from bettercompute.errors import BetterComputeError, Refused, Unavailable

# The gRPC status, though these errors are never sent.
_FAILED_PRECONDITION = 9

# Errors that a retry cannot fix.
_PERMANENT_ERRNOS = frozenset({errno.EACCES, errno.EPERM, errno.ELOOP, errno.ENAMETOOLONG})

# File systems on which fsync or file locks are not reliable.
NETWORK_FILE_SYSTEMS = frozenset(
    {
        *("nfs", "nfs4", "cifs", "smb3", "smbfs", "ncpfs", "afs", "coda", "9p", "virtiofs", "davfs", "fuse.davfs2"),
        *("ceph", "fuse.ceph", "fuse.ceph-fuse", "glusterfs", "fuse.glusterfs", "lustre", "beegfs", "beegfs_nodev"),
        *("gpfs", "ocfs2", "gfs2", "orangefs", "pvfs2", "wekafs", "panfs", "vboxsf", "fuse.vmhgfs-fuse"),
        *("fuse.sshfs", "fuse.s3fs", "fuse.juicefs", "fuse.rclone", "fuse.gcsfuse", "fuse.goofys", "fuse.blobfuse2"),
        *("fuse.mountpoint-s3", "fuse.seaweedfs", "fuse.mfs", "fuse.mfsmount", "fuse.alluxio-fuse"),
    }
)


def prepare_folder(folder: Path) -> None:
    """Create `folder` or make it private (0700). Raises `Refused` if a journal is not safe there."""
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        status = folder.stat()
    except (FileExistsError, NotADirectoryError) as error:
        raise Refused(
            f"state_dir {folder} is not a folder, or is below a file: move that file away, or set state_dir elsewhere",
            status=_FAILED_PRECONDITION,
            reason="state-dir-no-folder",
        ) from error
    except OSError as error:
        raise _unwritable(folder, error) from error
    if status.st_uid != os.geteuid():
        raise Refused(
            f"state_dir {folder} belongs to user id {status.st_uid}, and bcd runs as user id {os.geteuid()}: "
            "run bcd as its owner, or give it a state_dir of its own",
            status=_FAILED_PRECONDITION,
            reason="state-dir-owner",
        )
    if stat.S_IMODE(status.st_mode) & 0o077:
        try:
            folder.chmod(0o700)
        except OSError as error:
            raise _unwritable(folder, error) from error
    kind = file_system_of(folder, Path("/proc/self/mountinfo"))
    if kind in NETWORK_FILE_SYSTEMS:
        raise Refused(
            f"state_dir {folder} is on a network file system ({kind}), where neither locks nor fsync can be relied on: "
            "results could be lost, or commands run twice. Set state_dir to a folder on a local disk",
            status=_FAILED_PRECONDITION,
            reason="network-file-system",
        )


def file_system_of(folder: Path, mountinfo: Path) -> str:
    """Return the type of the file system that holds `folder`, as the kernel names it, or "" if it is unknown."""
    path = str(folder.resolve())
    try:
        with mountinfo.open("rb") as mounts:
            mount = kernel_text.mount_of(path, kernel_text.mount_points(mounts))
    except OSError:
        return ""
    return mount.kind if mount else ""


@dataclass(slots=True)
class FolderLock:
    """The lock that allows one daemon per state folder. The kernel releases it when the process ends."""

    descriptor: int
    HELD: ClassVar[str] = "state-dir-locked"
    """The reason of the refusal when another process holds it."""

    @classmethod
    def take(cls, folder: Path) -> FolderLock:
        """Lock `folder`. Raises `Unavailable` with the id of the process that holds the lock."""
        path = folder / "lock"
        try:
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise _unwritable(folder, error) from error
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.pread(descriptor, 32, 0).decode(errors="replace").strip()
            os.close(descriptor)
            process = f" (process {holder})" if holder.isdigit() else ""
            raise Unavailable(
                f"another bcd{process} holds the state folder {folder}: stop it, or give this one its own state_dir",
                reason=cls.HELD,
            ) from error
        with contextlib.suppress(OSError):  # the pid is only for people; a full disk must not prevent the start
            os.ftruncate(descriptor, 0)
            os.pwrite(descriptor, b"%d\n" % os.getpid(), 0)
        return cls(descriptor)

    def release(self) -> None:
        """Release the lock."""
        if self.descriptor >= 0:
            os.close(self.descriptor)
            self.descriptor = -1


def _unwritable(folder: Path, error: OSError) -> BetterComputeError:
    problem = f"state_dir {folder} cannot be used: {os.strerror(error.errno or 0)}"
    if error.errno in _PERMANENT_ERRNOS:
        return Refused(
            f"{problem}: run bcd as root, or use --config with a state_dir that user id {os.geteuid()} can write to",
            status=_FAILED_PRECONDITION,
            reason="state-dir-unwritable",
        )
    fix = "free some space on that disk" if error.errno in (errno.ENOSPC, errno.EDQUOT) else "make it writable for bcd"
    return Unavailable(f"{problem}: {fix}, or set state_dir elsewhere", reason="state-dir-unwritable")
