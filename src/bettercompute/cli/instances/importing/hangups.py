"""Let an import finish a VM's cutover even if the operator's terminal goes away.

A lost SSH connection sends SIGHUP, and makes every write to the terminal fail. Either would end the command while the
VM is down.
"""

from __future__ import annotations

import contextlib
import io
import signal
import sys
import threading
from collections.abc import Iterator
from typing import TextIO

__all__: list[str] = []


class _TolerantStderr(io.StringIO):
    """Forwards text to a stream, and records a failed write as a hangup instead of raising."""

    def __init__(self, stream: TextIO) -> None:
        super().__init__()
        self._stream = stream
        self.has_hung_up = False

    def write(self, text: str) -> int:
        try:
            self._stream.write(text)
            self._stream.flush()
        except OSError:
            self.hang_up()
        return len(text)

    def isatty(self) -> bool:
        return self._stream.isatty()

    def hang_up(self, *_: object) -> None:
        self.has_hung_up = True


@contextlib.contextmanager
def defer_sighup() -> Iterator[None]:
    """Delay a hangup until the end of the block.

    The command then does end, so that it shuts down no further VM while nobody is watching.
    """
    stderr = _TolerantStderr(sys.stderr)
    with contextlib.ExitStack() as stack:
        stack.enter_context(contextlib.redirect_stderr(stderr))
        if threading.current_thread() is threading.main_thread():
            previous_handler = signal.signal(signal.SIGHUP, stderr.hang_up)
            stack.callback(signal.signal, signal.SIGHUP, previous_handler)
        # The shell sends SIGHUP to our child processes too. Block it, because they inherit the signal mask. Ignoring
        # it with SIG_IGN would not be enough, because qemu-nbd installs its own handler.
        previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})
        stack.callback(signal.pthread_sigmask, signal.SIG_SETMASK, previous_mask)
        yield
    if stderr.has_hung_up:
        signal.raise_signal(signal.SIGHUP)
