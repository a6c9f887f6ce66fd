"""Copy the disks of an instance to backup storage (a store): the part that backups and migrations share.

Usually the host gets one command, recorded on the root disk's `Copy`, that streams all disks. A daemon that cannot
stream gets one command for each disk, one after another.
Each command has files of its own, so a late upload never overwrites a finished one.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final, TypeAlias

from bettercompute.delivery.commands import TERMINAL, CommandState
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_BIGINT, SHA256_BYTES
from bettercompute.session.resume import JOURNAL_LOST
from bettercompute.text.quoting import printable
from bettercompute.vms.backups import backup_chains
from bettercompute.vms.backups.backup_store import AUTHORIZATION_REF

__all__ = [
    "TRIES_MAX",
    "Copied",
    "Copy",
    "Failed",
    "Keep",
    "Send",
    "Step",
    "Upload",
    "current",
    "next_step",
    "plan",
    "streamed",
]

TRIES_MAX: Final = 3
"""The most attempts for each disk."""
# Only these are retried (`interrupted`: the guest stopped during the copy). Other failures would recur, and
# retrying them would prolong a migrating guest's downtime.
_TRANSIENT_REASONS: Final = (JOURNAL_LOST, "interrupted")
_LOST_EACH_TIME: Final = (
    f"the host has lost track of the copy {TRIES_MAX} times: look at the log of its bcd, and at its `state_dir`"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Copy:
    """The copy of one disk. It is stored in its workflow's row, so fields may be added but never removed."""

    volume_id: str = ""
    """Empty: the root disk."""
    disk_bytes: int
    url: str = ""
    command_id: str = ""
    """Empty: no command has been made yet."""
    tries: int = 0
    """How many commands were made for it."""
    sha256: str = ""
    """In hex, as the host has signed it; for a streamed copy, the manifest's hash. Empty: the copy is not finished."""
    format: str = ""
    size_bytes: int = 0

    def image(self, *, name: str, firmware: str = "") -> messages.InstanceImage:
        """Return the finished copy as a spec names it."""
        return messages.InstanceImage(
            name=name,
            url=self.url,
            sha256=bytes.fromhex(self.sha256),
            format=self.format,
            firmware=firmware,
            authorization_ref=AUTHORIZATION_REF,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Upload:
    """The state of a copy's command."""

    state: CommandState
    reason: str = ""
    message: str = ""
    overdue: bool = False
    """The command's time limit has passed, no matter when the host began it."""
    sends: int = 1
    """How often the command was sent. It is resent to a host that reconnects without it, and each send is a try."""
    signed: messages.InstanceSnapshotResult | None = None
    """Its result, if the host's signature is verified."""
    judged: bool = True
    """The check of the signature is final. False: its certificate may yet be found, as after a database restore."""


@dataclass(frozen=True, slots=True)
class Send:
    """Make a command for the current disk."""


@dataclass(frozen=True, slots=True)
class Keep:
    """Record this finished copy: the current disk is in the store."""

    copy: Copy


@dataclass(frozen=True, slots=True)
class Copied:
    """Every disk is in the store. The root disk is the first."""

    copies: tuple[Copy, ...]


@dataclass(frozen=True, slots=True)
class Failed:
    """A disk cannot be copied."""

    reason: str
    message: str


Step: TypeAlias = Send | Keep | Copied | Failed | None
"""None: wait."""


def plan(entry: messages.InstanceSpec) -> tuple[Copy, ...]:
    """Return what is to be copied of an instance."""
    volumes = [
        Copy(volume_id=volume.volume_id, disk_bytes=volume.size_bytes) for volume in entry.volumes if not volume.deleted
    ]
    return Copy(disk_bytes=entry.root_disk_bytes), *volumes


def streamed(manifest: messages.BackupManifest, *, sha256: str) -> tuple[Copy, ...]:
    """Return the finished copies of a backup whose manifest has this hash."""
    return tuple(
        Copy(
            volume_id=file.volume_id,
            disk_bytes=file.disk_bytes,
            url=backup_chains.url_of(manifest.order.backup_id, file.volume_id),
            sha256=sha256,
            format="qcow2",
            size_bytes=file.size_bytes,
        )
        for file in manifest.files
        if backup_chains.is_disk(file)
    )


def current(copies: Sequence[Copy]) -> Copy | None:
    """Return the first copy that is not finished."""
    return next((copy for copy in copies if not copy.sha256), None)


def next_step(copies: Sequence[Copy], upload: Upload | None) -> Step:
    """Return the next step. `upload` is about the current copy; None: there is no such command."""
    copy = current(copies)
    if copy is None:
        return Copied(tuple(copies))
    if not copy.command_id:
        return Send()
    if upload is None:
        return _failed(copy, "command-gone", "its command no longer exists")
    if upload.state is CommandState.SUCCEEDED:
        return _after_success(copy, upload)
    return _after_failure(copy, upload) if upload.state in TERMINAL else _while_open(copy, upload)


def _while_open(copy: Copy, upload: Upload) -> Step:
    """Wait for a command that has not ended, unless it was sent too often or is overdue."""
    earlier_commands = copy.tries - 1  # `tries` includes the current command
    if earlier_commands + upload.sends > TRIES_MAX:
        return _failed(copy, JOURNAL_LOST, _LOST_EACH_TIME)
    return _failed(copy, "no-answer", "the host has not answered in time") if upload.overdue else None


def _after_success(copy: Copy, upload: Upload) -> Step:
    """Keep a copy only if its host has signed a result that fits the command."""
    result = upload.signed
    if result is None:
        if not upload.judged:  # the signature may still be verified, so wait
            return None
        return _failed(copy, "not-attested", "the host's signature on the result is missing")
    if (
        result.url != copy.url
        or len(result.sha256) != SHA256_BYTES
        or result.format not in ("qcow2", "raw")
        or result.disk_bytes > copy.disk_bytes
        or result.size_bytes > MAX_BIGINT >> 8  # so that sums of sizes still fit a PostgreSQL bigint
    ):
        return _failed(copy, "bad-result", "the host has signed a result that does not fit its command")
    return Keep(replace(copy, sha256=result.sha256.hex(), format=result.format, size_bytes=result.size_bytes))


def _after_failure(copy: Copy, upload: Upload) -> Step:
    """Try again after a transient failure, and otherwise give up. `JOURNAL_LOST`: the host forgot the command."""
    if upload.reason in _TRANSIENT_REASONS and copy.tries < TRIES_MAX:
        return Send()
    if upload.reason == JOURNAL_LOST:
        return _failed(copy, JOURNAL_LOST, _LOST_EACH_TIME)
    if upload.state is CommandState.EXPIRED:
        return _failed(copy, "host-away", "the host has not taken the command in time: try again when it is connected")
    if upload.reason == "rejected-unsupported":
        return _failed(copy, "unsupported", "the host's bcd is too old to copy disks: upgrade it")
    reason = printable(upload.reason) or upload.state.name.lower()
    return _failed(copy, reason, printable(upload.message) or f"command {copy.command_id} has ended as {reason}")


def _failed(copy: Copy, reason: str, why: str) -> Failed:
    if backup_chains.id_in(copy.url):  # one command streams all disks
        return Failed(reason, f"the disks were not copied: {why}")
    disk = f"volume {copy.volume_id}" if copy.volume_id else "the root disk"
    return Failed(reason, f"{disk} was not copied: {why}")
