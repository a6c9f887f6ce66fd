"""The values that the Hello transaction reads and writes.

`gateway/hello.py` locks the node's session row with one statement, reads `HelloFacts` with later ones, calls
`hello.decide`, and writes the `HelloPlan` in the same transaction. After the commit `state_machine.open_session` begins
the session. The `writes` of a `HelloRefusal` commit before the refusal is sent. See docs/internals/sessions.md,
"Hello".
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from bettercompute.delivery.commands import OutgoingCommand
from bettercompute.delivery.facts import CommandFact
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason
from bettercompute.session.in_flight import CommandEnd, CommandInFlight
from bettercompute.session.node_locks import Lock, Revocation

# --- Facts


@dataclass(frozen=True, slots=True, kw_only=True)
class CertificateFacts:
    """The client certificate: its verified contents, and the row of its serial in node_certs."""

    serial: str
    node_id: str
    role: int
    """`AgentRole`; 0 when the certificate carries none."""
    tenant_controlled: bool
    """A tenant controls the machine, so it gets no secrets and no workload tokens."""
    not_after_ms: int
    recorded: bool
    """False: the serial is not in node_certs, and the fields below have their defaults."""
    revocation_reason: str | None = None
    """None: not revoked."""
    generation: int = 0
    """The node's identity generation for which the certificate was issued."""
    superseded: bool = False
    """A newer serial of the same generation has been used in a committed Hello."""
    used: bool = False
    """This serial has been used in a committed Hello."""
    allowed_kinds: frozenset[str] | None = None
    """None: all kinds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KnownBoot:
    """A boot id from one of the node's recent Hellos. `seen_at_ms` is database time."""

    boot_id: str
    seen_at_ms: int
    forked: bool = False
    """The Hello's nonces did not match the stored one: the machine was cloned, or its disk was restored."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionRow:
    """The node's node_sessions row under the lock. NULL becomes "", 0, b"" or None, depending on the field's type."""

    gateway_id: str
    """Empty: no gateway holds a session of the node."""
    session_id: str
    session_epoch: int
    boot_id: str
    recent_boots: tuple[KnownBoot, ...]
    journal_id: str
    """The last Hello's journal id, prefixed with `hello.ROLLED_BACK` if that daemon had to take a new one."""
    hello_nonce: bytes
    role: int
    daemon_version: str
    trust_version: int
    acked_event_seq: int
    heartbeat_interval_ms: int
    duplicate_hellos: int
    duplicate_since_ms: int | None
    last_seen_ms: int | None
    disconnected_at_ms: int | None
    peer_address: str = ""
    """The previous session's address, or empty. If two machines share the identity, the revocation notice names it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeFacts:
    """The node's row in nodes."""

    identity_generation: int
    spec_generation: int
    """0: no spec."""
    spec_sha256: bytes = b""
    conditions: frozenset[str] = frozenset()
    """The active conditions that the control plane has set (`DuplicateIdentity`, `RebootLoop`)."""
    lock: Lock | None = None
    """An operator's lock. It may have expired."""
    revocation: Revocation | None = None
    """An operator's revocation of the current identity."""
    tenant_controlled: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewayFacts:
    """What the gateway adds to a Hello: random, configured or measured values, none from the database."""

    gateway_id: str
    session_id: str
    """A newly generated id."""
    protocol_min: int
    protocol_max: int
    capabilities: tuple[str, ...]
    lane_credits: Mapping[int, int]
    """The credits that Welcome grants, by `Lane`."""
    heartbeat_interval_ms: int
    """`liveness.heartbeat_interval_ms(live sessions)`."""
    peer_address: str
    signed_only: bool = False
    """A WebSocket session, whose TLS a proxy may terminate.

    It is sent only signed content, and its results are stored as unauthenticated.
    """
    hello_proven: bool = True
    """False for a WebSocket Hello that the node's proof does not cover (no `hsh` claim), so a proxy could forge it.

    Such a Hello never causes a quarantine, and never ends a command by claiming a restart or a lost journal
    (resume rules 5 and 6 in docs/reference/states.md).
    """
    trust_version: int = 0
    """The version of the newest published bundle; 0: none."""
    duplicate_hellos_max: int = 3
    duplicate_window_ms: int = 600_000
    drawn: float = 0.0
    """A random number from [0, 1), used as jitter for the retry delay of a refusal."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HelloFacts:
    """The input of `hello.decide`, other than the Hello itself. `now_ms` is compute_now(), read after the lock."""

    now_ms: int
    certificate: CertificateFacts
    gateway: GatewayFacts
    row: SessionRow | None
    """None: the node has no row, so it has not joined."""
    node: NodeFacts
    commands: tuple[CommandInFlight, ...] = ()
    inventory_hashes: Mapping[str, bytes] | None = None
    """The hashes of the stored sections. None, or a missing name, means never stored."""
    paused_kinds: frozenset[str] = frozenset()
    """The kinds of the pauses of dispatch that are in force."""
    restored_ids: frozenset[str] = frozenset()
    """The commands that wait for a person after a restore of the database."""


# --- The plan


@dataclass(frozen=True, slots=True, kw_only=True)
class RowValues:
    """The node_sessions row after this Hello. connected_at = last_seen = compute_now(), disconnected_at = NULL."""

    gateway_id: str
    session_id: str
    session_epoch: int
    boot_id: str
    recent_boots: tuple[KnownBoot, ...]
    journal_id: str
    hello_nonce: bytes
    """Empty: NULL."""
    role: int
    daemon_version: str
    proto_max: int
    trust_version: int
    capabilities: tuple[str, ...]
    approver_set_epoch: int | None
    approver_set_sha256: bytes | None
    acked_event_seq: int
    cert_serial: str
    upgrade_only: bool
    """The daemon is too old for this control plane, and gets no command but an upgrade."""
    signed_only: bool
    heartbeat_interval_ms: int
    duplicate_hellos: int
    duplicate_since_ms: int | None
    peer_address: str
    driver_methods: Mapping[str, Mapping[str, bool]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class HeldCommand:
    """A command that is assigned to this session but waits for a credit. It is sent before any pending command."""

    command_id: str
    kind: str
    lane: int
    seq: int
    signed: bool

    @staticmethod
    def of(command: OutgoingCommand | CommandInFlight) -> HeldCommand:
        """Return the record of a command to hold back."""
        return HeldCommand(
            command_id=command.command_id,
            kind=command.kind,
            lane=command.lane,
            seq=command.seq,
            signed=bool(command.signature),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class HelloEvent:
    """A row for the outbox. Attribute values must be JSON-serializable."""

    name: str
    node_id: str
    attributes: Mapping[str, object]


@dataclass(frozen=True, slots=True, kw_only=True)
class ConditionChange:
    """A condition of the node that the control plane owns."""

    type: str
    holds: bool
    """True raises the condition, False clears it."""
    reason: str = ""
    message: str = ""


@dataclass(frozen=True, slots=True)
class MissingEvents:
    """Events that never arrived and that the daemon has dropped: stored as a gap and shown."""

    first_seq: int
    last_seq: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Replay:
    """What a Hello does with the node's commands in flight. Each field lists its commands in seq order."""

    ends: tuple[CommandEnd, ...]
    in_flight: tuple[str, ...]
    """Ids of the commands that move to the new epoch and session, whether or not they are sent again."""
    resent: tuple[OutgoingCommand, ...]
    """Their `attempt` is already incremented."""
    held: tuple[HeldCommand, ...]
    """Commands that cannot be sent yet, for example because their lane has no free credit."""
    running: Mapping[str, int]
    """The lane of each running command, by command id. These commands keep their credit."""
    cancels: tuple[str, ...]
    """Ids that get a cancel frame."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HelloPlan:
    """The writes of the Hello transaction, in the order of their row locks, and the session's initial values."""

    node_id: str
    row: RowValues
    # Writes to node_certs
    first_use: bool
    """Mark the serial as used, and the older serials of its generation as superseded."""
    # Writes to commands, in id order
    results: tuple[CommandFact, ...]
    """The results of finished commands that the Hello carries. They are acked after the commit."""
    replay: Replay
    # Inserts and other writes
    events: tuple[HelloEvent, ...]
    capability_labels: Mapping[str, str]
    """System labels `bc.dev/cap.<name>` and `bc.dev/driver.<name>`: they replace all labels with these prefixes."""
    inventory_hashes: Mapping[str, bytes]
    """The hashes of the inventory sections, as the daemon reports them."""
    conditions: tuple[ConditionChange, ...]
    event_gap: MissingEvents | None
    wake_nodes: bool
    """The node's controllers (spec, inventory) have work."""
    # Initial values of the session
    protocol_version: int
    upgrade_required: bool
    new_journal: bool
    send_trust: bool
    """The published bundle is newer than the daemon's: Welcome carries it."""
    send_spec: bool
    """Read the spec after the commit and hand it to `open_session`."""
    request_sections: tuple[str, ...]
    allowed_kinds: frozenset[str] | None
    tenant_controlled: bool
    certificate_left_ms: int
    """How long the certificate is still valid at `HelloFacts.now_ms`."""
    next_event_seq: int
    """The highest seq with which this session's first event batch may begin."""
    observed_generation: int
    applied_generation: int
    lane_credits: Mapping[int, int]
    gateway_capabilities: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class IdentityRevocation:
    """Revoke every unexpired serial of one identity generation of the node, with this reason."""

    node_id: str
    generation: int
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class RefusalWrites:
    """The writes that are committed although the Hello is refused. The session epoch does not change."""

    events: tuple[HelloEvent, ...]
    revoke: IdentityRevocation | None = None
    """The store adds the revoked serials to the quarantine event. A clone on this gateway is sent `NodeRevoked`."""
    reset_duplicates: bool = False
    """duplicate_hellos = 0, duplicate_since = NULL."""
    conditions: tuple[ConditionChange, ...] = ()
    notice: messages.RevocationNotice | None = None
    """The notice for the machines that share the identity. It is stored with each revoked serial, for all gateways."""


@dataclass(frozen=True, slots=True)
class HelloRefusal:
    """No session: `refused` is raised after `writes` have committed."""

    refused: Refused
    writes: RefusalWrites | None = None

    @property
    def reason(self) -> Reason:
        """Return the reason code."""
        return Reason(self.refused.reason)
