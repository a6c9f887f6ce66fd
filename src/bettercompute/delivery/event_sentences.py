"""Published events as sentences: what happened, to which node, and why."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from bettercompute import telemetry
from bettercompute.delivery.commands import CommandState
from bettercompute.delivery.differences import describe, describe_instance
from bettercompute.text.nouns import workflow_noun
from bettercompute.text.quantities import format_age
from bettercompute.text.quoting import describe_fields

Payload = Mapping[str, Any]

SUCCEEDED_STATE: Final = int(CommandState.SUCCEEDED)


def describe_event(event: Mapping[str, Any]) -> str:
    """Return an event as one sentence. For a type that this release does not know, list its first fields."""
    payload = event["payload"]
    node = event["node_id"] or payload.get("nodeId") or "?"
    if event["type"] in _SENTENCES:
        return _SENTENCES[event["type"]](node, payload)
    fields = describe_fields({name: value for name, value in payload.items() if name != "nodeId"})
    return f"{node}: {event['type']}" + (f" ({fields})" if fields else "")


def style_of(event: Mapping[str, Any]) -> str:
    """Return an event's colour: red for trouble, yellow for a warning."""
    if event["type"].startswith("security."):
        return "red"
    if event["type"] == telemetry.EVENT_COMMAND_FINISHED:
        return "" if event["payload"].get("state") == SUCCEEDED_STATE else "yellow"
    if event["type"] in {telemetry.EVENT_INSTANCE_CHANGED, telemetry.EVENT_INSTANCE_WORKFLOW_CHANGED}:
        return {"lost": "red", "failed": "yellow"}.get(event["payload"].get("state"), "")
    return "yellow" if event["type"] in _WARNINGS else ""


_WARNINGS: Final = {
    telemetry.EVENT_NODE_UNREACHABLE,
    telemetry.EVENT_NODE_FENCED,
    telemetry.EVENT_NODE_SPEC_OVERTAKEN,
    telemetry.EVENT_NODE_MEMORY_LOW,
    telemetry.EVENT_ROLLOUT_HALTED,
    telemetry.EVENT_BOOKING_AT_RISK,
    telemetry.EVENT_DISPATCH_PAUSED,
    telemetry.EVENT_APPROVAL_WAITING,
    telemetry.EVENT_APPROVAL_SET_PROPOSED,
    telemetry.EVENT_INSTANCE_FAILED,
    telemetry.EVENT_INSTANCE_CONNECTION_LIMIT_REACHED,
    telemetry.EVENT_INSTANCE_GUEST_AGENT_FAILED,
    telemetry.EVENT_BACKUP_OVERDUE,
    telemetry.EVENT_BACKUP_DAMAGED,
    telemetry.EVENT_MACHINE_FAILED,
}


def _because(payload: Payload) -> str:
    return f" ({payload['reason']})" if payload.get("reason") else ""


def _actor(payload: Payload) -> str:
    """Return who has acted. A sign-in link's token has an internal name, which ends with its customer."""
    return re.sub(r"^link\+[^:]*:([^~]*).*", r"\1 (in the portal)", str(payload.get("by", "?")))


def _by(payload: Payload) -> str:
    return f" by {_actor(payload)}" if payload.get("by") else ""


def _joined(node: str, payload: Payload) -> str:
    sentence = f"{node} joined" + (" again" if payload.get("rejoined") else "")
    sentence += f" from {payload['source']}" if payload.get("source") else ""
    return sentence + f", site {payload.get('site', '?')}, role {payload.get('role', '?')}"


def _connected(node: str, payload: Payload) -> str:
    sentence = f"{node} connected to {payload.get('gatewayId', '?')}"
    sentence += ", after a reboot" if payload.get("bootChanged") else ""
    if gap := payload.get("eventGap"):
        sentence += f"; its own events {gap[0]} to {gap[-1]} are lost"
    return sentence


def _for(payload: Payload) -> str:
    return f" for {format_age(payload['ttlMs'])}" if payload.get("ttlMs") else ""


def _locked(node: str, payload: Payload) -> str:
    return f"{node} was locked{_by(payload)}{_for(payload)}{_because(payload)}"


def _dispatch(payload: Payload, verb: str) -> str:
    what = f"dispatch of {payload['kind']}" if payload.get("kind") else "dispatch"
    return f"{what} was {verb}{_by(payload)}{_for(payload)}{_because(payload)}"


def _rollout(payload: Payload) -> str:
    return f"rollout {payload.get('rolloutId', '?')} of {payload.get('kind', '?')}"


