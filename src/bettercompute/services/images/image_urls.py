"""Decide where a host downloads an instance's image. Its hash is fixed, so any image with that hash will do.

A *copy* is an image's file in the provider's backup storage. Hosts download it from there, not from its publisher.
"""

from __future__ import annotations

from typing import Final

from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.services.migration import relocation
from bettercompute.store import image_copies as stored_copies
from bettercompute.store import images
from bettercompute.store.database import Queries
from bettercompute.store.instances import Instance
from bettercompute.vms.images import cd_drives, image_copies, iso_files
from bettercompute.vms.states import State

__all__: list[str] = []

_DOWNLOAD_REASONS: Final = ("download-failed", "image-hash")
_ISO_REASONS: Final = ("iso-failed", "iso-hash")


def list_images_to_download(spec: messages.InstanceSpec) -> list[messages.InstanceImage]:
    """Return the images that an instance's host may still have to download, without backups."""
    found: list[messages.InstanceImage] = []
    has_root_disk = spec.made and not spec.rebuilding
    if not has_root_disk:
        found.append(spec.image)
    if spec.HasField("rescue_image"):
        found.append(spec.rescue_image)
    found += cd_drives.media(spec)
    # Only backups and templates have an `authorization_ref`.
    return [image for image in found if image.url and not image.authorization_ref]


def has_failed_download(instance: Instance) -> bool:
    """Return whether an instance waits for a file that its host could not download."""
    return instance.reason in _ISO_REASONS or (instance.state is State.FAILED and instance.reason in _DOWNLOAD_REASONS)


def list_possibly_failed_images(instance: Instance) -> list[messages.InstanceImage]:
    """Return the images that may have caused an instance's failure."""
    images_to_download = list_images_to_download(instance.entry)
    if instance.reason in _ISO_REASONS:
        return [image for image in images_to_download if image.format == iso_files.FORMAT]
    return [image for image in images_to_download if image.format != iso_files.FORMAT]


async def refresh_urls(queries: Queries, spec: messages.InstanceSpec, instance: Instance | None) -> None:
    """Point each image that the host still needs at the newest URL of the same file.

    The URL changes only if the download has failed, or if no registered image has that URL any more.

    `spec` is edited in place. `instance` is the stored instance, or None if it is about to get another host.
    """
    has_failed = instance is not None and has_failed_download(instance)
    for image in list_images_to_download(spec):
        urls = await _list_current_urls(queries, image, owner=spec.owner)
        if instance is not None:
            urls = await _filter_usable_by_host(queries, urls, node_id=instance.node_id)
        if urls and (has_failed or image.url not in urls):
            image.url = urls[0]


async def check_reachable(queries: Queries, image: messages.InstanceImage, instance: Instance) -> None:
    """Refuse an image whose copy the instance's host could not download, before a rebuild or a rescue begins."""
    if not _is_copy(image.url):
        return
    problem_text = "cannot download images from backup storage"
    await relocation.check_claims(queries, instance, capabilities.INSTANCE_IMAGE_COPIES, problem_text)
    if not await stored_copies.list_complete(queries, image.sha256):
        problem = f"the build of {image.name} that instance {instance.entry.name} was made from is gone"
        fix = "give --image, or after a restore of the database run `better-compute stores scan`"
        raise conflict(Code.IMAGE_UNUSABLE, problem, fix, customer_fix="choose an image")


async def _list_current_urls(queries: Queries, image: messages.InstanceImage, *, owner: str) -> list[str]:
    """Return the URLs that serve an image's file, the newest first."""
    urls = await images.urls_of(queries, image.sha256, owner=owner)
    if _is_copy(image.url) and await stored_copies.list_complete(queries, image.sha256):
        # The copy is still in backup storage, so its URL works even if no registered image has it.
        urls.append(image.url)
    return urls


async def _filter_usable_by_host(queries: Queries, urls: list[str], *, node_id: str) -> list[str]:
    """Leave out the copies if the host's daemon cannot download from backup storage."""
    if any(map(_is_copy, urls)) and not await relocation.claims(queries, node_id, capabilities.INSTANCE_IMAGE_COPIES):
        return [url for url in urls if not _is_copy(url)]
    return urls


def _is_copy(url: str) -> bool:
    return bool(image_copies.hash_from_url(url))  # only the URL of a copy contains a hash
