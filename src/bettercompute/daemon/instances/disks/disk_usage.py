"""What the local disks of a host really take, as opposed to their sizes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

__all__: list[str] = []


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskUsage:
    """One measurement."""

    used_bytes: Mapping[str, int] = field(default_factory=dict)
    """By allocation, with shared blocks, because a migration copies those too."""
    removable_bytes: int = 0
    """The size of the cached images and the trash that can be evicted."""
    growth_bytes: int = 0
    """How much a thin host's disks can still grow. 0 on other hosts, which do not overcommit disk space."""
    copy_bytes: int = 0
    """The temporary copies of backups and verifications, which are aborted before a guest runs out of space."""
