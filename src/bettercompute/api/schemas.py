"""Turns stored nodes, commands and join tokens into the models that the API answers with."""

from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence
from typing import Annotated, Any

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import DecodeError

from bettercompute.api import hosts
from bettercompute.api.refusals import refusals_of
from bettercompute.delivery.commands import TERMINAL, CommandState
from bettercompute.models.commands import CommandShape, OutputShape
from bettercompute.models.model import Model, OneOf, Time
from bettercompute.models.nodes import (
    ConditionShape,
    DriverShape,
    HostShape,
    Label,
    LoadShape,
    LockShape,
    NodeDetail,
    RevocationShape,
    SectionShape,
    SessionShape,
)
from bettercompute.models.times import rfc3339 as rfc3339  # noqa: PLC0414 - most routes import it from here
from bettercompute.protocol import messages
from bettercompute.protocol.capabilities import DRIVER_LABEL_PREFIX
from bettercompute.protocol.frames import ProtocolError
from bettercompute.protocol.kinds import KINDS, decode_result
from bettercompute.services import scripts
from bettercompute.session import node_locks
from bettercompute.session.node_locks import Lock
from bettercompute.store.api_tokens import Login
from bettercompute.store.attestation import NodeAttestation
from bettercompute.store.commands import Command, OutputPiece
from bettercompute.store.conditions import Condition
from bettercompute.store.inventory import StoredSection
from bettercompute.store.nodes import Node
from bettercompute.store.tokens import Token


def message_json(message: messages.ProtoMessage) -> dict[str, Any]:
    """Return a message as protobuf's JSON, with the field names used in the .proto files."""
    return MessageToDict(message, preserving_proto_field_name=True)


class TokenShape(Model):
    """A join token without its secret."""

    token_id: str
    """A UUID that names the token in lists and in the audit log. It lets nobody join."""
    state: Annotated[str, OneOf(("unused", "partly-used", "used", "expired", "revoked"))]
    """Machines can join with it while it is `unused` or `partly-used`."""
    role: str
    """The role that a machine gets by joining with it."""
    site: str
    """The site that a machine joins with it."""
    node_id: str | None
    """The only id that a machine may take with it. Null: any free id."""
    used_node_id: str | None
    """The node that has used it up. Null: none has."""
    created_at: Time
    """When it was made."""
    created_by: str
    """The name of the API token or user that made it."""
    expires_at: Time | None
    """No machine joins with it after this time."""
    used_at: Time | None
    """When it was used up. Null: it has uses left."""
    uses: int
    """How many machines may join with it."""
    uses_left: int
    """How many more machines may join with it."""
    labels: dict[str, str]
    """The labels that a machine gets by joining with it."""
    account: str | None = None
    """The cloud account whose instances may join with this token."""
    allowed_kinds: list[str] | None = None
    """The only kinds of command that its nodes are sent. Null: all."""


def labels_of(node: Node) -> list[Label]:
    """Return a node's labels, both those set by the control plane and those set by operators."""
    labels = [Label(key=key, value=value, source="system") for key, value in node.system_labels.items()]
    return labels + [Label(key=key, value=value, source="operator") for key, value in node.operator_labels.items()]


def node_fields(node: Node, *, host: HostShape | None, now_ms: int) -> dict[str, Any]:
    """Return the fields of a `NodeShape`."""
    session = node.session
    return {
        "node_id": node.node_id,
        "site": node.site,
        "role": node.role,
        "state": node.state,
        "state_reason": node.state_reason,
        "state_changed_at": rfc3339(node.state_changed_at_ms),
        "joined_at": rfc3339(node.joined_at_ms),
        "tenant_controlled": node.tenant_controlled,
        "spec_generation": node.spec_generation,
        "observed_generation": node.observed_generation,
        "applied_generation": node.applied_generation,
        **_restriction_fields(node, now_ms=now_ms),
        "labels": labels_of(node),
        "host": host,
        "session": SessionShape(
            gateway_id=session.gateway_id,
            session_id=session.session_id,
            epoch=session.session_epoch,
            boot_id=session.boot_id,
            journal_id=session.journal_id,
            daemon_version=session.daemon_version,
            trust_version=session.trust_version,
            capabilities=list(session.capabilities),
            upgrade_only=session.upgrade_only,
            peer_address=session.peer_address,
            connected_at=rfc3339(session.connected_at_ms),
            last_seen_at=rfc3339(session.last_seen_ms),
            last_seen_age_ms=None if session.last_seen_ms is None else max(0, now_ms - session.last_seen_ms),
            disconnected_at=rfc3339(session.disconnected_at_ms),
        ),
    }


