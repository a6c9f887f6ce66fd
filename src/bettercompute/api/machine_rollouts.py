"""`/v1/rollouts/machines`: inspect, deploy and wipe machines. See docs/metal/metal.md."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Sequence
from typing import Annotated

from fastapi import APIRouter, Header, Request

from bettercompute.api import callers, rollouts
from bettercompute.api.auth import Role, require
from bettercompute.api.commands import IdempotencyKey
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.machines import disk_shapes
from bettercompute.api.occupancy import occupancy_shape
from bettercompute.delivery import selectors
from bettercompute.errors import Refused
from bettercompute.models.machines import MachineRolloutAnswer, NewMachineRollout, PlannedImage, PlannedShape
from bettercompute.models.rollouts import RolloutShape
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import rollouts as services
from bettercompute.services.commands.targets import Targets
from bettercompute.services.machines import planning
from bettercompute.services.machines.requests import Action, MachineRequest, PlannedMachine, WipeLevel
from bettercompute.services.workflow_types.machine import approvals_required
from bettercompute.services.workflow_types.work import RolloutRequest
from bettercompute.store import images
from bettercompute.vms import entries

__all__ = ["router"]


router = APIRouter(prefix="/v1/rollouts/machines", tags=["machines"])


@router.post("")
async def start_machine_rollout(
    body: NewMachineRollout,
    request: Request,
    context: Context,
    caller: callers.Operator,
    idempotency_key: Annotated[IdempotencyKey | None, Header()] = None,
) -> MachineRolloutAnswer:
    """Start a rollout on machines. An operator may inspect and check; deploying, wiping and `stay` need an admin."""
    only_reads = body.action in {Action.INSPECT, Action.CHECK}
    # `stay` leaves an inspected machine in the ramdisk, where programs may then be run as root.
    if not only_reads or body.stay:
        await require(Role.ADMIN)(request)  # refuses any other caller
    machine_request = _machine_request(body)
    rollout_request = RolloutRequest(
        machines=machine_request,
        secret_store=context.secrets,
        targets=Targets(node_ids=None),
        asked_by=caller.name,
        login=caller.login,
        max_concurrency=body.max_concurrency,
        max_failures=body.max_failures or ("100%" if only_reads else "0"),
        canary=body.canary,
        why=body.why,
        idempotency_key=idempotency_key,
    )
    # This plan only fills the answer. `services.begin` makes its own, in the transaction that starts the rollout.
    planned: Sequence[PlannedMachine] = ()
    try:
        async with context.database.transaction() as transaction:
            planned = await planning.plan(context, transaction, machine_request)
    except Refused:
        # Planning refuses a repeated request, because its first attempt has made the machines busy. So go on to
        # `begin`, which recognizes a repetition by its idempotency key and refuses any other request.
        if body.dry_run or idempotency_key is None:
            raise
    if body.dry_run:
        return await _answer(context, machine_request, planned, rollout=None)
    rollout_id = await services.begin(context, rollout_request)
    return await _answer(context, machine_request, planned, await rollouts.read(context, rollout_id))


def _machine_request(body: NewMachineRollout) -> MachineRequest:
    if (body.all, bool(body.machines), body.selector is not None).count(True) != 1:
        raise refuse(
            Reason.BAD_REQUEST, "name the `machines`, select them by `selector`, or set `all`; one of the three"
        )
    if body.wipe and body.level and body.wipe != body.level:
        raise refuse(Reason.BAD_REQUEST, "`wipe` and `level` differ: give `wipe` to a deployment, `level` to a wipe")
    try:
        user_data = base64.b64decode("".join((body.user_data or "").split()), validate=True)
    except binascii.Error, ValueError:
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
        # How the deployed system boots: through the firmware, or by kexec.
        start=body.start,
        tenant=body.tenant or "",
        with_bcd=body.with_bcd,
        # The serials or WWNs of missing disks, without which a wipe may free the machine.
        write_off=body.write_off,
        stay=body.stay,
        # Act even on machines that are in use.
        interrupt=body.interrupt,
        burn_in_ms=body.burn_in_ms,
        # For a hardware check: the machine whose parts these machines must have too.
        like=body.like,
        # For a hardware check: include the raw queries and replies of the hardware in the results.
        record=body.record,
    )


async def _answer(
    context: ApiContext,
    machine_request: MachineRequest,
    planned: Sequence[PlannedMachine],
    rollout: RolloutShape | None,
) -> MachineRolloutAnswer:
    image = await images.get(context.database, machine_request.image)
    shown_image = None
    if image is not None:
        shown_image = PlannedImage(name=image.name, sha256=image.sha256.hex(), created_by=image.created_by)
    return MachineRolloutAnswer(
        rollout=rollout,
        approvals_required=(
            rollout.approvals_required
            if rollout
            else await approvals_required(context.database, machine_request, planned)
        ),
        image=shown_image,
        machines=[
            PlannedShape(
                name=planned_machine.machine.name,
                disks=disk_shapes(planned_machine.machine, planned_machine.disks),
                # The writable disks that a deployment or a wipe leaves as they are.
                left_out=disk_shapes(planned_machine.machine, planned_machine.left_out),
                in_use=planned_machine.in_use,
                skipped=planned_machine.skipped,
                message=planned_machine.message,
                warning=planned_machine.warning,
                tenant=planned_machine.machine.tenant or None,
                occupancy=occupancy_shape(planned_machine.occupancy),
            )
            for planned_machine in planned
        ],
    )
