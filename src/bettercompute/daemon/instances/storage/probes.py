"""Try each of a host's pools regularly, so that a spare host's fault is known before a failover needs that host.

A *probe* writes to the host's own test image in a Ceph pool. The control plane raises a pool's `probe_serial` to
request a probe at once, and sets it to 0 if the host has no test image.

`around.ports.pools` is the daemon's interface to Ceph. If it is None, nothing is probed. `pool.address` is this host's
address, not the pool's.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

import structlog

from bettercompute.daemon.instances.failures import sentence_of
from bettercompute.daemon.instances.runtime import PoolImage
from bettercompute.daemon.instances.storage.pool_ports import PoolDisks
from bettercompute.daemon.instances.surroundings import Surroundings
from bettercompute.daemon.tasks import cancel_all
from bettercompute.protocol import messages, pool_probes
from bettercompute.protocol.limits import MAX_SENTENCE_CHARS

__all__: list[str] = []

_log = structlog.get_logger("bcd.instances")

_EVERY_S: Final = 60.0
_RETRY_S: Final = 5.0


class PoolProbes:
    """Probes the pools, and only reports. No outcome affects a guest of this host."""

    def __init__(self, around: Surroundings) -> None:
        self._around = around
        self._pools: list[messages.HostPool] = []
        self._changed = asyncio.Event()
        self._results: dict[str, tuple[int, str]] = {}
        """By pool name: the `probe_serial` of the last probe, and its problem (empty: none)."""

    def take(self, pools: Iterable[messages.HostPool]) -> None:
        """Probe these pools from now on. They come from the host's spec."""
        if (wanted := list(pools)) != self._pools:
            self._pools = wanted
            self._changed.set()

    def add_to(self, status: messages.PoolStatus) -> messages.PoolStatus:
        """Fill in what the last probe of a pool has found."""
        if self._around.ports.pools is not None:
            status.probed_serial, status.problem = self._results.get(status.name, (0, ""))
        return status

    async def run(self) -> None:
        """Work until cancelled."""
        while True:
            self._changed.clear()
            tasks = []
            if (ports := self._around.ports.pools) is not None:
                with_test_image = [pool for pool in self._pools if pool.probe_serial]
                tasks = [asyncio.create_task(self._probe_regularly(ports.disks, pool)) for pool in with_test_image]
            try:
                await self._changed.wait()
            finally:
                await cancel_all(*tasks)

    async def _probe_regularly(self, disks: PoolDisks, pool: messages.HostPool) -> None:
        key = b""  # until it has been fetched
        pause_s = _RETRY_S / 2  # an error doubles it, so the first pause is `_RETRY_S`
        while True:
            try:
                # This key belongs to the host, so the allocation id is empty.
                key = key or await self._around.fetch_secret(pool_probes.REFERENCE_PREFIX + pool.name, "")
                image = _image_of(pool, key)
                if problem := await disks.probe(image, pool.address):
                    # Ceph may have been replacing a failed OSD, so only a second failure counts.
                    problem = await disks.probe(image, pool.address)
            except Exception as error:  # noqa: BLE001 - not the pool's fault, and it is tried again
                _log.warning("a storage pool could not be tried", pool=pool.name, why=sentence_of(error)[1])
                pause_s = min(2 * pause_s, _EVERY_S)  # a gateway limits a node's requests for secrets
            else:
                pause_s = _RETRY_S if problem else _EVERY_S  # a failover may be waiting for this host
                result = (pool.probe_serial, problem[:MAX_SENTENCE_CHARS])
                if result != self._results.get(pool.name):
                    self._results[pool.name] = result
                    self._around.report_soon()
            await asyncio.sleep(pause_s)


def _image_of(pool: messages.HostPool, key: bytes) -> PoolImage:
    """Describe the host's test image. It is no disk of a VM, so `volume_id`, `rebuilds` and `port` are placeholders."""
    return PoolImage(
        disk_id=pool_probes.image_name(pool.address).removeprefix("bc-"),
        volume_id="",
        rebuilds=0,
        port=0,
        image_id=pool.probe_image_id,
        size_bytes=pool_probes.SIZE_BYTES,
        ceph_pool=pool.ceph_pool,
        monitors=tuple(pool.monitors),
        user=pool_probes.user(pool.probe_image_id),
        key=key.strip(),
    )
