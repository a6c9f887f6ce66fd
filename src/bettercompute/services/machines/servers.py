"""What a customer may ask of the BMC of a machine that it rents. See docs/customers/self-service.md."""

from __future__ import annotations

from typing import Final

from bettercompute.billing.meters import Interval
from bettercompute.errors import ToldToCustomers
from bettercompute.protocol.kinds import BMC_CONSOLE_KIND, BMC_POWER_KIND, BMC_STATUS_KIND
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.context import ServiceContext
from bettercompute.services.machines import bmc_commands
from bettercompute.services.secrets.stored import SecretStore
from bettercompute.store import bmcs, commands, intervals, machines
from bettercompute.store.commands import Command
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.machines import Machine
from bettercompute.text.quoting import shown

__all__ = ["CONSOLE", "ask", "command", "find", "note_results"]

CONSOLE: Final = "console"
_KINDS: Final = (BMC_CONSOLE_KIND, BMC_POWER_KIND, BMC_STATUS_KIND)
_UNREACHABLE: Final = "this server is under maintenance or unreachable: try again later, or contact support"


async def find(queries: Queries, name: str, *, owner: str | None) -> tuple[Machine, Interval]:
    """Return a rented machine and its rental. Another customer's machine is treated as nonexistent."""
    machine = await machines.get(queries, name=name)
    for rental in (await intervals.open_of(queries, [name])).get(name, []):
        if machine is not None and machine.tenant == rental.owner and owner in (None, rental.owner):
            return machine, rental
    raise refuse(Reason.NOT_FOUND, f"there is no rented server {shown(name)}: `better-compute servers list` shows them")


async def ask(
    context: ServiceContext,
    transaction: Transaction,
    name: str,
    action: str,
    *,
    owner: str | None,
    asked_by: str,
    secrets: SecretStore | None,
) -> str:
    """Send a power action, or `CONSOLE`, and return the command's id.

    At most one console command and one other command can be open for a machine.
    """
    await machines.lock(transaction)
    machine, _ = await find(transaction, name, owner=owner)
    # `unconfirmed`: the database was restored, so the machine may have been rented to another customer since.
    if machine.unconfirmed or await bmcs.is_in_workflow(transaction, name=name):
        raise refuse(Reason.CONFLICT, _UNREACHABLE)
    # Record the results of the finished BMC commands first, so that `watched` lists only the open ones.
    await bmc_commands.note_ended(transaction, [name])
    open_ids = [watch.command_id for watch in await bmcs.watched(transaction, names=[name])]
    for other in await commands.get_many(transaction, command_ids=open_ids):
        wants_console, is_other_console = action == CONSOLE, other.kind == BMC_CONSOLE_KIND
        if wants_console and is_other_console and other.created_by == asked_by:
            return other.command_id  # the same caller requests the console again, so reuse the open command
        # Two console commands conflict, and so do two commands that are both not for the console.
        if wants_console == is_other_console and not other.overdue:
            raise refuse(
                Reason.CONFLICT, f"another request for server {name} has not ended: wait for that, 10 minutes at most"
            )
    # Customers see this general message instead of the details of a refusal.
    with ToldToCustomers(_UNREACHABLE):
        if action == CONSOLE:
            sent = await bmc_commands.console(context, transaction, name, asked_by=asked_by, secrets=secrets)
        else:
            sent = await bmc_commands.power(
                context,
                transaction,
                name,
                action=action,
                # A customer may neither pin a new BMC certificate, nor override the check for a machine in use.
                accept_certificate=False,
                interrupt=False,
                asked_by=asked_by,
                secrets=secrets,
            )
    return sent.command_id


async def command(queries: Queries, command_id: str, *, asked_by: str) -> Command:
    """Return a command for a BMC that this caller has asked for."""
    found = await commands.get(queries, command_id=command_id)
    if found is None or found.created_by != asked_by or found.kind not in _KINDS:
        raise refuse(Reason.NOT_FOUND, f"you have made no request {shown(command_id)}")
    return found


async def note_results(transaction: Transaction, name: str) -> None:
    """Store the power state that the machine's finished BMC commands have reported.

    The controller stores it too, but possibly only after the customer has read the machine again.
    """
    await machines.lock(transaction)
    await bmc_commands.note_ended(transaction, [name])
