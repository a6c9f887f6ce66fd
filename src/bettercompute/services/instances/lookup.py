"""Find an instance by its id, its name, or the beginning of its id.

An instance outside the caller's scope is treated as nonexistent. Customers choose names freely, so a name that also
matches the id of another customer's instance is ambiguous, and never takes precedence. `NAME.OWNER` selects one
customer's instance, and `NAME.` the instance without an owner.
"""

from __future__ import annotations

import re
from typing import Final

from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.store import instances, nodes
from bettercompute.store.database import Queries
from bettercompute.store.instances import EVERYTHING, Instance, Scope
from bettercompute.text.quoting import shown
from bettercompute.vms.states import State

__all__ = ["find"]

_ID_CHARS: Final = 36
# At least the first 8 characters of a UUID.
_PREFIX: Final = re.compile(r"[0-9a-f]{8}[0-9a-f-]{0,28}")
_CANDIDATES_MAX: Final = 10


async def find(queries: Queries, text: str, scope: Scope = EVERYTHING) -> Instance:
    """Return the one instance that a text means, or refuse. A deleted one is found only by id."""
    wanted = text.strip().lower()
    is_prefix = _PREFIX.fullmatch(wanted) is not None
    found: list[Instance] = []
    if is_prefix and len(wanted) == _ID_CHARS:
        found = await _visible(queries, [wanted], scope)
    if not found:
        found = await _named(queries, text.strip(), scope)
        if is_prefix:
            # Among one customer's instances, a name takes precedence over an id prefix.
            owners_with_name = {instance.entry.owner for instance in found}
            by_prefix = await instances.beginning_with(queries, wanted, scope, page_size=_CANDIDATES_MAX + 1)
            found += [instance for instance in by_prefix if instance.entry.owner not in owners_with_name]
    if not found:
        raise _not_found(text)
    if len(found) > 1:
        raise _ambiguous(wanted, found)
    return found[0]


async def find_again(queries: Queries, earlier: Instance, scope: Scope) -> Instance:
    """Return an instance as it is now. Refuse it if it has changed its owner, or has left the scope."""
    if (current := await instances.get(queries, earlier.instance_id)) is None:
        raise _not_found(earlier.instance_id)
    check_same_owner(current, earlier=earlier)
    await check_visible(queries, current, scope)
    return current


def check_same_owner(current: Instance, *, earlier: Instance) -> None:
    """Refuse an instance that was transferred since a request was admitted for its former owner."""
    if current.entry.owner != earlier.entry.owner:
        raise conflict(Code.CHANGED_MEANWHILE, f"instance {earlier.entry.name} has just been transferred", "look again")


async def check_visible(queries: Queries, instance: Instance, scope: Scope) -> None:
    """Refuse an instance outside the scope as if it did not exist."""
    if not await _within(queries, [instance], scope):
        raise _not_found(instance.instance_id)


def _not_found(text: str) -> Refused:
    fix = "`better-compute instances list` shows them, with --past the ids of deleted ones too"
    return refuse(Reason.NOT_FOUND, f"there is no instance {shown(text)}", fix=fix, customer_fix="check its name or id")


def _ambiguous(text: str, found: list[Instance]) -> Refused:
    lines = [
        f"{instance.instance_id}  {instance.entry.name}  {instance.state}  {instance.entry.owner}".rstrip()
        for instance in found[:_CANDIDATES_MAX]
    ]
    if len(found) > _CANDIDATES_MAX:
        lines.append("and more")
    has_one_owner = len({instance.entry.owner for instance in found}) == 1
    fix = "use an id" if has_one_owner else "write NAME.OWNER, or use an id"
    problem = f"{text} matches several instances; {fix}:\n" + "\n".join(lines)
    return refuse(Reason.BAD_REQUEST, problem, code=Code.NAME_AMBIGUOUS)


async def _named(queries: Queries, text: str, scope: Scope) -> list[Instance]:
    name, dot, owner = text.partition(".")  # no name has a dot
    instance_ids = await instances.named(queries, name.lower(), owner=owner if dot else scope.owner)
    named = await _visible(queries, list(instance_ids), scope)
    # A name is free again as soon as its instance is being deleted, which may take as long as its host is offline.
    # If its owner has used the name again, the name means the new instance.
    reused_by = {instance.entry.owner for instance in named if instance.state is not State.DELETING}
    return [
        instance for instance in named if instance.state is not State.DELETING or instance.entry.owner not in reused_by
    ]


async def _visible(queries: Queries, instance_ids: list[str], scope: Scope) -> list[Instance]:
    """Load the instances within the scope, except a migration's hidden copies, which have `part_of` set."""
    stored = await instances.get_many(queries, instance_ids)
    return await _within(queries, [instance for instance in stored if instance.part_of is None], scope)


async def _within(queries: Queries, stored: list[Instance], scope: Scope) -> list[Instance]:
    """Return the instances whose owner, and whose host's labels, are within the scope."""
    found = [instance for instance in stored if scope.has_owner(instance.entry.owner)]
    if not (found and scope.labels):
        return found
    outside = await nodes.outside(queries, scope.labels, node_ids=[instance.node_id for instance in found])
    return [instance for instance in found if instance.node_id not in outside]
