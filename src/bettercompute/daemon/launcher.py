"""Which `bcd` runs: the installed one, or a release that an upgrade has put in its place.

Every `bcd` command begins here. `releases/switch.json` in the state folder names a release, and the installed `bcd`
replaces itself with that release by `exec`. The process id stays, so systemd sees no restart. A new release is on
trial. If it exits three times, or does not get a stable session in time, the previous version runs again.
The program of a release is `daemon.guard`, which runs the release as its child.

This module needs only the standard library. The installed `bcd` may be years older than the release that wrote
`switch.json`, so fields may be added to that file, but never changed or removed.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, fields, replace
from pathlib import Path
from typing import Any, Final, NoReturn, TypeVar

import bettercompute
from bettercompute.pki.durable_files import LocalFiles, replace_file
from bettercompute.system import SystemClock, environment
from bettercompute.text import files

RELEASES_FOLDER: Final = "releases"
SWITCH_FILE: Final = "switch.json"
ERROR_FILE: Final = "error"
STARTS_MAX: Final = 3
DEFAULT_CONFIG: Final = Path("/etc/bcd/config.toml")

_DEFAULT_STATE: Final = "/var/lib/bcd"
_HANDOVER_VARIABLE: Final = "BCD_LAUNCHED"
# These commands apply to the binary that was invoked, not to the active release.
_UNFORWARDED_COMMANDS: Final = frozenset({"check", "install-unit"})

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class Launch:
    """How this process was started."""

    command: tuple[str, ...]
    """Starts the installed `bcd` again, with the same arguments."""
    version: str
    """The version of the installed `bcd`."""
    build: str
    """Identifies the installed `bcd`. It changes with each installation."""
    release: str = ""
    """The folder of the release that this process runs. Empty: it is the installed `bcd`."""
    folder: str = ""
    """The folder that holds all releases."""
    trial: bool = False
    """This process began as a release on trial."""
    installed_command: Sequence[str] = ()
    """The original `command`. Set only by `daemon.guard`, which replaces `command` by a program that just exits."""
    failed_release: str = ""
    """The folder of a release that does not start, so that `daemon.guard` runs this process in its place."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """An upgrade whose release is still on trial."""

    command_id: str
    version: str
    timeout_ms: int
    ends_at_ms: int
    """When the trial times out, on the host's clock."""
    starts: int = 0
    failure: str = ""
    """Why the upgrade was rolled back."""

    def left_ms(self, now_ms: int) -> int:
        """Return the remaining trial time. The host's clock may have been changed meanwhile."""
        return min(self.ends_at_ms - now_ms, self.timeout_ms)


@dataclass(frozen=True, slots=True, kw_only=True)
class Switch:
    """The content of `switch.json`."""

    installed: str
    """`Launch.build` of the `bcd` that this switch applies to. A `bcd` installed later ignores the switch."""
    release: str
    before: str
    """The release that ran before. Empty: the installed `bcd`."""
    trial: Trial | None = None


def launch(arguments: Sequence[str]) -> Launch:
    """Return how this process was started, or execute a release in its place and never return."""
    handover = _read_handover()
    if handover is not None:
        return handover
    signal.setitimer(signal.ITIMER_REAL, 0)  # cancel the timer inherited from before the exec
    installed = Launch(
        command=(sys.executable, *sys.orig_argv[1:]), version=bettercompute.__version__, build=_installed_build()
    )
    command = arguments[0] if arguments else ""
    folder = None if command in _UNFORWARDED_COMMANDS else _releases_folder(arguments)
    if folder is None:
        return installed
    switch = read_switch(folder)
    if switch is None or switch.installed != installed.build or not _is_trusted(folder):
        return installed
    trial = switch.trial
    now_ms = SystemClock().now_ms()
    # Each `_exec_release` below returns only if the release is "" (the installed `bcd`) or cannot be executed.
    if trial is None:
        _exec_release(folder, replace(installed, release=switch.release), arguments)
        return installed
    left_ms = trial.left_ms(now_ms)
    is_daemon = command in ("node", "site")
    may_try_release = is_daemon and not trial.failure and trial.starts < STARTS_MAX and left_ms > 0
    if may_try_release:
        # Do not start the release if the count of starts cannot be stored: it would be retried for ever.
        with contextlib.suppress(OSError):
            write_switch(folder, replace(switch, trial=replace(trial, starts=trial.starts + 1)))
            _exec_release(folder, replace(installed, release=switch.release, trial=True), arguments, left_ms=left_ms)
    # The previous version runs if the trial has failed, and for every command but the daemons `node` and `site`.
    _exec_release(folder, replace(installed, release=switch.before), arguments)
    return installed


