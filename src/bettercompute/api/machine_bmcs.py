"""`/v1/machines/NAME/power`, `/rotate` and `/console`: commands for a machine's BMC. See docs/metal/bmc.md."""

from __future__ import annotations

from dataclasses import asdict

from fastapi import APIRouter

from bettercompute.api import callers
from bettercompute.api.auth import Role
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.machines import MachineName
from bettercompute.api.occupancy import occupancy_shape
from bettercompute.models.machines import BmcCommand, PowerRequest, RotateRequest
from bettercompute.models.occupancy import OccupancyShape
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import occupancy
from bettercompute.services.machines import bmc_commands, lookup
from bettercompute.store.database import Transaction

__all__ = ["router"]


router = APIRouter(prefix="/v1/machines", tags=["machines"])


@router.get("/{name}/occupancy")
async def get_machine_occupancy(name: MachineName, context: Context, _: callers.Viewer) -> OccupancyShape:
    """Return who depends on a machine, and would notice if its power were cut."""
    machine = await lookup.find(context.database, name)
    return occupancy_shape((await occupancy.of_machines(context.database, [machine]))[machine.name])


@router.post("/{name}/power", status_code=201)
async def power_machine(
    name: MachineName, request: PowerRequest, context: Context, caller: callers.Operator, once: Once
) -> BmcCommand:
    """Read or switch a machine's power. While its workflow runs, only `status` and `on` are taken."""
    if request.accept_certificate and caller.role is not Role.ADMIN:
        raise refuse(
            Reason.ACCESS_DENIED, "only an admin may accept a certificate, because its holder gets the password"
        )

    async def work(transaction: Transaction) -> BmcCommand:
        sent = await bmc_commands.power(
            context, transaction, name, **request.model_dump(), asked_by=caller.name, secrets=context.secrets
        )
        return BmcCommand(**asdict(sent))

    return await once(BmcCommand, work)


@router.post("/{name}/rotate", status_code=201)
async def rotate_bmc_password(
    name: MachineName, context: Context, caller: callers.Admin, once: Once, request: RotateRequest | None = None
) -> BmcCommand:
    """Give the account on a machine's BMC a new password, which nobody is shown."""
    body = request or RotateRequest()

    async def work(transaction: Transaction) -> BmcCommand:
        sent = await bmc_commands.rotate(
            context,
            transaction,
            name,
            secrets=context.secrets,
            asked_by=caller.name,
            password=body.password,
            factory_password=body.factory_password,
        )
        return BmcCommand(**asdict(sent))

    return await once(BmcCommand, work)


@router.post("/{name}/console", status_code=201)
async def open_machine_console(name: MachineName, context: Context, caller: callers.Admin, once: Once) -> BmcCommand:
    """Begin a command whose output is the machine's serial console, for 10 minutes or until it is cancelled."""

    async def work(transaction: Transaction) -> BmcCommand:
        sent = await bmc_commands.console(context, transaction, name, asked_by=caller.name, secrets=context.secrets)
        return BmcCommand(**asdict(sent))

    return await once(BmcCommand, work)
