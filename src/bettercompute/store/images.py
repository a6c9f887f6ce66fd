"""The files that instances are made from. Only their URLs and hashes are stored."""

from __future__ import annotations

from dataclasses import asdict, dataclass

from bettercompute.protocol import messages
from bettercompute.store.database import Queries

__all__ = ["Image", "NewImage", "delete", "get", "insert", "list_page"]


@dataclass(frozen=True, slots=True, kw_only=True)
class NewImage:
    """A name for a file."""

    name: str
    url: str
    sha256: bytes
    format: str
    created_by: str
    firmware: str = "bios"
    owner: str = ""
    """Empty: every customer may use it."""
    disk_bytes: int | None = None
    """The size of the disk in it. None: nobody has read the file."""

    @property
    def message(self) -> messages.InstanceImage:
        """Return it as an instance's entry holds it."""
        return messages.InstanceImage(
            name=self.name, url=self.url, sha256=self.sha256, format=self.format, firmware=self.firmware
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Image(NewImage):
    """A row of `images`."""

    created_at_ms: int


async def insert(queries: Queries, image: NewImage) -> bool:
    """Store an image. Return False, and change nothing, if its name is taken."""
    return await queries.fetch_one("images.insert", **asdict(image)) is not None


async def get(queries: Queries, name: str) -> Image | None:
    """Return the image with this name."""
    row = await queries.fetch_one("images.get", name=name)
    return None if row is None else Image(**dict(row))


async def list_page(queries: Queries, *, owner: str | None, after: str, page_size: int) -> list[Image]:
    """Return images by name. With an `owner`, only those that this customer may use."""
    rows = await queries.fetch("images.list_page", owner=owner, after=after, page_size=page_size)
    return [Image(**dict(row)) for row in rows]


async def delete(queries: Queries, name: str) -> bool:
    """Delete an image, and return whether there was one."""
    return await queries.fetch_one("images.delete", name=name) is not None
