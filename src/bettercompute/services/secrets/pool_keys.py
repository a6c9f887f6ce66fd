"""Deliver Ceph keys to hosts.

A storage agent encrypts (seals) each Ceph key with its pool's public key. Only the broker decrypts it, for one
allocation. So workers, which need not have `secrets.key`, pass keys on without reading them.

The *broker* is the service that answers nodes' requests for secrets. An *allocation* is one placement of an instance on
a host, and an *attachment* gives an allocation a Ceph key to a disk. The attachment is *released* once its host has
closed the disk, or is fenced.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.pki import pool_keys
from bettercompute.protocol import messages, pool_probes
from bettercompute.services.secrets.errors import NoSecret, SecretError
from bettercompute.services.secrets.references import OWN_PREFIX, STORED_SCHEME
from bettercompute.services.secrets.stored import SecretStore
from bettercompute.store import capacity, instance_workflows, pool_disks, pools, secrets
from bettercompute.store import pool_probes as stored_probes
from bettercompute.store.database import Database, Queries, Transaction
from bettercompute.store.pool_disks import Disk
from bettercompute.workflows.data import MoveData

__all__: list[str] = []

REFERENCE_PREFIX: Final = f"{STORED_SCHEME}{OWN_PREFIX}pool-key."
_PRIVATE_KEY_BYTES: Final = 32
# The delay before an agent rereads a key that Ceph has refused. It limits how many commands a host can cause.
_REREAD_MS: Final = 3_000


def reference(ceph_user: str) -> str:
    """Return the `key_ref` of an attachment."""
    return REFERENCE_PREFIX + ceph_user


async def create(transaction: Transaction, store: SecretStore, *, pool: str) -> bytes:
    """Store the private key of a new pool, and return the public key with which agents seal its Ceph keys."""
    key = ec.generate_private_key(ec.SECP256R1())
    value = key.private_numbers().private_value.to_bytes(_PRIVATE_KEY_BYTES)
    await store.put_internal(transaction, name=_private_key_name(pool), value=value)
    return pool_keys.recipient(key.public_key())


async def delete(transaction: Transaction, *, pool: str) -> None:
    """Delete the private key of a pool that is removed."""
    await secrets.delete(transaction, name=_private_key_name(pool))


async def decrypt_disk_key(
    database: Database, store: SecretStore, request: messages.SecretRequest, *, node_id: str
) -> bytes:
    """Return a disk's Ceph key, if the disk is attached to this host's allocation.

    The host's spec proves nothing, because the controller adopts (copies into the database) what a host reports.
    """
    # A restored database may not know an allocation, and `storage.forgotten` then releases its attachments. Read the
    # allocation before the attachments, so that such a release between the two reads is not missed.
    is_known = await capacity.allocation(database, allocation_id=request.allocation_id) is not None
    ref = request.ref.removesuffix(pool_keys.REFUSED_SUFFIX)
    for attachment in await pool_disks.attachments(database, allocation_ids=[request.allocation_id]):
        is_requested_key = reference(attachment.ceph_user) == ref and attachment.node_id == node_id
        if is_requested_key and not attachment.released:
            if not is_known:
                raise NoSecret(SecretError.UNAVAILABLE, "the restored database has not adopted this allocation yet")
            disk = await pool_disks.get(database, attachment.disk_id)
            private_key = disk and await store.value(database, name=_private_key_name(disk.pool))
            if not disk or not private_key or not attachment.sealed_key:
                raise NoSecret(SecretError.UNAVAILABLE, "no storage agent has sent this key yet")
            await _check_no_other_writer(database, disk, allocation_id=request.allocation_id)
            if request.ref.endswith(pool_keys.REFUSED_SUFFIX):  # Ceph refuses the key, so an agent must reread it
                await database.retrying(partial(pool_disks.send_again, disk_id=disk.disk_id, within_ms=_REREAD_MS))
            return _unseal(private_key, attachment.sealed_key, user=attachment.ceph_user)
    raise NoSecret(SecretError.NOT_BOUND, f"allocation {request.allocation_id[:64]} of this node holds no such disk")


async def decrypt_probe_key(queries: Queries, store: SecretStore, ref: str, *, node_id: str) -> bytes:
    """Return the key with which a host probes one of its pools. The key opens no disk."""
    for host in await pools.hosts(queries, node_id=node_id):
        if ref == pool_probes.REFERENCE_PREFIX + host.pool and not host.fence:
            private_key = await store.value(queries, name=_private_key_name(host.pool))
            if not private_key or not (sealed_key := await stored_probes.sealed_key(queries, host)):
                raise NoSecret(SecretError.UNAVAILABLE, "no storage agent has sent this key yet")
            return _unseal(private_key, sealed_key, user=pool_probes.user(host.probe_image_id))
    raise NoSecret(SecretError.NOT_BOUND, "this node may not use such a pool")


async def _check_no_other_writer(queries: Queries, disk: Disk, *, allocation_id: str) -> None:
    """Refuse while another host may write to the disk.

    A host that has lost its key and its records might boot a guest that it has already handed over.
    """
    pool = await pools.get(queries, disk.pool)
    # `unscanned`: the database was restored, and has not adopted the storage agents' records yet.
    if pool is not None and pool.unscanned:
        raise NoSecret(
            SecretError.UNAVAILABLE, f"the database was restored: run `better-compute pools scan {pool.name}`"
        )
    for other in await pool_disks.attachments(queries, disk_ids=[disk.disk_id]):
        if other.released or other.allocation_id == allocation_id:
            continue
        if not await _shares_by_migration(queries, disk, requester=allocation_id, other=other.allocation_id):
            raise NoSecret(SecretError.UNAVAILABLE, f"{other.node_id} may still have this disk open")


async def _shares_by_migration(queries: Queries, disk: Disk, *, requester: str, other: str) -> bool:
    """Return whether a migration lets the allocation `requester` have the key while `other` still has one too.

    That is safe because the migration's specs decide which of the two runs the guest. The target always gets the key.
    The source gets it only while the migration is running, and not if the migration comes from a restored backup.
    """
    move = (await instance_workflows.latest(queries, [disk.instance_id], workflow_type="move")).get(disk.instance_id)
    if move is None:
        return False
    data = MoveData.of(move.data)
    source_and_target = (data.source_allocation_id, data.target_allocation_id)
    is_target = source_and_target == (other, requester)
    is_source = source_and_target == (requester, other)
    return is_target or (is_source and move.ended_at_ms is None and not move.restored)


def _unseal(private_key: bytes, sealed_key: str, *, user: str) -> bytes:
    key = ec.derive_private_key(int.from_bytes(private_key), ec.SECP256R1())
    return pool_keys.unseal([key], sealed_key, user=user).encode()


def _private_key_name(pool: str) -> str:
    return f"{OWN_PREFIX}pool.{pool}"
