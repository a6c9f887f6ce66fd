"""`/v1/doctor`: health checks of the installation, with a remedy for each problem."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Annotated

from fastapi import APIRouter, Query
from pydantic import Field

import bettercompute
from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.api.schemas import rfc3339
from bettercompute.errors import BetterComputeError
from bettercompute.models.fields import Text
from bettercompute.models.model import Model, OneOf, Time
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.doctor.service import CHECK_S, CheckResult
from bettercompute.store import doctor
from bettercompute.store.doctor import Process

LEVELS = ("ok", "warning", "failed")
# The exit code of `better-compute doctor` for each of `LEVELS`. The worst level among the checks decides.
EXIT_CODES = (0, 4, 1)
# The most checks that one request may name.
NAMES_MAX = 100

router = APIRouter(prefix="/v1/doctor", tags=["doctor"])


class ConcernedShape(Model):
    """A node affected by a finding."""

    node_id: str
    """The node that needs attention."""
    about: str
    """Details for this node, if any."""


class CheckShape(Model):
    """A check's result, its remedy, and the first hundred affected nodes."""

    name: str
    """Pass it as `check` to run only this one."""
    level: Annotated[str, OneOf(LEVELS)]
    """How serious the finding is."""
    exit_code: int
    """What `better-compute doctor` exits with for this level: 0 ok, 4 warning, 1 failed."""
    sentence: str
    """What the check has found, for people."""
    cure: str
    """What to do about it. Empty if all is well."""
    nodes: list[ConcernedShape]
    """The first hundred nodes that it concerns."""
    took_ms: int
    """How long the check ran."""


class Examination(Model):
    """The results of the checks, and the worst level among them."""

    at: Time
    """When the checks ended."""
    level: Annotated[str, OneOf(LEVELS)]
    """The worst level among the checks."""
    exit_code: int
    """What `better-compute doctor` exits with for this level: 0 ok, 4 warning, 1 failed."""
    checks: list[CheckShape]
    """One result for each check that ran."""
    release: str = ""
    """The release of the api process that answers."""
    schema_version: int | None = Field(default=None, serialization_alias="schema")
    """The newest applied migration. Null: the database did not answer."""
    postgresql: str | None = None
    """The version of the database server. Null: it did not answer."""
    processes: list[Process] | None = None
    """The running parts of the control plane. Null: the database did not answer."""


@router.get("")
async def examine(
    context: Context,
    _: callers.Viewer,
    check: Annotated[
        list[Text] | None,
        Field(max_length=NAMES_MAX),
        Query(description="A check to run, or a group such as `pools`; may be repeated. Left out: all."),
    ] = None,
) -> Examination:
    """Run all checks, or only the named ones. One caller is served at a time."""
    if context.doctor is None:
        raise refuse(Reason.UNAVAILABLE, "this process cannot run health checks: ask one that runs the api role")
    checks = [_shape(result) for result in await context.doctor.examine(check or ())]
    worst = max((LEVELS.index(result.level) for result in checks), default=0)
    report = Examination(
        at=rfc3339(context.world.clock.now_ms()),
        level=LEVELS[worst],
        exit_code=EXIT_CODES[worst],
        checks=checks,
        release=bettercompute.__version__,
    )
    with suppress(BetterComputeError, TimeoutError):  # the checks have already reported a database failure
        async with asyncio.timeout(CHECK_S):
            report.schema_version, report.postgresql = await doctor.versions(context.database)
            report.processes = await doctor.processes(context.database)
    return report


def _shape(result: CheckResult) -> CheckShape:
    finding = result.finding
    return CheckShape(
        name=result.name,
        level=LEVELS[finding.level],
        exit_code=EXIT_CODES[finding.level],
        sentence=finding.sentence,
        cure=finding.cure,
        nodes=[ConcernedShape(node_id=node.node_id, about=node.about) for node in finding.nodes],
        took_ms=result.took_ms,
    )
