"""The storage agent as an optional part of a daemon with the role `storage`: it runs commands on Ceph pools."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.handlers import HandlerContext, HandlerFailed
from bettercompute.daemon.optional import Offer
from bettercompute.daemon.simulated_ceph import FolderCeph
from bettercompute.daemon.storage.agent import StorageAgent
from bettercompute.daemon.storage.ceph import CephCluster
from bettercompute.daemon.storage.cluster import StorageBackend
from bettercompute.daemon.storage.monitors import MonitorFallback
from bettercompute.daemon.storage.programs import CephPrograms
from bettercompute.daemon.storage.simulated import SimulatedCluster
from bettercompute.daemon.storage_settings import StorageSettings
from bettercompute.protocol import messages
from bettercompute.protocol.capabilities import STORAGE_AGENT
from bettercompute.world import Clock

__all__: list[str] = []


class StoragePart:
    """An `OptionalPart` that gives each command the configured cluster. It does nothing between commands."""

    def __init__(self, *, clock: Clock, keeps_trash: Callable[[], bool], backend: StorageBackend | None = None) -> None:
        self._settings = StorageSettings()
        self._monitors_path: Path | None = None
        self._backend = backend
        self._clock = clock
        self._agent = StorageAgent(
            clock=clock if backend is None else backend.clock, settings=lambda: self._settings, keeps_trash=keeps_trash
        )

    async def start(self, config: DaemonConfig) -> None:
        """Follow this configuration."""
        self._settings = config.storage
        self._monitors_path = config.state_dir / "ceph-monitors"

    async def close(self) -> None:
        """Do nothing: the executor ends the commands."""

    def advertised(self) -> Offer:
        """Claim the capability also without `[storage]`, so that a command can say what is missing."""
        return Offer(capabilities=[STORAGE_AGENT])

    async def run(self, context: HandlerContext) -> messages.ProtoMessage:
        """Run a command; raises `HandlerFailed` or `HandlerCancelled`."""
        payload = context.payload
        assert isinstance(
            payload,
            messages.StorageDiskPayload
            | messages.StorageStatusPayload
            | messages.StorageCheckPayload
            | messages.StorageFencePayload,
        ), "the kind table names the payload"
        run = partial(self._agent.run, context.kind, payload)
        ceph_pool = payload.pool.ceph_pool
        if self._backend is not None:  # a simulation has supplied its own cluster
            return await run(self._backend.open(ceph_pool))
        if self._settings.simulated is not None:
            return await run(SimulatedCluster(FolderCeph(self._clock, self._settings.simulated), ceph_pool))
        if self._settings.config is None:
            why = 'this storage agent has no cluster: set `config = "/etc/ceph/ceph.conf"` under [storage]'
            raise HandlerFailed("not-configured", why)
        programs = CephPrograms(
            settings=self._settings,
            pool=ceph_pool,
            run_program=context.run_program,
            fallback=MonitorFallback(self._monitors_path),
        )
        async with programs.connected() as connected:
            return await run(CephCluster(connected))
