"""An operator who passes floating addresses between instances, and the rule that one host answers for each.

A holder of a floating IP address is a host that routes it to a running guest. `context.frames.met` counts the
situations that a run has covered. `context.ledger` is the simulator's in-memory copy of the tables. A simulated host's
`records`, `rules`, `guests` and `taps` are keyed by allocation id; `rules` has the specs that its network follows.
"""

from __future__ import annotations

import asyncio
from collections.abc import Container, Iterator
from functools import partial

from bettercompute.services.instances import lookup
from bettercompute.services.instances.editing import Asker
from bettercompute.services.network import floating_addresses, networks
from bettercompute.store.database import Transaction
from bettercompute.store.networks import Network
from bettercompute.store.statements import statements
from bettercompute.testing.sim.context import OPERATOR, SimulationContext
from bettercompute.vms.network.addresses import parse_range

__all__ = ["add_network", "assign_for_ever", "unsettled"]

_NETWORK = Network(name="public", ranges=(parse_range("203.0.113.8/30"),))
# The floating addresses by name. Only `hasty` is reassigned with `force`, so only it may be on two hosts for a while.
_ADDRESSES = {"patient": "203.0.113.8/32", "calm": "203.0.113.9/32", "hasty": "203.0.113.10/32"}
_FORCED = "hasty"
_RULE = "one host answers for an address"
_RECORDED_HOLDERS_SQL = "SELECT allocation_id FROM address_uses WHERE prefix = $1::text::cidr AND until IS NULL"


async def add_network(context: SimulationContext) -> None:
    """Add the network and its floating addresses."""
    if context.scenario.work.address_every_s:
        async with context.operator.transaction() as transaction:
            await networks.add(context.services, transaction, _NETWORK, added_by=OPERATOR)
            for name in _ADDRESSES:
                await _request(context, transaction, verb="add", name=name)


async def assign_for_ever(context: SimulationContext) -> None:
    """Send random address requests, and check the hosts ten times a second."""
    if context.scenario.work.address_every_s:
        await asyncio.gather(_send_requests(context), _check_holders_for_ever(context))


def unsettled(context: SimulationContext) -> Iterator[tuple[str, str]]:
    """Yield a rule and a message for each unfinished request, and each address that several guests still have."""
    for row in context.ledger.rows["workflows"].values():
        if row["type"] == floating_addresses.TYPE and row["state"] == "running":
            yield "every address comes to rest", str(row)
    if not context.scenario.work.address_every_s:
        return
    for name, prefix in _ADDRESSES.items():
        if len(holders := _holders(context, prefix)) > 1 and not _is_conflict_reported(context, prefix):
            yield _RULE, f"{name} stays with {holders}"


async def _send_requests(context: SimulationContext) -> None:
    rng = context.rng
    while True:
        await asyncio.sleep(rng.expovariate(1 / context.scenario.work.address_every_s))
        rows = sorted(context.ledger.rows["instances"].items())
        # A row with `part_of` is a migration's hidden second instance.
        running = [instance_id for (instance_id,), row in rows if row["state"] == "running" and not row["part_of"]]
        name = rng.choice(list(_ADDRESSES))
        address_exists = any(row["name"] == name for row in context.ledger.rows["floating_addresses"].values())
        # `assign` is 12 times as likely as each other verb, but needs a running instance.
        assigns = ["assign"] * 12 if running else []
        verb = rng.choice((*assigns, "unassign", "remove")) if address_exists else "add"
        request = partial(_request, context, verb=verb, name=name, instance_id=rng.choice(running or [""]))
        await context.ask(f"address-{verb}", name, request)


