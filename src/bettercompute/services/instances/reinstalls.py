"""Make an instance's root disk again, from an image, a backup or an ISO file. The command is `rebuild`.

A *system* is the image and the ISO files that a guest is installed from. The *seed* is its cloud-init data. `held` is
the stored instance before the change, read under its host's lock, and an instance's `entry` is its spec. A host
*claims* the capabilities that its daemon has reported. A *streamed backup* stores all disks, in parts.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from typing import Any

from bettercompute.errors import Refused
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import saved_keys
from bettercompute.services.backups import chains
from bettercompute.services.context import ServiceContext
from bettercompute.services.images import guest_systems, image_urls, images
from bettercompute.services.instances import drafts, editing, lifecycle, rebuilds, rights
from bettercompute.services.instances.drafts import System
from bettercompute.services.instances.editing import Asker
from bettercompute.services.migration import relocation
from bettercompute.services.storage import instance_disks
from bettercompute.services.storage.snapshots import check_host_undoes_reverts
from bettercompute.store import audit
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.images import Image
from bettercompute.store.instances import Instance
from bettercompute.vms import changes, entries
from bettercompute.vms.backups import backup_chains, backup_store, kept_guests, snapshots
from bettercompute.vms.guest import guest_options, withheld_user_data
from bettercompute.vms.guest.guest_options import NO_OPTIONS, GuestOptions
from bettercompute.vms.storage import pool_disks

__all__: list[str] = []


async def rebuild(
    asker: Asker,
    transaction: Transaction,
    instance: Instance,
    *,
    image: str | None = None,
    ssh_keys: Sequence[str] | None = None,
    user_data: bytes | None = None,
    volumes: bool = False,
    erase_first: bool = False,
    options: GuestOptions = NO_OPTIONS,
    ssh_key_names: Sequence[str] | None = None,
    shadow_hash: str = "",
    ssh_password: bool = False,
    hostname: str | None = None,
    ends_ssh_password: bool = False,
) -> Instance:
    """Make the root disk again. None keeps the instance's image, keys, user data or host name.

    With `erase_first`, a host deletes the old disks first if the backup does not fit beside them. With ISO files
    and no image, the new disk is empty. `ssh_keys` and `ssh_key_names` together replace all its keys.
    With `volumes`, a backup's volumes are restored too. `ends_ssh_password` turns SSH password login off, unless the
    rebuild sets a password or restores a backup. `shadow_hash` is the new password as in /etc/shadow, or empty for
    none, and `ssh_password` lets SSH accept it.
    """
    if asker.is_customer:
        rights.check_fields(options)
    entries.check_user_data(user_data or b"")
    owner = instance.entry.owner
    has_keys = ssh_keys is not None or ssh_key_names is not None
    source = None if image is None else await lifecycle.usable_image(asker, transaction, image, owner=owner)
    requested_system = await guest_systems.find(transaction, source, options, owner=owner)
    if volumes:
        _check_has_volumes_to_restore(source)
    has_new_id = is_backup_of_another(source, instance.entry)  # cloud-init on that disk will see a new instance id

    async def edit(transaction: Transaction, spec: messages.InstanceSpec, held: Instance) -> None:
        changes.check_usable(spec, held.state)
        system = requested_system
        if requested_system.image is None:  # reinstall from what the instance was made from
            guest_systems.prepare_reinstall(spec, options)
            original_source = await find_source_backup_or_template(asker.context, transaction, spec)
            system = await guest_systems.find(transaction, original_source, options, owner=owner)
        if has_keys:
            await saved_keys.set_spec_keys(transaction, spec, ssh_keys or (), ssh_key_names or ())
        if hostname is not None:
            await _set_hostname(transaction, spec, held, hostname)
        _reinstall(spec, held, system, has_user_data=bool(user_data))
        await _check_kept_volumes_end_whole(transaction, spec, held)
        await guest_systems.drop_guessed_dhcp(transaction, spec, held)
        await guest_systems.check_host(transaction, spec, held)
        if ssh_keys or ssh_key_names or user_data:
            guest_systems.check_guest_reads_seed(spec)
        if shadow_hash or ssh_password:
            await _check_new_password(
                transaction, spec, held, system.source, shadow_hash=shadow_hash, for_ssh=ssh_password
            )
            spec.password_ref = await lifecycle.put_secret(asker, transaction, spec, "password", shadow_hash.encode())
            spec.ssh_password = ssh_password
        elif ends_ssh_password and not _is_backup(system.source):
            spec.ssh_password = False
        if source is None:
            await image_urls.refresh_urls(transaction, spec, held)
        await lifecycle.check_host_can_boot_image(transaction, spec, held, spec.image)
        await _authorize_download_and_erase(transaction, spec, held, erase_first=erase_first)
        if source is not None:
            if volumes:
                await _restore_volumes(asker, transaction, spec, held, source)
            _check_fits_disk(spec, source)
        if user_data is None:
            await withhold_or_release_user_data(transaction, spec, system.source, has_new_id=has_new_id)
        else:
            spec.user_data_ref = await lifecycle.put_secret(asker, transaction, spec, "user-data", user_data)
            spec.withheld_user_data_ref = ""
        await rebuilds.save_previous_spec(transaction, held, asked=spec)

    flags = {"volumes": volumes, "new_password": shadow_hash, "erase_first": erase_first}
    flags[withheld_user_data.NEW_ID_DETAIL] = has_new_id and not user_data
    details = _audit_details(instance, requested_system, has_keys=has_keys, flags=flags)
    details |= {"ssh_key_names": list(ssh_key_names)} if ssh_key_names else {}
    details |= {} if hostname is None else {"hostname": hostname}
    details |= guest_systems.details_of(options)
    return await editing.change(asker, transaction, instance, edit, verb="rebuild", details=details)


def is_backup_of_another(source: Image | None, spec: messages.InstanceSpec) -> bool:
    """Return whether `source` is a backup of another instance, and so was set up under another instance id."""
    return source is not None and _is_backup(source) and source.backup_of != spec.instance_id


async def withhold_or_release_user_data(
    queries: Queries, spec: messages.InstanceSpec, source: Image | None, *, has_new_id: bool
) -> None:
    """Decide whether the root disk that is made from `source` gets the instance's stored user data.

    Under a new instance id, cloud-init would run them again on a disk that is set up, so they are withheld.
    `has_new_id`: this request changes the disk's id. An earlier such request counts too, because the disk may have been
    backed up before it booted under the new id. Otherwise a restored disk keeps them: `bootcmd` runs at every boot.
    """
    if source is None or not source.backup_of:
        withheld_user_data.release(spec)
    elif has_new_id or (
        source.backup_of == spec.instance_id
        and await audit.has_had_another_cloud_init_id(queries, spec.instance_id, name=spec.name)
    ):
        withheld_user_data.withhold(spec)


def _is_backup(source: Image | None) -> bool:
    return bool(source and source.backup_of)


def _check_has_volumes_to_restore(source: Image | None) -> None:
    if not _is_backup(source):
        problem = "--volumes restores the volumes of a backup: name one with --image"
        raise refuse(Reason.BAD_REQUEST, problem, for_customer="only a backup has volumes to restore: choose one")


async def _check_kept_volumes_end_whole(transaction: Transaction, spec: messages.InstanceSpec, held: Instance) -> None:
    if snapshots.may_have_half_reverted_volume(spec):
        await check_host_undoes_reverts(transaction, held)


def _reinstall(spec: messages.InstanceSpec, held: Instance, system: System, *, has_user_data: bool) -> None:
    """Put the system into the spec. Refuse new cloud-init settings for a restore of the instance's own backup."""
    is_renamed = spec.hostname != held.entry.hostname
    changes_cloud_init = has_user_data or is_renamed or spec.ssh_authorized_keys != held.entry.ssh_authorized_keys
    drafts.reinstall(spec, held.state, system, configures=changes_cloud_init)
    source = system.source
    if changes_cloud_init and source is not None and source.backup_of == spec.instance_id:
        raise refuse(
            Reason.BAD_REQUEST,
            f"cloud-init installs no key, user data or host name on a disk that is restored from {source.name}",
            fix="leave them out, and change them in the guest, if need be after `instances password`",
            customer_fix="leave them out, and change them in the guest",
        )


