"""Describe a batch to its approver, from the same bytes that the nodes will receive.

Approvers need not trust the control plane. This module computes the batch's Merkle root from the commands and parses
each command as a node does. If the batch is inconsistent, or if this release cannot read all of it, it is refused
instead of being shown in part. See docs/operate/approvals.md.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from bettercompute.errors import Refused
from bettercompute.pki import quorum
from bettercompute.protocol import messages
from bettercompute.protocol.frames import has_unknown_fields
from bettercompute.protocol.kinds import (
    BMC_POWER_KIND,
    BMC_ROTATE_KIND,
    HTTP_KIND,
    IMAGE_KIND,
    KINDS,
    WIPE_KIND,
    CommandKind,
    unpack_payload,
)
from bettercompute.protocol.statuses import Reason, refuse

# A batch with a disk kind is a deployment or a wipe. Only those, and the move of a switch port, may mix kinds.
_DISK_KINDS = frozenset({WIPE_KIND, IMAGE_KIND})
_BMC_KINDS = frozenset({BMC_POWER_KIND, BMC_ROTATE_KIND})
_PORT_KINDS = frozenset({BMC_POWER_KIND, HTTP_KIND})
_MACHINE_KINDS = _DISK_KINDS | _PORT_KINDS | {"node.reboot"}


@dataclass(frozen=True, slots=True, kw_only=True)
class OfferedCommand:
    """A command as the API returns it."""

    command_id: str
    node_id: str
    kind: str
    body: bytes
    machine: str = ""
    """The machine that it acts on. It only groups the commands: their payloads identify the hardware."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MachineReview:
    """The commands for one machine."""

    name: str
    commands: tuple[tuple[str, messages.ProtoMessage], ...]
    """The node and the payload of each, in the order in which they were made."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Review:
    """A consistent batch, with everything that its approver must know."""

    approval: messages.BatchApproval
    """The content to sign, without signatures."""
    trust_domain: str
    kind: CommandKind
    """The first of `kinds`."""
    node_ids: tuple[str, ...]
    payloads: tuple[tuple[messages.ProtoMessage, int], ...]
    """Each distinct payload with its number of commands, the most frequent first."""
    issued_by: tuple[str, ...]
    issued_at_ms: int
    """The time at which the first command was created."""
    not_before_ms: int
    """No command starts earlier. 0: they start at once."""
    timeout_ms: int
    """The longest timeout of any command."""
    kinds: tuple[CommandKind, ...] = ()
    machines: tuple[MachineReview, ...] = ()
    """All commands by machine, if the batch writes to disks or is for BMCs."""


def review(*, batch_id: str, scope_root: bytes, not_after_ms: int, commands: Sequence[OfferedCommand]) -> Review:
    """Return a description of the batch. Refuse a batch whose commands do not match its root, with BAD_PROOF."""
    if not commands:
        raise _bad_batch(batch_id, "it has no commands")
    bodies = [_body(batch_id, command) for command in commands]
    if _scope_root_of(commands, bodies) != scope_root:
        raise _bad_batch(batch_id, "its scope root does not match its commands")
    if any(body.not_before_ms >= not_after_ms for body in bodies):
        raise _bad_batch(batch_id, "some commands are scheduled to start after the approval expires")
    names, domains = {body.kind for body in bodies}, {body.trust_domain for body in bodies}
    of_machines = _may_mix_kinds(names)
    if (len(names) != 1 and not of_machines) or len(domains) != 1:
        raise _bad_batch(batch_id, f"it mixes kinds or trust domains: {', '.join(sorted(names | domains))}")
    if bodies[0].kind not in KINDS:
        raise _bad_batch(batch_id, f"kind {bodies[0].kind} is not known to this release: approve it with a newer one")
    kinds = tuple(kind for kind in KINDS.values() if kind.name in names)
    payloads = Counter((body.kind, _payload_bytes(batch_id, KINDS[body.kind], body)) for body in bodies)
    return Review(
        approval=messages.BatchApproval(
            batch_id=batch_id, scope_root=scope_root, scope_size=len(commands), not_after_ms=not_after_ms
        ),
        trust_domain=domains.pop(),
        kind=kinds[0],
        node_ids=tuple(sorted({body.node_id for body in bodies})),
        payloads=tuple(
            (KINDS[kind].payload.FromString(payload), count) for (kind, payload), count in payloads.most_common()
        ),
        issued_by=tuple(sorted({body.issued_by for body in bodies})),
        issued_at_ms=min(body.issued_at_ms for body in bodies),
        not_before_ms=min(body.not_before_ms for body in bodies),
        timeout_ms=max(body.timeout_ms for body in bodies),
        kinds=kinds,
        machines=_by_machine(commands, bodies) if of_machines or names <= _BMC_KINDS else (),
    )


def _scope_root_of(commands: Sequence[OfferedCommand], bodies: Sequence[messages.CommandBody]) -> bytes:
    leaves = [
        quorum.batch_leaf(command_id=body.command_id, node_id=body.node_id, kind=body.kind, body=command.body)
        for body, command in zip(bodies, commands, strict=True)
    ]
    return quorum.scope_root(leaves)


def _may_mix_kinds(names: set[str]) -> bool:
    """Return whether these kinds make up the move of a switch port, a deployment or a wipe."""
    return names == _PORT_KINDS or (names <= _MACHINE_KINDS and not names.isdisjoint(_DISK_KINDS))


def _by_machine(
    commands: Sequence[OfferedCommand], bodies: Sequence[messages.CommandBody]
) -> tuple[MachineReview, ...]:
    found: dict[str, list[tuple[str, messages.ProtoMessage]]] = defaultdict(list)
    name = ""
    for command, body in sorted(zip(commands, bodies, strict=True), key=lambda pair: pair[1].seq):
        if body.kind != HTTP_KIND or not name:  # a request to a switch follows the other commands of its machine
            name = command.machine or body.node_id
        found[name].append((body.node_id, unpack_payload(KINDS[body.kind], body)))
    return tuple(MachineReview(name=name, commands=tuple(found[name])) for name in sorted(found))


def _body(batch_id: str, command: OfferedCommand) -> messages.CommandBody:
    try:
        body = messages.CommandBody.FromString(command.body)
    except DecodeError as error:
        raise _bad_batch(batch_id, f"the body of command {command.command_id} does not decode") from error
    if (body.command_id, body.node_id, body.kind) != (command.command_id, command.node_id, command.kind):
        raise _bad_batch(batch_id, f"command {command.command_id} does not match the id, node or kind in its body")
    if has_unknown_fields(body):
        raise _bad_batch(batch_id, f"command {command.command_id} has fields unknown to this release: use a newer one")
    return body


def _payload_bytes(batch_id: str, kind: CommandKind, body: messages.CommandBody) -> bytes:
    try:
        payload = unpack_payload(kind, body)
    except Refused as refused:
        raise _bad_batch(batch_id, refused.message) from refused
    if has_unknown_fields(payload):
        raise _bad_batch(batch_id, f"the payload of {kind.name} has fields unknown to this release: use a newer one")
    return payload.SerializeToString(deterministic=True)


def _bad_batch(batch_id: str, why: str) -> Refused:
    return refuse(Reason.BAD_PROOF, f"batch {batch_id} cannot be approved: {why}")
