"""Notice standard input that was meant for a command which does not read it.

`echo text | COMMAND` and `COMMAND < FILE` are meant for the command. Input that the command merely inherits is not:
in a `while read` loop, under cron or in CI, such input belongs to the calling process. Input counts as inherited if the
calling process has the same standard input.
"""

from __future__ import annotations

import array
import fcntl
import os
import select
import stat
import sys
import termios
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from typing import Final

__all__ = ["UnsentInput", "unsent_input"]

# For `COMMAND < FILE`, these shells redirect their own standard input, so the command's input looks inherited. They can
# be recognized by the original input, which they save at descriptor 10 or above.
_REDIRECTING_SHELLS: Final = frozenset({"dash", "busybox"})
_SAVED_DESCRIPTOR_MIN: Final = 10


class UnsentInput(Enum):
    """Whether standard input holds something that was meant for this command."""

    NONE = auto()
    POSSIBLE = auto()
    CERTAIN = auto()


def unsent_input(*, script: str | None = None) -> UnsentInput:
    """Classify standard input without reading it or waiting for it.

    `script` is a file that the command reads. If standard input is that very file, no input is lost.
    """
    try:
        descriptor = sys.stdin.fileno()
        stdin_stat = os.fstat(descriptor)
    except AttributeError, OSError, ValueError:  # closed
        return UnsentInput.NONE
    is_file, is_pipe = stat.S_ISREG(stdin_stat.st_mode), stat.S_ISFIFO(stdin_stat.st_mode)
    if not (is_file or is_pipe or stat.S_ISSOCK(stdin_stat.st_mode)):
        return UnsentInput.NONE
    if script and _is_same_file(Path(script), stdin_stat):
        return UnsentInput.NONE
    is_readable = bool(select.select([descriptor], [], [], 0)[0])
    offset = os.lseek(descriptor, 0, os.SEEK_CUR) if is_file else 0
    has_data = offset < stdin_stat.st_size if is_file else _waiting_bytes(descriptor) > 0
    is_open_empty_pipe = is_pipe and not is_readable  # a pipe at EOF counts as readable
    if not has_data and not is_open_empty_pipe:
        return UnsentInput.NONE
    try:
        caller = _caller()
        caller_descriptors = list((caller / "fd").iterdir())
        caller_program = (caller / "exe").readlink().name
    except OSError:  # the caller is another user's, or the system has no /proc
        return UnsentInput.POSSIBLE if has_data else UnsentInput.NONE
    if not has_data:
        # Data may yet arrive. If the caller has the pipe open too, it is a pipe that the caller gives to every
        # command, as sshd and CI runners do. Otherwise a slow program earlier in a pipeline has yet to write to it.
        caller_has_pipe = any(_is_same_file(path, stdin_stat) for path in caller_descriptors)
        return UnsentInput.NONE if caller_has_pipe else UnsentInput.CERTAIN
    is_inherited = _is_same_file(caller / "fd" / "0", stdin_stat)
    if not is_inherited:
        return UnsentInput.CERTAIN
    # The input looks inherited, but one of `_REDIRECTING_SHELLS` may have redirected its own for this command. It has
    # then saved its original input. A regular file does not count, because the shell keeps its script there too.
    has_saved_stdin = any(int(path.name) >= _SAVED_DESCRIPTOR_MIN and not path.is_file() for path in caller_descriptors)
    if caller_program in _REDIRECTING_SHELLS and has_saved_stdin and offset == 0:
        # A file at offset 0 is not feeding a `while read` loop, which would have advanced it. A here-document is a
        # pipe and has no offset, so the two cases cannot be told apart.
        return UnsentInput.CERTAIN if is_file else UnsentInput.POSSIBLE
    return UnsentInput.NONE


def _waiting_bytes(descriptor: int) -> int:
    count = array.array("i", [0])
    with suppress(OSError):  # a listening socket
        fcntl.ioctl(descriptor, termios.FIONREAD, count)
    return count[0]


def _caller() -> Path:
    """Return the /proc folder of the nearest ancestor that is not a wrapper such as `sudo`, `timeout` or `uv run`."""
    arguments = b"".join(b"\0" + os.fsencode(word) for word in sys.argv[1:]) + b"\0"
    process = Path("/proc", str(os.getppid()))
    # A wrapper's command line ends with this program's own arguments.
    while (process / "cmdline").read_bytes().endswith(arguments):
        # In `stat`, the parent's pid is the second field after the process name, which is in parentheses.
        fields_after_name = (process / "stat").read_bytes().rpartition(b")")[2].split()
        process = Path("/proc", fields_after_name[1].decode())
    return process


def _is_same_file(path: Path, file: os.stat_result) -> bool:
    try:
        return os.path.samestat(path.stat(), file)
    except OSError, ValueError:
        return False
