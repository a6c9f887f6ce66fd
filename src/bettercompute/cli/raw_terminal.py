"""Put the local terminal into raw mode for `exec -t`, and restore it afterwards.

This restores both the kernel's terminal settings and the emulator modes that the remote program has set: after a lost
connection `vim` has no chance to leave the alternate screen or to show the cursor again.
"""

from __future__ import annotations

import os
import re
import signal
import termios
import tty
from types import FrameType
from typing import Any, Final

from bettercompute.cli.light_command import end_by_signal
from bettercompute.errors import Unavailable

ROWS, COLUMNS = 24, 80
_ENDING_SIGNALS: Final = (signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGQUIT)

# A program sets and resets private terminal modes by sequences such as `ESC [ ? 1049 h`.
_MODES: Final = re.compile(rb"\x1b\[\?([\d;]+)([hl])")
_SEQUENCE_BYTES_MAX: Final = 32
# For each mode: its normal state at a shell prompt (`h` is set, `l` is reset), and the sequence that restores it.
_AT_PROMPT: Final = {
    b"1": (b"l", b"\x1b[?1l\x1b>"),  # cursor keys, and the number pad with them
    b"7": (b"h", b"\x1b[?7h"),  # line wrapping
    b"25": (b"h", b"\x1b[?25h"),  # the cursor is shown
    **{
        mode: (b"l", b"\x1b[?" + mode + b"l")
        # Mouse reporting, focus events, the alternate screen and bracketed paste.
        for mode in (
            b"9",
            b"1000",
            b"1002",
            b"1003",
            b"1004",
            b"1005",
            b"1006",
            b"1015",
            b"47",
            b"1047",
            b"1049",
            b"2004",
        )
    },
}


class WindowModes:
    """Remembers which terminal modes a program has changed."""

    def __init__(self) -> None:
        self._restore_sequence_by_mode: dict[bytes, bytes] = {}
        self._partial_sequence = b""

    def watch(self, output: memoryview) -> None:
        """Scan a chunk of output. It may end in the middle of an escape sequence."""
        text = self._partial_sequence + bytes(output)
        for found in _MODES.finditer(text):
            modes, new_state = found.groups()
            for mode in modes.split(b";"):
                if mode in _AT_PROMPT:
                    normal_state, restore_sequence = _AT_PROMPT[mode]
                    # Remove it first, so that the dict stays in the order of the latest changes.
                    self._restore_sequence_by_mode.pop(mode, None)
                    if new_state != normal_state:
                        self._restore_sequence_by_mode[mode] = restore_sequence
        # Keep the last escape sequence for the next call, in case this chunk ends in the middle of it.
        start = text.rfind(b"\x1b", max(0, len(text) - _SEQUENCE_BYTES_MAX))
        self._partial_sequence = text[start:] if start >= 0 else b""

    def restoring(self) -> bytes:
        """Return the sequences that undo all changes, in reverse order."""
        return b"".join(reversed(self._restore_sequence_by_mode.values()))


class UserDisconnected(Unavailable):
    """The user disconnected by typing Enter and then `~.`."""


class EscapeKeys:
    """Handles escapes at the start of a line, as ssh does: `~.` disconnects, and `~~` sends one `~`."""

    def __init__(self) -> None:
        self._at_line_start = True
        self._tilde_pending = False

    def filter(self, data: bytes) -> bytes:
        """Return the typed bytes to send. Raises `UserDisconnected`."""
        if not self._tilde_pending and b"~" not in data:
            self._at_line_start = data[-1:] in {b"\r", b"\n"}
            return data
        sent = bytearray()
        for key in data:
            if self._tilde_pending:
                self._tilde_pending = False
                if key == ord("."):
                    raise UserDisconnected("disconnected with `~.`: the remote program is terminated")
                sent += b"~"  # the withheld tilde was no escape, or is the one that `~~` stands for
                if key == ord("~"):
                    self._at_line_start = False
                    continue
            elif self._at_line_start and key == ord("~"):
                self._tilde_pending = True
                continue
            sent.append(key)
            self._at_line_start = key in b"\r\n"
        return bytes(sent)


class RawTerminal:
    """A context manager for raw mode, which passes on even Ctrl-C. A fatal signal restores the terminal first.

    `keyboard` is the terminal's file descriptor for input. `window` is the one for output, or None if output is not a
    terminal.
    """

    def __init__(self, keyboard: int, window: int | None) -> None:
        self._keyboard, self._window = keyboard, window
        self.modes = WindowModes()
        self.cut_off = True
        """Whether the remote program was cut off, perhaps mid-line, so that restoring must add a newline.

        The caller sets it to False when the program has exited normally.
        """
        self._saved: list[Any] = []
        self._handlers: dict[signal.Signals, Any] = {}

    def __enter__(self) -> RawTerminal:
        self._saved = termios.tcgetattr(self._keyboard)
        for number in _ENDING_SIGNALS:
            if signal.getsignal(number) is not signal.SIG_IGN:  # an ignored signal, as under nohup, stays ignored
                self._handlers[number] = signal.signal(number, self._restore_and_die)
        self.apply()
        return self

    def __exit__(self, *_: object) -> None:
        self._restore()
        for number, handler in self._handlers.items():
            signal.signal(number, handler)

    def apply(self) -> None:
        """Switch to raw mode, at the start or after a suspension. Type-ahead is kept."""
        tty.setraw(self._keyboard, termios.TCSANOW)

    def _restore(self) -> None:
        # Ignore SIGTTOU, which stops a background process that changes its terminal.
        previous_handler = signal.signal(signal.SIGTTOU, signal.SIG_IGN)
        try:
            termios.tcsetattr(self._keyboard, termios.TCSANOW, self._saved)
            restoring = self.modes.restoring() + (b"\n" if self.cut_off else b"")
            if self._window is not None and restoring:
                os.write(self._window, restoring)
        except OSError, termios.error:
            pass  # the terminal has gone
        finally:
            signal.signal(signal.SIGTTOU, previous_handler)

    def _restore_and_die(self, number: int, _frame: FrameType | None) -> None:
        self._restore()
        end_by_signal(signal.Signals(number))


def window_size() -> tuple[int, int]:
    """Return the rows and columns of this process's terminal, or the default size."""
    for descriptor in (0, 1, 2):
        try:
            size = os.get_terminal_size(descriptor)
        except OSError:
            continue
        if size.lines and size.columns:
            return size.lines, size.columns
    return ROWS, COLUMNS
