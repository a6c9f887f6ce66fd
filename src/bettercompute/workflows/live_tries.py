"""Which hosts a live migration has tried, and what follows a refusal. See docs/vms/moves.md.

A guest restarts only for a lasting reason that a dry run could name. So the migration that first meets a refusal never
restarts it. The next one knows of that refusal, asks the host once more, and goes cold only for the same answer.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass, field, replace
from typing import Any, Final, NamedTuple

from bettercompute.capacity.placement import Destination
from bettercompute.delivery.selectors import Requirement
from bettercompute.workflows.data import WorkflowData

__all__: list[str] = []

HOSTS_MAX: Final = 5
"""If the old host's link is broken, each try takes half a minute."""
_REMEMBERED_MAX: Final = 64
# No other host would fare better.
_OF_THE_GUEST: Final = ("too-busy",)
# These say nothing about the next try.
_PASSING: Final = ("interrupted", "link-lost", "unconfirmed", "no-room", "runtime-down")


class Refusal(NamedTuple):
    """Why a guest has not arrived on a host."""

    node_id: str
    reason: str
    message: str


@dataclass(frozen=True, kw_only=True)
class Tries(WorkflowData):
    """What a live migration stores beside its `MoveData`."""

    move_id: str = ""
    """What the hosts call this try, because they carry out no id twice. Empty: the workflow's id."""
    wanted: Mapping[str, Any] = field(default_factory=dict)
    """Where it may go. Empty: an earlier release has begun it, or a restored database has forgotten that."""
    boots: int = 0
    """Which boot of the guest the refusals are about."""
    refused: Sequence[Sequence[str]] = ()
    """In this migration, in their order."""
    refused_before: Sequence[Sequence[str]] = ()
    """The lasting refusals of earlier migrations."""

    @classmethod
    def first(cls, destination: Destination, *, boots: int, earlier: Sequence[Refusal]) -> Tries:
        """Return the data of a new migration."""
        selector, scope = ([astuple(one) for one in part] for part in (destination.selector, destination.scope))
        wanted = {"node_id": destination.node_id, "selector": selector, "scope": scope}
        return cls(wanted=wanted | {"new_ports": destination.new_ports}, boots=boots, refused_before=earlier)

    @property
    def destination(self) -> Destination:
        """Return where the migration may go."""
        selector, scope = (tuple(_requirement(*one) for one in self.wanted[name]) for name in ("selector", "scope"))
        return Destination(**{**self.wanted, "selector": selector, "scope": scope})

    @property
    def refusals(self) -> list[Refusal]:
        """Return those of this migration."""
        return [Refusal(*one) for one in self.refused]

    @property
    def earlier(self) -> list[Refusal]:
        """Return the lasting ones of earlier migrations."""
        return [Refusal(*one) for one in self.refused_before]

    @property
    def lasting(self) -> list[Refusal]:
        """Return what the next migration should know: each host's latest refusal, unless that was a passing one."""
        latest = {one.node_id: one for one in (*self.earlier, *self.refusals)}
        return [one for one in latest.values() if one.reason not in _PASSING][-_REMEMBERED_MAX:]

    @property
    def may_try_another(self) -> bool:
        """Whether another host is worth a try."""
        return bool(self.wanted) and len(self.refused) < HOSTS_MAX and not concerns_all(self.refusals)

    @property
    def is_as_named(self) -> bool:
        """Whether each refusal has repeated an earlier one, which a dry run has therefore named."""
        if concerns_all(self.earlier) and concerns_all(self.refusals):
            return True
        known = {one[:2] for one in self.earlier}
        return bool(self.refused) and all(refusal[:2] in known for refusal in self.refusals)

    def with_refusal(self, refusal: Refusal) -> Tries:
        """Return the data after a refusal. Both hosts may report the same one."""
        return self if self.has_refused(refusal.node_id) else replace(self, refused=[*self.refused, refusal])

    def has_refused(self, node_id: str) -> bool:
        """Return whether a host has refused the guest in this migration."""
        return any(refusal.node_id == node_id for refusal in self.refusals)


def concerns_all(refusals: Sequence[Refusal]) -> bool:
    """Return whether the guest itself was the obstacle."""
    return any(refusal.reason in _OF_THE_GUEST for refusal in refusals)


def _requirement(key: str, values: Sequence[str] | None, negated: bool) -> Requirement:
    return Requirement(key=key, values=None if values is None else tuple(values), negated=negated)
