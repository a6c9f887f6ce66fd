"""How much `send_paced` queues for a peer that reads nothing."""

from __future__ import annotations

import pytest

from bettercompute.session.tunnels import DATA_BYTES_MAX
from bettercompute.transport.pacing import BURST_BYTES, send_paced


class BlockedError(Exception):
    pass


class StalledCall:
    queued_bytes = 0

    def send(self, message):
        self.queued_bytes += len(message)

    async def drained(self):
        raise BlockedError


@pytest.mark.parametrize(("size", "queued"), [(1, 1), (4096, 4096), (DATA_BYTES_MAX, BURST_BYTES)])
async def test_only_large_messages_gather_and_only_one_burst_of_them(size, queued):
    call = StalledCall()

    async def send_many():
        for _ in range(100):
            await send_paced(call, bytes(size))

    with pytest.raises(BlockedError):
        await send_many()
    assert call.queued_bytes == queued
