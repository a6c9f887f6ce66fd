"""The files that instances are made from. Only their URLs and hashes are stored.

An image is a disk image, an ISO file, an instance's backup, or a *template* (a backup that was turned into an image).
A *build* is one version of an image's file. A *refresh* replaces it with a newer build, and a *rollback* brings back
the `previous` one. A *store* is backup storage.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Self

from bettercompute.object_storage import Store, file_of
from bettercompute.protocol import messages
from bettercompute.store import json_columns
from bettercompute.store.database import Queries, Row, Transaction
from bettercompute.vms.backups import backup_chains
from bettercompute.vms.backups.backup_store import AUTHORIZATION_REF
from bettercompute.vms.images import iso_files
from bettercompute.vms.labels import TitleAndLabels

__all__ = ["Image", "NewImage", "backdate", "backups", "delete", "delete_unused", "get", "hold", "insert", "list_page"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Build:
    """The fields of an image that belong to its file, and that a rollback brings back."""

    url: str
    sha256: bytes
    format: str
    firmware: str
    disk_bytes: int | None
    mdadm: bool
    x86_level: int
    published_hash: str
    source_url: str
    checksums_url: str
    catalog: str
    title: str
    default_user: str
    os: str
    licences: Sequence[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class NewImage:
    """An image before it is stored: a name for a file, and what is known of the system in it."""

    name: str
    url: str
    sha256: bytes
    format: str
    created_by: str
    firmware: str = "bios"
    owner: str = ""
    """Empty: every customer may use it, unless it is a backup."""
    disk_bytes: int | None = None
    """The size of the disk in it. None: nobody has read the file."""
    backup_of: str | None = None
    """The id of the instance whose root disk it is. None: it is no backup."""
    size_bytes: int | None = None
    """The space that a backup takes in backup storage."""
    volumes: Sequence[messages.InstanceVolume] = ()
    """The volumes of a backup, each with its image."""
    mdadm: bool = False
    """Its initramfs assembles RAID arrays, so it boots from a mirror."""
    origin_sha256: bytes = b""
    """The hash of the ordinary image from which a backup's root disk descends. Empty: it is not known."""
    origin_name: str = ""
    """The image, template or ISO file that the system in a backup was installed from. Empty: it is not known."""
    title: str = ""
    default_user: str = ""
    x86_level: int = 1
    """The x86-64 microarchitecture level that it needs of the CPU. 1: any."""
    source_url: str = ""
    """Where a refresh finds newer builds. Empty: it is not refreshed."""
    checksums_url: str = ""
    catalog: str = ""
    """Its name in the catalog of well-known images. Empty: it is not from there."""
    published_hash: str = ""
    """The hash that the publisher's checksum file lists for this build."""
    rejected_hash: str = ""
    """The published hash of the build that was rolled back."""
    previous: Build | None = None
    os: str = ""
    """`windows`, or empty for the usual profile."""
    licences: Sequence[str] = ()
    cloud_init: bool = True
    """False: an ISO file, or a template whose instances get no cloud-init drive."""
    labels: Mapping[str, str] = field(default_factory=dict)
    """Only a backup has any."""
    quota_exempt: bool = False
    """A backup that staff have made with `over_quota`."""

    @property
    def is_iso(self) -> bool:
        """Return whether it goes into a CD drive."""
        return self.format == iso_files.FORMAT

    @property
    def is_template(self) -> bool:
        """Return whether it is a template: its URL is that of a backup, but it belongs to no instance any more."""
        return self.backup_of is None and bool(backup_chains.id_in(self.url))

    @property
    def build(self) -> Build:
        """Return its current build."""
        return Build(**{name: getattr(self, name) for name in Build.__dataclass_fields__})

    @property
    def message(self) -> messages.InstanceImage:
        """Return the image as it appears in an instance's spec."""
        return messages.InstanceImage(
            name=self.name,
            url=self.url,
            sha256=self.sha256,
            format=self.format,
            firmware=self.firmware,
            # Backups and templates are in backup storage, which needs credentials.
            authorization_ref=AUTHORIZATION_REF if self.backup_of or self.is_template else "",
            origin_sha256=self.origin_sha256,
            origin_name=self.name if self.is_template else self.origin_name,
            x86_level=self.x86_level if self.x86_level > 1 else 0,
            licences=self.licences,
        )

    def in_store(self, store: Store | None) -> Self:
        """Return the image with its files' current URLs, because the address of backup storage may change.

        This affects only plain backups, whose URLs end in a file name.
        """
        if store is None or self.backup_of is None or not file_of(self.url):
            return self
        volumes = [messages.InstanceVolume.FromString(volume.SerializeToString()) for volume in self.volumes]
        for volume in volumes:
            volume.image.url = store.url_of(file_of(volume.image.url))
        return replace(self, url=store.url_of(file_of(self.url)), volumes=tuple(volumes))


