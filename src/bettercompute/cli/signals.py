"""How long-running commands are stopped: SIGTERM, Ctrl-C, or SIGHUP when their terminal closes."""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import asyncio


def interrupt_by_signals() -> None:
    """Make each stop signal act like Ctrl-C, so that cleanup runs."""
    for number in _stop_signals():
        signal.signal(number, signal.default_int_handler)


def stop_event() -> asyncio.Event:
    """Return an event that the first stop signal sets, for the graceful shutdown of an async command."""
    import asyncio  # slow to import, and `run` and `script` do without it

    stop = asyncio.Event()
    for number in _stop_signals():
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    return stop


def _stop_signals() -> list[signal.Signals]:
    # Under nohup SIGHUP is ignored. Keep it that way.
    hangup = [] if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else [signal.SIGHUP]
    return [signal.SIGINT, signal.SIGTERM, *hangup]


@contextlib.contextmanager
def termination_interrupts() -> Iterator[None]:
    """Make SIGTERM act like Ctrl-C within the block. This works only in the main thread."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous_handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous_handler)
