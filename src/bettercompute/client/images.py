"""`client.images`."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Any, Literal

from bettercompute.client.api_error import ApiError
from bettercompute.client.area import Area, call, listing
from bettercompute.client.session import Transport, given, path_of
from bettercompute.client.units import Duration, in_ms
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
    async def verify(
        self, name: str, *, node_id: str | None = None, wait: Duration | None = None, idempotency_key: str | None = None
    ) -> ImageShape:
        """Let a host restore a backup into scratch space. With `wait`, it raises unless the backup is found sound."""
        wait_ms, path = in_ms(wait), path_of("images", name)
        begun = await self._session.once(ImageShape, f"{path}/verify", given(node_id=node_id), key=idempotency_key)
        if wait_ms is None:
            return begun
        image = await self._session.watch(begun, path, while_=lambda one: _state(one) == "verifying", within_ms=wait_ms)
        if image.backup is None or begun.backup is None or image.backup.verified_at == begun.backup.verified_at:
            reason = {"verifying": "timeout", "damaged": "damaged"}.get(_state(image), "failed")
            raise ApiError(
                f"backup {name} is not verified: {(image.backup and image.backup.message) or reason}", reason
            )
        return image

    @call
    async def remove(self, name: str) -> None:
        """Remove an image, if there is one of this name."""
        await self._session.remove(path_of("images", name))


def _state(image: ImageShape) -> str:
    return "" if image.backup is None else image.backup.state
