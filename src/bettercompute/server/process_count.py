"""`gateway.processes`: how many gateway processes this machine and its PostgreSQL can support."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server.config import ServerConfig
from bettercompute.store import leases
from bettercompute.store.database import DedicatedConnection

__all__ = ["Resources", "check_connections", "choose_count", "gateway_process_count"]

_AUTO_MAX: Final = 8
# While nodes connect, PostgreSQL needs nearly as much of a core as the gateway.
_CORES_EACH: Final = 2
# Twice the peak of a gateway with 5,000 sessions.
_MEMORY_BYTES_EACH: Final = 1 << 30
# The embedded database serves this machine alone. An external one may serve further control plane servers, so the
# gateway processes may use a smaller share of its connections.
_EMBEDDED_SHARE: Final = 0.75
_EXTERNAL_SHARE: Final = 0.25
_CGROUP: Final = Path("/sys/fs/cgroup")


@dataclass(frozen=True, slots=True, kw_only=True)
class Resources:
    """What the gateway processes have to share."""

    cores: int
    memory_bytes: int
    connections: int


async def gateway_process_count(config: ServerConfig, *, dsn: str) -> int:
    """Return how many processes to run. Raises `Refused` if PostgreSQL has too few connections for a set number."""
    if config.gateway.processes == 1:
        return 1
    connection = await DedicatedConnection.open(dsn, application_name="better-compute")
    try:
        connections = await leases.connections_max(connection)
    finally:
        await connection.close()
    return choose_count(config, Resources(cores=_cores(), memory_bytes=_memory_bytes(), connections=connections))


def choose_count(config: ServerConfig, resources: Resources) -> int:
    """Apply `gateway.processes` to these resources."""
    if config.gateway.processes != "auto":
        check_connections(config, allowed=resources.connections)
        return config.gateway.processes
    share = _EXTERNAL_SHARE if config.database.dsn else _EMBEDDED_SHARE
    bounds = (
        resources.cores // _CORES_EACH,
        resources.memory_bytes // _MEMORY_BYTES_EACH,
        int(resources.connections * share) // _connections_each(config),
    )
    return max(1, min(_AUTO_MAX, *bounds))


def check_connections(config: ServerConfig, *, allowed: int) -> None:
    """Refuse a set number of processes that could open more connections than PostgreSQL allows."""
    wanted = config.gateway.processes
    if wanted == "auto" or wanted == 1:
        return
    needed = wanted * _connections_each(config) + config.database.pool_size
    if needed > allowed:
        fix = ", or raise PostgreSQL's max_connections" if config.database.dsn else ""
        raise refuse(
            Reason.INVALID_CONFIG,
            f"gateway.processes = {wanted} needs up to {needed} connections, and PostgreSQL allows {allowed}: "
            f"lower it or database.pool_size{fix}",
        )


def _connections_each(config: ServerConfig) -> int:
    # A pool for sessions, one for joins unless the API serves them, the lease's connection and one for notifications.
    pools = 1 if config.gateway.services_url else 2
    return config.database.pool_size * pools + 2


def _cores() -> int:
    cores = len(os.sched_getaffinity(0))
    limit = _container_limit("cpu.max")  # quota and period
    return min(cores, limit[0] // limit[1]) if len(limit) == 2 else cores


def _memory_bytes() -> int:
    return min([os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), *_container_limit("memory.max")])


def _container_limit(name: str) -> list[int]:
    """Return the numbers of a cgroup limit, if any. A container sees its host's cores and memory, but may use less."""
    try:
        return [int(word) for word in (_CGROUP / name).read_text(encoding="ascii").split()]
    except OSError, ValueError:  # no container, or the word `max`, which means no limit
        return []
