"""The instances controller: processes the changes on each marked host. See docs/vms/instance-states.md.

A host is *marked*, in its row of the `capacity` table, when something on it has changed and this controller has yet to
process the change. One step handles all changes of a host, so a burst of requests produces few generations of its spec.

The controller also advances null routes, firewall updates, floating IP addresses and GPU clusters.
"""

from __future__ import annotations

from functools import partial
from ipaddress import ip_network
from typing import Final

from bettercompute.controllers.instance_workflows import WorkflowLoop
from bettercompute.controllers.subjects import SubjectLoop
from bettercompute.services.capacity import room
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import checks, clusters, hosts
from bettercompute.services.network import (
    address_blocks,
    block_announcers,
    contest_endings,
    firewall_sources,
    firewall_updates,
    floating_addresses,
    private_networks,
)
from bettercompute.store import address_blocks as stored_blocks
from bettercompute.store import bookings, firewalls, host_checks, query_plans
from bettercompute.store import clusters as stored_clusters
from bettercompute.store import firewall_sources as stored_sources
from bettercompute.store import floating_addresses as stored_addresses
from bettercompute.store.database import Transaction
from bettercompute.store.private_networks import has_news

__all__ = ["NAME", "InstancesController"]

NAME: Final = "instances"
# The longest delay of a booking's start or end. The controller also runs when a row is marked.
_INTERVAL_MS: Final = 1_000
# All marked hosts are read in one run, so that failing hosts cannot fill a page and starve the others.
_HOSTS_MAX: Final = 100_000
# Steps overlap, so that this process can work on one host while it waits for another host's query.
_HOSTS_AT_ONCE: Final = 3
_TYPES: Final = {floating_addresses.TYPE: floating_addresses.resume}
# A step returns one of these to `SubjectLoop`. After `_MORE_WORK`, the controller runs again at once.
_MORE_WORK: Final = True
_NO_MORE_WORK: Final = False


class InstancesController:
    """Applies hosts' verified reports to the database, and publishes the hosts' spec sections."""

    name = NAME
    interval_ms = _INTERVAL_MS

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        report = partial(hosts.report_failure, context.database)
        at_once = min(_HOSTS_AT_ONCE, context.database.pool_size // 3)  # requests share the pool
        self._hosts = SubjectLoop(NAME, step=self._step_host, report=report, world=context.world, at_once=at_once)
        self._blocks = SubjectLoop(NAME, step=self._step_block, report=_only_log, world=context.world)
        self._announcers = SubjectLoop(NAME, step=self._step_announcers, report=_only_log, world=context.world)
        self._firewalls = SubjectLoop(NAME, step=self._step_firewall, report=_only_log, world=context.world)
        self._addresses = WorkflowLoop(NAME, context, _TYPES, floating_addresses.lock)
        self._legacy_address_requests = SubjectLoop(
            NAME, step=self._step_address, report=_only_log, world=context.world
        )
        self._contests = SubjectLoop(NAME, step=self._step_contest, report=_only_log, world=context.world)
        self._checks = SubjectLoop(NAME, step=self._step_check, report=_only_log, world=context.world)
        self._clusters = SubjectLoop(NAME, step=self._step_cluster, report=_only_log, world=context.world)

    async def reconcile(self) -> bool:
        """Take a step for each host that is marked, or on which a booking is due. Return whether work is left."""
        await bookings.mark_due(self._context.database)
        # If the set of hosts in a private network has changed, mark its hosts for a new spec.
        if await has_news(self._context.database):
            await self._context.database.retrying(private_networks.spread_news)
        if await stored_sources.has_member_changes(self._context.database):
            await self._context.database.retrying(firewall_sources.schedule_host_spec_updates)
        # A block is a null route of an IP prefix.
        blocked = await stored_blocks.due(self._context.database, page_size=_HOSTS_MAX)
        has_more = await self._blocks.run(list(map(str, blocked)))
        # This step covers all null routes at once, so its subject is only a name for the log.
        has_more |= await self._announcers.run(["null routes"])
        firewall_ids = await firewalls.claim_update(self._context.database, for_ms=firewall_updates.RETRY_MS)
        has_more |= await self._firewalls.run(firewall_ids)
        has_more |= await self._checks.run(await host_checks.list_leftover_resources(self._context.database))
        has_more |= await self._hosts.run(await room.marked(self._context.database, limit=_HOSTS_MAX))
        unsettled = await stored_clusters.list_unsettled_booking_ids(self._context.database, page_size=_HOSTS_MAX)
        has_more |= await self._clusters.run(unsettled)
        # Floating IP addresses are stepped after the hosts, which may just have released one. They are stepped in this
        # controller so that no backup or migration delays their failover.
        has_more |= await self._addresses.run()
        # Release 0.3.0 stored requests in the row of the floating IP address. Turn these into workflows.
        due = await stored_addresses.due(self._context.database, page_size=_HOSTS_MAX)
        has_more |= await self._legacy_address_requests.run(list(map(str, due)))
        contested = await contest_endings.list_instances_to_clear(self._context.database, page_size=_HOSTS_MAX)
        has_more |= await self._contests.run(contested)
        return has_more

    async def _step_firewall(self, firewall_id: str) -> bool:
        await self._context.database.retrying(
            partial(firewall_updates.take_step, self._context, firewall_id=firewall_id)
        )
        return _MORE_WORK

    async def _step_check(self, subject: str) -> bool:
        """Remove a resource, such as a test VM, that a full check of a host has left behind."""
        await self._context.database.retrying(partial(checks.remove_leftover, self._context, subject=subject))
        return _NO_MORE_WORK

    async def _step_contest(self, instance_id: str) -> bool:
        """Clear the `contested` flag of an instance's IP addresses once their previous hosts have released them."""
        await self._context.database.retrying(
            partial(contest_endings.clear_contested_flags, self._context, instance_id=instance_id)
        )
        return _NO_MORE_WORK

    async def _step_cluster(self, booking_id: str) -> bool:
        await self._context.database.retrying(
            partial(clusters.mark_ready_or_roll_back, self._context, booking_id=booking_id)
        )
        return _NO_MORE_WORK

    async def _step_block(self, prefix: str) -> bool:
        step = partial(address_blocks.take_step, self._context, prefix=ip_network(prefix))
        await self._context.database.retrying(step)
        return _NO_MORE_WORK

    async def _step_announcers(self, _: str) -> bool:
        """Store the changes to the null routes that each host announces over BGP."""
        for node_id, changes in (await block_announcers.list_pending_route_changes(self._context.database)).items():
            await self._context.database.retrying(
                partial(block_announcers.store_route_changes, node_id=node_id, changes=changes)
            )
        return _NO_MORE_WORK

    async def _step_address(self, prefix: str) -> bool:
        await floating_addresses.take_step(self._context, ip_network(prefix))
        return _NO_MORE_WORK

    async def _step_host(self, node_id: str) -> bool:
        async def work(transaction: Transaction) -> None:
            await query_plans.use_generic(transaction)
            await hosts.reconcile(self._context, transaction, node_id)

        await self._context.database.retrying(work)
        return _NO_MORE_WORK


async def _only_log(_subject: str, _error: str) -> None:
    """Do nothing: the loop has logged the error, and the address, cluster or firewall shows that it is waiting."""