def _command_finished(node: str, payload: Payload) -> str:
    state = int(payload.get("state", 0))
    name = CommandState(state).name.lower() if state in set(CommandState) else f"ended in state {state}"
    why = "" if payload.get("reason") == name else _because(payload)
    sentence = f"{payload.get('kind') or 'a command'} {name} on {node}{why}"
    return sentence if state == SUCCEEDED_STATE else f"{sentence}: {payload.get('commandId', '?')}"


def _duplicate_session(node: str, payload: Payload) -> str:
    times, minutes = payload.get("alternations", "?"), int(payload.get("windowSeconds", 0)) // 60
    sentence = f"two machines use the identity of {node}: they took turns {times} times within {minutes} min"
    return sentence + ("; it is quarantined" if payload.get("quarantined") else "")


def _not_attested(node: str, payload: Payload) -> str:
    subject = f"the result of {payload['kind']}" if payload.get("kind") else "a report"
    sentence = f"{subject} from {node} is {payload.get('attestation', 'not attested')}{_because(payload)}"
    return f"{sentence}: {payload['commandId']}" if payload.get("commandId") else sentence


def _instance_changed(node: str, payload: Payload) -> str:
    sentence = f"instance {payload.get('name', '?')} on {node} is {payload.get('state', '?')}{_because(payload)}"
    return sentence + ("; its host knew more than the database: was that restored?" if payload.get("adopted") else "")


def _explained(payload: Payload) -> str:
    return f": {payload['message']}" if payload.get("message") else _because(payload)


def _instance_failed(node: str, payload: Payload) -> str:
    owner = f" of {payload['owner']}" if payload.get("owner") else ""
    what = "is lost" if payload.get("state") == "lost" else "has failed"
    return f"instance {payload.get('name', '?')}{owner} on {node} {what}{_explained(payload)}"


def _machine_failed(_: str, payload: Payload) -> str:
    work = {"inspect": "inspection", "deploy": "deployment"}.get(payload.get("type", ""), payload.get("type", "?"))
    return f"the {work} of machine {payload.get('name', '?')} has failed{_explained(payload)}"


def _approval_waiting(_: str, payload: Payload) -> str:
    count = payload.get("commands", "?")
    return (
        f"{_actor(payload)} asks for approval of {count} command{'' if count == 1 else 's'} "
        f"({payload.get('kind', '?')}): better-compute approve {payload.get('batchId', '?')}"
    )


def _workflow_changed(node: str, payload: Payload) -> str:
    state = payload.get("state", "?")
    if state == "running":
        state = "is being cancelled" if payload.get("cancelRequested") else "has begun"
    else:
        state = "was cancelled" if state == "cancelled" else f"has {state}{_because(payload)}"
    noun = workflow_noun(str(payload.get("type", "?")))
    return f"the {noun} of instance {payload.get('name', '?')} on {node} {state}"


def _booking(node: str, payload: Payload) -> str:
    """Name a booking. The event of one with several nodes has no node."""
    owner = f" of {payload['owner']}" if payload.get("owner") else ""
    return f"booking {payload.get('bookingId', '?')}{owner}" + ("" if node == "?" else f" on {node}")


def _blocked(node: str, payload: Payload) -> str:
    instance = payload.get("instanceName", "?")
    return f"address {payload.get('prefix', '?')}" + (f" of instance {instance} on {node}" if instance else "")


def _why(payload: Payload) -> str:
    return f" ({payload['why']})" if payload.get("why") else ""


def _settings_changed(node: str, payload: Payload) -> str:
    did = describe_instance(payload, name=f"instance {payload.get('name', '?')} on {node}")
    return f"{_actor(payload)} {did}{_why(payload)}"


def _transferred(node: str, payload: Payload) -> str:
    former, new = (payload.get(key) or "no customer" for key in ("formerOwner", "owner"))
    instance = f"instance {payload.get('name', '?')} on {node}"
    return f"{_actor(payload)} transferred {instance} from {former} to {new}{_why(payload)}"


def _terms_changed(noun: str, payload: Payload) -> str:
    action = payload.get("action", "changed")
    values = f": {describe(payload)}" if action == "changed" else ""
    return f"{_actor(payload)} {action} {noun}{values}{_why(payload)}"


def _money(payload: Payload) -> str:
    return f"{payload.get('amount', '?')} {payload.get('currency', '')}"


