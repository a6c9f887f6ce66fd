"""What a check of a machine needs of the database: its options, its console, and clearing its failure.

A *check* tests a free machine's hardware, optionally with a *burn-in* under load. A failed check keeps the machine from
being rented out until an admin clears it. A `Check` is the verdict of one of its tests.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from bettercompute.delivery.commands import TERMINAL, CommandState
from bettercompute.metal import checks
from bettercompute.metal.checks import BURN_IN_MS_MAX, BURN_IN_MS_MIN, Check, Outcome
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.context import ServiceContext
from bettercompute.services.machines import lookup
from bettercompute.services.machines.requests import MachineRequest
from bettercompute.store import commands, machines
from bettercompute.store.database import Queries, Transaction
from bettercompute.text.quantities import format_duration

__all__: list[str] = []

_CHUNKS_MAX: Final = 1_000


def check_burn_in(request: MachineRequest) -> None:
    """Refuse a burn-in that is too short to load anything, or longer than a command may run."""
    if request.burn_in_ms and not BURN_IN_MS_MIN <= request.burn_in_ms <= BURN_IN_MS_MAX:
        limits = f"{format_duration(BURN_IN_MS_MIN)} to {format_duration(BURN_IN_MS_MAX)}"
        raise refuse(Reason.BAD_REQUEST, f"a burn-in lasts {limits}: give a time such as 2h")


async def read_reference_parts(queries: Queries, name: str) -> dict[str, int]:
    """Count the hardware parts of the reference machine that a check compares with. Empty if `name` is empty."""
    if not name:
        return {}
    hardware = (await lookup.find(queries, name)).hardware
    if hardware is None:
        fix = "run `better-compute machines inspect NAME` first"
        lookup.refuse_each("not-inspected", {name: "its parts are not known"}, cure=fix)
    assert hardware is not None, "a machine without it was refused"
    return checks.count_parts(hardware)


async def console_verdict(queries: Queries, *, command_id: str | None, workflow_id: str) -> Check | None:
    """Judge whether the output of a `bmc.console` has the marker that the machine prints. None: it may still come."""
    command = await commands.get(queries, command_id=command_id) if command_id else None
    if command is None:
        # The empty subject stands for the whole machine.
        return Check("console", "", Outcome.SKIPPED, "refused", "its BMC or its site agent is gone: check again")
    # Read the output after the command's state, so that no output of an ended command is missed.
    chunks = await commands.output(queries, command_id=command.command_id, page_size=_CHUNKS_MAX)
    reason = command.reason or "no-answer"
    message = command.message or "the site agent has not opened it: check again"
    return checks.console_verdict(
        b"".join(chunk.data for chunk in chunks),
        mark=checks.console_mark(workflow_id),
        ended=command.state in TERMINAL,
        failure=None if command.state is CommandState.SUCCEEDED else (reason, message),
    )


async def override_failed_check(
    context: ServiceContext, transaction: Transaction, name: str, *, asked_by: str, why: str
) -> None:
    """Let a machine be rented out although its check has failed. The verdicts stay."""
    await machines.lock(transaction)
    last_check = (await lookup.find(transaction, name)).last_check
    await lookup.check_idle(transaction, [name])
    if last_check is None or not last_check.blocks:
        raise refuse(Reason.CONFLICT, f"machine {name} has no failed check to clear")
    await machines.set_check(transaction, name=name, check=replace(last_check, cleared_by=asked_by))
    details = {"failure": checks.summary(last_check.checks), "rollout_id": last_check.rollout_id}
    await context.record(
        transaction, actor=asked_by, action="machine.clear-failure", target=f"machine/{name}", why=why, details=details
    )
