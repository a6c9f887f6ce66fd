"""Serve the tags of OpenStack resources.

Each tag is stored as a label of its own, so concurrent requests do not overwrite each other's tags. The label's value
is the tag, and its key is derived from a hash of the tag.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Annotated, Final

from fastapi import APIRouter, Response
from pydantic import Field

from bettercompute.openstack import refusals
from bettercompute.openstack.bodies import RequestBody
from bettercompute.openstack.cloud import Caller, Cloud, Json, derived_id
from bettercompute.protocol.limits import MAX_INSTANCE_LABELS

__all__: list[str] = []

_PREFIX: Final = "openstack/tag/"


Tags = Annotated[list[Annotated[str, Field(min_length=1)]], Field(max_length=MAX_INSTANCE_LABELS)]


class _Tags(RequestBody):
    tags: Tags


def from_labels(labels: Mapping[str, str]) -> list[str]:
    """Return the tags among some labels."""
    return sorted(tag for key, tag in labels.items() if key == _key(tag))


def replace_in_labels(labels: Mapping[str, str], tags: Iterable[str]) -> dict[str, str]:
    """Return `labels` with their existing tags replaced by `tags`."""
    return {key: value for key, value in labels.items() if key != _key(value)} | {_key(tag): tag for tag in tags}


def add_routes(
    router: APIRouter,
    path: str,
    read: Callable[[Cloud, str], Awaitable[Mapping[str, str]]],
    write: Callable[[Cloud, str, Mapping[str, str]], Awaitable[object]],
) -> None:
    """Serve the tags of the thing at `path`, which ends with `{key}`.

    `read(cloud, key)` returns the labels of the resource with the id `key`, or refuses an unknown id.
    `write(cloud, key, labels)` sets labels, and removes each label whose value is empty.
    """

    async def change(cloud: Cloud, key: str, *, add: Iterable[str] = (), remove: Iterable[str] = ()) -> None:
        await write(cloud, key, {_key(tag): "" for tag in remove} | {_key(tag): tag for tag in add})

    @router.get(f"{path}/tags")
    async def list_tags(key: str, cloud: Caller) -> Json:
        return {"tags": from_labels(await read(cloud, key))}

    @router.put(f"{path}/tags")
    async def replace_tags(key: str, body: _Tags, cloud: Caller) -> Json:
        await change(cloud, key, add=body.tags, remove=from_labels(await read(cloud, key)))
        return {"tags": sorted(set(body.tags))}

    @router.delete(f"{path}/tags", status_code=204)
    async def delete_tags(key: str, cloud: Caller) -> None:
        await change(cloud, key, remove=from_labels(await read(cloud, key)))

    @router.get(f"{path}/tags/{{tag}}", status_code=204)
    async def check_tag(key: str, tag: str, cloud: Caller) -> None:
        if tag not in from_labels(await read(cloud, key)):
            raise refusals.not_found("tag", tag)

    @router.put(f"{path}/tags/{{tag}}")
    async def add_tag(key: str, tag: str, cloud: Caller) -> Response:
        await read(cloud, key)  # refuses an unknown id
        await change(cloud, key, add=[tag])
        return Response(status_code=201)

    @router.delete(f"{path}/tags/{{tag}}", status_code=204)
    async def delete_tag(key: str, tag: str, cloud: Caller) -> None:
        await check_tag(key, tag, cloud)
        await change(cloud, key, remove=[tag])


def _key(tag: str) -> str:
    return _PREFIX + derived_id("tag", tag)[-12:]  # hashed, because a label key cannot hold arbitrary text
