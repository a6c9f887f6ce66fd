"""`pools check`: let each agent test the pool, and add the results of the hosts' probes.

A *check* is a command that makes a storage agent test its access to Ceph. A *probe* is a host's own test that it can
write to the pool, with a key that an agent has made for that purpose. Each new key raises the host's `probe_serial`,
and `probed_serial` is the one that the host has tested. A *fenced* host is locked out of the pool.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from bettercompute.capacity.placement import missing_capability
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.kinds import STORAGE_CHECK_KIND
from bettercompute.protocol.simulated import SIMULATED_FSID
from bettercompute.services.context import ServiceContext
from bettercompute.services.node_signatures import with_signed_results
from bettercompute.services.storage import agents, colocation, disks, probes
from bettercompute.store import capacity, commands, conditions, pools
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.pools import Pool, PoolHost
from bettercompute.text.quoting import printable

__all__: list[str] = []

_UNREACHABLE_CONDITION: Final = "PoolUnreachable"


class Finding(NamedTuple):
    """The result of one check. `outcome` is `ok`, `warning`, `failed` or `skipped`."""

    node_id: str
    name: str
    outcome: str
    message: str


async def begin(context: ServiceContext, transaction: Transaction, name: str, *, asked_by: str) -> None:
    """Send a check to each connected agent of a pool, and request a new status of the pool."""
    pool = await disks.find(transaction, name)  # refuses an unknown name
    await pools.lock(transaction, pool.name)
    pool = await disks.find(transaction, name)  # read again under the lock
    payload = messages.StorageCheckPayload(pool=pool.message)
    command_ids = []
    for node_id in pool.agents:
        single_agent_pool = replace(pool, agents=[node_id])  # leaves `agents.send` no other choice
        purpose = f"check of pool {name}"
        if sent := await agents.send(
            context, transaction, single_agent_pool, STORAGE_CHECK_KIND, payload, asked_by=asked_by, purpose=purpose
        ):
            command_ids.append(sent)
    await pools.set_checks(transaction, name, command_ids)
    await pools.set_progress(transaction, name, problem="")  # makes the pool's status due now
    pools.wake_controller(transaction)


async def findings(queries: Queries, pool: Pool) -> tuple[bool, list[Finding]]:
    """Return whether the last check is done, and what it has found so far."""
    outcomes = await _outcomes_of_last_check(queries, pool)
    by_agent = {command.node_id: command for command in outcomes}
    awaits_agent = False
    found = []
    for node_id in pool.agents:
        command = by_agent.get(node_id)
        # `is_stranded`: the command is unfinished, and its agent is offline or overdue.
        if command is None or command.is_stranded:
            found.append(Finding(node_id, "agent", "failed", "it was not connected: start its bcd, and check again"))
        elif command.result is not None:
            found += _findings_in(command.result, node_id=node_id)
        elif command.ended:
            found.append(Finding(node_id, "agent", "failed", printable(command.message or command.reason)))
        else:
            awaits_agent = True
    if not any(finding.outcome == "failed" for finding in found) and pool.problem:
        found.append(Finding("", "status", "failed", pool.problem))
    # `begin` has also requested a new status of the pool. `is_due` stays set until that has arrived.
    awaits_status = pool.is_due and bool(outcomes)
    hosts = await pools.hosts(queries, pool=pool.name)
    awaits_probe = any(map(probes.is_result_pending, hosts))
    is_done = not (awaits_agent or awaits_status or awaits_probe)
    return is_done, found + await list_host_findings(queries, pool, hosts)


async def faults(queries: Queries, listed: Sequence[Pool]) -> dict[str, list[Finding]]:
    """Return by pool the failures and warnings of its agents' last check and its hosts' probes."""
    pool_of = {command_id: pool for pool in listed for command_id in pool.check_ids}
    sent = await commands.get_many(queries, command_ids=list(pool_of))
    succeeded = [command for command in sent if int(command.state) == messages.COMMAND_STATE_SUCCEEDED]
    signed = {command.command_id: command for command in await with_signed_results(queries, succeeded)}
    found: dict[str, list[Finding]] = {pool.name: [] for pool in listed}
    for command_id, pool in pool_of.items():
        if (command := signed.get(command_id)) and command.node_id in pool.agents:
            result = messages.StorageCheckResult.FromString(command.result or b"")
            pool_findings = _findings_in(result, node_id=command.node_id)
            found[pool.name] += (finding for finding in pool_findings if finding.outcome in {"failed", "warning"})
    for host in await pools.hosts(queries):
        if host.problem and host.connected and host.pool in found:
            found[host.pool].append(Finding(host.node_id, "host", "failed", host.problem))
    return {name: sorted(pool_findings, key=_urgency) for name, pool_findings in found.items()}


def _urgency(finding: Finding) -> tuple[str, bool]:
    """Sort failures first, and last the warning that has no remedy, because `doctor` shows only the first finding."""
    return finding.outcome, finding.name == "key-snapshot"  # "failed" sorts before "warning"


async def is_running(queries: Queries, pool: Pool) -> bool:
    """Return whether a connected agent has yet to answer the last check."""
    return any(not (command.ended or command.is_stranded) for command in await _outcomes_of_last_check(queries, pool))


async def is_outdated(queries: Queries, pool: Pool, *, ceph_version: str, monitors: Sequence[str]) -> bool:
    """Return whether the last check saw another Ceph release or other monitors, or its commands have been deleted.

    `pool` is the row as it was before the status that reported `ceph_version` and `monitors`.
    """
    if not pool.check_ids:
        return False
    if (last := await commands.get(queries, command_id=pool.check_ids[0])) is None:
        return True
    has_changed = pool.ceph_version != ceph_version or set(pool.monitors) != set(monitors)
    # A check that was sent after the previous status may have seen the new state already.
    check_saw_old_state = last.created_at_ms <= (pool.status_at_ms or 0)
    return has_changed and check_saw_old_state


async def list_host_findings(queries: Queries, pool: Pool, hosts: Sequence[PoolHost]) -> list[Finding]:
    """Return one finding for each of these hosts."""
    node_ids = [host.node_id for host in hosts]
    addresses_by_host = await colocation.addresses_of(queries, node_ids)
    label = capabilities.LABEL_PREFIX + capabilities.INSTANCE_POOLS
    labelled_hosts = await capacity.hosts(queries, node_ids=node_ids, label_keys=[label])
    incapable = {host.node_id for host in labelled_hosts if missing_capability(host, [capabilities.INSTANCE_POOLS])}
    unfenceable = await colocation.find_unfenceable_hosts(queries, pool, hosts)
    found = []
    for host in hosts:
        addresses = addresses_by_host[host.node_id]
        host_conditions = await conditions.of_node(queries, node_id=host.node_id)
        active = (condition for condition in host_conditions if condition.status == conditions.TRUE)
        unreachable = next((condition for condition in active if condition.type == _UNREACHABLE_CONDITION), None)
        outcome, message = "ok", f"it writes to the pool from {host.address}"
        if host.node_id in incapable:
            outcome = "failed"
            message = "install ceph-common and qemu-block-extra there, and upgrade or restart its bcd"
        elif host.problem:
            outcome, message = "failed", host.problem
        elif unreachable is not None:
            outcome, message = "failed", printable(unreachable.message)
        elif host.fence_state:
            outcome, message = "warning", "it is fenced, or about to be"
        elif addresses and host.address not in addresses and pool.fsid != SIMULATED_FSID:
            listed = printable(", ".join(addresses[:5]))
            outcome = "warning"
            message = f"it has {listed}, and its keys work only from {host.address}: correct --address"
        elif host.node_id in unfenceable:
            outcome = "failed" if pool.failover else "warning"
            message = ": ".join(unfenceable[host.node_id])  # the problem and its fix
        elif why := _why_untried(host):
            outcome, message = "warning", f"it has not tried the pool: {why}"
        found.append(Finding(host.node_id, "host", outcome, message))
    return found


def _why_untried(host: PoolHost) -> str:
    if not host.connected:
        return "it is offline"
    if not host.probe_serial:
        return "no agent has made its key yet, which takes a bcd newer than 0.4.0 there"
    # The host's daemon has reported no support for probes.
    if host.probed_serial is None:
        return "check again, and upgrade its bcd if that is 0.4.0"
    return "its answer has not arrived yet" if probes.is_result_pending(host) else ""


async def _outcomes_of_last_check(queries: Queries, pool: Pool) -> list[agents.Outcome[messages.StorageCheckResult]]:
    return [await agents.outcome(queries, check_id, messages.StorageCheckResult) for check_id in pool.check_ids]


def _findings_in(result: messages.StorageCheckResult, *, node_id: str) -> list[Finding]:
    return [Finding(node_id, *map(printable, (check.name, check.outcome, check.message))) for check in result.checks]
