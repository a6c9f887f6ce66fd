"""Why a program did not start, and how it ended, following the shell's conventions."""

from __future__ import annotations

import shlex

from bettercompute.session.tunnels import TunnelReason


class DirectoryFailed(OSError):
    """The working directory cannot be entered."""


class UserFailed(OSError):
    """The daemon cannot become the user."""


def explain_start_failure(error: OSError) -> tuple[TunnelReason, str]:
    """Return the reason code of a failed start, and a sentence with the cause."""
    sentence = f"{error.filename}: {error.strerror}"
    match error:
        case DirectoryFailed():
            return TunnelReason.NO_DIRECTORY, f"the directory cannot be entered: {sentence}"
        case UserFailed():
            return TunnelReason.NOT_ALLOWED, f"bcd cannot become the user: {sentence}"
        case FileNotFoundError(filename=str(name)) if " " in name:
            fix = f"pass each argument separately, or use sh -c {shlex.quote(name)}"
            return TunnelReason.NO_PROGRAM, f"there is no program named {shlex.quote(name)}, spaces included: {fix}"
        case FileNotFoundError():
            return TunnelReason.NO_PROGRAM, f"there is no such program on the node: {sentence}"
        case _:
            return TunnelReason.NOT_EXECUTABLE, f"the program cannot be executed: {sentence}"


def exit_status(returncode: int) -> int:
    """Return the exit code as a shell reports it: 128 plus the signal number if a signal ended the program."""
    return returncode if returncode >= 0 else 128 - returncode
