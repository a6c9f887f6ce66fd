"""Add and remove images, and find the one that an instance may use.

A *build* is one version of an image's file, identified by its hash. An instance's spec contains the image's URL and
hash, so the instance keeps its build when the image is removed or replaced. The control plane never fetches an image's
URL, because an API token could then be used to reach the control plane's network.

Backups, templates and ISO files are stored as images too. `backup_of` is set only for a backup, and is the id of its
instance. A *copy* is an image's file in backup storage. An image's *source* is the publisher's URL from which it is
refreshed. A refresh skips the *rejected* build, which is one that an operator has rolled back.

An image's `published_hash` is the hash in the publisher's checksum file, and `mdadm` says that it can boot from a RAID
array. The function `sources` is about something else: the instances that backups were made of.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Sequence

from bettercompute.delivery.selectors import Requirement
from bettercompute.errors import Refused
from bettercompute.object_storage import Store
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import owners
from bettercompute.services.backups import backup_rights
from bettercompute.services.context import ServiceContext
from bettercompute.services.machines.requests import RAMDISK_IMAGE
from bettercompute.store import image_copies as stored_copies
from bettercompute.store import images, instances, machines, nodes
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.images import Build, Image, NewImage
from bettercompute.store.instances import Instance, Scope
from bettercompute.text.quoting import shown
from bettercompute.vms.backups.backup_store import origin_of
from bettercompute.vms.entries import check_owner
from bettercompute.vms.images import image_copies, licences
from bettercompute.vms.images.images import check_file_name, check_name, check_source, check_url, without_query

__all__ = ["add", "find", "remove", "sources", "usable"]


async def add(
    context: ServiceContext,
    transaction: Transaction,
    image: NewImage,
    *,
    replace: bool = False,
    if_sha256: bytes = b"",
    kept: Collection[str] = (),
) -> Image:
    """Store an image. Adding the same one again changes nothing; another under that name needs `replace`.

    With `if_sha256`, the image must exist and have this hash. `kept` names the fields whose values are
    taken over from the image that is replaced.
    """
    _check(image)
    # Lock the customer, and refuse one who may get nothing new.
    await owners.admit(transaction, image.owner, also_suspended=True)
    before = await images.lock(transaction, image.name)
    if if_sha256 and (before is None or before.sha256 != if_sha256):
        raise _changed_meanwhile(image.name)
    is_copy = bool(image_copies.hash_from_url(image.url))
    if is_copy and not await stored_copies.extend_retention(transaction, image.sha256):
        problem = f"the backup storage has no complete copy of the file of image {image.name}"
        raise conflict(Code.IMAGE_UNUSABLE, problem, "upload it first, as `better-compute images add` does")
    if before is not None and before.backup_of:
        raise conflict(Code.NAME_TAKEN, f"a backup is already named {image.name}", "choose another name")
    if before is not None and replace:
        check_replacement(before, image)
        kept_values = {name: getattr(before, name) for name in kept}
        image = _as_successor_of(before, dataclasses.replace(image, **kept_values))
        # Record the old build now, in case it was added by a release that did not record builds.
        await images.add_build(transaction, before)
        await images.delete(transaction, image.name)
    # If the name is still taken, nothing is inserted. That counts as success if the stored image is the same.
    if await images.insert(transaction, image):
        await images.add_build(transaction, image)
        details = _audit_details(image, replaced=before)
        await context.record(
            transaction, actor=image.created_by, action="image.add", target=f"image/{image.name}", details=details
        )
    stored = await images.get(transaction, image.name)
    if stored is None or _identity(stored) != _identity(image):
        problem = f"a different image is already named {image.name}"
        raise conflict(Code.NAME_TAKEN, problem, "choose another name, or add --replace")
    return stored


def _audit_details(image: NewImage, *, replaced: Image | None) -> dict[str, object]:
    details: dict[str, object] = {"url": without_query(image.url), "sha256": image.sha256.hex(), "owner": image.owner}
    if image.mdadm:
        details["mdadm"] = True
    if image.os:
        details["os"] = image.os
    if image.licences:
        details["licences"] = list(image.licences)
    if image.source_url:
        details |= {"source_url": image.source_url, "checksums_url": image.checksums_url}
    if replaced:
        details["replaced_sha256"] = replaced.sha256.hex()
    return details


def check_replacement(before: Image, image: NewImage) -> None:
    """Refuse a replacement that changes what an image is, or whose it is."""
    removal = f"first run `better-compute images remove {image.name}`"
    if _noun(before) != _noun(image):
        problem = f"{image.name} is {_noun(before)}, which {_noun(image)} cannot replace"
        raise conflict(Code.NAME_TAKEN, problem, f"choose another name, or {removal}")
    # A forgotten option must not publish a customer's private image.
    if before.owner != image.owner:
        problem = f"image {image.name} is for {before.owner or 'all customers'}, and replacing it keeps that"
        raise conflict(Code.NAME_TAKEN, problem, f"give the same owner, or {removal}")


def check_description(image: NewImage) -> None:
    """Refuse a name, title, owner or licence that no image may have."""
    check_name(image.name)
    if not image.title.isprintable():
        raise refuse(Reason.BAD_REQUEST, "the image's title has a line break or a control character: leave it out")
    check_owner(image.owner)
    licences.check_names(image.licences)


def _noun(image: NewImage) -> str:
    if image.backup_of:
        return "a backup"
    return "a template" if image.is_template else "an ISO file" if image.is_iso else "a disk image"


def _check(image: NewImage) -> None:
    check_description(image)
    if not (hash_in_url := image_copies.hash_from_url(image.url)):  # only the URL of a copy contains a hash
        check_url(image.url)
    elif hash_in_url != image.sha256:
        raise refuse(Reason.BAD_REQUEST, f"the URL names the copy of another file: write image:{image.sha256.hex()}")
    elif image.format == RAMDISK_IMAGE:
        raise refuse(Reason.BAD_REQUEST, "site agents download the ramdisk only from a web server: give its URL")
    if image.source_url or image.checksums_url:
        check_source(image.source_url, noun="the URL of the image's source")
        check_source(image.checksums_url, noun="the URL of the checksum file")
    if image.format != RAMDISK_IMAGE:
        check_file_name(image.url, may_be_iso=image.is_iso)
    if image.is_iso and (image.mdadm or image.disk_bytes):
        raise refuse(Reason.BAD_REQUEST, "an ISO file holds no disk: give neither --mdadm nor the size of a disk")
    if image.format == RAMDISK_IMAGE and (image.name, image.owner, image.mdadm) != (RAMDISK_IMAGE, "", False):
        raise refuse(
            Reason.BAD_REQUEST, "all machines boot one ramdisk: name it `ramdisk`, and give neither --owner nor --mdadm"
        )


def _identity(image: NewImage) -> tuple[object, ...]:
    """Return the fields that must be equal for two images to count as the same."""
    described = (image.title, image.default_user, image.source_url, image.checksums_url)
    return image.message, image.owner, image.mdadm, image.os, described


def _as_successor_of(before: Image, image: NewImage) -> NewImage:
    """Return a replacement image with the previous build and the rejected hash of the image that it replaces."""
    is_same_file = before.sha256 == image.sha256
    restores_rejected_build = before.rejected_hash == image.published_hash
    return dataclasses.replace(
        image,
        previous=_corrected_previous(before, image) if is_same_file else before.build,
        rejected_hash="" if restores_rejected_build else before.rejected_hash,
    )


def _corrected_previous(before: Image, image: NewImage) -> Build | None:
    """Return the previous build after the current file was added again, perhaps with another `os` or other licences.

    Builds from one source are the same product, so such a correction applies to both.
    """
    previous = before.previous
    if previous is None or not previous.source_url or previous.source_url != before.source_url:
        return previous
    return dataclasses.replace(
        previous,
        os=image.os if previous.os == before.os else previous.os,
        licences=image.licences if previous.licences == before.licences else previous.licences,
    )


async def mark_checked(transaction: Transaction, name: str, *, published_hash: str) -> None:
    """Record that a refresh found nothing new: the publisher offers the current build or the rejected one."""
    if (image := await images.lock(transaction, name)) is None:
        raise _not_found(name)
    if not image.source_url:
        raise conflict(Code.WRONG_STATE, f"image {name} has no source to check", "add it again with --checksums")
    if published_hash not in (image.published_hash, image.rejected_hash):
        raise _changed_meanwhile(name)
    await images.mark_checked(transaction, name)


async def roll_back(context: ServiceContext, transaction: Transaction, name: str, *, asked_by: str) -> None:
    """Make the previous build current again, with its source URL, `os` and licences.

    Refreshes skip the rejected build from now on. Only `add` can bring it back.
    """
    if (image := await images.lock(transaction, name)) is None:
        raise _not_found(name)
    if (previous := image.previous) is None:
        raise conflict(Code.WRONG_STATE, f"image {name} has no previous build", "add another with --replace")
    _check_file_is_kept(image, previous)
    # A build without a source must not clear the hash that refreshes skip.
    rejected_hash = image.published_hash or image.rejected_hash
    restored = dataclasses.replace(
        image, **dataclasses.asdict(previous), previous=None, rejected_hash=rejected_hash, created_by=asked_by
    )
    await images.add_build(transaction, image, rolled_back=True)
    await images.delete(transaction, name)
    await images.insert(transaction, restored)
    details: dict[str, object] = {"sha256": previous.sha256.hex(), "replaced_sha256": image.sha256.hex()}
    if (previous.os, previous.licences) != (image.os, image.licences):
        details |= {"os": previous.os, "licences": list(previous.licences)}
    await context.record(transaction, actor=asked_by, action="image.rollback", target=f"image/{name}", details=details)


def _check_file_is_kept(image: Image, previous: Build) -> None:
    """Refuse to return to a build that has no copy, if its URL has since served the current build."""
    if previous.url in (image.url, image.source_url):
        problem = f"the previous build of {image.name} has no copy, and its URL now serves the current build"
        fix = f"get the old file, and run `better-compute images add {image.name} --replace` with its --file or --url"
        raise conflict(Code.WRONG_STATE, problem, fix)


async def remove(context: ServiceContext, name: str, *, removed_by: str, customer: str | None = None) -> None:
    """Remove an image, so that no new instance can name it. Instances that were made from it are not affected.

    The files of a backup are deleted from the store as soon as nothing is being made from them.
    """
    async with context.database.transaction() as transaction:
        if customer is not None:
            image, _ = await find(transaction, name, Scope(owner=customer))
            await backup_rights.check_removal(transaction, image)
        await delete(context, transaction, name, removed_by=removed_by)


async def delete(context: ServiceContext, transaction: Transaction, name: str, *, removed_by: str) -> None:
    """Remove an image within the caller's transaction, without the check of a customer's rights that `remove` has."""
    if (listed := await images.lock(transaction, name)) is None:
        raise _not_found(name)
    is_backup_or_template = bool(listed.message.authorization_ref)
    if not is_backup_or_template:
        # Record its build, in case the release that added it did not.
        await images.add_build(transaction, listed)
    await images.delete(transaction, name)
    # Check after the deletion, because the deletion waits for any rollout that is being planned with this image.
    if rollout_id := await machines.rollout_with_image(transaction, image=name):
        fix = f"wait for its end, or run `better-compute rollouts cancel {rollout_id}`"
        raise conflict(Code.IN_USE, f"the machines of rollout {rollout_id} need the image {name}", fix)
    await context.record(transaction, actor=removed_by, action="image.remove", target=f"image/{name}")


async def find(queries: Queries, name: str, scope: Scope) -> tuple[Image, Instance | None]:
    """Return an image, and the instance that it is a backup of. Raises NOT_FOUND outside the caller's scope."""
    image = await images.get(queries, name)
    if image is None:
        raise _not_found(name)
    is_public = not (image.owner or image.backup_of or image.format == RAMDISK_IMAGE)
    instances_by_id = await sources(queries, [image], labels=scope.labels)
    backed_up_instance = instances_by_id.get(image.backup_of or "")
    owner_may_see = is_public or scope.owner in {None, image.owner}
    if not owner_may_see:
        raise _not_found(name)
    if image.backup_of and scope.labels and backed_up_instance is None:  # it is not on a host within the scope
        raise _not_found(name)
    return image, backed_up_instance


