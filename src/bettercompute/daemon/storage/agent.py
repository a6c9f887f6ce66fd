"""The commands of a storage agent, the daemon that manages disks, keys and fences in Ceph pools.

They run on any `Cluster`, real or simulated. A *lane* is a class of commands with its own limit of concurrent commands,
its *credits*. *Records* are the agents' shared state, stored in the pool. A *fence* cuts a host off from Ceph. A
*probe* is a small image with which a host tests the pool.
"""

from __future__ import annotations

import contextlib
import re
from collections import Counter
from collections.abc import Callable
from typing import Final

import structlog

from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.storage import disks, fences, probes, records, trash
from bettercompute.daemon.storage.cluster import CephTimeout, Cluster
from bettercompute.daemon.storage.records import DISKS, RecordConflict
from bettercompute.daemon.storage_settings import StorageSettings
from bettercompute.protocol import limits, messages
from bettercompute.protocol.kinds import KINDS, STORAGE_FORCED_FENCE_KIND, STORAGE_UNFENCE_KIND
from bettercompute.text.quoting import shown
from bettercompute.world import Clock

__all__: list[str] = []

log = structlog.get_logger("bcd")

# A pool's name appears unquoted in the capabilities of keys, so its characters are restricted.
_CEPH_POOL: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}")
_ATTEMPTS_MAX: Final = 5
_PAGE_RECORDS: Final = 200
_CREDITS: Final = {
    messages.LANE_CONTROL: limits.CONTROL_CREDITS,
    messages.LANE_BULK: limits.BULK_CREDITS,
    messages.LANE_SCRIPT: limits.SCRIPT_CREDITS,
}


