"""How the command line and the Python client repeat a request, wait for a change, and follow pages."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from typing import Any, Final

__all__ = ["UNDER_WAY", "pauses", "read_page"]

UNDER_WAY: Final = frozenset({"starting", "stopping", "deleting"})
"""The states of an instance whose host has yet to carry out a change."""
ISO_FAILURE_REASONS: Final = frozenset({"iso-failed", "iso-hash"})
"""The `reason` values of an instance that keeps running although its host could not insert an ISO file."""
LONG_POLL_PAUSE_S_MIN: Final = 0.1
"""A client replaces a pause of at least this length with a long poll, which returns when the operation finishes."""

_FIRST_PAUSE_S: Final = 0.05
_GROWTH: Final = 1.5


def is_change_pending(state: str, reason: str, *, confirmed: bool = True) -> bool:
    """Return whether an instance's host has yet to carry out a change, or to download an ISO file for it.

    The arguments are fields of the instance in the API. `confirmed` is false until the host has applied the last
    change, and is the only sign of a pending change that restarts nothing.
    """
    is_downloading_iso = reason == "iso-pending"
    return state in UNDER_WAY or not confirmed or is_downloading_iso


def is_applied_but_paused(reason: str, *, pool: str | None) -> bool:
    """Return whether a VM is paused because its host's disk is full, so that there is no change left to wait for.

    `pool` is the storage pool of its disks. It is None or empty if they are local to the host.
    """
    # A host reports this reason once it has applied the VM's spec. A change that keeps failing has another reason.
    is_paused = reason == "disk-full"
    # In a pool the reason proves less: the host also reports it while a volume is still being attached or detached.
    has_local_disks = not pool
    return is_paused and has_local_disks


def pauses(*, until_s: float, first_s: float | None = None, longest_s: float = 1.5) -> Iterator[float]:
    """Yield the growing pauses between attempts, with jitter, until a monotonic time."""
    pause_s = _FIRST_PAUSE_S if first_s is None else first_s
    while (left_s := until_s - time.monotonic()) > 0:
        # Jitter keeps clients that lost the API together from all retrying at once.
        yield min(pause_s * random.uniform(0.5, 1), left_s)  # noqa: S311 - no secret
        pause_s = min(_GROWTH * pause_s, longest_s)


def read_page(page: Any) -> tuple[list[Any], str | None]:
    """Return the items of a listing's answer, and the `after` of the next page. A few old routes answer with a list."""
    return (page, None) if isinstance(page, list) else (page["items"], page.get("next"))