@dataclass(frozen=True, slots=True, kw_only=True)
class Image(NewImage):
    """A row of `images`."""

    created_at_ms: int
    checked_at_ms: int = 0
    """When it was last added, replaced or found up to date."""


async def insert(queries: Queries, image: NewImage) -> bool:
    """Store an image. Return False, and change nothing, if its name is taken."""
    values = {name: getattr(image, name) for name in NewImage.__dataclass_fields__}
    values["volumes"] = [volume.SerializeToString() for volume in image.volumes]
    values["labels"] = json_columns.encode(dict(image.labels))
    values |= _previous_build_columns(image.previous)
    return await queries.fetch_one("images.insert", **values) is not None


async def backdate(transaction: Transaction, name: str, *, created_at_ms: int) -> None:
    """Give a backup that was found in a store the time at which it was made."""
    await transaction.execute("images.backdate", name=name, created_at_ms=created_at_ms)


async def get(queries: Queries, name: str) -> Image | None:
    """Return the image with this name."""
    row = await queries.fetch_one("images.get", name=name)
    return None if row is None else _image(row)


async def default_users(queries: Queries, names: Iterable[str]) -> dict[str, str]:
    """Return the default user of each of these images that exists."""
    return {row["name"]: row["default_user"] for row in await queries.fetch("images.default_users", names=list(names))}


async def hold(queries: Queries, name: str) -> bool:
    """Keep an image from being removed until the transaction ends. Return whether it exists."""
    return await queries.fetch_one("images.hold", name=name) is not None


async def list_page(
    queries: Queries,
    *,
    owner: str | None,
    after: str,
    page_size: int,
    isos: bool | None = False,
    backups: bool | None = None,
    owned_by: str | None = None,
) -> list[Image]:
    """Return images by name: with an `owner`, only the images that this customer may use.

    That includes public images, whereas `owned_by` returns only the images that have exactly this owner.
    `isos` and `backups` are filters. True returns only images of that kind, False excludes them, and None allows both.
    """
    rows = await queries.fetch(
        "images.list_page", owner=owner, after=after, page_size=page_size, isos=isos, backups=backups, owned_by=owned_by
    )
    return [_image(row) for row in rows]


async def backups(queries: Queries, instance_id: str, *, of_any_owner: bool = False) -> list[Image]:
    """Return the backups of an instance, the newest first. `of_any_owner` includes those of former owners."""
    rows = await queries.fetch("images.backups", instance_id=instance_id, of_any_owner=of_any_owner)
    return [_image(row) for row in rows]


async def delete_unused(transaction: Transaction, names: Sequence[str], *, also_used: bool = False) -> list[str]:
    """Delete these backups, and return the names of the deleted ones.

    Skip a backup that another transaction has locked. Unless `also_used` is set, also skip one that an instance is
    being created or restored from.
    """
    if not names:
        return []
    locked_by_us = [row["name"] for row in await transaction.fetch("images.lock_free", names=list(names))]
    if not locked_by_us:
        return []
    if not also_used:
        return sorted(row["name"] for row in await transaction.fetch("images.delete_unused", names=locked_by_us))
    deleted = []
    for name in sorted(locked_by_us):
        existed = await delete(transaction, name)
        if existed:
            deleted.append(name)
    return deleted


