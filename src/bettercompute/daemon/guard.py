"""The guard: the parent process of a release, which keeps a rollback possible whatever the release does.

systemd does not restart `bcd` after exit codes 0 and 2, and no upgrade replaces a host's unit or its installed
launcher. So the version that unpacks a release adds a copy of this file as the release's entry point. The Python of the
installed `bcd` runs that copy, which needs only the standard library. See docs/install/daemon.md, "The way back".

A start has failed if the daemon exits by itself within ten minutes, without having connected to the control plane. A
daemon that cannot connect keeps trying, so an outage of the control plane does not count as a failed start.

The launcher is the `bcd` that was installed by hand; it starts the current release. `home` is the release's folder.
`switch.json` records the current release and its predecessor. A new release is on trial until its upgrade succeeds.
"""

import contextlib
import ctypes
import json
import os
import select
import signal
import socket
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NoReturn

__all__ = ["FILES_FOLDER"]

FILES_FOLDER: Final = "files"
"""The folder beside the guard that holds the release itself."""

_FAILED_STARTS_FILE: Final = "failed-starts"
_FAILED_STARTS_MAX: Final = 3
_START_WINDOW_S: Final = 600
# systemd stops a service that is not ready after 90 s.
_HUNG_AFTER_S: Final = 80
# JSON from the launcher. `pid` is the process that it is meant for, and `command` the launcher's command line.
_HANDOVER_VARIABLE: Final = "BCD_LAUNCHED"
_STOP_SIGNALS: Final = frozenset({signal.SIGTERM, signal.SIGINT})
# systemd's watchdog sends SIGABRT.
_FORWARDED_SIGNALS: Final = _STOP_SIGNALS | {signal.SIGHUP, signal.SIGABRT}
_SIGNALS: Final = _FORWARDED_SIGNALS | {signal.SIGALRM, signal.SIGCHLD}
# The exit codes after which systemd does not restart bcd. A negative one means death by that signal.
_NOT_RESTARTED: Final = frozenset({0, 2, -signal.SIGHUP, -signal.SIGINT, -signal.SIGTERM, -signal.SIGPIPE})
_PR_SET_PDEATHSIG: Final = 1


@dataclass(slots=True)
class _Run:
    """What the guard has seen of the daemon."""

    code: int = 0
    ready: bool = False
    connected: bool = False
    stopped: bool = False
    """The guard has received SIGTERM or SIGINT."""


def _main(home: Path, arguments: list[str]) -> NoReturn:
    """Run the release, or its predecessor after too many failed starts. For a daemon, also count how its start went."""
    launch = json.loads(os.environ.get(_HANDOVER_VARIABLE, "{}"))
    program = [str(home / FILES_FOLDER / "bin/bcd"), *arguments]
    if launch.get("pid") != os.getpid():  # not started by the launcher
        os.execv(program[0], program)  # noqa: S606 - no shell
    switch = _read_switch(home)
    failed_starts = _failed_starts(home)
    launcher = launch["command"]
    falls_back = failed_starts >= _FAILED_STARTS_MAX
    if falls_back:
        # If `switch.json` names another release, a later failed upgrade has overwritten this release's predecessor.
        # Then fall back to the installed version.
        previous = switch.get("before", "") if switch.get("release") == home.name else ""
        executable = _executable_in(home.parent / previous)
        program = [executable, *arguments] if previous else launcher
        launch |= {"release": previous, "failed_release": home.name}
    runs_daemon = arguments[:1] in (["node"], ["site"]) and not {"-h", "--help"} & set(arguments)
    if not runs_daemon:  # any other command runs without supervision
        os.execve(program[0], program, {**os.environ, _HANDOVER_VARIABLE: json.dumps(launch)})  # noqa: S606
    if falls_back:
        sys.stderr.write(f"release {home.name} failed to start {failed_starts} times: running the previous version\n")
    # To switch releases, the daemon executes `command`. Make that a no-op, so that the daemon just exits and the guard
    # executes the launcher below.
    launch |= {"command": ["/bin/sh", "-c", ":"], "installed_command": launcher}
    started_s = time.monotonic()
    run = _supervise(home, program, launch, resets_failed_starts=not falls_back)
    ran_s = time.monotonic() - started_s
    # If the daemon has exited to switch releases, the launcher starts the new one. A reload (SIGHUP) must not kill it.
    if not run.stopped and _read_switch(home).get("release") != switch.get("release"):
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        os.execve(launcher[0], launcher, {k: v for k, v in os.environ.items() if k != _HANDOVER_VARIABLE})  # noqa: S606
    failed = _start_failed(run, ran_s=ran_s)
    on_trial = _on_trial(home)
    if falls_back:
        if failed:
            # Neither version starts, so the host is at fault. Once it is repaired, the release must run again.
            _store_failed_starts(home, 0)
    elif not on_trial:  # during a trial, the launcher counts the failed starts
        if failed:
            _store_failed_starts(home, failed_starts + 1)
        elif run.connected:
            _store_failed_starts(home, 0)
    # Only further starts lead to a rollback, so systemd must restart a doubtful release whatever its exit code.
    may_need_rollback = not falls_back and (on_trial or failed)
    _exit_like_daemon(run.code, must_restart=may_need_rollback and not run.stopped)


