"""What a client can do to a server with `POST /servers/ID/action`.

Values that only OpenStack has are stored in the server's labels, whose keys `pins` defines. For example,
`pins.RESIZED_AT` marks a resize that the client has not confirmed yet.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from datetime import UTC, datetime
from typing import Any, Final, Literal

from fastapi import APIRouter, Response
from fastapi.exceptions import RequestValidationError
from pydantic import Field, ValidationError
from starlette.responses import JSONResponse

from bettercompute.models.images import ImageShape
from bettercompute.models.instances import InstanceShape, WorkflowShape
from bettercompute.openstack import (
    associations,
    block_devices,
    flavors,
    image_views,
    images,
    pins,
    refusals,
    security_groups,
    server_views,
)
from bettercompute.openstack.bodies import RequestBody
from bettercompute.openstack.cloud import Caller, Cloud, Json
from bettercompute.openstack.metadata import relabel
from bettercompute.openstack.server_fields import DiskConfigFields, ServerFields
from bettercompute.openstack.server_views import Server
from bettercompute.protocol.statuses import Code
from bettercompute.text.quoting import shown

__all__: list[str] = []

router = APIRouter(prefix="/compute/v2.1/servers")


class _Reboot(RequestBody):
    type: Literal["SOFT", "HARD", "soft", "hard"]


class _Resize(DiskConfigFields):
    flavor: str = Field(alias="flavorRef")


class _Rebuild(ServerFields):
    image: str = Field(alias="imageRef")
    password: str | None = Field(default=None, alias="adminPass")
    name: str | None = None
    metadata: dict[str, str] | None = None

    def labels(self) -> dict[str, str]:
        return pins.validate_metadata(self.metadata or {}) | pins.drop_empty_labels(self.access_labels())

    def replaced_keys(self, server: InstanceShape) -> list[str]:
        """Return the keys of the labels that the rebuild removes, unless it sets them."""
        replaced_metadata = {} if self.metadata is None else pins.metadata_in(server.labels)
        return [*self.access_labels(), *replaced_metadata]


class _Group(RequestBody):
    name: str


class _Console(RequestBody):
    type: Literal["novnc"]


class _NewImage(RequestBody):
    name: str = Field(min_length=1)
    metadata: dict[str, str] | None = None


@router.post("/{key}/action")
async def act(body: Json, cloud: Caller, server: Server) -> Response:
    """Begin the action that is the body's only key."""
    if len(body) != 1:
        raise refusals.invalid(f"the body names {len(body)} actions: send one")
    [(name, arguments)] = body.items()
    if name not in _ACTIONS:
        raise refusals.unsupported(f"the action {shown(name)}", f"it has {', '.join(_ACTIONS)}")
    model, action = _ACTIONS[name]
    try:
        sent = model.model_validate(arguments or {})
    except ValidationError as error:
        raise RequestValidationError(
            [problem | {"loc": ("body", name, *problem["loc"])} for problem in error.errors()]
        ) from None
    answer = await action(cloud, server, sent) or Response(status_code=202)
    # Confirm a pending resize, because its status would hide from the client when these actions finish. Nothing is
    # lost, since a resize cannot be reverted anyway.
    if name in {"os-start", "os-stop", "reboot", "rebuild"} and pins.RESIZED_AT in server.labels:
        await _confirm_resize(cloud, server, sent)
    return answer


async def _start(cloud: Cloud, server: InstanceShape, _: RequestBody) -> None:
    try:
        await cloud.api.send("POST", f"instances/{server.instance_id}/start")
    except refusals.Refusal as refusal:
        # `MIGRATING` means that the server runs once its migration ends, so the start can count as accepted.
        will_start = server_views.status_of(server) == server_views.MIGRATING
        if not (will_start and refusal.code == Code.INSTANCE_BUSY):
            raise


async def _stop(cloud: Cloud, server: InstanceShape, _: RequestBody) -> None:
    await cloud.api.send("POST", f"instances/{server.instance_id}/stop")


async def _delete(cloud: Cloud, server: InstanceShape, _: RequestBody) -> None:
    await cloud.api.send("DELETE", f"instances/{server.instance_id}")


async def _reboot(cloud: Cloud, server: InstanceShape, sent: _Reboot) -> None:
    await cloud.api.send("POST", f"instances/{server.instance_id}/restart", {"force": sent.type.upper() == "HARD"})


async def _resize(cloud: Cloud, server: InstanceShape, sent: _Resize) -> None:
    plan = await flavors.resolve_plan(cloud, sent.flavor)
    if plan.name == server.plan:
        raise refusals.invalid(f"the server has the flavor {plan.name} already: choose another")
    # Set the label first, because that may be refused: a client that gets an error must find the server unchanged.
    await relabel(cloud, server, {pins.RESIZED_AT: datetime.now(UTC).isoformat(timespec="seconds")})
    # Nova does not resize a boot volume. A disk that has grown would also prevent a resize back to the former flavor.
    change = {"plan": plan.name, "restart_if_needed": True, "keep_disk": block_devices.is_volume_backed(server)}
    try:
        await cloud.api.send("PATCH", f"instances/{server.instance_id}", change)
    except refusals.Refusal:
        await relabel(cloud, server, {}, remove=[pins.RESIZED_AT])
        raise


