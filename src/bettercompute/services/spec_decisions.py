"""Set parts of one node's spec for an operator: supersede older rollouts, and request approval where needed.

The node itself refuses values that lack approval, so this module only saves the operator a second step. See
docs/operate/approvals.md, "Specs".

A *part* is a section of a spec, or one field of it. A *unit* is a field of the section `host`, and approvers must sign
the values of some units. An approval *request* is a `spec.allow` command that carries such values. Approvers sign the
*batch* that the command belongs to. `approved_values` returns the values that need approval, whether signed or not.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.json_format import MessageToDict

from bettercompute import telemetry
from bettercompute.delivery.commands import CommandState
from bettercompute.delivery.spec_parts import section_of
from bettercompute.protocol import messages
from bettercompute.protocol.capabilities import SPEC_ALLOW
from bettercompute.protocol.kinds import ALLOW_KIND, KINDS
from bettercompute.protocol.powers import HOST_INSTANCES, POWERS, approved_values
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.approvals import quorum
from bettercompute.services.commands import payloads
from bettercompute.services.commands.cancel import withdraw_approval
from bettercompute.services.commands.enqueue import EnqueueRequest, Targets, enqueue_in
from bettercompute.services.context import ServiceContext
from bettercompute.services.specs import SpecResult, set_spec_in
from bettercompute.services.superseding import supersede_parts
from bettercompute.session.tunnels import TunnelReason
from bettercompute.store import commands, releases, rollouts, specs, superseding
from bettercompute.store.api_tokens import Login
from bettercompute.store.database import Queries, Transaction

__all__ = ["Decision", "allow_instances", "allow_payload", "decide", "withdraw_overtaken"]

_REQUESTS_READ_MAX: Final = 1_000
_SPEC_ROLLOUT_KIND: Final = ""  # a rollout of a spec has no command kind
# The values that need approval, by unit, such as `host.k8s_join`. Each section holds only that one unit.
_Values = Mapping[str, messages.HostSection]


@dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """The spec after the request, and the batch that approvers must sign before the node applies all of it."""

    result: SpecResult
    approval_batch_id: str | None = None


async def decide(
    context: ServiceContext,
    *,
    node_id: str,
    edit: Callable[[messages.NodeSpec], messages.NodeSpec],
    parts: Sequence[str],
    issued_by: str,
    why: str = "",
    expected_generation: int | None = None,
    dry_run: bool = False,
) -> Decision:
    """Apply `edit` to a node's spec and publish the result. Request approval for the values that need it.

    `parts` names what the operator has set. No older rollout sets these afterwards, even if the edit changed nothing.
    The caller has checked that `issued_by` may set these values.
    """
    async with context.database.transaction() as transaction:
        if not dry_run:
            older = await superseding.lock(transaction, kind=_SPEC_ROLLOUT_KIND, node_id=node_id)
            message = f"superseded by a spec that {issued_by} has set"
            await supersede_parts(
                context, transaction, older, node_ids=[node_id], parts=parts, asked_by=issued_by, message=message
            )
        previous = await specs.lock(transaction, node_id=node_id)
        result = await set_spec_in(
            context,
            transaction,
            node_id=node_id,
            edit=edit,
            issued_by=issued_by,
            why=why,
            expected_generation=expected_generation,
            dry_run=dry_run,
        )
        if dry_run or "host" not in map(section_of, parts):
            return Decision(result=result)
        before = {} if previous is None or previous.body is None else approved_values(previous.body.full.host)
        after = approved_values(result.spec.host)
        batch_id = await _request_approval(
            context, transaction, node_id=node_id, before=before, after=after, asked_by=issued_by
        )
        return Decision(result=result, approval_batch_id=batch_id)


async def allow_payload(queries: Queries, values: _Values) -> dict[str, Any] | None:
    """Return the payload of the `spec.allow` that these values need. None: they need no approval."""
    if not values or await quorum.approvers_for(queries, KINDS[ALLOW_KIND]) is None:
        return None
    payload = messages.SpecAllowPayload()
    for value in values.values():
        payload.host.MergeFrom(value)
    return MessageToDict(payload, preserving_proto_field_name=True)


async def allow_instances(
    context: ServiceContext, transaction: Transaction, node_ids: Sequence[str], *, asked_by: str
) -> str | None:
    """Ask approvers to let these nodes host instances. Return the batch to sign, or None if no approval is needed."""
    approvers = await quorum.approvers_for(transaction, KINDS[ALLOW_KIND])
    if approvers is None or POWERS[HOST_INSTANCES].tiers.isdisjoint(approvers.tiers):
        return None
    # A node reports its capacity (`room`) only once it is allowed to host instances.
    reports = await specs.signed_reports(transaction, node_ids=node_ids)
    waiting = [node_id for node_id in node_ids if node_id not in reports or not reports[node_id].HasField("room")]
    if not waiting:
        return None
    open_requests = await _open_requests(transaction, waiting, to_host_instances=True)
    batch_by_node = {request.node_id: request.batch_id for request in open_requests}
    without_request = [node_id for node_id in waiting if node_id not in batch_by_node]
    if not without_request:
        return batch_by_node[waiting[0]]
    run = EnqueueRequest(
        kind=ALLOW_KIND,
        payload={"instances": True},
        targets=Targets(node_ids=without_request),
        asked_by=asked_by,
        login=Login.ROOT,
    )
    return (await enqueue_in(context, transaction, run)).batch_id


async def withdraw_overtaken(
    context: ServiceContext, transaction: Transaction, new_specs: Mapping[str, messages.NodeSpec], *, asked_by: str
) -> None:
    """Withdraw the requests for values that a rollout has just replaced in these nodes' specs."""
    if await quorum.approvers_for(transaction, KINDS[ALLOW_KIND]) is None:
        return
    for request in await _open_requests(transaction, list(new_specs)):
        if not _contains(approved_values(new_specs[request.node_id].host), _values_of(request)):
            await _withdraw(context, transaction, request, asked_by=asked_by)