def _executable_in(release: Path) -> str:
    """Return the path of a release's own `bcd`, bypassing its guard if it has one."""
    folder = release / FILES_FOLDER if (release / FILES_FOLDER).is_dir() else release
    return str(folder / "bin/bcd")


def _start_failed(run: _Run, *, ran_s: float) -> bool:
    """Return whether the daemon ended soon and without a session, either by itself or because it hung."""
    hung = "NOTIFY_SOCKET" in os.environ and not run.ready and ran_s >= _HUNG_AFTER_S
    return not run.connected and ran_s < _START_WINDOW_S and (hung or not run.stopped)


def _exit_like_daemon(code: int, *, must_restart: bool) -> NoReturn:
    """Exit as the daemon did. With `must_restart`, exit with 1 where systemd would not restart the service."""
    if code == -signal.SIGKILL:
        os.kill(os.getpid(), signal.SIGKILL)
    if code in _NOT_RESTARTED:
        sys.exit(1 if must_restart else max(code, 0))
    sys.exit(code if code > 0 else 128 - code)  # as in a shell, death by signal N becomes 128 + N


def _supervise(home: Path, program: list[str], launch: dict[str, Any], *, resets_failed_starts: bool) -> _Run:
    """Run the daemon to its end, and forward signals to it.

    Also relay its sd_notify messages, because systemd accepts them only from the guard, the service's main process.
    """
    notifications = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    notifications.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
    notifications.bind(f"\0bcd-guard-{os.urandom(8).hex()}")
    notifications.setblocking(False)
    signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)  # signals wait until the handlers below are installed
    child = _spawn(program, launch, notify_socket="@" + notifications.getsockname()[1:].decode())
    signals, wakeup = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(wakeup)
    for number in _SIGNALS:
        signal.signal(number, lambda *_: None)  # Python writes the signal's number into the pipe, which the loop reads
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
    run = _Run()
    while True:
        readable, _, _ = select.select([signals, notifications.fileno()], [], [])
        signal_numbers = os.read(signals, 256) if signals in readable else b""
        for received in signal_numbers:
            run.stopped |= received in _STOP_SIGNALS
            if received in _FORWARDED_SIGNALS:
                os.kill(child, received)
            elif received == signal.SIGALRM and _on_trial(home):
                # The trial has run out of time. The daemon has a copy of this alarm, but may have cancelled it.
                os.kill(child, signal.SIGKILL)
        for message in _relay(notifications, sender=child):
            run.ready |= message.startswith(b"READY=1")
            if message.startswith(b"STATUS=connected") and not run.connected:
                run.connected = True
                if resets_failed_starts:
                    _store_failed_starts(home, 0)
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)  # as process 1 of a container, the guard inherits orphans
            if not pid:
                break
            if pid == child:
                signal.setitimer(signal.ITIMER_REAL, 0)
                run.code = os.waitstatus_to_exitcode(status)
                return run


def _spawn(program: list[str], launch: dict[str, Any], *, notify_socket: str) -> int:
    """Start the daemon, which dies with the guard. It gets a copy of the alarm that limits the time of a trial."""
    guard = os.getpid()
    trial_left_s, _ = signal.getitimer(signal.ITIMER_REAL)
    if child := os.fork():
        return child
    try:
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
        if os.getppid() == guard:  # otherwise the guard has died before `prctl` took effect
            signal.setitimer(signal.ITIMER_REAL, trial_left_s)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
            handover = json.dumps({**launch, "pid": os.getpid()})
            os.execve(program[0], program, {**os.environ, _HANDOVER_VARIABLE: handover, "NOTIFY_SOCKET": notify_socket})  # noqa: S606
    except OSError as error:
        os.write(2, f"error: {program[0]} cannot be executed: {error.strerror}\n".encode(errors="replace"))
    finally:
        os._exit(1)


def _relay(notifications: socket.socket, *, sender: int) -> list[bytes]:
    """Pass the daemon's waiting notifications on to systemd, and return them. Any process can write to the socket."""
    messages = []
    with contextlib.suppress(BlockingIOError):
        for _ in range(256):
            message, credentials, _, _ = notifications.recvmsg(4096, socket.CMSG_SPACE(12))
            # The first 4 bytes of the SCM_CREDENTIALS data are the pid of the sender.
            if credentials and int.from_bytes(credentials[0][2][:4], sys.byteorder) == sender:
                messages.append(message)
    if address := os.environ.get("NOTIFY_SOCKET"):
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            for message in messages:
                systemd.sendto(message, "\0" + address[1:] if address.startswith("@") else address)
    return messages


def _read_switch(home: Path) -> dict[str, Any]:
    try:
        return dict(json.loads((home.parent / "switch.json").read_bytes()))
    except OSError, ValueError, TypeError:
        return {}


def _on_trial(home: Path) -> bool:
    switch = _read_switch(home)
    return switch.get("release") == home.name and switch.get("trial") is not None


def _failed_starts(home: Path) -> int:
    """Return the stored count, which is the file's size."""
    try:
        return (home / _FAILED_STARTS_FILE).stat().st_size
    except OSError:
        return 0


def _store_failed_starts(home: Path, count: int) -> None:
    """Store the count as the size of a sparse file, which needs no space on a full disk."""
    if count != _failed_starts(home):
        with contextlib.suppress(OSError), (home / _FAILED_STARTS_FILE).open("ab") as file:
            file.truncate(count)


if __name__ == "__main__":
    _main(Path(__file__).parent, sys.argv[1:])