def _check_fits_disk(spec: messages.InstanceSpec, source: Image) -> None:
    fix = f"first run better-compute instances set {spec.name}"
    entries.check_fits_image(
        disk_bytes=spec.root_disk_bytes, image=source.name, image_bytes=source.disk_bytes, cure=fix
    )


def _audit_details(
    instance: Instance, requested: System, *, has_keys: bool, flags: Mapping[str, object]
) -> dict[str, Any]:
    """Return what the audit log says of the image and the keys, and each flag that is set."""
    # Without a requested image, the present one is used again. Its URL has a backup's id if it is a streamed backup.
    is_restore = requested.image.backup_of if requested.image else backup_chains.id_in(instance.entry.image.url)
    details: dict[str, Any] = {"image": (requested.image or instance.entry.image).name, "new_ssh_keys": has_keys}
    return details | {key: True for key, value in {"restore": is_restore, **flags}.items() if value}


async def _check_new_password(
    queries: Queries,
    spec: messages.InstanceSpec,
    held: Instance,
    source: Image | None,
    *,
    shadow_hash: str,
    for_ssh: bool,
) -> None:
    """Refuse a password that the rebuilt system would not take."""
    if not shadow_hash:
        raise refuse(Reason.BAD_REQUEST, "logging in to SSH with a password needs one: give a password")
    guest_systems.check_guest_reads_seed(spec)
    kept_guests.check_can_set_password(spec)
    if spec.os == guest_options.WINDOWS or _is_backup(source):
        problem = "Windows and backups take no password with a rebuild"
        raise refuse(Reason.BAD_REQUEST, f"{problem}: leave it out, and set one when the system has booted")
    if for_ssh and not await relocation.claims(queries, held.node_id, capabilities.INSTANCE_SEED_OPTIONS):
        problem = f"the host of instance {spec.name} cannot let SSH take a password"
        raise conflict(Code.HOST_UNSUITABLE, problem, f"upgrade bcd on {held.node_id}", customer_fix="use an SSH key")


