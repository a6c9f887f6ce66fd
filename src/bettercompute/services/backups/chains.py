"""Choose the store and the parent of a streamed backup, and let hosts restore one. See docs/vms/backups.md.

A chain is a full backup with the incremental backups that build on it. An order (`BackupOrder`) holds the parameters of
the backup command that a host gets. A plain copy is the older format, with one unencrypted file per disk. A streamed
backup is the newer format, which can be incremental and encrypted. A store is a backup storage, and `entry` is an
instance's spec. A series is an instance's backups in one store, either of all disks or of the root disk alone.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence

from google.protobuf.message import DecodeError

from bettercompute.errors import Refused
from bettercompute.object_storage import CONFIGURED, Store
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services.backups import restorable
from bettercompute.services.capacity import room
from bettercompute.services.context import ServiceContext
from bettercompute.services.storage import snapshots as pool_snapshots
from bettercompute.store import backups, images, stores
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.images import NewImage
from bettercompute.store.instance_workflows import Workflow
from bettercompute.text.quoting import shown
from bettercompute.vms.backups import backup_chains, kept_guests
from bettercompute.vms.backups.backup_store import installed_image_name, origin_of
from bettercompute.vms.images import licences
from bettercompute.vms.storage import pool_disks
from bettercompute.workflows.copying import Copy
from bettercompute.workflows.data import BackupData, MoveData

__all__ = [
    "admit",
    "admit_like",
    "check_streams",
    "choose_store",
    "facts_of",
    "image_of",
    "manifest_in",
    "order_for",
    "store_named",
]


async def store_named(context: ServiceContext, queries: Queries, name: str | None) -> Store:
    """Return a store, or without a name the default one. Refuses if there is none."""
    found = await stores.every(queries, configured=context.backup_store)
    for store in found:  # the default one comes first
        if name in (None, store.name):
            return store
    if name == CONFIGURED:
        fix = "set `store_url` under [instances] on every server with the role api or worker"
        raise conflict(
            Code.BACKUP_STORAGE_UNUSABLE,
            f"this process lacks the backup storage that is named {CONFIGURED}",
            fix,
        )
    if name is not None:
        raise refuse(
            Reason.NOT_FOUND, f"there is no backup storage {shown(name)}: `better-compute stores list` shows the names"
        )
    fix = "run `better-compute stores add`, or set `store_url` under [instances] in the control plane's configuration"
    raise conflict(
        Code.BACKUP_STORAGE_UNUSABLE, "backups and migrations need backup storage, and this installation has none", fix
    )


async def choose_store(
    context: ServiceContext, queries: Queries, node_ids: Sequence[str], *, name: str | None = None
) -> Store | None:
    """Return the store into which these hosts stream.

    None: one of the hosts cannot stream, so plain copies go to the store in the configuration file.
    """
    store = await store_named(context, queries, name)
    try:
        for node_id in node_ids:
            await check_streams(queries, node_id)
    except Refused:
        can_use_plain_copies = name in (None, CONFIGURED) and context.backup_store is not None
        if not can_use_plain_copies:
            raise
        return None
    return store


async def check_streams(queries: Queries, node_id: str) -> None:
    """Refuse a host that can neither make nor read a streamed backup."""
    can_stream = await room.claims(queries, node_id, capabilities.INSTANCE_BACKUP_CHAINS)
    if not can_stream:
        fix = "install age, zstd and libnbd-bin on it, and upgrade or restart its bcd"
        raise conflict(Code.HOST_UNSUITABLE, f"{node_id} lacks {capabilities.INSTANCE_BACKUP_CHAINS}", fix)


async def check_streaming_if_needed(queries: Queries, entry: messages.InstanceSpec, *, node_id: str) -> None:
    """Refuse a host that cannot stream, if the instance has disks in a storage pool or unusual virtual hardware.

    Only a streamed backup can record those.
    """
    if kept_guests.hardware_for_backup(entry) is not None or pool_disks.is_pooled(entry):
        await check_streams(queries, node_id)


def check_tpm_encryption(entry: messages.InstanceSpec, store: Store | None) -> None:
    """Refuse to copy a TPM's state, which may unlock the disks, into an unencrypted store.

    `store` is None for a plain copy, which is never encrypted.
    """
    if entry.tpm and not (store and store.recovery_key):
        cause = (
            f"backup storage {store.name} does not encrypt"
            if store
            else "one of the hosts makes only unencrypted copies"
        )
        fix = "add backup storage with `better-compute stores add --recovery-key`, and make it the default"
        raise conflict(
            Code.BACKUP_STORAGE_UNUSABLE,
            f"instance {entry.name} has a TPM, whose keys must stay secret, and {cause}",
            fix if store else "install age, zstd and libnbd-bin there, and restart bcd",
        )


async def admit(transaction: Transaction, image: messages.InstanceImage, *, node_id: str) -> None:
    """Let a host read an image, if that is a streamed backup."""
    if backup_id := backup_chains.id_in(image.url):
        await backups.add_reader(transaction, backup_id, node_id=node_id)


async def admit_like(transaction: Transaction, image: messages.InstanceImage, *, node_id: str, like: str) -> None:
    """Like `admit`, but only if the host `like` may read the image already.

    The image comes from that host's spec, and a host can write any image there.
    """
    backup = await backups.get(transaction, backup_chains.id_in(image.url))
    if backup is not None and like in backup.readers:
        await admit(transaction, image, node_id=node_id)


def facts_of(entry: messages.InstanceSpec) -> messages.BackupOrder:
    """Return the facts that a backup records about its instance."""
    return messages.BackupOrder(
        instance_id=entry.instance_id,
        instance_name=entry.name,
        owner=entry.owner,
        # An instance with GPUs has booted by UEFI, whatever its image says.
        firmware="uefi" if entry.device_ids or entry.image.firmware == "uefi" else "bios",
        origin_sha256=origin_of(entry.image),
        kept_guest=kept_guests.hardware_for_backup(entry),
        licences=licences.of_backup(entry),
    )


async def order_for(
    context: ServiceContext,
    transaction: Transaction,
    workflow: Workflow,
    *,
    store: Store,
    entry: messages.InstanceSpec,
    disks: Mapping[str, int],
) -> messages.BackupOrder:
    """Return the parameters for a host's backup or migration. The parent is locked until the transaction ends."""
    check_tpm_encryption(entry, store)  # a TPM may have been added since the backup was requested
    order = facts_of(entry)
    data = BackupData.of(workflow.data)  # for a migration, it has only defaults
    order.MergeFrom(
        messages.BackupOrder(
            backup_id=context.world.ids.random_bytes(backup_chains.ID_BYTES).hex(),
            recovery_key=store.recovery_key,
            bits_per_second=data.bits_per_second,
            plan=data.plan,
            asked_at_ms=workflow.started_at_ms or 0,
            image=data.image,
            disk_bytes=list(disks.values()),
            root_only=data.root_only and len(disks) == 1,  # a worker of 0.4.0 plans every disk
            with_snapshots=MoveData.of(workflow.data).keeps_snapshots,
        )
    )
    is_migration = not order.image
    if is_migration:  # it has no parent
        return order
    if data.by_customer:
        order.by_customer.asked_by = workflow.asked_by
        order.by_customer.title = data.title
        order.by_customer.origin_name = installed_image_name(entry.image)
        order.by_customer.labels.extend(f"{key}={value}" for key, value in data.labels.items())
    last_by_series = await _last_by_series(transaction, entry.instance_id)
    parent = last_by_series.get((store.name, order.root_only))
    if data.whole:
        order.why_whole = "that was asked for"
    else:
        await _build_on_parent(transaction, order, parent, store=store, disks=disks)
    return order


