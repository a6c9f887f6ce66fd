"""A terminal window with `better-compute` in it, read as a person reads it."""

from __future__ import annotations

import errno
import os
import subprocess
import termios
from collections.abc import Mapping

import pyte
import pytest

from tests.polling import poll
from tests.unit.cli.tunnel_api import PROGRAM

BOUND_S = 60


def until(found, *, bound_s=BOUND_S):
    poll(found, timeout_s=bound_s, pause_s_max=0.02)


class Window:
    """The window, its program and what it shows."""

    def __init__(self, environment: Mapping[str, str], *arguments: str, rows: int = 24, columns: int = 80) -> None:
        self.screen = pyte.Screen(columns, rows)
        self._stream = pyte.ByteStream(self.screen)
        self.master, self.slave = os.openpty()
        termios.tcsetwinsize(self.slave, (rows, columns))
        self.before = termios.tcgetattr(self.slave)
        os.set_blocking(self.master, False)
        self.written = b""
        self.process = subprocess.Popen(
            ["/bin/sh", "-c", 'exec <>"$0" >&0 2>&0; exec "$@"', os.ttyname(self.slave), *PROGRAM, *arguments],
            env={**environment, "TERM": "linux"},
            start_new_session=True,
        )

    def read(self) -> None:
        try:
            while piece := os.read(self.master, 65_536):
                self.written += piece
                self._stream.feed(piece)
        except BlockingIOError:
            return
        except OSError as error:
            if error.errno != errno.EIO:  # the terminal has gone
                raise

    @property
    def text(self) -> str:
        self.read()
        return "\n".join(line.rstrip() for line in self.screen.display)

    def wait_for(self, text: str) -> None:
        try:
            until(lambda: text in self.text)
        except AssertionError:
            pytest.fail(f"{text!r} did not appear:\n{self.text}")

    def wait_for_lines(self, *lines: str) -> None:
        """Wait until the window begins with these lines, and the last one has ended."""
        self.wait_for("\n".join(lines))
        until(lambda: (self.read(), self.screen.cursor.y)[1] == len(lines))

    def type(self, keys: str) -> None:
        os.write(self.master, keys.encode())

    def resize(self, rows: int, columns: int) -> None:
        self.screen.resize(rows, columns)
        termios.tcsetwinsize(self.master, (rows, columns))

    def ended(self) -> int:
        until(lambda: (self.read(), self.process.poll())[1] is not None)
        return self.process.returncode

    def as_before(self) -> bool:
        return termios.tcgetattr(self.slave) == self.before
