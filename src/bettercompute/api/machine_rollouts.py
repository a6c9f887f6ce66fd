"""`/v1/rollouts/machines`: inspect, deploy and wipe machines. See docs/metal.md."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Sequence
from typing import Annotated

from fastapi import APIRouter, Depends, Header, Request
from pydantic import BaseModel, Field, StringConstraints

from bettercompute.api import rollouts
from bettercompute.api.auth import Principal, Role, require
from bettercompute.api.commands import IdempotencyKey
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.fields import AnyCase, Body, NodeId, Storable, Text
from bettercompute.api.machines import DiskShape, disk_shapes
from bettercompute.api.paging import SelectorText
from bettercompute.api.rollouts import RolloutShape, Share
from bettercompute.capacity import entries
from bettercompute.delivery import selectors
from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import rollouts as services
from bettercompute.services.commands.targets import Targets
from bettercompute.services.machines import planning
from bettercompute.services.machines.requests import Action, MachineRequest, PlannedMachine, Start, WipeLevel
from bettercompute.services.workflow_types.machine import approvals_required
from bettercompute.services.workflow_types.work import RolloutRequest
from bettercompute.store import images

__all__ = ["router"]

_Lines = Annotated[str, Storable]
_Disks = Annotated[list[Text], Field(max_length=256)]

router = APIRouter(prefix="/v1/rollouts/machines", tags=["machines"])


class NewMachineRollout(Body):
    """An action and its machines. Show a `dry_run` first, and then send its names and serials."""

    action: Annotated[Action, AnyCase]
    machines: list[NodeId] | None = None
    selector: SelectorText | None = None
    all: bool = False
    image: Text = ""
    image_sha256: Annotated[str, StringConstraints(pattern="^([0-9a-fA-F]{64})?$")] = ""
    """Refuse an image with another hash, which somebody has replaced since the dry run."""
    disks: _Disks = Field(default_factory=list)
    """Serials or WWNs, or one of `smallest` and `mirror`. Default: the only disk for an image, and all for a wipe."""
    disks_by_machine: dict[NodeId, _Disks] = Field(default_factory=dict)
    """Takes the place of `disks` for the machines that it names."""
    wipe: Annotated[WipeLevel | None, AnyCase] = None
    """For a deployment: first wipe the disks that it writes."""
    level: Annotated[WipeLevel | None, AnyCase] = None
    """For a wipe. Default: `clear`."""
    write_off: _Disks = Field(default_factory=list)
    """For a wipe of one rented machine: the serials or WWNs of disks that are gone. It is freed without them."""
    ssh_keys: list[_Lines] = Field(default_factory=list)
    user_data: _Lines | None = Field(default=None, repr=False)
    """For cloud-init, in base64."""
    network_config: _Lines = ""
    """For cloud-init. `${name}`, `${mac}` and `${KEY}` stand for each machine's values."""
    start: Annotated[Start, AnyCase] = Start.FIRMWARE
    tenant: Annotated[str, StringConstraints(min_length=1), Storable] | None = None
    """For a deployment: the customer who gets the machines, with nothing of yours on their disks."""
    with_bcd: bool = False
    """With `tenant`: install bcd all the same. Its node gets no secrets."""
    stay: bool = False
    """For an inspection: remain in the ramdisk, and let it run programs as root."""
    interrupt: bool = False
    """Include machines that are in use."""
    max_concurrency: Share = "10"
    max_failures: Share | None = None
    """Default: the first failure halts a deployment or a wipe, and none halts an inspection."""
    canary: Share = ""
    why: Text = ""
    dry_run: bool = False


class PlannedShape(BaseModel):
    """What the request means for one machine."""

    name: str
    disks: list[DiskShape]
    """The disks that are written or wiped."""
    in_use: bool
    skipped: str
    """The reason why it is left alone. Empty: it is not."""
    message: str
    warning: str
    """A consequence that the request does not show."""
    tenant: str | None = None
    """The customer who has it now."""


class PlannedImage(BaseModel):
    """The image that is deployed."""

    name: str
    sha256: str
    created_by: str