_SENTENCES: Final[Mapping[str, Callable[[str, Payload], str]]] = {
    telemetry.EVENT_NODE_JOINED: _joined,
    telemetry.EVENT_NODE_CONNECTED: _connected,
    telemetry.EVENT_NODE_DISCONNECTED: lambda node, payload: f"{node} disconnected{_because(payload)}",
    telemetry.EVENT_NODE_UNREACHABLE: lambda node, payload: f"{node} is unreachable{_because(payload)}",
    telemetry.EVENT_NODE_LOCKED: _locked,
    telemetry.EVENT_NODE_UNLOCKED: lambda node, payload: f"{node} was unlocked{_by(payload)}",
    telemetry.EVENT_NODE_FORGOTTEN: lambda node, payload: f"{node} was forgotten{_by(payload)}{_because(payload)}",
    telemetry.EVENT_NODE_MEMORY_LOW: lambda node, payload: f"{node} is short of memory{_explained(payload)}",
    telemetry.EVENT_NODE_SPEC_OVERTAKEN: lambda node, payload: (
        f"{node} had a newer spec than the database, whose spec is now generation {payload.get('generation', '?')}: "
        "was the database restored?"
    ),
    telemetry.EVENT_ROLLOUT_STARTED: lambda _, payload: (
        f"{_rollout(payload)} was {'resumed' if payload.get('resumed') else 'started'}{_by(payload)}"
    ),
    telemetry.EVENT_ROLLOUT_PAUSED: lambda _, payload: (
        f"{_rollout(payload)} was paused{_by(payload)}{_because(payload)}"
    ),
    telemetry.EVENT_ROLLOUT_HALTED: lambda _, payload: f"{_rollout(payload)} has halted: {payload.get('message', '?')}",
    telemetry.EVENT_ROLLOUT_ENDED: lambda _, payload: f"{_rollout(payload)} has ended: {payload.get('state', '?')}",
    telemetry.EVENT_APPROVAL_WAITING: _approval_waiting,
    telemetry.EVENT_APPROVAL_SET_PROPOSED: lambda _, payload: (
        f"a new set of approvers was proposed{_by(payload)}{_because(payload)}, and waits for approval"
    ),
    telemetry.EVENT_DISPATCH_PAUSED: lambda _, payload: _dispatch(payload, "paused"),
    telemetry.EVENT_DISPATCH_RESUMED: lambda _, payload: _dispatch(payload, "resumed"),
    telemetry.EVENT_COMMAND_FINISHED: _command_finished,
    telemetry.EVENT_INSTANCE_CHANGED: _instance_changed,
    telemetry.EVENT_INSTANCE_CONFIRMED: lambda node, payload: (
        f"{node} has confirmed the change of instance {payload.get('name', '?')}"
    ),
    telemetry.EVENT_NODE_FENCED: lambda node, payload: (
        f"{node} was fenced from pool {payload.get('pool', '?')}{_by(payload)}{_because(payload)}"
    ),
    telemetry.EVENT_NODE_UNFENCED: lambda node, payload: (
        f"the fence of {node} in pool {payload.get('pool', '?')} was lifted"
    ),
    telemetry.EVENT_INSTANCE_FAILED: _instance_failed,
    telemetry.EVENT_INSTANCE_CONNECTION_LIMIT_REACHED: lambda node, payload: (
        f"instance {payload.get('name', '?')} on {node} is at its limit of connections"
    ),
    telemetry.EVENT_INSTANCE_GUEST_AGENT_FAILED: lambda node, payload: (
        f"the guest agent of instance {payload.get('name', '?')} on {node} has failed: {payload.get('reason', '?')}"
    ),
    telemetry.EVENT_INSTANCE_IMPORT_BEGUN: lambda node, payload: (
        f"the import of instance {payload.get('name', '?')} to {node} was begun{_by(payload)}"
    ),
    telemetry.EVENT_INSTANCE_IMPORT_FINISHED: lambda node, payload: (
        f"the import of instance {payload.get('name', '?')} to {node} was finished{_by(payload)}"
    ),
    telemetry.EVENT_MACHINE_FAILED: _machine_failed,
    telemetry.EVENT_INSTANCE_WORKFLOW_CHANGED: _workflow_changed,
    telemetry.EVENT_BACKUP_OVERDUE: lambda node, payload: (
        f"the backup of instance {payload.get('name', '?')} on {node} is overdue: "
        f"{payload.get('message') or 'it has not ended'}"
    ),
    telemetry.EVENT_BACKUP_DAMAGED: lambda node, payload: (
        f"backups of instance {payload.get('name', '?')} from {node} are damaged: {payload.get('message', '?')}"
    ),
    telemetry.EVENT_BOOKING_CHANGED: lambda node, payload: (
        f"{_booking(node, payload)} is {payload.get('state', '?')}{_because(payload)}"
    ),
    telemetry.EVENT_BOOKING_AT_RISK: lambda node, payload: f"{_booking(node, payload)} is at risk{_because(payload)}",
    telemetry.EVENT_BOOKING_GPUS_CHANGED: lambda node, payload: (
        f"{_booking(node, payload)} has got other GPUs{_because(payload)}"
    ),
    telemetry.EVENT_BOOKING_END_CHANGED: lambda node, payload: (
        f"{_booking(node, payload)} ends at {payload.get('after', '?')}, not at {payload.get('before', '?')}"
    ),
    telemetry.EVENT_CLUSTER_CHANGED: lambda node, payload: (
        f"cluster {payload.get('name', '?')} in {_booking(node, payload)} is {payload.get('state', '?')}"
        f"{_because(payload)}"
    ),
    telemetry.EVENT_INSTANCE_SETTINGS_CHANGED: _settings_changed,
    telemetry.EVENT_INSTANCE_TRANSFERRED: _transferred,
    telemetry.EVENT_ADDRESS_MOVED: lambda node, payload: (
        f"address {payload.get('prefix', '?')} went to instance {payload.get('instanceName', '?')} on {node}"
    ),
    telemetry.EVENT_REVERSE_DNS_CHANGED: lambda _, payload: (
        f"reverse DNS of {payload.get('address', '?')} was set to {payload.get('name') or 'the default'}{_by(payload)}"
    ),
    telemetry.EVENT_ADDRESS_BLOCKED: lambda node, payload: (
        f"{_actor(payload)} null-routed {_blocked(node, payload)}{_because(payload)}"
    ),
    telemetry.EVENT_ADDRESS_UNBLOCKED: lambda node, payload: (
        f"{_actor(payload)} lifted the null route of {_blocked(node, payload)}"
    ),
    telemetry.EVENT_VOLUME_CHANGED: lambda _, payload: (
        f"{_actor(payload)} asked to {payload.get('request', '?')} the volume {payload.get('name', '?')}"
    ),
    telemetry.EVENT_MACHINE_HANDED_OVER: lambda _, payload: (
        f"machine {payload.get('name', '?')} was handed over to {payload.get('owner', '?')}"
    ),
    telemetry.EVENT_MACHINE_TAKEN_BACK: lambda _, payload: (
        f"machine {payload.get('name', '?')} was taken back from {payload.get('owner', '?')}"
    ),
    telemetry.EVENT_CUSTOMER_CHANGED: lambda _, payload: _terms_changed(
        f"customer {payload.get('name', '?')}", payload
    ),
    telemetry.EVENT_PLAN_CHANGED: lambda _, payload: _terms_changed(f"plan {payload.get('name', '?')}", payload),
    telemetry.EVENT_PRICES_CHANGED: lambda _, payload: _terms_changed("prices", payload),
    telemetry.EVENT_LEDGER_DAY_CLOSED: lambda _, payload: (
        f"the ledger's day {payload.get('day', '?')} is closed: {payload.get('lines', '?')} lines, {_money(payload)}"
    ),
    telemetry.EVENT_LEDGER_CREDITED: lambda _, payload: (
        f"{_actor(payload)} put {_money(payload)} into the ledger of {payload.get('owner', '?')}{_why(payload)}"
    ),
    telemetry.EVENT_SPENDING_THRESHOLD_REACHED: lambda _, payload: (
        f"{payload.get('owner', '?')} has reached {payload.get('percent', '?')} % of its spending limit, "
        f"with {_money(payload)}"
    ),
    telemetry.EVENT_TRAFFIC_THRESHOLD_REACHED: lambda _, payload: (
        f"{payload.get('owner') or 'no customer'}: {payload.get('percent', '?')} % of the month's traffic is used"
        + (f" by instance {payload['instanceId']}" if payload.get("instanceId") else "")
    ),
    telemetry.EVENT_DUPLICATE_SESSION: _duplicate_session,
    telemetry.EVENT_NODE_QUARANTINED: lambda node, payload: f"{node} was quarantined{_because(payload)}",
    telemetry.EVENT_NODE_REVOKED: lambda node, payload: f"{node} was revoked{_by(payload)}{_because(payload)}",
    telemetry.EVENT_SUPERSEDED_CERTIFICATE: lambda node, payload: (
        f"{node}: a replaced certificate was used again, from {payload.get('address') or 'an unknown address'}"
    ),
    telemetry.EVENT_RESULT_NOT_ATTESTED: _not_attested,
    telemetry.EVENT_REPORT_NOT_ATTESTED: _not_attested,
}
