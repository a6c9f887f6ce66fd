"""Stop an import or a live migration before it fills a host with thin-provisioned disks.

When the control plane chose this host, it reserved only the space that the source disks used then, or an estimate. A
full disk would pause the host's guests. It is better to fail the copy, because the source still has all the data.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Final

from bettercompute.daemon.instances.ports import Disks
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.instances.surroundings import Surroundings
from bettercompute.daemon.tasks import run_with_background
from bettercompute.protocol import messages

__all__: list[str] = []

_FREE_PERCENT_MIN: Final = 5
_WATCH_S: Final = 1


async def run_copy_with_space_check(
    copy: Callable[[], Coroutine[None, None, None]], spec: messages.InstanceSpec, around: Surroundings
) -> None:
    """Run a copy into an instance's disks, or fail with `no-disk`."""
    # A thin host overcommits its disk space. Disks in a Ceph pool take no space on the host.
    if around.is_thin() and not spec.HasField("pool"):
        await run_with_background(copy(), _fail_when_nearly_full(around.ports.disks))
    else:
        await copy()


async def _fail_when_nearly_full(disks: Disks) -> None:
    while True:
        storage = await disks.storage()
        missing_bytes = storage.total_bytes * _FREE_PERCENT_MIN // 100 - storage.available_bytes
        if missing_bytes > 0:
            if missing_bytes > (await disks.usage()).removable_bytes:
                problem = f"less than {_FREE_PERCENT_MIN} % of the host's overcommitted disk is free"
                raise InstanceFailed("no-disk", f"{problem}: free space on it, or choose another host")
            await disks.tidy()  # evicts cached images and the trash
        await asyncio.sleep(_WATCH_S)  # a file system does not announce that it fills