def _restriction_fields(node: Node, *, now_ms: int) -> dict[str, Any]:
    """Return the restrictions, if any, that operators or the control plane have put on a node."""
    fields: dict[str, Any] = {"lock": None, "revoked": None, "quarantined": None}
    if node.locked_by is not None:
        stored = Lock(by=node.locked_by, reason=node.lock_reason or "", until_ms=node.locked_until_ms)
        lock = node_locks.in_force(stored, now_ms=now_ms)  # None: it has expired
        if lock is not None:
            fields["lock"] = LockShape(
                by=lock.by, reason=lock.reason, since=rfc3339(node.locked_at_ms), until=rfc3339(lock.until_ms)
            )
    if node.revoked_at_ms is not None:
        fields["revoked"] = RevocationShape(
            by=node.revoked_by, reason=node.revoked_reason or "", at=rfc3339(node.revoked_at_ms)
        )
    if node.quarantined_at_ms is not None:
        fields["quarantined"] = RevocationShape(
            by=None, reason=node.quarantine_reason or "", at=rfc3339(node.quarantined_at_ms)
        )
    return fields


def node_detail(
    node: Node,
    *,
    conditions: Sequence[Condition],
    sections: Mapping[str, StoredSection],
    attestation: NodeAttestation | None,
    driver_methods: Mapping[str, Mapping[str, bool]] | None = None,
    now_ms: int,
) -> NodeDetail:
    """Return a node's details. An undecodable section is listed, but left out of `inventory`.

    A section is one part of the inventory. It `agrees` if it matches the hash that the node last reported.
    """
    inventory = messages.NodeInventory()
    for name, section in sections.items():
        if name in messages.NodeInventory.DESCRIPTOR.fields_by_name:
            try:
                getattr(inventory, name).ParseFromString(section.body)
            except DecodeError:
                inventory.ClearField(name)  # type: ignore[arg-type]  # checked to be one of its fields
    return NodeDetail(
        **node_fields(node, host=hosts.host_of(sections), now_ms=now_ms),
        conditions=[
            ConditionShape(
                type=item.type,
                status=item.status,
                reason=item.reason,
                message=item.message,
                changed_at=rfc3339(item.changed_at_ms),
            )
            for item in conditions
        ],
        # `driver_methods` maps each driver to its methods, and each method to whether it is destructive.
        drivers=[
            DriverShape(
                name=name,
                version=version,
                methods=sorted(method for method, destructive in methods.items() if not destructive),
                destructive_methods=sorted(method for method, destructive in methods.items() if destructive),
            )
            for name, methods in sorted((driver_methods or {}).items())
            if (version := node.system_labels.get(DRIVER_LABEL_PREFIX + name))
        ],
        inventory=message_json(inventory),
        inventory_sections={
            name: SectionShape(
                sha256=section.sha256.hex(), received_at=rfc3339(section.received_at_ms), agrees=section.agrees
            )
            for name, section in sections.items()
        },
        **_attestation_fields(attestation),
        load=_load(node.session.load),
    )


def _load(body: bytes | None) -> LoadShape | None:
    if body is None:
        return None
    load = messages.NodeLoad.FromString(body)
    return LoadShape(**{name: getattr(load, name) for name in LoadShape.model_fields})


def _attestation_fields(attestation: NodeAttestation | None) -> dict[str, Any]:
    """Return the verification result of a node's signed status report, and the refusals that the node reports."""
    return {
        "attestation": "none" if attestation is None else attestation.attestation,
        "attestation_reason": "" if attestation is None else attestation.reason,
        "attested_at": None if attestation is None else rfc3339(attestation.attested_at_ms),
        "refusals": [] if attestation is None else refusals_of(attestation.report),
    }


