"""`/v1/servers`: rented machines, as their customers see them. See docs/customers/self-service.md."""

from __future__ import annotations

from functools import partial
from typing import Annotated

from fastapi import APIRouter, Path, Query

from bettercompute.api import callers
from bettercompute.api.auth import Principal
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import narrowed
from bettercompute.api.machines import MachineName
from bettercompute.api.paging import PAGE_ROWS, AfterNode, Limit, Page, next_cursor
from bettercompute.api.schemas import next_offset, output_shapes
from bettercompute.billing.meters import Interval
from bettercompute.delivery.commands import IN_FLIGHT, TERMINAL, CommandState
from bettercompute.models.customers import ServerPowerRequest, ServerRequestShape, ServerShape
from bettercompute.models.fields import Id, Text
from bettercompute.models.times import rfc3339
from bettercompute.protocol.kinds import BMC_CONSOLE_KIND
from bettercompute.protocol.limits import MAX_BIGINT
from bettercompute.services.machines import servers
from bettercompute.store import commands, intervals, machines
from bettercompute.store.database import Transaction
from bettercompute.store.machines import MachineSummary

__all__ = ["router"]

router = APIRouter(prefix="/v1/servers", tags=["customers"])


@router.get("")
async def list_servers(
    context: Context,
    caller: callers.ViewerOrSelfService,
    after: AfterNode = None,
    limit: Limit = PAGE_ROWS,
    owner: Annotated[Text | None, Query(description="Only this customer's.")] = None,
) -> Page[ServerShape]:
    """List the machines that are handed over, by name. A customer sees its own."""
    if (scope := narrowed(caller, owner)) is None:  # the caller may not see that owner
        return Page(items=[], next=None)
    page = await intervals.rentals(context.database, owner=scope.owner, after=after or "", page_size=limit)
    summaries = await machines.summaries(context.database, names=[rental.name for rental in page])
    # A rental is shown only while its machine still has that customer (`tenant`).
    rented = {(machine.name, machine.tenant): machine for machine in summaries}
    items = [
        _shape(rented[rental.name, rental.owner], rental) for rental in page if (rental.name, rental.owner) in rented
    ]
    return Page(items=items, next=next_cursor(page, limit, lambda last: last.name))


@router.get("/{name}")
async def get_server(name: MachineName, context: Context, caller: callers.ViewerOrSelfService) -> ServerShape:
    """Show a rented machine."""
    return _shape(*await servers.find(context.database, name, owner=caller.owner))


@router.post("/{name}/power", status_code=201)
async def power_server(
    name: MachineName, request: ServerPowerRequest, context: Context, caller: callers.AdminOrSelfService, once: Once
) -> ServerRequestShape:
    """Read or switch a server's power. `cycle` restarts it."""
    return await _send_bmc_command(context, caller, once, name, request.action)


# Among staff, only an admin may read a serial console.
@router.post("/{name}/console", status_code=201)
async def open_server_console(
    name: MachineName, context: Context, caller: callers.AdminOrSelfService, once: Once
) -> ServerRequestShape:
    """Read a server's serial console for 10 minutes. While the caller's last request runs, it gets that one again."""
    return await _send_bmc_command(context, caller, once, name, servers.CONSOLE)


@router.get("/{name}/requests/{request_id}")
async def get_server_request(
    name: MachineName,
    request_id: Annotated[Id, Path(description="The whole id of one of the caller's requests.")],
    context: Context,
    caller: callers.AdminOrSelfService,
    from_offset: Annotated[int, Query(ge=0, le=MAX_BIGINT, description="The previous answer's `next_offset`.")] = 0,
) -> ServerRequestShape:
    """Show how far a request has got, and what a console has shown."""
    await servers.find(context.database, name, owner=caller.owner)  # refuses another customer's server
    command = await servers.command(context.database, request_id, asked_by=caller.name)
    if command.state is CommandState.SUCCEEDED:
        # Store the reported power state now, so that the customer's next read does not depend on the controller.
        await context.database.retrying(partial(servers.note_results, name=name))
    is_console = command.kind == BMC_CONSOLE_KIND
    chunks = (
        await commands.output(context.database, command_id=request_id, from_offset=from_offset) if is_console else []
    )
    if command.state is CommandState.SUCCEEDED:
        state = "succeeded"
    elif command.state in TERMINAL:
        state = "failed"
    else:
        state = "running" if command.state in IN_FLIGHT else "waiting"
    return ServerRequestShape(
        request_id=request_id,
        state=state,
        output=output_shapes(chunks, from_offset=from_offset),
        next_offset=next_offset(chunks, from_offset=from_offset),
    )


async def _send_bmc_command(
    context: ApiContext, caller: Principal, once: Once, name: str, action: str
) -> ServerRequestShape:
    async def work(transaction: Transaction) -> ServerRequestShape:
        command_id = await servers.ask(
            context, transaction, name, action, owner=caller.owner, asked_by=caller.name, secrets=context.secrets
        )
        return ServerRequestShape(request_id=command_id, state="waiting", output=[], next_offset=0)

    return await once(ServerRequestShape, work)


def _shape(machine: MachineSummary, rental: Interval) -> ServerShape:
    return ServerShape(
        name=machine.name,
        owner=rental.owner,
        site=machine.site,
        plan=rental.meter.item,
        image=machine.image,
        power=machine.power,
        power_at=rfc3339(machine.power_at_ms),
        since=rfc3339(rental.since_ms),
    )