async def usable(
    queries: Queries, name: str, *, owner: str | None, store: Store | None = None, labels: Sequence[Requirement] = ()
) -> Image:
    """Return an image for an instance of `owner`. Another customer's is refused like one that does not exist.

    A backup or a template is kept until the transaction ends. A token that is limited to `labels` gets only the backups
    of instances that it can see.
    """
    image = await _offered(queries, name, owner=owner, labels=labels)
    if image.format == RAMDISK_IMAGE:
        raise refuse(
            Reason.BAD_REQUEST, f"image {name} has no disk, and only machines boot it: name a qcow2 or raw image"
        )
    if image.is_iso:
        fix = "install from it with --iso, or boot it with `better-compute instances restart --boot-iso`"
        problem = f"{name} is an ISO file, not a disk image"
        raise refuse(Reason.BAD_REQUEST, problem, fix=fix, customer_fix="insert it into a CD drive, or choose an image")
    # A backup or a template needs the CPU level of the image from which its root disk descends.
    if image.origin_sha256:
        levels = (await images.levels_by_image_name(queries, image.origin_sha256)).values()
        image = dataclasses.replace(image, x86_level=max(levels, default=1))
    return image.in_store(store)


async def usable_iso(queries: Queries, name: str, *, owner: str | None) -> Image:
    """Return an ISO file for an instance of `owner`. Another customer's is refused like one that does not exist."""
    image = await _offered(queries, name, owner=owner, labels=())
    if not image.is_iso:
        raise refuse(Reason.BAD_REQUEST, f"{name} is {_noun(image)}, and a CD drive takes only ISO files: name one")
    return image