async def delete(queries: Queries, name: str) -> bool:
    """Delete an image, and return whether there was one."""
    return await queries.fetch_one("images.delete", name=name) is not None


async def lock(transaction: Transaction, name: str) -> Image | None:
    """Return an image, and keep others from changing it until the transaction ends."""
    await transaction.execute("images.lock", name=name)
    return await get(transaction, name)


async def set_labels(transaction: Transaction, name: str, labelled: TitleAndLabels) -> None:
    """Replace the title and the labels of a locked backup."""
    labels = json_columns.encode(dict(labelled.labels))
    await transaction.execute("images.set_labels", name=name, title=labelled.title, labels=labels)


async def mark_checked(transaction: Transaction, name: str) -> None:
    """Record that an image is up to date."""
    await transaction.execute("images.mark_checked", name=name)


async def urls_of(queries: Queries, sha256: bytes, *, owner: str) -> list[str]:
    """Return the URLs of the images with this hash that a customer may use, the newest first."""
    return [row["url"] for row in await queries.fetch("images.with_file", sha256=sha256, owner=owner)]


async def list_without_backups(queries: Queries) -> list[Image]:
    """Return all images that are no backups, by name."""
    return [_image(row) for row in await queries.fetch("images.added")]


async def add_build(transaction: Transaction, image: NewImage, *, rolled_back: bool = False) -> None:
    """Record permanently that this image name has referred to this file."""
    values = {"sha256": image.sha256, "name": image.name, "x86_level": image.x86_level, "owner": image.owner}
    await transaction.execute("images.add_build", rolled_back=rolled_back, **values)


async def owner_of_build(queries: Queries, image: messages.InstanceImage) -> str | None:
    """Return an image's owner, also after its replacement or removal. Empty: it is public. None: unknown."""
    [row] = await queries.fetch("images.owner_of_build", name=image.name, sha256=image.sha256)
    return None if row["owner"] is None else str(row["owner"])


async def was_rolled_back(queries: Queries, image: NewImage) -> bool:
    """Return whether this file was rolled back under this name, and not added again since."""
    return await queries.fetch_one("images.rolled_back", sha256=image.sha256, name=image.name) is not None


async def levels_by_image_name(queries: Queries, sha256: bytes) -> dict[str, int]:
    """Return the names that have had this file, each with the x86-64 level that was stated for it."""
    return {row["name"]: row["x86_level"] for row in await queries.fetch("images.builds", sha256=sha256)}


def _image(row: Row) -> Image:
    values = dict[str, Any](row)
    del values["previous_system"]
    values["volumes"] = tuple(map(messages.InstanceVolume.FromString, row["volumes"]))
    values["previous"] = _previous_build(row)
    values["labels"] = json_columns.decode(row["labels"])
    values["licences"] = tuple(row["licences"])
    return Image(**values)


def _previous_build_columns(previous: Build | None) -> dict[str, str | None]:
    """Encode a build as two JSON columns. Release 0.5.0 would fail on the keys `os` and `licences` in `previous`."""
    if previous is None:
        return {"previous": None, "previous_system": None}
    fields = asdict(previous) | {"sha256": previous.sha256.hex()}
    system_fields = {name: fields.pop(name) for name in ("os", "licences")}
    return {"previous": json.dumps(fields), "previous_system": json.dumps(system_fields)}


def _previous_build(row: Row) -> Build | None:
    """Decode what `_previous_build_columns` wrote. A missing field takes the value of the current build."""
    if row["previous"] is None:
        return None
    current = {name: row[name] for name in Build.__dataclass_fields__}
    fields = current | json.loads(row["previous"]) | json.loads(row["previous_system"] or "{}")
    return Build(**fields | {"sha256": bytes.fromhex(fields["sha256"]), "licences": tuple(fields["licences"])})
