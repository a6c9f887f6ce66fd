"""A node's disk in memory: its journal, which obeys the writes of `session.node.effects`. It can be copied and lost."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import dataclass, field, replace

from bettercompute.delivery.commands import CommandState
from bettercompute.delivery.journal_rules import JournalEntry
from bettercompute.protocol import messages
from bettercompute.session.node import effects as node_effects
from bettercompute.session.node.state import JournalFacts
from tests.stories import wording

WRITES = (
    node_effects.AcceptCommand,
    node_effects.AdoptCommand,
    node_effects.StartCommand,
    node_effects.FinishCommand,
    node_effects.AckCommands,
    node_effects.ForgetCommands,
    node_effects.RememberCancelled,
    node_effects.AckEvents,
    node_effects.StoreNonces,
    node_effects.StoreEpoch,
    node_effects.StoreTime,
    node_effects.TakeNewJournalId,
)


@dataclass
class Disk:
    """What survives the daemon's process."""

    journal_id: str
    mark_ms: int = 0
    confirmed_ms: int | None = None
    entries: dict[str, JournalEntry] = field(default_factory=dict)
    cancelled: dict[str, int] = field(default_factory=dict)
    events: dict[int, messages.Event] = field(default_factory=dict)
    last_event_seq: int = 0
    acked_event_seq: int = 0
    last_epoch: int = 0
    hello_nonce: bytes = b""
    previous_hello_nonce: bytes = b""
    full: bool = False

    def copied(self):
        """Return what a snapshot keeps."""
        return deepcopy(self)

    def facts(self):
        """Return what a process reads at its start."""
        return JournalFacts(
            journal_id=self.journal_id,
            entries=dict(self.entries),
            cancelled=dict(self.cancelled),
            last_epoch=self.last_epoch,
            last_event_seq=self.last_event_seq,
            acked_event_seq=self.acked_event_seq,
            hello_nonce=self.hello_nonce,
            previous_hello_nonce=self.previous_hello_nonce,
            mark_ms=self.mark_ms,
            confirmed_ms=self.confirmed_ms,
            full=self.full,
        )

    def add_event(self, identifier, *, at_ms):
        """Journal an event under the next seq."""
        self.last_event_seq += 1
        self.events[self.last_event_seq] = messages.Event(
            seq=self.last_event_seq, event_id=identifier, type="story.event", at_ms=at_ms
        )

    def drop_events(self, through):
        """Lose the oldest events, acked or not."""
        self.events = {seq: event for seq, event in self.events.items() if seq > through}
        self.acked_event_seq = max(self.acked_event_seq, through)

    def renew(self, journal_id):
        """Take a new id: entries stay, kept events are numbered anew and marked."""
        kept = [self.events[seq] for seq in sorted(self.events)]
        for seq, event in enumerate(kept, 1):
            event.seq, event.recovered = seq, True
        self.journal_id = journal_id
        self.events = dict(enumerate(kept, 1))
        self.last_event_seq, self.acked_event_seq = len(kept), 0

    def write(self, effect):
        """Obey one write of a step; a new journal id is the machine's to draw."""
        match effect:
            case node_effects.AcceptCommand(entry, command):
                self.entries.setdefault(entry.command_id, replace(entry, command=command))
            case node_effects.AdoptCommand(command_id, attempt, process_id, command):
                self._change(command_id, attempt=attempt, process_id=process_id, command=command)
            case node_effects.StartCommand(command_id, boot_id, role, version):
                self._change(
                    command_id,
                    state=CommandState.RUNNING,
                    started=True,
                    start_boot_id=boot_id,
                    start_role=role,
                    start_version=version,
                )
            case node_effects.FinishCommand(command_id, state, update, done_mark_ms):
                self._change(command_id, state=state, update=update, done_mark_ms=done_mark_ms)
            case node_effects.AckCommands(command_ids):
                for command_id in command_ids:
                    self._change(command_id, acked=True)
            case node_effects.ForgetCommands(command_ids):
                for command_id in command_ids:
                    self.entries.pop(command_id, None)
                    self.cancelled.pop(command_id, None)
            case node_effects.RememberCancelled(command_id, mark_ms):
                self.cancelled[command_id] = mark_ms
            case node_effects.AckEvents(seq):
                self.drop_events(seq)
            case node_effects.StoreNonces(hello_nonce, previous):
                self.hello_nonce, self.previous_hello_nonce = hello_nonce, previous
            case node_effects.StoreEpoch(last_epoch):
                self.last_epoch = last_epoch
            case node_effects.StoreTime(mark_ms, confirmed_ms):
                self.mark_ms, self.confirmed_ms = mark_ms, confirmed_ms
            case node_effects.TakeNewJournalId():
                pass

    def _change(self, command_id, **values):
        self.entries[command_id] = replace(
            self.entries[command_id],
            **values,
        )

    def shown(self):
        """Return what matters of it."""
        nonces = f"nonce {wording.nonce_name(self.hello_nonce)} after {wording.nonce_name(self.previous_hello_nonce)}"
        if not self.hello_nonce:
            nonces = f"nonce {wording.nonce_name(self.previous_hello_nonce)} used up"
        lines = [f"journal {self.journal_id}: epoch {self.last_epoch}, {nonces}, mark {wording.clock(self.mark_ms)}"]
        if self.last_event_seq:
            names = wording.listed(wording.event_name(event.event_id) for event in self.events.values())
            kept = f"holding {names}" if names else "holding none"
            lines.append(f"  events up to {self.last_event_seq}, acked up to {self.acked_event_seq}, {kept}")
        lines += [
            f"  {entry.command_id} {entry.kind} {wording.state_name(entry.state)} in {entry.process_id}"
            + (", acked" if entry.acked else "")
            for entry in self.entries.values()
        ]
        lines += [f"  {command_id} is never to run" for command_id in self.cancelled]
        return lines
