"""Build the initial session state from the journal and the identity of this process."""

from __future__ import annotations

from bettercompute import __version__
from bettercompute.daemon.identity.store import LoadedIdentity
from bettercompute.daemon.journal.journal import Journal
from bettercompute.daemon.journal.records import STAMP_DOCUMENT, UNBATCHED_DOCUMENT, unbatched_of
from bettercompute.pki.identity import agent_role
from bettercompute.protocol.versions import PROTOCOL_VERSION
from bettercompute.session.node import state_machine
from bettercompute.session.node.authority import CommandAuthority
from bettercompute.session.node.effects import DaemonEffect
from bettercompute.session.node.state import Advertised, DaemonFacts, DaemonSession, JournalFacts, PendingUpgrade
from bettercompute.world import World


def start_session(
    journal: Journal,
    identity: LoadedIdentity,
    *,
    world: World,
    boot_id: str,
    advertised: Advertised,
    upgrade: PendingUpgrade | None = None,
) -> tuple[DaemonSession, tuple[DaemonEffect, ...]]:
    """Return the session's first state and effects, which recover the commands of an earlier process."""
    record, contents = identity.record, journal.contents
    meta = contents.meta
    process = DaemonFacts(
        node_id=record.node_id,
        role=agent_role(record.role),
        boot_id=boot_id,
        process_id=world.ids.uuid7(),
        daemon_version=__version__,
        proto_min=PROTOCOL_VERSION.min,
        proto_max=PROTOCOL_VERSION.max,
        trust_domain=record.trust_domain,
    )
    journaled = JournalFacts(
        journal_id=meta.journal_id,
        entries={entry.command_id: entry for entry in contents.commands},
        cancelled=contents.cancelled,
        last_epoch=meta.last_epoch,
        last_event_seq=meta.last_event_seq,
        acked_event_seq=meta.acked_event_seq,
        hello_nonce=meta.hello_nonce,
        previous_hello_nonce=meta.previous_hello_nonce,
        mark_ms=max(meta.time_mark_ms, record.server_time_mark_ms),
        # The server time stored in identity.json counts as confirmed (see `session.node.clock`): it comes from a Join,
        # or is at most an hour ahead of a confirmed time. It also survives the loss of the journal.
        confirmed_ms=max(meta.confirmed_ms, record.server_time_mark_ms) or None,
        full=not journal.health.accepting,
        unbatched=unbatched_of(contents.documents.get(UNBATCHED_DOCUMENT, b"")),
        history_stamp=contents.documents.get(STAMP_DOCUMENT, b""),
    )
    return state_machine.start(
        process,
        advertised,
        journaled,
        authority=authority_of(identity),
        upgrade=upgrade,
        now_ms=world.clock.monotonic_ms(),
    )


def authority_of(identity: LoadedIdentity) -> CommandAuthority:
    """Return who may command the node under this identity."""
    return CommandAuthority.of(identity.trust.content, identity.record.approvers)
