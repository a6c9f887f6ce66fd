"""`client.images`: disk images, ISO files and backups, which the API also treats as images.

A *template* is an image that was made from a backup. A *build* is one version of an image that its publisher, such as
a Linux distribution, updates from time to time.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import Any, Literal

from bettercompute.client.api_error import ApiError
from bettercompute.client.area import Area, call, listing
from bettercompute.client.session import Transport, given, parse, path_of
from bettercompute.client.units import Duration, in_ms
from bettercompute.models.images import ImagePartShape, ImageShape, ImageUploadShape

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
        format: Literal["qcow2", "raw", "ramdisk", "iso"],  # noqa: A002 - the API's name
        idempotency_key: str | None = None,
        **fields: Any,
    ) -> ImageShape:
        """Register a file on a web server, or an uploaded copy. `fields` are other fields of `ImageRequest`."""
        body = given(name=name, url=url, sha256=sha256, format=format, **fields)
        return await self._session.once(ImageShape, "/v1/images", body, key=idempotency_key)

    @listing
    def list(
        self,
        *,
        backup_of: str | None = None,
        kind: Literal["disk", "iso", "all"] | None = None,
        backups: bool | None = None,
        owner: str | None = None,
    ) -> AsyncGenerator[ImageShape]:
        """List images and backups by name.

        `backups=True` lists only backups, and `backups=False` none. ISO files are listed only if `kind` asks for them.
        """
        return self._session.pages(
            ImageShape, "/v1/images", backup_of=backup_of, kind=kind, backups=backups, owner=owner
        )

    @call
    async def get(self, name: str) -> ImageShape:
        """Return an image."""
        return await self._session.get(ImageShape, path_of("images", name))

    @call
    async def label(
        self,
        backup: str,
        labels: Mapping[str, str] | None = None,
        *,
        title: str | None = None,
        remove: Sequence[str] | None = None,
        replace: bool = False,
        idempotency_key: str | None = None,
    ) -> ImageShape:
        """Change a backup's title, and set or remove labels. With `replace`, it keeps no other labels."""
        body = given(title=title, set=labels, remove=remove, replace=replace)
        return await self._session.once(
            ImageShape, path_of("images", backup, "labels"), body, key=idempotency_key, method="PATCH"
        )

    @call
    async def verify(
        self, name: str, *, node_id: str | None = None, wait: Duration | None = None, idempotency_key: str | None = None
    ) -> ImageShape:
        """Let a host restore a backup into scratch space. With `wait`, it raises unless the backup is intact."""
        wait_ms = in_ms(wait)
        path = path_of("images", name)
        begun = await self._session.once(ImageShape, f"{path}/verify", given(node_id=node_id), key=idempotency_key)
        if wait_ms is None:
            return begun
        image = await self._session.watch(
            begun, path, while_=lambda latest: _state(latest) == "verifying", within_ms=wait_ms
        )
        # Only a successful verification changes `verified_at`.
        if image.backup is None or begun.backup is None or image.backup.verified_at == begun.backup.verified_at:
            reason = {"verifying": "timeout", "damaged": "damaged"}.get(_state(image), "failed")
            message = image.backup.message if image.backup else ""
            raise ApiError(f"backup {name} is not verified: {message or reason}", reason)
        return image

    @call
    async def publish(
        self, /, backup: str, *, name: str, idempotency_key: str | None = None, **fields: Any
    ) -> ImageShape:
        """Turn a full backup into the template `name`. `fields` are other fields of `PublishRequest`."""
        path, body = path_of("images", backup, "publish"), given(name=name, **fields)
        return await self._session.once(ImageShape, path, body, key=idempotency_key)

    @call
    async def begin_upload(
        self, *, sha256: str, size_bytes: int, again: bool = False, idempotency_key: str | None = None
    ) -> ImageUploadShape:
        """Begin to copy a file to backup storage. If the answer is `complete`, the storage has it already."""
        body = given(sha256=sha256, size_bytes=size_bytes, again=again)
        return await self._session.once(ImageUploadShape, "/v1/image-uploads", body, key=idempotency_key)

    @call
    async def sign_part(self, upload_id: str, part: int, *, md5: str) -> ImagePartShape:
        """Return where to PUT one part of an upload."""
        path = path_of("image-uploads", upload_id, "parts", str(part))
        return parse(ImagePartShape, await self._session.send("POST", path, {"md5": md5}, safe=True))

    @call
    async def complete_upload(self, upload_id: str, *, idempotency_key: str | None = None) -> ImageUploadShape:
        """Check that the storage has every part. After that, `add` takes the answer's `url`."""
        path = path_of("image-uploads", upload_id, "complete")
        return await self._session.once(ImageUploadShape, path, key=idempotency_key)

    @call
    async def mark_checked(self, name: str, *, published_hash: str, idempotency_key: str | None = None) -> ImageShape:
        """Record that the image was checked for updates, and that its publisher has no newer build."""
        path, body = path_of("images", name, "checked"), {"published_hash": published_hash}
        return await self._session.once(ImageShape, path, body, key=idempotency_key)

    @call
    async def roll_back(self, name: str, *, idempotency_key: str | None = None) -> ImageShape:
        """Return to the previous build. Later refreshes skip the current one."""
        return await self._session.once(ImageShape, path_of("images", name, "rollback"), key=idempotency_key)

    @call
    async def remove(self, name: str) -> None:
        """Remove an image, if there is one of this name."""
        await self._session.remove(path_of("images", name))


def _state(image: ImageShape) -> str:
    return "" if image.backup is None else image.backup.state