async def _request(
    context: SimulationContext, transaction: Transaction, *, verb: str, name: str, instance_id: str = ""
) -> None:
    caller = Asker(context=context.services, name=OPERATOR)
    if verb == "add":
        await floating_addresses.add(
            caller, transaction, name, owner="", network=None, version=4, asked=_ADDRESSES[name]
        )
        return
    address = await floating_addresses.find(transaction, name, owner="")
    if verb == "remove":
        await floating_addresses.remove(caller, transaction, address)
    else:
        instance = await lookup.find(transaction, instance_id) if verb == "assign" else None
        await floating_addresses.assign(caller, transaction, address, instance, force=name == _FORCED)


async def _check_holders_for_ever(context: SimulationContext) -> None:
    """Record a violation whenever two hosts answer for one address without an excuse."""
    last_holders: dict[str, dict[str, str]] = {}
    exempt_allocations = {name: set[str]() for name in _ADDRESSES}
    last_timeline = context.server.timeline
    while True:
        await asyncio.sleep(0.1)
        # The database's timeline rises with each restore and each promotion of a standby.
        is_restored = context.server.timeline != last_timeline
        last_timeline = context.server.timeline
        for name, prefix in _ADDRESSES.items():
            exempt = exempt_allocations[name]
            if is_restored or exempt:
                exempt = _exempt_after_lost_commits(context, prefix, exempt, is_restored=is_restored)
                exempt_allocations[name] = exempt
            holders = _holders(context, prefix, except_for=exempt)
            if len(holders) > 1 and not _may_have_two_holders(context, name, holders):
                context.violations.add(_RULE, f"{name} is with {holders}")
            if holders:
                if name in last_holders and holders != last_holders[name]:
                    context.frames.met["address-moved"] += 1
                last_holders[name] = holders


def _may_have_two_holders(context: SimulationContext, name: str, holders: dict[str, str]) -> bool:
    # The old guest of a recovered instance runs on until its host learns of the recovery.
    has_recovered_holder = not context.instances.repaired.isdisjoint(holders.values())
    # A host that was only cut off goes on answering for the addresses that were taken from it.
    is_a_host_wrongly_lost = bool(context.instances.declared_lost)
    return name == _FORCED or has_recovered_holder or is_a_host_wrongly_lost


def _exempt_after_lost_commits(
    context: SimulationContext, prefix: str, already_exempt: set[str], *, is_restored: bool
) -> set[str]:
    """Return the allocations that got an address in a commit which the database has since lost.

    They are exempt from the rule, because the database may assign the address again: after a restore it does not wait
    for a host that is declared lost or was long offline. The exemption ends when the host releases the address, or when
    the allocation is its only recorded holder.
    """
    recorded = {row["allocation_id"] for row in context.server.query(_RECORDED_HOLDERS_SQL, prefix)}
    holding = {
        allocation_id
        for host in context.instances.hosts.values()
        for allocation_id, record in host.records.items()
        for spec in (record.entry, host.rules.get(allocation_id))
        if spec is not None and any(address.prefix == prefix for address in spec.floating_addresses)
    }
    exempt = already_exempt & holding
    if is_restored:
        exempt |= holding - recorded
    if len(recorded) == 1:
        exempt -= recorded
    return exempt


def _holders(context: SimulationContext, prefix: str, *, except_for: Container[str] = ()) -> dict[str, str]:
    """Return the hosts on which a running guest has this address, each with that guest's instance id."""
    return {
        node_id: host.guests[allocation_id].instance_id
        for node_id, host in sorted(context.instances.hosts.items())
        for allocation_id in sorted(host.running() & host.rules.keys() & host.taps.keys())
        if allocation_id not in except_for
        and any(address.prefix == prefix for address in host.rules[allocation_id].floating_addresses)
    }


def _is_conflict_reported(context: SimulationContext, prefix: str) -> bool:
    """Return whether a node's condition reports a conflict about this address.

    After a restore two specs may have one address. The condition then asks an operator to assign it again.
    """
    sql = statements()["conditions.of_node"].sql
    conditions = [row for node_id in context.instances.hosts for row in context.server.query(sql, node_id)]
    address = prefix.partition("/")[0]
    return any(row["status"] == "true" and f" {address}," in row["message"] for row in conditions)
