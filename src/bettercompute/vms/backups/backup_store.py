"""The images that an instance's spec takes from backup storage. See docs/vms/stores.md.

An image with an `authorization_ref` is a backup or a template. Its `origin_` fields describe the ordinary image from
which its system was first installed.
"""

from __future__ import annotations

from typing import Final

from bettercompute.object_storage import (
    CONFIGURED,
    MANIFESTS,
    NAME_BYTES,
    Store,
    StoreKind,
    checksum_header,
    file_name,
    file_of,
    header_of,
    length_of,
    md5_of,
    no_store,
)
from bettercompute.protocol import messages
from bettercompute.vms.images import cd_drives

# The names from `object_storage` are re-exported, because releases up to 0.5.0 defined them here.
__all__ = [
    "AUTHORIZATION_REF",
    "CONFIGURED",
    "MANIFESTS",
    "NAME_BYTES",
    "Store",
    "StoreKind",
    "checksum_header",
    "file_name",
    "file_of",
    "header_of",
    "images_of",
    "length_of",
    "md5_of",
    "no_store",
    "not_kept",
    "origin_of",
]

AUTHORIZATION_REF: Final = "secret://system.store"
"""How commands and specs name the store's secret. Only the secret broker, which hands secrets to hosts, can resolve
this reference, and no API request may use it. If the store needs no secret, it resolves to an empty value."""


def images_of(entry: messages.InstanceSpec) -> list[messages.InstanceImage]:
    """Return every image that a spec names."""
    rescue = [entry.rescue_image] if entry.HasField("rescue_image") else []
    volumes = [volume.image for volume in entry.volumes if volume.HasField("image")]
    return [entry.image, *rescue, *volumes, *cd_drives.media(entry)]


def origin_of(image: messages.InstanceImage) -> bytes:
    """Return the hash of the ordinary image that this image is, or descends from. Empty: not known.

    Disks with the same origin have the same file system ids.
    """
    return image.origin_sha256 if image.authorization_ref else image.sha256


def installed_image_name(image: messages.InstanceImage) -> str:
    """Return the name of the image, template or ISO file that a disk's system was installed from. Empty: not known."""
    return image.origin_name if image.authorization_ref else image.name


def is_restored(image: messages.InstanceImage) -> bool:
    """Return whether a root disk's image is a backup. A template is its own origin."""
    return installed_image_name(image) != image.name


def not_kept(fault: str) -> str:
    """Return the sentence about a store that has lost or changed an upload."""
    return (
        f"the backup storage has taken the upload, but does not give it back ({fault}): see its log, and let it answer "
        "GET with the file that was PUT at that address"
    )
