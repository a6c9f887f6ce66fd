"""The control connection between a migration's two hosts. It reconnects and resends, so no message is lost.

Each message is a `LiveMoveWord`. `said` holds the latest value of each field that this host has sent, and `heard` the
same for the other host. After a reconnect, all of `said` is sent again.

The link is the hosts' WireGuard tunnel, which carries this connection. The old host dials, and the new host listens. A
stage is a host's state in `handover`. Each host sends its stage first, so an unset `heard.stage` means that nothing has
arrived yet. An empty message each second serves as a keepalive.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import itertools
import re
from collections.abc import Callable
from typing import Any, Final

from google.protobuf.message import DecodeError

from bettercompute.daemon.instances.migration import handover
from bettercompute.daemon.instances.migration.ports import WORDS_PORT, Link, ends_of
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.tasks import cancel_all, run_with_background, wait_for_event
from bettercompute.protocol import messages

__all__ = ["Line"]

SILENCE_TIMEOUT_S: Final = 10
# The wait for the first message. The other host may get its spec later, and WireGuard repeats a handshake only
# every 5 s.
_FIRST_WORD_S: Final = 30
# Extra time for this host to set up the link, and for the new host to get the first connection. A loaded host is slow
# at both, and is the one that most needs to be drained. A blocked link is still reported early, because the old host
# gives up soon after its first attempt.
_BUSY_S: Final = 150
_REPEAT_S: Final = 1.0
_REDIAL_S: Final = 0.1
# A SYN is lost if the other host has not set up its end yet, and TCP would repeat it only after a second.
_FIRST_DIALS_S: Final = (0.2, 0.2, 0.4)
_MESSAGE_BYTES_MAX: Final = 8 << 20
_REASON: Final = re.compile(r"[a-z-]{1,40}")
_SLOW_SETUP: Final = f"this host took over {_FIRST_WORD_S + _BUSY_S} s to set up its end of the link: look at its load"
_UNANSWERED: Final = "let UDP pass between their endpoints, and TCP in on the interface bclink, or look at their load"
_BROKEN: Final = (OSError, EOFError, DecodeError)


class _LinkState(enum.Enum):
    """The state of this host's end of the link."""

    SETTING_UP = enum.auto()
    """The first attempt has not finished yet."""
    UP = enum.auto()
    FAILED = enum.auto()
    """The last attempt has failed, and is being repeated."""