def default_config() -> Path:
    """Return the machine's configuration file or, if there is none, the one that `install-unit --user` has written."""
    variables = environment()
    user_config = Path(variables.get("XDG_CONFIG_HOME") or f"{variables.get('HOME', '')}/.config", "bcd/config.toml")
    with contextlib.suppress(OSError):
        # sudo may keep the HOME of another user.
        if not DEFAULT_CONFIG.exists() and user_config.stat().st_uid == os.geteuid():
            return user_config
    return DEFAULT_CONFIG


def restart(launched: Launch) -> NoReturn:
    """Execute the installed `bcd` in place of this process. It then chooses what runs."""
    # Otherwise `systemctl reload` would kill the next process before it has installed its SIGHUP handler.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    variables = {name: value for name, value in environment().items() if name != _HANDOVER_VARIABLE}
    os.execve(launched.command[0], launched.command, variables)  # noqa: S606 - the command that started us


def on_trial(launched: Launch) -> bool:
    """Return whether this process is a release on trial, in which case its trial timer is running."""
    return launched.trial and signal.getitimer(signal.ITIMER_REAL)[0] > 0


def note_error(launched: Launch, sentence: str) -> None:
    """Store the last error of a release on trial, for the previous version to report after a rollback."""
    if on_trial(launched):
        with contextlib.suppress(OSError):
            Path(launched.folder, ERROR_FILE).write_text(sentence, encoding="utf-8")


def read_switch(folder: Path) -> Switch | None:
    """Return the content of `switch.json`. None: there is none, or it cannot be used."""
    try:
        content = json.loads((folder / SWITCH_FILE).read_bytes())
        trial = content.get("trial")
        return _from_known_fields(
            Switch, {**content, "trial": None if trial is None else _from_known_fields(Trial, trial)}
        )
    except OSError, ValueError, TypeError, AttributeError:
        return None


def write_switch(folder: Path, switch: Switch) -> None:
    """Store `switch.json` durably and in one step."""
    replace_file(LocalFiles(), folder / SWITCH_FILE, json.dumps(asdict(switch), indent=2).encode())


def _exec_release(folder: Path, launched: Launch, arguments: Sequence[str], *, left_ms: int = 0) -> None:
    """Execute a release in place of this process. Return only if no release is named, or the exec fails."""
    if not launched.release:
        return
    program = str(folder / launched.release / "bin/bcd")
    handover = json.dumps({"pid": os.getpid(), **asdict(launched), "folder": str(folder)})
    if left_ms:  # only a release on trial has a time limit
        # This timer survives exec. It ends a release that hangs or never gets a session.
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGALRM})
        signal.setitimer(signal.ITIMER_REAL, left_ms / 1000)
    try:
        os.execve(program, [program, *arguments], {**environment(), _HANDOVER_VARIABLE: handover})  # noqa: S606 - no shell
    except OSError as error:
        signal.setitimer(signal.ITIMER_REAL, 0)
        with contextlib.suppress(OSError):
            (folder / ERROR_FILE).write_text(f"{program} cannot be executed: {error.strerror}", encoding="utf-8")


def _read_handover() -> Launch | None:
    """Return the `Launch` that the installed `bcd` passed in the environment when it executed this release."""
    try:
        content = json.loads(environment().get(_HANDOVER_VARIABLE, "null"))
        if content is None or content["pid"] != os.getpid():  # a child process merely inherited it
            return None
        return _from_known_fields(Launch, {**content, "command": tuple(content["command"])})
    except ValueError, TypeError, KeyError:
        return None


def _releases_folder(arguments: Sequence[str]) -> Path | None:
    """Return the configured folder of releases. None: the configuration cannot be read.

    Only `state_dir` is read: a newer release may have keys that this version does not know.
    """
    config = default_config()
    for word, following in itertools.pairwise([*arguments, ""]):
        name, equals, value = word.partition("=")
        # An option may be abbreviated, as in `--conf`.
        if len(name) > len("--") and "--config".startswith(name):
            config = Path(value if equals else following)
    try:
        state_dir = files.parse_toml(files.read(config)).get("state_dir")
    except FileNotFoundError:
        state_dir = None
    except OSError, ValueError:
        return None
    return Path(state_dir if isinstance(state_dir, str) and state_dir else _DEFAULT_STATE) / RELEASES_FOLDER


def _is_trusted(folder: Path) -> bool:
    """Return whether programs in this folder may run. `sudo bcd status` must not run another user's code as root."""
    return all(path.stat().st_uid in (0, os.geteuid()) for path in (folder, folder.parent))


def _installed_build() -> str:
    changed_ns = Path(bettercompute.__file__).stat().st_mtime_ns
    return f"{bettercompute.__version__} {changed_ns}"


def _from_known_fields(cls: type[T], content: Mapping[str, Any]) -> T:
    """Return a record from its known fields. A newer version may have written more."""
    return cls(**{field.name: content[field.name] for field in fields(cls) if field.name in content})  # type: ignore[arg-type]  # a dataclass
