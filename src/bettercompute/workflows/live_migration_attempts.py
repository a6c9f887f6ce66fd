"""Which hosts a live migration has tried, and what follows a refusal. See docs/vms/moves.md.

A live migration falls back to a cold one, which restarts the guest, only for a permanent reason that a dry run could
have shown. So the first migration that meets a refusal never restarts the guest. The next migration knows that
refusal, asks the host once more, and becomes a cold migration only if it gets the same refusal.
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
"""The most hosts that one migration tries. If the old host's link is broken, each try takes half a minute."""
_REMEMBERED_MAX: Final = 64
# With these reasons the guest itself is the obstacle, so no other host would fare better.
_GUEST_REASONS: Final = ("too-busy",)
# These say nothing about the next try.
_TRANSIENT_REASONS: Final = ("interrupted", "link-lost", "unconfirmed", "no-room", "runtime-down")


class Refusal(NamedTuple):
    """Why a guest has not arrived on a host."""

    node_id: str
    reason: str
    message: str


@dataclass(frozen=True, kw_only=True)
class MigrationAttempts(WorkflowData):
    """What a live migration stores beside its `MoveData`."""

    move_id: str = ""
    """The id of this try. Each needs a new one, because hosts never repeat an id. Empty: the workflow's id."""
    wanted: Mapping[str, Any] = field(default_factory=dict)
    """The allowed destinations. Empty: an earlier release began the migration, or a restore has lost them."""
    boots: int = 0
    """Which boot of the guest the refusals are about."""
    refused: Sequence[Sequence[str]] = ()
    """The refusals in this migration, in order, each as the fields of a `Refusal`."""
    refused_before: Sequence[Sequence[str]] = ()
    """The lasting refusals of earlier migrations."""

    @classmethod
    def first(cls, destination: Destination, *, boots: int, earlier: Sequence[Refusal]) -> MigrationAttempts:
        """Return the data of a new migration."""
        wanted = {
            "node_id": destination.node_id,
            "selector": [astuple(requirement) for requirement in destination.selector],
            "scope": [astuple(requirement) for requirement in destination.scope],
            "new_ports": destination.new_ports,
        }
        return cls(wanted=wanted, boots=boots, refused_before=earlier)

    @property
    def destination(self) -> Destination:
        """Return where the migration may go."""
        selector = tuple(_requirement(*parts) for parts in self.wanted["selector"])
        scope = tuple(_requirement(*parts) for parts in self.wanted["scope"])
        return Destination(**{**self.wanted, "selector": selector, "scope": scope})

    @property
    def refusals(self) -> list[Refusal]:
        """Return the refusals of this migration."""
        return [Refusal(*refusal) for refusal in self.refused]

    @property
    def earlier(self) -> list[Refusal]:
        """Return the lasting refusals of earlier migrations."""
        return [Refusal(*refusal) for refusal in self.refused_before]

    @property
    def lasting(self) -> list[Refusal]:
        """Return what the next migration should know: each host's latest refusal, unless that was transient."""
        latest = {refusal.node_id: refusal for refusal in (*self.earlier, *self.refusals)}
        lasting = [refusal for refusal in latest.values() if refusal.reason not in _TRANSIENT_REASONS]
        return lasting[-_REMEMBERED_MAX:]

    @property
    def may_try_another(self) -> bool:
        """Whether another host is worth a try."""
        return bool(self.wanted) and len(self.refused) < HOSTS_MAX and not is_guest_the_obstacle(self.refusals)

    @property
    def repeats_earlier_refusals(self) -> bool:
        """Whether every refusal repeats one from an earlier migration, so that a dry run would have shown it."""
        if is_guest_the_obstacle(self.earlier) and is_guest_the_obstacle(self.refusals):
            return True
        known = {(refusal.node_id, refusal.reason) for refusal in self.earlier}
        return bool(self.refused) and all((refusal.node_id, refusal.reason) in known for refusal in self.refusals)

    def with_refusal(self, refusal: Refusal) -> MigrationAttempts:
        """Return the data after a refusal. Both hosts may report the same one."""
        return self if self.has_refused(refusal.node_id) else replace(self, refused=[*self.refused, refusal])

    def has_refused(self, node_id: str) -> bool:
        """Return whether a host has refused the guest in this migration."""
        return any(refusal.node_id == node_id for refusal in self.refusals)


def is_guest_the_obstacle(refusals: Sequence[Refusal]) -> bool:
    """Return whether the guest itself was the obstacle."""
    return any(refusal.reason in _GUEST_REASONS for refusal in refusals)


def _requirement(key: str, values: Sequence[str] | None, negated: bool) -> Requirement:
    return Requirement(key=key, values=None if values is None else tuple(values), negated=negated)