async def _offered(queries: Queries, name: str, *, owner: str | None, labels: Sequence[Requirement]) -> Image:
    """Return an image that `owner` may use. A backup or a template is locked against removal."""
    image = await images.get(queries, name)
    if image is not None and image.is_template:
        await _lock_against_removal(queries, name, owner=owner)
        # Read again, because a replacement may have come before the lock.
        image = await images.get(queries, name)
    if image is not None and image.backup_of:
        is_visible = not labels or image.backup_of in await sources(queries, [image], labels=labels)
        # Unlike another image, a backup without an owner is not public: it is the provider's own.
        is_theirs = not owner or image.owner == owner
        if not (is_visible and is_theirs):
            raise _not_found(name, owner=owner)
        await _lock_against_removal(queries, name, owner=owner)
    if image is None or (owner and image.owner not in ("", owner)):
        raise _not_found(name, owner=owner)
    # Only the provider acts on an instance without an owner, so this reveals no customer to another.
    if image.owner and not owner:
        raise refuse(Reason.NOT_FOUND, f"image {name} is only for instances that have `--owner {image.owner}`")
    return image


async def _lock_against_removal(queries: Queries, name: str, *, owner: str | None) -> None:
    if not await images.hold(queries, name):
        raise _not_found(name, owner=owner)


