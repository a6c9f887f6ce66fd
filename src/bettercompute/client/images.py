"""`client.images`."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Any, Literal

from bettercompute.client.area import Area, call, listing
from bettercompute.client.session import Transport, given, path_of
from bettercompute.models.images import ImageShape

__all__ = ["Images"]


class Images(Area[Transport]):
    """The disks from which instances and machines start."""

    @call
    async def add(
        self,
        /,
        name: str,
        *,
        url: str,
        sha256: str,
        format: Literal["qcow2", "raw", "ramdisk"],  # noqa: A002 - the API's name
        idempotency_key: str | None = None,
        **fields: Any,
    ) -> ImageShape:
        """Register a file on a web server. `fields` are the others of `ImageRequest`."""
        body = given(name=name, url=url, sha256=sha256, format=format, **fields)
        return await self._session.once(ImageShape, "/v1/images", body, key=idempotency_key)

    @listing
    def list(self, *, backup_of: str | None = None) -> AsyncGenerator[ImageShape]:
        """List images by name, or only the backups of one instance."""
        return self._session.pages(ImageShape, "/v1/images", backup_of=backup_of)

    @call
    async def get(self, name: str) -> ImageShape:
        """Return an image."""
        return await self._session.get(ImageShape, path_of("images", name))

    @call
    async def remove(self, name: str) -> None:
        """Remove an image, if there is one of this name."""
        await self._session.remove(path_of("images", name))
