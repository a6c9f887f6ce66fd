"""Named firewalls, and the instances whose specs have them.

A firewall's *members* are the instances that use it. Each member's spec has a copy of the firewall, whose *version* is
its `changed_at_ms`. An *update* copies a new version into the specs of all members, some at a time.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from bettercompute.protocol import messages
from bettercompute.store import channels, firewall_sources, json_columns
from bettercompute.store.database import Queries, Row, Transaction
from bettercompute.store.notifications import notify_after_commit
from bettercompute.vms.network.firewalls import Firewall, memberships, prefixes_of

__all__: list[str] = []


class Use(NamedTuple):
    """How many instances use a firewall, and whether they have its current version."""

    members: int = 0
    is_outdated: bool = False
    """A member has a newer version than the database, because the database was restored from a backup."""
    pending: int = 0
    """How many have an older version."""


class Update(NamedTuple):
    """A change that some members have yet to get."""

    firewall: Firewall
    asked_by: str
    why: str


class Member(NamedTuple):
    """An instance whose spec has a firewall."""

    instance_id: str
    name: str
    owner: str


class VersionMismatch(NamedTuple):
    """A firewall of which an instance has another version than the database."""

    firewall_id: str
    instance_id: str
    stored_ms: int | None
    """The database's version. None: it lacks the firewall, because it was restored from a backup."""


async def lock(transaction: Transaction, owner: str) -> int:
    """Lock an owner's firewalls, and return the database's time.

    Take this lock after the lock on the customer's row, and before any host's lock.
    """
    [row] = await transaction.fetch("firewalls.lock", owner=owner)
    return int(row["now_ms"])


async def put(transaction: Transaction, firewall: Firewall) -> None:
    """Store a new or a changed firewall."""
    names = ("firewall_id", "owner", "name", "title", "description", "changed_at_ms", "created_at_ms")
    await transaction.execute(
        "firewalls.put",
        **{name: getattr(firewall, name) for name in names},
        rules=list(firewall.rules),
        rule_descriptions=list(firewall.rules.values()),
        rule_annotations=json_columns.encode(dict(firewall.annotations)),
        outbound_rules=list(firewall.outbound),
        outbound_descriptions=list(firewall.outbound.values()),
        labels=json_columns.encode(dict(firewall.labels)),
    )


async def named(queries: Queries, text: str, *, owner: str | None) -> list[Firewall]:
    """Return an owner's firewall with this name or id.

    With `owner=None`, search all owners and return up to two matches, which shows whether the name is ambiguous.
    """
    return list(map(_firewall, await queries.fetch("firewalls.named", text=text, owner=owner)))


async def get_many(queries: Queries, firewall_ids: Sequence[str], *, owner: str) -> list[Firewall]:
    """Return those of an owner's firewalls that have these ids."""
    rows = await queries.fetch("firewalls.get", firewall_ids=list(firewall_ids), owner=owner) if firewall_ids else []
    return list(map(_firewall, rows))


async def page(queries: Queries, *, owner: str | None, after: str, page_size: int) -> list[Firewall]:
    """Return firewalls, the oldest first."""
    return list(map(_firewall, await queries.fetch("firewalls.page", owner=owner, after=after, page_size=page_size)))


async def count(queries: Queries, owner: str) -> int:
    """Return how many firewalls an owner has."""
    [row] = await queries.fetch("firewalls.count", owner=owner)
    return int(row["count"])


async def delete(transaction: Transaction, firewall_id: str) -> None:
    """Remove a firewall that has no member."""
    await transaction.execute("firewalls.delete", firewall_id=firewall_id)


async def delete_of_owner(transaction: Transaction, owner: str) -> None:
    """Remove the firewalls of a customer who has no instance."""
    await transaction.execute("firewalls.delete_of_owner", owner=owner)


async def uses(queries: Queries, firewalls: Sequence[Firewall]) -> list[Use]:
    """Return the use of each firewall, in their order."""
    rows = await queries.fetch("firewalls.uses", firewall_ids=[firewall.firewall_id for firewall in firewalls])
    found = {row["firewall_id"]: Use(row["members"], row["is_outdated"], row["pending"]) for row in rows}
    return [found.get(firewall.firewall_id, Use()) for firewall in firewalls]


async def members(queries: Queries, firewall_id: str, *, owner: str | None) -> list[Member]:
    """Return those of an owner's instances that have a firewall, by name. None: of any owner."""
    rows = await queries.fetch("firewalls.members", firewall_id=firewall_id, owner=owner)
    return [Member(**dict(row)) for row in rows]


async def remove_instance_from_all(transaction: Transaction, instance_id: str) -> None:
    """Take an instance out of all firewalls, and forget which ones its rules name. `set_members` explains `is_news`."""
    await transaction.execute("firewalls.leave", instance_ids=[instance_id], is_news=True)
    await firewall_sources.set_references(transaction, instance_id, owner="", names=())