async def check_rescue_image(queries: Queries, entry: messages.InstanceSpec, image: Image) -> None:
    """Refuse a rescue image that is another build of the instance's own image.

    Builds share file system labels and often UUIDs, so the rescue system might boot from the instance's own disk.
    """
    # With an `authorization_ref`, the name is that of a backup or a template. The second test below finds the names of
    # the image that the disk descends from.
    is_own_name = entry.image.name == image.name and not entry.image.authorization_ref
    if is_own_name or image.name in await images.levels_by_image_name(queries, origin_of(entry.image)):
        problem = f"instance {entry.name} was made from another build of {image.name}, so its own disk might be booted"
        raise conflict(Code.IMAGE_UNUSABLE, problem, "rescue it with another image")


async def check_owner_may_use_image(queries: Queries, entry: messages.InstanceSpec) -> None:
    """Refuse to rebuild a transferred instance from its image, unless the new owner is known to have access."""
    if not entry.image.url:  # the disk was imported, or starts empty
        return
    owner = await images.owner_of_build(queries, entry.image)  # empty: the image is public; None: it is unknown
    if owner not in ("", entry.owner):
        problem = f"instance {entry.name} was made from an image of its former owner"
        if owner is None:
            problem = f"instance {entry.name} was made from an image that is gone, and may have been its former owner's"
        raise conflict(Code.IMAGE_UNUSABLE, problem, "give --image", customer_fix="choose an image")


async def sources(queries: Queries, found: Sequence[Image], *, labels: Sequence[Requirement]) -> dict[str, Instance]:
    """Return, by id, the instances that these images are backups of, if their hosts have `labels`."""
    known = await instances.get_many(queries, sorted({image.backup_of for image in found if image.backup_of}))
    node_ids = [instance.node_id for instance in known]
    outside = await nodes.outside(queries, labels, node_ids=node_ids) if labels and known else ()
    return {instance.instance_id: instance for instance in known if instance.node_id not in outside}


def _changed_meanwhile(name: str) -> Refused:
    return conflict(Code.CHANGED_MEANWHILE, f"image {name} has just been replaced or removed", "try again")


def _not_found(name: str, *, owner: str | None = None) -> Refused:
    whose = f" for {owner}" if owner else ""
    return refuse(
        Reason.NOT_FOUND,
        f"there is no image {shown(name)}{whose}: `better-compute images list` shows them and their owners",
    )
