"""Storage pools, and the hosts that use them. See docs/storage/pools.md.

A storage pool is a Ceph RBD pool that holds the disks of VMs. A storage agent is the daemon that creates those disks,
and gives hosts their Ceph keys. A fence cuts a dead host off from Ceph, so that a failover can safely restart its VMs
on other hosts.
"""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from bettercompute.models.fields import Body, LowerText, NodeId, Text
from bettercompute.models.model import Model, OneOf, Time

__all__ = [
    "HostPoolRequest",
    "PoolAgentShape",
    "PoolChange",
    "PoolCheckShape",
    "PoolFindingShape",
    "PoolHostShape",
    "PoolRequest",
    "PoolShape",
]

_Agents = Annotated[list[NodeId], Field(min_length=1, max_length=8)]
_WaitMs = Annotated[int, Field(ge=0, le=1 << 40, strict=True)]
_SizeBytes = Annotated[int, Field(ge=0, le=1 << 60, strict=True)]


class PoolRequest(Body):
    """A new storage pool."""

    name: LowerText
    """Its name here: letters, digits and hyphens."""
    ceph_pool: Text
    """The name of an existing RBD pool in the agents' Ceph cluster."""
    agents: _Agents
    """The storage agents that run its commands, in the order of preference."""
    size_bytes: _SizeBytes
    """How much may be sold: the sizes of disks and snapshots, before replication."""
    failover: bool = False
    """Fence a dead host (cut it off from Ceph), and restart its instances on other hosts."""
    failover_wait_ms: _WaitMs | None = None
    """How long an offline host must have had no disk open before it is fenced (cut off from Ceph): 20 s to 1 h. Null:
    20 s."""
    writeback: bool = False
    """Hosts cache writes, so a failover loses those that were not flushed. It applies from an instance's next start."""
    shared_limits: bool = False
    """An instance's disk limits apply to all of its disks together, from its next start."""


class PoolChange(Body):
    """The changes to a storage pool. A field that is null keeps its value."""

    agents: _Agents | None = None
    """All its storage agents, in the order of preference."""
    size_bytes: _SizeBytes | None = None
    """How much may be sold."""
    failover: bool | None = None
    """Fence a dead host (cut it off from Ceph), and restart its instances on other hosts."""
    failover_wait_ms: _WaitMs | None = None
    """How long an offline host must have had no disk open before it is fenced (cut off from Ceph): 20 s to 1 h."""
    writeback: bool | None = None
    """Hosts cache writes, so a failover loses those that were not flushed. It applies from an instance's next start."""
    shared_limits: bool | None = None
    """An instance's disk limits apply to all of its disks together, from its next start."""


class HostPoolRequest(Body):
    """A pool that a host may use."""

    pool: LowerText
    """Its name."""
    address: Text
    """The IP address from which the host reaches Ceph. Its keys work only from there, and a fence blocks it."""


class PoolAgentShape(Model):
    """A storage agent of a pool."""

    node_id: str
    """The node."""
    connected: bool
    """It can run commands now."""


class PoolHostShape(Model):
    """A host of a pool."""

    pool: str
    """The pool's name."""
    node_id: str
    """The host."""
    address: str
    """The IP address from which its keys work."""
    connected: bool
    """Its daemon is connected."""
    fenced: bool
    """It is fenced from the pool, and gets no disk."""


class PoolFindingShape(Model):
    """One thing that a check has looked at."""

    node_id: str
    """The agent or the host."""
    name: str
    """What was checked."""
    outcome: Annotated[str, OneOf(("ok", "warning", "failed", "skipped"))]
    """How it went."""
    message: str
    """What was seen, and how to fix it."""


class PoolShape(Model):
    """A storage pool."""

    name: str
    """For `pool` of an instance or a plan."""
    ceph_pool: str
    """Its name in Ceph."""
    agents: list[PoolAgentShape]
    """In the order of preference."""
    hosts: list[PoolHostShape]
    """The hosts that may use it."""
    failover: bool
    """A dead host is fenced, and its instances restart on others."""
    failover_wait_ms: int = 70_000
    """How long an offline host must have had no disk open before it is fenced (cut off from Ceph)."""
    size_bytes: int
    """How much may be sold."""
    sold_bytes: int
    """The total size of its disks and their snapshots."""
    deleted_bytes: int
    """The total size of the deleted disks that are still kept, and of their snapshots."""
    backup_bytes: int
    """The space reserved for snapshots that backups have left on disks. Each counts with its disk's full size."""
    free_bytes: int
    """How much can still be sold: `size_bytes` minus `sold_bytes`, `deleted_bytes` and `backup_bytes`."""
    disks: int
    """The number of its disks, without the deleted ones."""
    cluster_id: str | None
    """Ceph's fsid. Null: no agent has reached the pool yet, and it sells nothing."""
    monitors: list[str]
    """The cluster's monitors."""
    ceph_version: str
    """The oldest Ceph version among the monitors."""
    used_bytes: int
    """What Ceph stores in the pool, before replication."""
    available_bytes: int
    """What Ceph can still store in it."""
    fullness: Annotated[str, OneOf(("unknown", "ok", "nearfull", "full"))]
    """As Ceph reports it. The pool sells only while this is `ok`."""
    reported_at: Time | None
    """When an agent last described it."""
    problems: list[str]
    """Why work on the pool, or on one of its disks, is held up."""
    findings: list[PoolFindingShape]
    """The failures and warnings of its agents in the last check."""
    created_at: Time
    """When it was added."""
    writeback: bool = False
    """Hosts cache writes, so a failover loses those that were not flushed. It applies from an instance's next start."""
    shared_limits: bool = False
    """An instance's disk limits apply to all of its disks together, from its next start."""


class PoolCheckShape(Model):
    """The last check of a pool."""

    done: bool
    """False: an agent has yet to answer."""
    findings: list[PoolFindingShape]
    """Those of the agents, and then those of the hosts."""
