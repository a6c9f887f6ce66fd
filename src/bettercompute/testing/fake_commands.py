"""Command handling of a FakeDaemon. Its `FakeBehaviour` replaces the handlers, and it has no journal on disk.

It follows the rules of bcd for lanes and their credits, for duplicate commands, and for cancels of unknown commands
(`delivery.lanes`, `session.node.commands`). The updates of one loop iteration share a frame if the gateway supports
batches.

A *lane* is a queue for one class of commands, and its *credits* are the number of commands that it may still accept. An
*update* reports a command's state to the gateway.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial

from bettercompute.delivery import lanes
from bettercompute.delivery.commands import CommandState
from bettercompute.delivery.journal_rules import JournalEntry
from bettercompute.delivery.lanes import DaemonLane
from bettercompute.protocol import messages
from bettercompute.protocol.versions import UPGRADE_KIND
from bettercompute.session import busy
from bettercompute.session.resume import CANCELLED
from bettercompute.testing.profiles import Answer, FakeBehaviour, Profile

# How many finished commands are remembered, so that a late delivery gets the stored result. Enough for a test.
SETTLED_MAX = 10_000


@dataclass(slots=True, kw_only=True)
class AcceptedCommand:
    """An accepted command. `update` is its terminal update, once it has ended."""

    body: messages.CommandBody
    attempt: int
    process_id: str
    answer: Answer
    update: messages.CommandUpdate | None = None
    timer: asyncio.TimerHandle | asyncio.Task[Answer] | None = field(default=None, repr=False)
    """What will end it: a delay, or a handler."""


class FakeCommands:
    """The commands of one FakeDaemon.

    `levers` holds the scripted answers. `tell` sends updates, and drops them while there is no session.
    """

    def __init__(
        self,
        *,
        profile: Profile,
        levers: FakeBehaviour,
        tell: Callable[[Iterable[messages.CommandUpdate]], None],
        time_ms: Callable[[], int],
    ) -> None:
        self.lanes: dict[int, DaemonLane] = {}
        self.held: dict[str, AcceptedCommand] = {}
        """Accepted commands that are unfinished or not acked yet."""
        self.settled: dict[str, messages.CommandUpdate] = {}
        """The final updates of commands that are acked, or were cancelled before delivery."""
        self.upgrade_only = False
        """Reject every command except an upgrade."""
        self.process_id = ""
        """The id of the simulated daemon's current process. It changes at a restart."""
        self.delivered = 0
        """The number of command frames received, including duplicates."""
        self.on_begin: Callable[[messages.CommandBody], None] = lambda _: None
        """Called when a command's effect begins."""
        self.handlers: dict[str, Callable[[messages.CommandBody], Coroutine[None, None, Answer]]] = {}
        """Real handlers, by command kind. A scripted answer in `levers.answers` takes precedence."""
        self.sign: Callable[[str, messages.CommandUpdate], None] = lambda _kind, _update: None
        """Called with the kind and the final update of each command, before that is sent."""
        self.profile = profile
        self.levers = levers
        self._send = tell
        self._time_ms = time_ms

    def entries(self) -> Mapping[str, JournalEntry]:
        """Return the unacked commands as journal entries, for the rules of Hello and Welcome."""
        return {command_id: self._entry(command_id, command) for command_id, command in self.held.items()}

    def deliver(self, frame: messages.Command) -> None:
        """Handle a command frame."""
        body = messages.CommandBody.FromString(frame.body)
        self.delivered += 1
        lane = self.lanes.get(body.lane)
        if lane is not None:
            lane = self.lanes[body.lane] = lanes.on_received(lane)
        command = self.held.get(body.command_id)
        if command is not None:  # a duplicate delivery only repeats the command's state
            command.attempt = frame.attempt
            update = command.update or self._update(body.command_id, frame.attempt, CommandState.RUNNING)
            self._send((update,))
            return
        if body.command_id in self.settled:
            self._send((self.settled[body.command_id],))
            return
        answer = self.levers.answer_to(body.kind)
        reject = self._reject_reason(body, lane, answer)
        if reject is not None:
            self._send((self._update(body.command_id, frame.attempt, CommandState.REJECTED, reject=reject),))
            return
        self._begin(AcceptedCommand(body=body, attempt=frame.attempt, process_id=self.process_id, answer=answer))

    def cancel(self, frame: messages.Cancel) -> None:
        """Handle a cancel frame: stop a running command, report a finished one, or remember an unknown id."""
        command = self.held.get(frame.command_id)
        if command is None:
            # A settled command keeps its result. An unknown one is remembered as cancelled, in case it arrives later.
            cancelled = self._update(frame.command_id, 0, CommandState.CANCELLED, reason=CANCELLED)
            final_update = self.settled.get(frame.command_id, cancelled)
            self._settle(frame.command_id, final_update)
            self._send((final_update,))
        elif command.update is not None:
            self._send((command.update,))
        elif self.levers.obeys_cancel:
            self._end(command, Answer(state=CommandState.CANCELLED, reason=CANCELLED))

    def acked(self, command_ids: Iterable[str]) -> None:
        """Move the commands whose results the gateway has acked from `held` to `settled`."""
        for command_id in command_ids:
            command = self.held.get(command_id)
            if command is not None and command.update is not None:
                del self.held[command_id]
                self._settle(command_id, command.update)

    def finish(self, command_id: str, answer: Answer | None = None) -> None:
        """Finish a running command with its configured answer, or with the given one."""
        command = self.held[command_id]
        if command.update is None:
            self._end(command, answer or command.answer)

    def forget(self, *, unfinished_only: bool) -> None:
        """Forget the running commands, as in a restart, or all commands, as with a lost journal."""
        for command_id, command in list(self.held.items()):
            if command.update is not None and unfinished_only:
                continue
            if command.timer is not None:
                command.timer.cancel()
                command.timer = None
            del self.held[command_id]
        if not unfinished_only:
            self.settled.clear()

    def interrupt(self) -> None:
        """Cancel the running handlers and forget their commands, as the daemon exits. Resent commands run again."""
        for command_id, command in list(self.held.items()):
            if isinstance(command.timer, asyncio.Task):
                command.timer.cancel()
                command.timer = None
                del self.held[command_id]

    def _begin(self, command: AcceptedCommand) -> None:
        body, answer = command.body, command.answer
        self.on_begin(body)
        self.held[body.command_id] = command
        if body.lane in self.lanes:
            self.lanes[body.lane] = lanes.held(self.lanes[body.lane], body.command_id)  # takes a credit
        if answer.says_running:
            self._send((self._update(body.command_id, command.attempt, CommandState.RUNNING, started=True),))
        if not answer.ends:  # it runs until a test calls `finish`, or until it is cancelled
            return
        if body.kind in self.handlers and body.kind not in self.levers.answers:
            task = command.timer = asyncio.create_task(self.handlers[body.kind](body))
            task.add_done_callback(partial(self._on_handler_done, command))
        elif answer.delay_ms:
            loop = asyncio.get_running_loop()
            command.timer = loop.call_later(answer.delay_ms / 1000, self.finish, body.command_id)
        else:
            self._end(command, answer)

    def _on_handler_done(self, command: AcceptedCommand, task: asyncio.Task[Answer]) -> None:
        # `timer` is cleared if the command was ended or forgotten before this callback ran.
        if command.timer is task and not task.cancelled():
            self._end(command, task.result())

    def _end(self, command: AcceptedCommand, answer: Answer) -> None:
        if command.timer is not None:
            command.timer.cancel()
            command.timer = None
        command_id, lane = command.body.command_id, command.body.lane
        command.update = self._update(command_id, command.attempt, answer.state, reason=answer.reason, started=True)
        command.update.result = answer.result
        command.update.message = answer.message
        self.sign(command.body.kind, command.update)
        if lane in self.lanes:
            self.lanes[lane] = lanes.release_credit(self.lanes[lane], command_id)
        self._send((command.update,))

    def _reject_reason(
        self, body: messages.CommandBody, lane: DaemonLane | None, answer: Answer
    ) -> messages.CommandRejectReason.ValueType | None:
        if answer.reject is not None:
            return answer.reject
        if body.kind in self.profile.lacks_kinds or (self.upgrade_only and body.kind != UPGRADE_KIND):
            return messages.COMMAND_REJECT_REASON_UNSUPPORTED
        if busy.too_early(not_before_ms=body.not_before_ms, time_ms=self._time_ms()):
            return messages.COMMAND_REJECT_REASON_BUSY
        if self.levers.counts_credits and (lane is None or lane.free == 0):
            return messages.COMMAND_REJECT_REASON_BUSY
        return None

    def _update(
        self,
        command_id: str,
        attempt: int,
        state: CommandState,
        *,
        reason: str = "",
        reject: messages.CommandRejectReason.ValueType = messages.COMMAND_REJECT_REASON_UNSPECIFIED,
        started: bool = False,
    ) -> messages.CommandUpdate:
        now_ms = self._time_ms()
        return messages.CommandUpdate(
            command_id=command_id,
            state=messages.CommandState.ValueType(state),
            attempt=attempt,
            reason=reason,
            reject_reason=reject,
            at_ms=now_ms,
            started_at_ms=now_ms if started else 0,
        )

    def _settle(self, command_id: str, update: messages.CommandUpdate) -> None:
        self.settled[command_id] = update
        if len(self.settled) > SETTLED_MAX:
            oldest_id = next(iter(self.settled))
            del self.settled[oldest_id]

    def _entry(self, command_id: str, command: AcceptedCommand) -> JournalEntry:
        return JournalEntry(
            command_id=command_id,
            kind=command.body.kind,
            lane=command.body.lane,
            attempt=command.attempt,
            state=CommandState.RUNNING if command.update is None else CommandState(command.update.state),
            not_after_ms=command.body.not_after_ms,
            process_id=command.process_id,
            started=True,
            update=b"" if command.update is None else command.update.SerializeToString(),
        )