class MachineRolloutAnswer(BaseModel):
    """The plan, and the rollout that carries it out."""

    rollout: RolloutShape | None
    """Null after a dry run."""
    approvals_required: int
    image: PlannedImage | None
    machines: list[PlannedShape]
    """Empty in the answer to a repeated request. `/v1/rollouts/ID/nodes` lists them."""


@router.post("")
async def begin_for_machines(
    body: NewMachineRollout,
    request: Request,
    context: Context,
    caller: Annotated[Principal, Depends(require(Role.OPERATOR))],
    idempotency_key: Annotated[IdempotencyKey | None, Header()] = None,
) -> MachineRolloutAnswer:
    """Start a rollout on machines. An operator may inspect; deploying, wiping and `stay` need an administrator."""
    if body.action is not Action.INSPECT or body.stay:
        await require(Role.ADMIN)(request)
    wanted = _request(body)
    asked = RolloutRequest(
        machines=wanted,
        secret_store=context.secrets,
        targets=Targets(node_ids=None),
        asked_by=caller.name,
        login=caller.login,
        max_concurrency=body.max_concurrency,
        max_failures=body.max_failures or ("100%" if body.action is Action.INSPECT else "0"),
        canary=body.canary,
        why=body.why,
        idempotency_key=idempotency_key,
    )
    planned: Sequence[PlannedMachine] = ()
    try:
        async with context.database.transaction() as transaction:
            planned = await planning.plan(context, transaction, wanted)
    except Refused:
        # A repeated request finds its own machines busy. `begin` knows it by its key, and refuses any other.
        if body.dry_run or idempotency_key is None:
            raise
    if body.dry_run:
        return await _answer(context, wanted, planned, None)
    return await _answer(context, wanted, planned, await rollouts.read(context, await services.begin(context, asked)))


def _request(body: NewMachineRollout) -> MachineRequest:
    if (body.all, bool(body.machines), body.selector is not None).count(True) != 1:
        raise refuse(
            Reason.BAD_REQUEST, "name the `machines`, select them by `selector`, or set `all`; one of the three"
        )
    if body.wipe and body.level and body.wipe != body.level:
        raise refuse(Reason.BAD_REQUEST, "`wipe` and `level` differ: give `wipe` to a deployment, `level` to a wipe")
    try:
        user_data = base64.b64decode("".join((body.user_data or "").split()), validate=True)
    except (binascii.Error, ValueError):
        raise refuse(Reason.BAD_REQUEST, "user_data is not base64: send what `base64 FILE` prints") from None
    return MachineRequest(
        action=body.action,
        names=body.machines or None,
        requirements=() if body.selector is None else selectors.parse(body.selector),
        image=body.image,
        image_sha256=bytes.fromhex(body.image_sha256),
        disks=body.disks,
        disks_by_machine=body.disks_by_machine,
        wipe_level=body.wipe or body.level or (WipeLevel.CLEAR if body.action is Action.WIPE else None),
        ssh_keys=entries.parse_ssh_keys(body.ssh_keys),
        user_data=user_data,
        network_config=body.network_config,
        start=body.start,
        tenant=body.tenant or "",
        with_bcd=body.with_bcd,
        write_off=body.write_off,
        stay=body.stay,
        interrupt=body.interrupt,
    )


async def _answer(
    context: ApiContext, wanted: MachineRequest, planned: Sequence[PlannedMachine], rollout: RolloutShape | None
) -> MachineRolloutAnswer:
    image = await images.get(context.database, wanted.image)
    shown_image = None
    if image is not None:
        shown_image = PlannedImage(name=image.name, sha256=image.sha256.hex(), created_by=image.created_by)
    return MachineRolloutAnswer(
        rollout=rollout,
        approvals_required=(
            rollout.approvals_required if rollout else await approvals_required(context.database, wanted, planned)
        ),
        image=shown_image,
        machines=[
            PlannedShape(
                name=one.machine.name,
                disks=disk_shapes(one.machine, one.disks),
                in_use=one.in_use,
                skipped=one.skipped,
                message=one.message,
                warning=one.warning,
                tenant=one.machine.tenant or None,
            )
            for one in planned
        ],
    )
