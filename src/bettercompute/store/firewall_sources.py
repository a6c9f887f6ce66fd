"""Store which firewalls are named as sources in instances' rules, and read the addresses of their members.

A firewall's *members* are the instances that use it. A rule that names a firewall matches its members' addresses.
*News* is a stored note that a firewall's members have changed. Hosts whose rules refer to that firewall then need a new
spec.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from bettercompute.protocol import messages
from bettercompute.store import json_columns
from bettercompute.store.database import Queries, Row, Transaction
from bettercompute.vms.network.firewalls import prefixes_of

__all__: list[str] = []


class Member(NamedTuple):
    """An instance in a firewall."""

    firewall: str
    instance_id: str
    prefixes: Mapping[str, Sequence[str]]
    """Its addresses by private network id, or "" for public ones. Networks that have not admitted it are left out."""


async def set_references(transaction: Transaction, instance_id: str, *, owner: str, names: Collection[str]) -> None:
    """Note which firewalls an instance's rules name."""
    await transaction.execute(
        "firewall_sources.set_references", instance_id=instance_id, owner=owner, names=sorted(names)
    )


async def find_referring_instance(queries: Queries, name: str, *, owner: str) -> str | None:
    """Return the name of an instance whose rules name a firewall."""
    return next((row["name"] for row in await queries.fetch("firewall_sources.referrer", name=name, owner=owner)), None)


async def members(queries: Queries, names: Collection[str], *, owner: str) -> list[Member]:
    """Return the members of some of an owner's firewalls."""
    return list(map(_member, await queries.fetch("firewall_sources.members", owner=owner, names=sorted(names))))


async def record_member_changes(transaction: Transaction, instance_ids: Sequence[str]) -> None:
    """Record a change in the firewalls of these instances, although their specs have not changed."""
    await transaction.execute("firewall_sources.add_news", instance_ids=list(instance_ids))


async def has_member_changes(queries: Queries) -> bool:
    """Return whether the members of any firewall have changed."""
    return bool(await queries.fetch("firewall_sources.has_news"))


async def consume_member_changes(transaction: Transaction, *, page_size: int) -> list[str]:
    """Consume a page of recorded changes, and return the hosts that need a new spec because of them."""
    changed = {row["firewall_id"] for row in await transaction.fetch("firewall_sources.take_news", page_size=page_size)}
    rows = await transaction.fetch("firewall_sources.referring_hosts", firewall_ids=sorted(changed))
    return [row["node_id"] for row in rows]


def _member(row: Row) -> Member:
    if row["prefixes"] is None:  # none are stored, so read them from the spec (`entry`)
        prefixes = prefixes_of(messages.InstanceSpec.FromString(row["entry"] or b""))
    else:
        prefixes = json_columns.decode(row["prefixes"])
    public_and_admitted = ("", *row["network_ids"])
    return Member(row["name"], row["instance_id"], {key: prefixes.get(key, []) for key in public_and_admitted})
