"""An image in a storage pool as the target of an import.

The image is a Ceph RBD image. An import copies in passes, each of which compares the whole disk with its source. The
source VM is off during the last pass.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Sequence
from typing import Final

from bettercompute.daemon.instances.runtime import PoolImage
from bettercompute.daemon.instances.storage.ceph import Ceph, translate_program_failure
from bettercompute.protocol.disk_frames import BLOCK_BYTES, blocks_in
from bettercompute.transport.disks.devices import Change, Device, Extent
from bettercompute.transport.disks.qemu_nbd import serve_disk

__all__: list[str] = []

_DIFF_TIMEOUT_S: Final = 1800


@contextlib.asynccontextmanager
async def open_exclusively(ceph: Ceph, image: PoolImage) -> AsyncIterator[Device]:
    """Yield an image that nobody else writes to. It is opened uncached, so a killed writer leaves no dirty data."""
    async with ceph.opened(image) as access:
        with translate_program_failure():
            diff_json = await access.run("rbd", "diff", "--format=json", image.name, timeout_s=_DIFF_TIMEOUT_S)
        async with serve_disk("--cache=none", "--discard=unmap", access.qemu_name) as device:
            yield await asyncio.to_thread(_Sparse, device, diff_json)


class _Sparse:
    """A `Device` that takes its allocated extents from `rbd diff`.

    QEMU sees no holes in an image without an object map. A pass would read the whole disk, and lengthen the downtime.
    """

    def __init__(self, device: Device, diff_json: str) -> None:
        self.size_bytes = device.size_bytes
        self._device = device
        self._has_data = bytearray(blocks_in(device.size_bytes))
        for extent in json.loads(diff_json):
            self._mark(extent["offset"], extent["length"])

    def data_in(self, extent: Extent) -> list[Extent]:
        """Return the blocks that have data, clipped to `extent`."""
        end = extent.offset + extent.length
        starts = (number * BLOCK_BYTES for number in _blocks(*extent) if self._has_data[number])
        bounds = ((max(start, extent.offset), min(start + BLOCK_BYTES, end)) for start in starts)
        return [Extent(start, stop - start) for start, stop in bounds]

    def read(self, extents: Sequence[Extent], buffers: Sequence[bytearray] = ()) -> list[bytearray]:
        return self._device.read(extents, buffers)

    def write(self, changes: Sequence[Change]) -> None:
        for change in changes:
            self._mark(change.offset, change.length)
        self._device.write(changes)

    def flush(self) -> None:
        self._device.flush()

    def _mark(self, offset: int, length: int) -> None:
        for number in _blocks(offset, length):
            self._has_data[number] = True


def _blocks(offset: int, length: int) -> range:
    return range(offset // BLOCK_BYTES, blocks_in(offset + length))