class Line:
    """One host's end of the control connection. `changed` is called when the other host sends a stage."""

    def __init__(self, link: Link, move: messages.LiveMove, changed: Callable[[], None]) -> None:
        self.move = move
        self.ends = ends_of(move)
        self.heard = messages.LiveMoveWord()
        """The latest value of each field that the other host has sent."""
        self.said = messages.LiveMoveWord()
        self._link = link
        self._changed = changed
        self._unsent = messages.LiveMoveWord()
        self._received, self._has_unsent = asyncio.Event(), asyncio.Event()
        self._clock = asyncio.get_running_loop().time
        self._link_state = _LinkState.SETTING_UP
        self._link_error = ""
        """Why the link's state is FAILED."""
        self._waiting_since_s = self._clock()
        """When the wait for the first message began. It begins again when the first attempt has set up the link."""
        self._last_message_at_s: float | None = None

    def say(self, **fields: Any) -> None:
        """Send these fields of `LiveMoveWord` to the other host."""
        for word in (self.said, self._unsent):
            _replace_fields(word, messages.LiveMoveWord(**fields))
        self._has_unsent.set()

    async def until(self, has_come: Callable[[messages.LiveMoveWord], bool]) -> messages.LiveMoveWord:
        """Wait until the fields received from the other host satisfy `has_come`."""
        while not has_come(self.heard):
            await wait_for_event(self._received, timeout_s=None)
        return self.heard

    def check(self) -> None:
        """Raise `InstanceFailed` if the other host has given up, or is silent."""
        # Both stages are final: the old host keeps the guest, or the new host will never run it.
        if self.heard.stage in (handover.KEPT, handover.DROPPED):
            reason = self.heard.reason if _REASON.fullmatch(self.heard.reason) else "migration-failed"
            raise InstanceFailed(
                reason, f"the {'old' if self.move.incoming else 'new'} host says: {self.heard.message}"
            )
        if self._clock() > self._message_due_s() + self._grace_s():
            if self.heard.stage:  # the other host has been heard before
                raise InstanceFailed("link-lost", f"the other host was silent for {SILENCE_TIMEOUT_S} s: try again")
            raise InstanceFailed("no-link", f"the hosts do not reach each other: {self._explain_no_link()}")

    async def run(self) -> None:
        """Send and receive messages, until cancelled."""
        while True:
            try:
                async with self._link.to_peer(self.move):
                    if self._link_state is _LinkState.SETTING_UP:
                        self._waiting_since_s = self._clock()
                    self._link_state = _LinkState.UP
                    await (self._listen() if self.move.incoming else self._dial())
            except (InstanceFailed, OSError) as error:
                self._link_state, self._link_error = _LinkState.FAILED, str(error)
                await asyncio.sleep(_REPEAT_S)

    def _message_due_s(self) -> float:
        """Return the time by which the other host's next message should arrive."""
        if self._last_message_at_s is None:
            return self._waiting_since_s + _FIRST_WORD_S
        return self._last_message_at_s + SILENCE_TIMEOUT_S

    def _grace_s(self) -> float:
        """Return the extra time for the steps at which a loaded host is slow."""
        is_setting_up = self._link_state is _LinkState.SETTING_UP
        awaits_first_connection = self.move.incoming and not self.heard.stage and self._link_state is _LinkState.UP
        return _BUSY_S if is_setting_up or awaits_first_connection else 0

    def _explain_no_link(self) -> str:
        match self._link_state:
            case _LinkState.SETTING_UP:
                return _SLOW_SETUP
            case _LinkState.UP:
                return _UNANSWERED
            case _LinkState.FAILED:
                return self._link_error

    async def _listen(self) -> None:
        connections: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Queue(1)

        async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            try:
                connections.put_nowait((reader, writer))
            except asyncio.QueueFull:
                writer.close()

        server = await self._link.listen(self.ends, WORDS_PORT, accept)
        sessions: list[asyncio.Task[None]] = []  # at most one
        try:
            while True:
                connection = await connections.get()
                await cancel_all(*sessions)  # a host reconnects only when its last connection is dead
                sessions = [asyncio.create_task(self._serve_connection(*connection))]
        finally:
            server.close()
            await cancel_all(*sessions)

    async def _dial(self) -> None:
        for timeout_s in itertools.chain(_FIRST_DIALS_S, itertools.repeat(_REPEAT_S)):
            with contextlib.suppress(OSError):
                async with asyncio.timeout(timeout_s):
                    connection = await self._link.dial(self.ends, WORDS_PORT)
                await self._serve_connection(*connection)
            await asyncio.sleep(_REDIAL_S if self._clock() < self._message_due_s() else _REPEAT_S)

    async def _serve_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._unsent.CopyFrom(self.said)
        try:
            with contextlib.suppress(*_BROKEN):
                await run_with_background(self._read(reader), self._write(writer))
        finally:
            writer.transport.abort()

    async def _write(self, writer: asyncio.StreamWriter) -> None:
        while True:
            data = self._unsent.SerializeToString()
            self._unsent.Clear()
            writer.write(len(data).to_bytes(4) + data)
            await writer.drain()
            await wait_for_event(self._has_unsent, timeout_s=_REPEAT_S)

    async def _read(self, reader: asyncio.StreamReader) -> None:
        while True:
            async with asyncio.timeout(SILENCE_TIMEOUT_S):
                size = int.from_bytes(await reader.readexactly(4))
                if size > _MESSAGE_BYTES_MAX:
                    return
                message = messages.LiveMoveWord.FromString(await reader.readexactly(size))
            message.DiscardUnknownFields()
            _replace_fields(self.heard, message)
            self._last_message_at_s = self._clock()
            self._received.set()
            if message.stage:
                self._changed()


def _replace_fields(word: messages.ProtoMessage, newer: messages.ProtoMessage) -> None:
    """Overwrite the fields that `newer` sets. `MergeFrom` alone would append to lists, and merge nested messages."""
    for field, _ in newer.ListFields():
        word.ClearField(field.name)
    word.MergeFrom(newer)
