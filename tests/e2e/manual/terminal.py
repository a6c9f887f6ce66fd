"""A shell command on a terminal of its own."""

import contextlib
import os
import pty
import re
import signal
import subprocess
import termios
import threading

from tests.e2e.conftest import WAIT_S, until

COMMAND_S = 1_800  # long enough to simulate a herd on a busy machine
ERASED_LINE = re.compile(r"[^\n]*\n[^\n]*?\x1b\[1A")
ESCAPE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


class Terminal:
    def __init__(self, command, *, folder, environment):
        self.command, self._printed = command, b""
        self._ours, theirs = pty.openpty()
        termios.tcsetwinsize(theirs, (50, 160))
        argv = ["setsid", "--ctty", "bash", "-o", "pipefail", "-ec", command]
        self._process = subprocess.Popen(argv, cwd=folder, env=environment, stdin=theirs, stdout=theirs, stderr=theirs)
        os.close(theirs)
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self):
        with contextlib.suppress(OSError):  # a terminal ends with an error
            while piece := os.read(self._ours, 65_536):
                self._printed += piece

    @property
    def screen(self):
        """The text without colours, and without progress lines that were written over."""
        text, erased = self._printed.decode(errors="replace"), True
        while erased:
            text, erased = ERASED_LINE.subn("", text, count=1)
        return "\n".join(line.rstrip("\r").rpartition("\r")[2] for line in ESCAPE.sub("", text).split("\n"))

    def expect(self, pattern):
        """Wait until the screen has a match, and return it."""
        until(lambda: re.search(pattern, self.screen) or not self._reader.is_alive(), what=pattern)
        found = re.search(pattern, self.screen)
        assert found, f"{self.command} ended without {pattern}:\n{self.screen}"
        return found

    def type(self, line):
        os.write(self._ours, f"{line}\n".encode())

    @contextlib.contextmanager
    def frozen(self):
        """Stop the command's own process, but not its children, until the block ends."""
        self._process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)

    def wait(self):
        """Return the exit code."""
        self._reader.join(COMMAND_S)
        assert not self._reader.is_alive(), f"{self.command} does not end:\n{self.screen}"
        return self._process.wait(WAIT_S)

    def close(self):
        if self._process.poll() is None:
            os.killpg(self._process.pid, signal.SIGTERM)
        self.wait()
        os.close(self._ours)