async def _confirm_resize(cloud: Cloud, server: InstanceShape, _: RequestBody) -> Response:
    if pins.RESIZED_AT not in server.labels:
        raise refusals.conflict("the server has no resize to confirm")
    await relabel(cloud, server, {}, remove=[pins.RESIZED_AT])
    return Response(status_code=204)


async def _rebuild(cloud: Cloud, server: InstanceShape, sent: _Rebuild) -> Response:
    image = await images.resolve_image(cloud, sent.image)
    if _keeps_root_disk(cloud, server, image):
        kept = await _rebuild_without_erasing(cloud, server, image, sent)
        return JSONResponse({"server": server_views.brief_view(cloud, kept)}, 202)
    images.check_fits(image, server)
    labels = sent.labels() | images.source_image_labels(image)
    stale = [*pins.BACKUP_LABELS, *sent.replaced_keys(server)]
    # Set the labels first: they may be refused, and that must not happen after the rebuild has discarded the disk.
    relabelled = await relabel(cloud, server, labels, remove=stale, title=sent.name or None)
    try:
        body = {"image": image.name, "password": sent.password or None}
        rebuilt = await cloud.api.call(InstanceShape, "POST", f"instances/{server.instance_id}/rebuild", body)
    except refusals.Refusal:
        # Put the former labels and title back. `relabel` removes only those keys that it does not also set.
        await relabel(cloud, server, server.labels, remove=relabelled.labels, title=server.title)
        raise
    return JSONResponse({"server": server_views.brief_view(cloud, rebuilt)}, 202)


def _keeps_root_disk(cloud: Cloud, server: InstanceShape, image: ImageShape) -> bool:
    """Return whether a rebuild must not erase the root disk, because the server boots from a volume.

    Nova below 2.93 never erases a boot volume, and Terraform may send a rebuild in every run for such a server.
    Servers that release 0.5.0 created lack the label `pins.VOLUME_BACKED`. So a rebuild from Terraform with the
    server's current image also keeps the disk: Terraform sends one only for a server that boots from a volume.
    """
    current_image_name, _ = images.image_of(server)
    return block_devices.is_volume_backed(server) or (cloud.is_terraform and image.name == current_image_name)


async def _rebuild_without_erasing(
    cloud: Cloud, server: InstanceShape, image: ImageShape, sent: _Rebuild
) -> InstanceShape:
    """Change only the name and the labels. Nova would also restart the guest, which nothing here needs."""
    shown_image_name, _ = images.image_of(server)  # after a restore, this differs from `server.image`
    if image.name not in {server.image, shown_image_name}:
        fix = "name the image that the volume was made from, or reinstall the server in the portal"
        raise refusals.invalid(f"a server that boots from a volume cannot be rebuilt with another image: {fix}")
    if sent.password:
        raise refusals.unsupported("a new password in a rebuild that keeps the disk", "set it in the portal")
    return await relabel(cloud, server, sent.labels(), remove=sent.replaced_keys(server), title=sent.name or None)


async def _show_console(cloud: Cloud, server: InstanceShape, sent: _Console) -> Response:
    """Return the portal's page. It asks for a sign-in, so the address is harmless in a log or in Terraform's state."""
    base = cloud.me.public_url.rstrip("/") or cloud.url.removesuffix("/openstack")
    return JSONResponse({"console": {"type": sent.type, "url": f"{base}/portal/servers/{server.instance_id}/console"}})


async def _create_image(cloud: Cloud, server: InstanceShape, sent: _NewImage) -> Response:
    body = {"title": sent.name, "labels": sent.metadata or {}, "root_only": True}
    backup = await cloud.api.call(WorkflowShape, "POST", f"instances/{server.instance_id}/backup", body)
    location = f"{cloud.url}/image/v2/images/{image_views.image_id(backup.image or '')}"
    return Response(status_code=202, headers={"location": location})


async def _add_group(cloud: Cloud, server: InstanceShape, sent: _Group) -> None:
    await security_groups.add_to(cloud, server, sent.name)


async def _remove_group(cloud: Cloud, server: InstanceShape, sent: _Group) -> None:
    await security_groups.remove_from(cloud, server, sent.name)


# By action name: the model of its arguments, and its handler. If the handler returns None, the answer is 202.
_ACTIONS: Final[
    Mapping[str, tuple[type[RequestBody], Callable[[Cloud, InstanceShape, Any], Awaitable[Response | None]]]]
] = {
    "os-start": (RequestBody, _start),
    "os-stop": (RequestBody, _stop),
    "forceDelete": (RequestBody, _delete),
    "reboot": (_Reboot, _reboot),
    "resize": (_Resize, _resize),
    "confirmResize": (RequestBody, _confirm_resize),
    "rebuild": (_Rebuild, _rebuild),
    "os-getVNCConsole": (_Console, _show_console),
    "createImage": (_NewImage, _create_image),
    "addFloatingIp": (associations.Action, associations.add_floating_ip),
    "removeFloatingIp": (associations.Action, associations.remove_floating_ip),
    "addSecurityGroup": (_Group, _add_group),
    "removeSecurityGroup": (_Group, _remove_group),
}