def command_shape(command: Command, *, now_ms: int, login: Login) -> CommandShape:
    """Return a command as JSON, leaving out an undecodable result.

    `login` is the account on nodes that the caller's token may use. Scripts that it may not run are hidden.
    """
    is_shown = scripts.is_shown(command.kind, login=login)
    return CommandShape(
        id=command.command_id,
        node_id=command.node_id,
        kind=command.kind,
        lane=messages.Lane.Name(messages.Lane.ValueType(command.lane)).removeprefix("LANE_").lower(),
        state=command.state.name.lower(),
        reason=command.reason,
        message=command.message,
        overdue=command.overdue,
        batch_id=command.batch_id,
        payload=dict(command.payload) if is_shown else {},
        result=_result(command) if is_shown else None,
        withheld=not is_shown,
        attestation=command.attestation,
        attestation_reason=command.attestation_reason,
        # The node's last update came over a WebSocket, so only a verified signature (attestation) proves its sender.
        unauthenticated=command.unauthenticated and command.attestation != "verified",
        progress=None if command.state in TERMINAL else progress_json(command.progress),
        attempt=command.attempt,
        age_ms=max(0, now_ms - command.created_at_ms),
        created_at=rfc3339(command.created_at_ms),
        created_by=command.created_by,
        not_before=rfc3339(command.not_before_ms),
        asked_not_before=rfc3339(command.asked_not_before_ms),
        not_after=rfc3339(command.not_after_ms),
        timeout_ms=command.timeout_ms,
        cancel_requested_at=rfc3339(command.cancel_requested_at_ms),
        dispatched_at=rfc3339(command.dispatched_at_ms),
        acked_at=rfc3339(command.acked_at_ms),
        running_at=rfc3339(command.running_at_ms),
        started_at=rfc3339(command.started_at_ms),
        finished_at=rfc3339(command.finished_at_ms),
    )


def progress_json(progress: bytes | None) -> dict[str, Any] | None:
    """Return a serialized CommandProgress as JSON."""
    return None if progress is None else message_json(messages.CommandProgress.FromString(progress))


def output_shapes(pieces: Sequence[OutputPiece], *, from_offset: int) -> list[OutputShape]:
    """Return output chunks, each with the size of the gap before it.

    Output is missing if it exceeded the node's or the control plane's limit, or was written while the node was offline.
    """
    shapes = []
    expected_offset = from_offset
    for chunk in pieces:
        gap_bytes = max(chunk.dropped_bytes, chunk.output_offset - expected_offset)
        data = base64.b64encode(chunk.data).decode()
        shapes.append(OutputShape(offset=chunk.output_offset, data_base64=data, dropped_bytes=gap_bytes))
        expected_offset = next_offset((chunk,), from_offset=expected_offset)
    return shapes


def next_offset(pieces: Sequence[OutputPiece], *, from_offset: int) -> int:
    """Return the offset to request after these chunks."""
    # Advance by at least 1, so that an empty last chunk is not returned again.
    return pieces[-1].output_offset + max(1, len(pieces[-1].data)) if pieces else from_offset


def _result(command: Command) -> dict[str, Any] | None:
    kind = KINDS.get(command.kind)
    if kind is None or command.result is None:
        return None
    # A failed command usually has an empty result. Show only a non-empty one, such as a script's output.
    if command.state is not CommandState.SUCCEEDED and not command.result:
        return None
    try:
        return message_json(decode_result(kind, command.result))
    except ProtocolError:
        return None


def token_shape(token: Token) -> TokenShape:
    """Return a join token as JSON, with its state derived from its uses, expiry and revocation."""
    state = "unused"
    if token.revoked_at_ms is not None:
        state = "revoked"
    elif token.used_at_ms is not None:
        state = "used"
    elif token.expired:
        state = "expired"
    elif token.uses_left < token.uses:
        state = "partly-used"
    return TokenShape(
        token_id=token.token_id,
        state=state,
        role=token.role,
        site=token.site,
        node_id=token.node_id,
        used_node_id=token.used_node_id,
        created_at=rfc3339(token.created_at_ms),
        created_by=token.created_by,
        expires_at=rfc3339(token.expires_at_ms),
        used_at=rfc3339(token.used_at_ms),
        uses=token.uses,
        uses_left=token.uses_left,
        labels=dict(token.labels),
        account=token.account,
        allowed_kinds=None if token.allowed_kinds is None else list(token.allowed_kinds),
    )
