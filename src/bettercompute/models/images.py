"""Images and backups. See docs/vms/instances.md, "Images"."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from bettercompute.capacity.images import URL_CHARACTERS_MAX
from bettercompute.models.fields import AnyCase, Body, LowerText, Storable, Text
from bettercompute.models.instances import VolumeShape
from bettercompute.models.model import Model, Time
from bettercompute.protocol.limits import MAX_BIGINT

__all__ = ["ImageRequest", "ImageShape"]


class ImageRequest(Body):
    """A file on a web server. The API does not fetch it: `better-compute images add` finds its hash and format."""

    name: Text
    """Up to 63 lower-case letters, digits, dots, hyphens and underscores. All owners share one set of names."""
    url: Annotated[str, Field(max_length=URL_CHARACTERS_MAX), Storable]
    """Where hosts download the file, by HTTP or HTTPS."""
    sha256: LowerText
    """The digest of the file, in hex."""
    format: Annotated[Literal["qcow2", "raw", "ramdisk"], AnyCase]
    """`ramdisk` is the system that machines boot from the network. Only an administrator may change it."""
    firmware: Annotated[Literal["bios", "uefi"], AnyCase] = "bios"
    """What the system on the disk boots by."""
    owner: Text = ""
    """The only customer who may use it. Empty: all."""
    disk_bytes: Annotated[int, Field(ge=1, le=MAX_BIGINT)] | None = None
    """The size of the disk in it. With it, a create whose disk is too small is refused at once."""
    replace: bool = False
    """Replace an image of this name and owner. Existing instances are not affected."""
    mdadm: bool = False
    """Its initramfs has mdadm, so that a machine boots it from a mirror."""


class ImageShape(Model):
    """An image."""

    name: str
    """What an instance or a deployment names as its `image`."""
    url: str | None
    """Where hosts download it, without the query, which may be a signature. A customer's token gets null."""
    sha256: str
    """The digest of the file, in hex."""
    format: str
    """`qcow2`, `raw`, or `ramdisk` for the system that machines boot from the network."""
    firmware: str
    """`bios` or `uefi`."""
    owner: str
    """The only customer who may use it. Empty: all may, unless it is a backup."""
    disk_bytes: int | None
    """The size of the disk in it, and so the least for an instance. Null: it is not known."""
    created_at: Time
    """When it was added or last replaced."""
    created_by: str | None
    """The name of the token or user that added it. A customer's token gets null."""
    backup_of: str | None = None
    """The id of the instance that it is a backup of. Null: it is no backup."""
    backup_of_name: str | None = None
    """That instance's name, for as long as the instance is known."""
    size_bytes: int | None = None
    """What a backup takes in the store."""
    volumes: list[VolumeShape] = Field(default_factory=list)
    """The volumes that a backup has."""
    mdadm: bool = False
    """Its initramfs has mdadm, so that a machine boots it from a mirror."""