async def _build_on_parent(
    transaction: Transaction,
    order: messages.BackupOrder,
    parent: backups.Backup | None,
    *,
    store: Store,
    disks: Mapping[str, int],
) -> None:
    """Lock `parent` and make the order an incremental backup on it, or set `why_whole`: why it must be a full one."""
    # `hold` locks the parent's image against removal. It returns False if the image has just been removed.
    if parent is None or not await images.hold(transaction, parent.image or ""):
        order.why_whole = "it is the instance's first backup in this backup storage"
        return
    lineage = await backups.lineage(transaction, parent.backup_id)
    # Only known damage rules out the parent: the new backup counts only after an audit of the whole chain.
    if restorable.assess_chain(lineage).damage:
        order.why_whole = "the last backup is damaged"
        return
    chain = [backup.manifest for backup in lineage]
    order.why_whole = backup_chains.why_new_chain(chain, disks=disks, recovery_key=store.recovery_key)
    if not order.why_whole:
        order.parent_id, order.chain_id = parent.backup_id, chain[0].order.backup_id


async def last_in_other_stores(
    queries: Queries, instance_id: str, store: Store, *, root_only: bool = False
) -> list[str]:
    """Return the id of the last backup of each other recently used series. Its next backup can build on that."""
    last = await _last_by_series(queries, instance_id)
    others = [backup.backup_id for series, backup in last.items() if series != (store.name, root_only)]
    return others[: backup_chains.OTHER_STORES_MAX]