def _payload_of(request: commands.Command) -> messages.SpecAllowPayload:
    payload = payloads.read(KINDS[ALLOW_KIND], request.payload)
    assert isinstance(payload, messages.SpecAllowPayload), "the kind table names the payload"
    return payload


def _values_of(request: commands.Command) -> _Values:
    return approved_values(_payload_of(request).host)


def _contains(values: _Values, subset: _Values) -> bool:
    return all(values.get(name) == value for name, value in subset.items())


async def _request_approval(
    context: ServiceContext, transaction: Transaction, *, node_id: str, before: _Values, after: _Values, asked_by: str
) -> str | None:
    """Ask approvers for the values that are new or still unapproved, and withdraw requests for removed values.

    Return the batch to sign: the new one, or else that of an earlier request that still applies. None: there is none.
    """
    changed = {name for name in after if after[name] != before.get(name)}
    needing_approval = changed | await _units_awaiting_approval(transaction, node_id)
    batch_id = None
    already_requested: set[str] = set()
    for request in await _open_requests(transaction, [node_id]):
        values = _values_of(request)
        if _contains(after, values):
            batch_id = request.batch_id
            already_requested.update(values)
        else:
            await _withdraw(context, transaction, request, asked_by=asked_by)
            # The withdrawn request may also have had values that are still in the spec. Request those again.
            needing_approval |= {name for name, value in values.items() if after.get(name) == value}
    to_request = needing_approval - already_requested
    payload = await allow_payload(transaction, {name: value for name, value in after.items() if name in to_request})
    if payload is None:
        return batch_id
    await _check_daemon_can_await_approval(transaction, node_id)
    run = EnqueueRequest(
        kind=ALLOW_KIND, payload=payload, targets=Targets(node_ids=[node_id]), asked_by=asked_by, login=Login.ROOT
    )
    return (await enqueue_in(context, transaction, run)).batch_id


async def _units_awaiting_approval(queries: Queries, node_id: str) -> set[str]:
    """Return the units that the node has last reported as waiting for approvers."""
    newest = await specs.newest(queries, node_id=node_id)
    sections = () if newest is None else messages.StatusReport.FromString(newest.report).sections
    return {unit.unit for state in sections for unit in state.units if unit.reason == TunnelReason.APPROVAL_REQUIRED}


async def _open_requests(
    queries: Queries, node_ids: Sequence[str], *, to_host_instances: bool = False
) -> list[commands.Command]:
    """Return the nodes' unsent `spec.allow` commands, except those that belong to rollouts.

    By default these are the requests for values. `to_host_instances` selects those from `allow_instances` instead.
    """
    pending = await commands.list_page(
        queries, page_size=_REQUESTS_READ_MAX, node_ids=node_ids, kind=ALLOW_KIND, states=[CommandState.PENDING]
    )
    pending = [request for request in pending if _payload_of(request).instances == to_host_instances]
    if not pending:
        return []
    owning_rollouts = await rollouts.get(queries, rollout_ids=[command.batch_id or "" for command in pending])
    rollout_ids = {rollout.rollout_id for rollout in owning_rollouts}
    return [command for command in pending if command.batch_id not in rollout_ids]


async def _withdraw(
    context: ServiceContext, transaction: Transaction, request: commands.Command, *, asked_by: str
) -> None:
    why = f"superseded by a spec that {asked_by} has set"
    batch_id = request.batch_id or ""
    is_only_node_of_batch = await commands.nodes_of_batch(transaction, batch_id=batch_id) == [request.node_id]
    if is_only_node_of_batch:
        await withdraw_approval(transaction, batch_id=batch_id, cancelled_by=asked_by, why=why)
    await commands.request_cancel(
        transaction,
        command_ids=[request.command_id],
        requested_by=asked_by,
        reason=why,
        draw_id=context.world.ids.uuid7,
        event_type=telemetry.EVENT_COMMAND_FINISHED,
    )


async def _check_daemon_can_await_approval(queries: Queries, node_id: str) -> None:
    for daemon in await releases.daemons(queries, node_ids=[node_id]):
        if daemon.version and SPEC_ALLOW not in daemon.capabilities:
            raise refuse(
                Reason.CONFLICT,
                f"approvers must sign this value, and the bcd of {node_id} is too old to wait for them: upgrade it, or "
                f"set the value with `better-compute rollouts spec --node {node_id}`, which waits before it publishes",
            )
