"""Read the facts that decide whether a node may be revoked, forgotten or replaced.

The rules are in `services.identities`. A *site agent* is a node that boots the physical machines of its site. A
*ramdisk* is the temporary node that such a machine runs while it is inspected, deployed or wiped.
"""

from __future__ import annotations

from dataclasses import dataclass

from bettercompute.protocol import messages
from bettercompute.protocol.references import references_in
from bettercompute.store.database import Queries, Transaction

__all__ = [
    "Reliance",
    "Standing",
    "agent_of_ramdisk",
    "awaits_secret",
    "boots_machines",
    "made_by_admin",
    "made_with_login",
    "reliance",
    "standing",
    "take_slot",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Standing:
    """Whether a node is in use."""

    connected: bool
    revoked: bool
    seen_lately: bool
    locked: bool
    """It is locked, or its lock ended within `window_ms` (see `standing`) and it has not connected since."""
    discovered: bool
    """It is a ramdisk that a site agent has vouched for."""
    overwritten: bool
    """An image was written to its machine after it had joined."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Reliance:
    """The duties that an administrator has given to a node id, even if no node has that id any more."""

    host: bool
    """It is or was enabled as a host, or it is the host of lost instances."""
    agent: bool
    """Machines name it as their agent."""
    storage: bool = False
    """It is a storage agent, or would become one."""


async def reliance(queries: Queries, *, node_id: str, role: str) -> Reliance:
    """Return what a machine would be entrusted with if it joined under this id and role."""
    [row] = await queries.fetch("identities.reliance", node_id=node_id, role=role)
    return Reliance(host=row["host"], agent=row["agent"], storage=row["storage"])


async def awaits_secret(queries: Queries, *, node_id: str) -> bool:
    """Return whether an open command of the node refers to a secret."""
    return await queries.fetch_one("identities.awaits_secret", node_id=node_id) is not None


async def rollout_has_secret_for(queries: Queries, *, node_id: str) -> bool:
    """Return whether a rollout may yet give the node a command or a setting that refers to a secret."""
    return any(
        row["names_secret"] or references_in(messages.NodeSpec.FromString(row["spec"] or b"").host)
        for row in await queries.fetch("identities.changes_ahead", node_id=node_id)
    )


async def standing(queries: Queries, *, node_id: str, window_ms: int) -> Standing | None:
    """Return the standing of a node. None: there is no such node."""
    row = await queries.fetch_one("identities.standing", node_id=node_id, window_ms=window_ms)
    return None if row is None else Standing(**{name: row[name] for name in Standing.__dataclass_fields__})


async def agent_of_ramdisk(queries: Queries, *, ramdisk_id: str) -> str | None:
    """Return the site agent of the ramdisk's machine.

    Empty: the machine names no agent, and uses its site's only one. None: the machine is not known.
    """
    row = await queries.fetch_one("identities.agent_of_ramdisk", ramdisk_id=ramdisk_id)
    return None if row is None else str(row["agent_id"])


async def boots_machines(queries: Queries, *, node_id: str) -> bool:
    """Return whether the node is an agent of a site that has machines."""
    return await queries.fetch_one("identities.boots_machines", node_id=node_id) is not None


async def made_by_admin(queries: Queries, *, token_id: str) -> bool:
    """Return whether an administrator created this join token."""
    return await queries.fetch_one("identities.made_by_admin", token_id=token_id) is not None


async def made_with_login(queries: Queries, *, token_id: str) -> bool:
    """Return whether the creator of this join token may run programs on nodes."""
    return await queries.fetch_one("identities.made_with_login", token_id=token_id) is not None


async def take_slot(transaction: Transaction, *, slots: int, window_ms: int) -> bool:
    """Count one removal of a node against a rate limit of `slots` per `window_ms`. False: the limit is reached.

    Each removal occupies one slot for `window_ms`.
    """
    for slot in range(slots):
        if await transaction.fetch_one("identities.take_slot", slot=slot, window_ms=window_ms) is not None:
            return True
    return False