async def drop_pool_snapshots(transaction: Transaction, instance_id: str) -> None:
    """Delete the RBD snapshots on which no later backup of an instance builds. No backup may be running."""
    if snapshots := await pool_snapshots.list_backup_snapshots(transaction, instance_id):
        last_ids = [backup.backup_id for backup in (await _last_by_series(transaction, instance_id)).values()]
        kept_ids = last_ids[: 1 + backup_chains.OTHER_STORES_MAX]  # the newest series, and the recently used others
        await pool_snapshots.delete_unless_used_by_backups(transaction, snapshots, kept_ids)


async def _last_by_series(queries: Queries, instance_id: str) -> dict[tuple[str, bool], backups.Backup]:
    """Return an instance's last backups by store and `root_only`, the newest first.

    Backups of the root disk are a series of their own. Otherwise each would make the next scheduled backup a full one.
    """
    names = [image.name for image in await images.backups(queries, instance_id)]
    streamed = await backups.of_images(queries, names)
    last: dict[tuple[str, bool], backups.Backup] = {}
    for name in names:
        if name in streamed:
            last.setdefault((streamed[name].store, streamed[name].order.root_only), streamed[name])
    return last


def manifest_in(
    result: messages.InstanceSnapshotResult, order: messages.BackupOrder, disks: Mapping[str, int]
) -> messages.BackupManifest | None:
    """Return the manifest in a signed result. None: it is damaged, or does not match the order."""
    try:
        manifest = messages.BackupManifest.FromString(result.manifest)
    except DecodeError:
        return None
    digest_matches = hashlib.sha256(result.manifest).digest() == result.sha256
    return manifest if digest_matches and backup_chains.fits(manifest, order, disks) else None


def image_of(name: str, copies: Sequence[Copy], order: messages.BackupOrder, *, created_by: str) -> NewImage:
    """Return the image that names finished copies, the root disk first."""
    root, *volumes = copies
    return NewImage(
        name=name,
        url=root.url,
        sha256=bytes.fromhex(root.sha256),
        format=root.format,
        firmware=order.firmware,
        owner=order.owner,
        disk_bytes=root.disk_bytes,
        created_by=created_by,
        backup_of=order.instance_id,
        origin_sha256=order.origin_sha256,
        licences=licences.merged(order.licences),
        size_bytes=sum(copy.size_bytes for copy in copies),
        volumes=[
            messages.InstanceVolume(volume_id=copy.volume_id, size_bytes=copy.disk_bytes, image=copy.image(name=name))
            for copy in volumes
        ],
    )
