"""What the snapshots and backups of pooled instances need of a host. The methods raise `InstanceFailed`.

A *pooled* instance has its disks as RBD images in Ceph. `entry` is its spec, and `root` is its root disk. Its *firmware
state* is its UEFI variables and its TPM. A snapshot is identified by its `taken_at_ms`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Protocol

from bettercompute.daemon.instances.runtime import PoolImage
from bettercompute.protocol import messages

__all__: list[str] = []


@dataclass(slots=True, kw_only=True)
class QuiesceState:
    """How a running guest is kept from writing. If neither frozen nor paused, the guest keeps writing."""

    is_frozen: bool = False
    """The guest agent has frozen the file systems."""
    is_paused: bool = False
    has_lasted: bool = False
    """The guest stayed frozen or paused for the whole `hold` block. This is set when the block ends."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolBackupSource:
    """What a backup copies."""

    images: Sequence[PoolImage]
    """The root disk is the first."""
    snapshot: str
    parent: str
    """The snapshot of the parent backup. Empty: some disk lacks it."""


class PoolSnapshots(Protocol):
    """Reads snapshots and reverts to them. A host's Ceph key cannot take one: only the storage agent can."""

    async def listed(self, image: PoolImage) -> Mapping[str, int]:
        """Return the size of each snapshot by its name."""
        ...

    def hold(self, allocation_id: str, *, may_pause: bool) -> AbstractAsyncContextManager[QuiesceState]:
        """Freeze a running guest during the `with` block, or else pause it. The guest resumes even if bcd is killed."""
        ...

    async def roll_back(self, image: PoolImage, name: str) -> None:
        """Give an image that no guest has open the content of a snapshot. It ends with the size in `image`."""
        ...

    async def note(self, root: PoolImage) -> str:
        """Return what `write_note` has written, also on another host."""
        ...

    async def write_note(self, root: PoolImage, text: str) -> None:
        """Keep a short text with an image. No revert changes it."""
        ...

    async def load_firmware(self, entry: messages.InstanceSpec, root: PoolImage) -> None:
        """Fetch the firmware's state of a guest that is off, which may last have run on another host."""
        ...

    async def keep_firmware(self, entry: messages.InstanceSpec, root: PoolImage, taken_at_ms: int) -> None:
        """Copy the UEFI variables and the TPM's state for a snapshot, on the host only."""
        ...

    async def drop_firmware(self, entry: messages.InstanceSpec, root: PoolImage, taken_at_ms: int) -> None:
        """Remove the copies that `keep_firmware` has made, on the host only."""
        ...

    async def revert_firmware(self, entry: messages.InstanceSpec, root: PoolImage) -> None:
        """Restore the firmware state from the copies for the snapshot `entry.revert_to_ms`, on the host only."""
        ...

    async def back_up(
        self,
        entry: messages.InstanceSpec,
        manifest: messages.BackupManifest,
        source: PoolBackupSource,
        *,
        secret: Callable[[str], Awaitable[bytes]],
        progress: Callable[[str, int | None], Awaitable[None]],
    ) -> None:
        """Store a snapshot, or its changes if the manifest is `incremental`, and complete the manifest."""
        ...
