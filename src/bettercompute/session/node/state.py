"""What a daemon remembers of its process, its journal and its stream. Values only, no rules."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from bettercompute.delivery.journal_rules import JournalEntry
from bettercompute.delivery.lanes import DaemonLane
from bettercompute.pki.quorum import UnbatchedRuns
from bettercompute.protocol import messages
from bettercompute.session.node.authority import UNRESTRICTED, CommandAuthority
from bettercompute.session.node.backoff import Backoff
from bettercompute.session.node.clock import NodeClock
from bettercompute.session.node.effects import DaemonEffect


class StreamPhase(StrEnum):
    """The state of the daemon's stream."""

    OFFLINE = "offline"
    AWAITING_WELCOME = "awaiting-welcome"
    LIVE = "live"
    ENDING = "ending"
    """This side has ended the stream and waits for `StreamEnded`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DaemonFacts:
    """Facts that stay the same while the process lives."""

    node_id: str
    role: int
    boot_id: str
    process_id: str
    daemon_version: str
    proto_min: int
    proto_max: int
    trust_domain: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class JournalFacts:
    """The contents of the journal when the process started.

    The rules keep every entry in memory, so that no decision waits for the disk or reads a state older than a pending
    write.
    """

    journal_id: str
    entries: Mapping[str, JournalEntry]
    cancelled: Mapping[str, int]
    """Ids that were cancelled before their delivery, each with the value of `mark_ms` at the cancel."""
    last_epoch: int
    last_event_seq: int
    acked_event_seq: int
    hello_nonce: bytes
    previous_hello_nonce: bytes
    mark_ms: int
    """The stored lower bound of server time (see `clock`)."""
    confirmed_ms: int | None
    full: bool = False
    unbatched: UnbatchedRuns | None = None
    """The stored count of destructive commands without an approval; None: there was none."""
    history_stamp: bytes = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class PendingUpgrade:
    """A `daemon.upgrade` that an earlier process has begun, as the daemon's launcher knows it."""

    command_id: str
    failure: str = ""
    """Why the upgrade was rolled back. Empty: this process is the new version, and is still on trial."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Advertised:
    """The fields of Hello that describe the host, its spec and its trust."""

    capabilities: tuple[str, ...] = ()
    drivers: tuple[messages.DriverManifest, ...] = ()
    inventory_hashes: Mapping[str, bytes] = field(default_factory=dict)
    observed_generation: int = 0
    applied_generation: int = 0
    spec_sha256: bytes = b""
    trust_version: int = 0


@dataclass(frozen=True, kw_only=True)
class DaemonSession:
    """Everything that the daemon's rules remember. Times are on the host's monotonic clock unless named otherwise.

    It lives as long as the process: between two streams it keeps results and events that the gateway has not acked.
    Without slots, for `fast_replace.fast_replace`.
    """

    facts: DaemonFacts
    advertised: Advertised
    clock: NodeClock
    unbatched: UnbatchedRuns
    """Counts the destructive commands that ran without an approval, against the hourly allowance."""
    uncounted: tuple[str, UnbatchedRuns] | None = None
    """The last command that was counted in `unbatched`, and the count to restore if the journal refuses it."""
    authority: CommandAuthority = UNRESTRICTED
    # the journal as this process knows it
    journal_id: str
    journal_full: bool
    entries: Mapping[str, JournalEntry]
    """Commands that are not done, and done ones whose result is not acked."""
    settled: Mapping[str, JournalEntry]
    """Commands that are done and acked. They are kept so that a late delivery does not run again."""
    cancelled: Mapping[str, int]
    last_epoch: int
    last_event_seq: int
    acked_event_seq: int
    hello_nonce: bytes
    """Empty after its Welcome was applied: the next dial takes a fresh one, also after a restart."""
    previous_hello_nonce: bytes
    history_stamp: bytes = b""
    # the stream
    phase: StreamPhase
    backoff: Backoff
    serving_not_before_ms: int | None = None
    serving_not_after_ms: int | None = None
    dialed_at_ms: int = 0
    session_id: str = ""
    epoch: int = 0
    upgrade_only: bool = False
    """The daemon is too old for this control plane, and gets no command but an upgrade."""
    update_batches: bool = False
    """The gateway accepts several updates in one frame."""
    lanes: Mapping[int, DaemonLane] = field(default_factory=dict)
    heartbeat_interval_ms: int = 0
    next_heartbeat_at_ms: int | None = None
    heartbeats_sent: int = 0
    hashes_due: bool = False
    """The inventory changed since the last heartbeat that carried hashes."""
    hello_results: frozenset[str] = frozenset()
    """Results that this stream's Hello carried; the others follow Welcome."""
    hello_hashes: Mapping[str, bytes] = field(default_factory=dict)
    """The inventory as this stream's Hello described it; sections that have changed since follow Welcome."""
    sent_event_seq: int = 0
    sending_events: bool = False
    """A `SendEvents` has not been answered yet."""
    status: messages.StatusReport | None = None
    trust_reported: bool = True
    """The gateway knows the trust bundle in force, from Hello or from a status report."""
    refused: Mapping[tuple[str, str], int] = field(default_factory=dict)
    """The counts of `refusals`, by kind of content and reason."""
    refused_reported: bool = True
    drain_at_ms: int | None = None
    last_heard_ms: int = 0


Outcome = tuple[DaemonSession, tuple[DaemonEffect, ...]]
"""What a rule returns: the state after an input, and what the daemon must do."""
