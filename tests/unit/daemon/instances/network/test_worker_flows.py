"""What the private networks of a host report about a guest."""

import asyncio
from dataclasses import replace

from bettercompute.daemon.instances.runtime import InstanceFailed
from tests.unit.daemon.instances.worker_bench import RUNNING, A, entry, on_bench


class FullSegments:
    async def apply(self, entries, section):
        pass

    async def watch(self, _report):
        await asyncio.Event().wait()

    def trouble_of(self, allocation_id):
        return InstanceFailed("connection-limit", "too many flows") if allocation_id == A else None


@on_bench
async def test_a_guest_whose_private_nic_has_too_many_flows_shows_the_reason(bench):
    ports = bench.host.open
    bench.host.open = lambda: replace(ports(), segments=FullSegments())
    await bench.restart()
    await bench.put(entry())
    assert bench.state() == (RUNNING, "connection-limit")