class StorageAgent:
    """Runs commands, several at once. Other agents may work on the same pools meanwhile.

    `keeps_trash` returns whether destroying a disk needs an approval. If so, deleted disks stay in the trash for their
    whole retention, even when space is short.
    """

    def __init__(
        self, *, clock: Clock, settings: Callable[[], StorageSettings], keeps_trash: Callable[[], bool]
    ) -> None:
        self._clock = clock
        self._keeps_trash = keeps_trash
        self._fences = fences.Fences(clock, per_hour=lambda: settings().fences_per_hour)
        self._running_by_lane: Counter[int] = Counter()
        self._stalled_lanes: set[int] = set()
        self._pools_emptying_trash: set[str] = set()
        self._pools_being_checked: set[str] = set()

    async def run(self, kind: str, payload: messages.ProtoMessage, cluster: Cluster) -> messages.ProtoMessage:
        """Return a command's result; raises `HandlerFailed`."""
        lane = KINDS[kind].lane
        # While Ceph stalls, half of each lane stays free for bcd's other commands.
        if lane in self._stalled_lanes and self._running_by_lane[lane] >= _CREDITS[lane] // 2:
            raise CephTimeout("Ceph does not answer, and other commands wait for it already")
        self._running_by_lane[lane] += 1
        try:
            result = await self._retry_on_conflict(kind, payload, cluster)
        except CephTimeout:
            self._stalled_lanes.add(lane)
            raise
        finally:
            self._running_by_lane[lane] -= 1
        self._stalled_lanes.discard(lane)
        return result

    async def _retry_on_conflict(
        self, kind: str, payload: messages.ProtoMessage, cluster: Cluster
    ) -> messages.ProtoMessage:
        for _ in range(_ATTEMPTS_MAX):
            with contextlib.suppress(RecordConflict):
                return await self._attempt(kind, payload, cluster)
        raise HandlerFailed("overtaken", "other commands keep changing the same records: try again")

    async def _attempt(self, kind: str, payload: messages.ProtoMessage, cluster: Cluster) -> messages.ProtoMessage:
        if isinstance(payload, messages.StorageCheckPayload):
            return messages.StorageCheckResult(checks=await self._check(cluster, payload.pool))
        if isinstance(payload, messages.StorageStatusPayload):
            return await self._status(cluster, payload)
        if isinstance(payload, messages.StorageDiskPayload):
            await _verify_cluster(cluster, payload.pool)
            return await disks.converge(cluster, payload, now_ms=self._clock.now_ms(), keeps_trash=self._keeps_trash())
        assert isinstance(payload, messages.StorageFencePayload), "the kind table names the payload"
        try:
            await _verify_cluster(cluster, payload.pool)
        except HandlerFailed:
            # A host is fenced only after several checks in a row have found that it has no image open. This command
            # could not check, so the series starts again.
            self._fences.reset_watcher_checks(payload)
            raise
        if kind == STORAGE_UNFENCE_KIND:
            return await fences.unfence(cluster, payload)
        return await self._fences.fence(cluster, payload, forced=kind == STORAGE_FORCED_FENCE_KIND)

    async def _status(self, cluster: Cluster, payload: messages.StorageStatusPayload) -> messages.StorageStatusResult:
        fsid = await _verify_cluster(cluster, payload.pool)
        pool = await cluster.describe()
        result = messages.StorageStatusResult(
            fsid=fsid,
            monitors=pool.monitors,
            ceph_version=pool.ceph_version,
            osds=pool.osds,
            used_bytes=pool.used_bytes,
            available_bytes=pool.available_bytes,
            fullness=pool.fullness,
            server_addresses=sorted(pool.server_addresses),
            degradation=pool.degradation,
            up_osd_addresses=pool.up_osd_addresses,
            fences=await fences.list_and_reapply_fences(cluster),
        )
        can_encrypt_probe_keys = bool(payload.seal_to)
        if can_encrypt_probe_keys and pool.fullness != "full":
            await probes.converge(cluster, payload, result)  # adds the probes to `result`
        # A request either reads one page of the pool's disks, or is the regular poll, which also empties the trash.
        if payload.lists_disks:
            page = await cluster.scan(DISKS, after=DISKS + payload.after_disk_id, limit=_PAGE_RECORDS + 1)
            texts = list(page.values())[:_PAGE_RECORDS]  # one more was read, only to learn whether a page follows
            result.disks.extend(disks.to_reported_disk(records.parse_disk(text)) for text in texts)
            result.has_more = len(page) > _PAGE_RECORDS
        else:
            result.removed_disk_ids.extend(await self._empty_trash(cluster, payload.pool, fullness=pool.fullness))
        return result

    async def _empty_trash(self, cluster: Cluster, pool: messages.StoragePool, *, fullness: str) -> list[str]:
        if pool.ceph_pool in self._pools_emptying_trash:
            return []
        self._pools_emptying_trash.add(pool.ceph_pool)
        try:
            needs_space = fullness != "ok" and not self._keeps_trash()
            return await trash.purge_disks(cluster, pool, now_ms=self._clock.now_ms(), needs_space=needs_space)
        except HandlerFailed as failure:
            log.warning("deleted disks could not be removed yet", pool=pool.name, why=failure.message)
            return []
        finally:
            self._pools_emptying_trash.discard(pool.ceph_pool)

    async def _check(self, cluster: Cluster, pool: messages.StoragePool) -> list[messages.HostCheck]:
        if pool.ceph_pool in self._pools_being_checked:
            raise HandlerFailed("overtaken", "another check of this pool is running: try again")
        self._pools_being_checked.add(pool.ceph_pool)
        checks: list[messages.HostCheck] = []
        try:
            await _verify_cluster(cluster, pool)
            described = await cluster.describe()
            message = f"Ceph {described.ceph_version} answers at {', '.join(described.monitors)}"
            checks.append(messages.HostCheck(name="cluster", outcome="ok", message=message))
            if described.fullness == "full":
                raise HandlerFailed("pool-full", "the pool is full, so no key can be tried: add OSDs, or delete disks")
            checks += await cluster.check()
        except HandlerFailed as failure:
            name = "keys" if checks else "cluster"  # once "cluster" has passed, the failure belongs to the keys
            checks.append(
                messages.HostCheck(name=name, outcome="failed", reason=failure.reason, message=failure.message)
            )
        finally:
            self._pools_being_checked.discard(pool.ceph_pool)
        return checks


async def _verify_cluster(cluster: Cluster, pool: messages.StoragePool) -> str:
    """Return the id of the cluster. Raise `HandlerFailed` if the pool is in another one, or has an invalid name."""
    if not _CEPH_POOL.fullmatch(pool.ceph_pool):
        why = f"the name of a Ceph pool must have only letters, digits, _, . and -, unlike {shown(pool.ceph_pool)}"
        raise HandlerFailed("bad-request", why)
    fsid = await cluster.fsid()
    if pool.fsid not in {"", fsid}:
        why = f"this agent reaches the cluster {fsid}, and the pool is in {pool.fsid}: correct its `[storage] config`"
        raise HandlerFailed("wrong-cluster", why)
    return fsid