async def _set_hostname(queries: Queries, spec: messages.InstanceSpec, held: Instance, hostname: str) -> None:
    spec.hostname = hostname.removesuffix(".")
    entries.check_order(spec)
    if spec.hostname:
        await relocation.check_claims(queries, held, capabilities.INSTANCE_SEED_OPTIONS, "cannot set a host name")


async def _authorize_download_and_erase(
    transaction: Transaction, spec: messages.InstanceSpec, held: Instance, *, erase_first: bool
) -> None:
    """Authorize the host to download a streamed backup. `erase_first` is allowed only with such a backup."""
    if erase_first and pool_disks.is_pooled(spec):
        problem, fix = f"instance {spec.name} needs no free space on its host", "leave --erase-first out"
        raise refuse(Reason.BAD_REQUEST, problem, fix=fix, customer_fix="do not erase the disk first")
    # The image is a streamed backup, whose URL has the backup's id.
    if backup_chains.id_in(spec.image.url):
        await lifecycle.check_host_capability(
            transaction, held, capabilities.INSTANCE_BACKUP_CHAINS, "restore this backup"
        )
        await chains.admit(transaction, spec.image, node_id=held.node_id)
    elif erase_first:
        problem, fix = f"{spec.image.name} is no streamed backup", "leave --erase-first out"
        raise refuse(Reason.BAD_REQUEST, problem, fix=fix, customer_fix="do not erase the disk first")
    # `rebuilds` identifies this rebuild, so the permission to erase does not extend to a later one. 0: no permission.
    spec.erases_for = spec.rebuilds if erase_first else 0


async def _restore_volumes(
    asker: Asker, transaction: Transaction, spec: messages.InstanceSpec, held: Instance, source: Image
) -> None:
    await instance_disks.check_no_duplicate_volume(transaction, spec, source.volumes, backup=source.name)
    changes.restore_volumes(spec, source.volumes)
    if asker.is_customer and pool_disks.sizes(spec) != pool_disks.sizes(held.entry):
        raise refuse(
            Reason.ACCESS_DENIED,
            f"backup {source.name} has volumes that instance {spec.name} lacks, or larger ones",
            fix="restore the backup without its volumes, or contact support to restore it",
        )
    await lifecycle.resize_reservation(transaction, spec, held)


async def cancel_rebuild(asker: Asker, transaction: Transaction, instance: Instance) -> Instance:
    """Return to the old disk, unless the new one exists already."""

    async def edit(transaction: Transaction, spec: messages.InstanceSpec, held: Instance) -> None:
        host_decides = await relocation.claims(transaction, held.node_id, capabilities.INSTANCE_REBUILD_CANCEL)
        await rebuilds.cancel(transaction, spec, held, host_decides=host_decides)
        await lifecycle.resize_reservation(transaction, spec, held)

    return await editing.change(asker, transaction, instance, edit, verb="rebuild-cancel")


async def find_source_backup_or_template(
    context: ServiceContext, queries: Queries, entry: messages.InstanceSpec
) -> Image | None:
    """Return the backup or template that an instance was made from. None: its spec says all about its image.

    Refuses a source whose files are deleted, or that stayed with the former owner in a transfer.
    """
    # Only backups and templates need an authorization to download.
    if not entry.image.authorization_ref:
        if entry.transferred_at_ms:
            await images.check_owner_may_use_image(queries, entry)
        return None
    fate = "removed"  # unless `images.usable` finds an image of that name
    with contextlib.suppress(Refused):
        found = await images.usable(queries, entry.image.name, owner=entry.owner, store=context.backup_store)
        found_file = backup_store.file_of(found.url)
        if found.url == entry.image.url or (found_file and found_file == backup_store.file_of(entry.image.url)):
            return found
        fate = "replaced by another of that name"
    problem = f"instance {entry.name} was made from {entry.image.name}, which was {fate}"
    raise conflict(Code.IMAGE_UNUSABLE, problem, "give --image", customer_fix="choose an image")