async def set_members(
    transaction: Transaction, entries: Sequence[messages.InstanceSpec], *, is_news: bool = True
) -> None:
    """Make instances members of exactly the firewalls that their specs list.

    A rule may name a firewall as its source, which stands for the addresses of that firewall's members. With `is_news`,
    the hosts of such rules get a new spec (see `firewall_sources`). Pass False if only firewall versions have changed.
    """
    await transaction.execute("firewalls.leave", instance_ids=[spec.instance_id for spec in entries], is_news=is_news)
    rows = [
        (firewall_id, spec.instance_id, spec.owner, version)
        for spec in entries
        for firewall_id, version in memberships(spec).items()
    ]
    if rows:
        firewall_ids, instance_ids, owners, versions = map(list, zip(*rows, strict=True))
        # Each member's own IP prefixes, for the rules that name its firewall as their source.
        prefixes = {spec.instance_id: json_columns.encode(prefixes_of(spec)) for spec in entries if spec.firewalls}
        await transaction.execute(
            "firewalls.join",
            prefixes=[prefixes[instance_id] for instance_id in instance_ids],
            firewall_ids=firewall_ids,
            instance_ids=instance_ids,
            owners=owners,
            versions=versions,
            is_news=is_news,
        )


async def find_missing_firewall_id(queries: Queries, *, owner: str) -> str | None:
    """Return the id of a firewall that one of an owner's instances has, and the database lacks."""
    return next((row["firewall_id"] for row in await queries.fetch("firewalls.forgotten", owner=owner)), None)


async def list_version_mismatches(queries: Queries, *, at_most: int) -> list[VersionMismatch]:
    """Return the firewalls about which the database and a host disagree. Only a database restore causes this."""
    return [VersionMismatch(**dict(row)) for row in await queries.fetch("firewalls.out_of_step", at_most=at_most)]


async def begin_update(transaction: Transaction, firewall: Firewall, *, asked_by: str, why: str) -> None:
    """Queue an update of all members to this version. The commit wakes `controllers.instances`, which runs it."""
    version = {"firewall_id": firewall.firewall_id, "changed_at_ms": firewall.changed_at_ms}
    await transaction.execute("firewalls.begin_update", **version, asked_by=asked_by, why=why)
    notify_after_commit(transaction, {channels.CAPACITY: [""]})


async def claim_update(queries: Queries, *, for_ms: int) -> list[str]:
    """Claim the update that has waited longest, by postponing it for `for_ms`. Return its firewall's id, or []."""
    return [row["firewall_id"] for row in await queries.fetch("firewalls.claim_update", for_ms=for_ms)]


async def update_of(queries: Queries, firewall_id: str) -> Update | None:
    """Return a firewall's update. None: it has ended."""
    if (row := await queries.fetch_one("firewalls.update_of", firewall_id=firewall_id)) is None:
        return None
    found = await get_many(queries, [firewall_id], owner=row["owner"])
    return Update(found[0], row["asked_by"], row["why"]) if found else None


async def due_members(queries: Queries, firewall_id: str, *, at_most: int) -> dict[str, str]:
    """Return the members that are to be updated next, in order, as a map from instance id to host id."""
    rows = await queries.fetch("firewalls.due_members", firewall_id=firewall_id, at_most=at_most)
    return {row["instance_id"]: row["node_id"] for row in rows}


async def postpone_members(
    transaction: Transaction, firewall_id: str, instance_ids: Sequence[str], *, after_ms: int
) -> None:
    """Let an update skip these members for some time."""
    await transaction.execute(
        "firewalls.postpone_members", firewall_id=firewall_id, instance_ids=list(instance_ids), after_ms=after_ms
    )


async def continue_update(transaction: Transaction, firewall_id: str) -> None:
    """Make a claimed update due again, behind those that are waiting."""
    await transaction.execute("firewalls.continue_update", firewall_id=firewall_id)


async def end_update(transaction: Transaction, firewall: Firewall) -> None:
    """End an update if all members have this version, and there is no newer one."""
    version = {"firewall_id": firewall.firewall_id, "changed_at_ms": firewall.changed_at_ms}
    await transaction.execute("firewalls.end_update", **version, owner=firewall.owner)


def _firewall(row: Row) -> Firewall:
    values = dict(row)
    values["rules"] = dict(zip(values["rules"], values.pop("rule_descriptions"), strict=True))
    values["annotations"] = json_columns.decode(values.pop("rule_annotations"))
    values["outbound"] = dict(zip(values.pop("outbound_rules"), values.pop("outbound_descriptions"), strict=True))
    values["labels"] = json_columns.decode(values["labels"])
    return Firewall(**values)
