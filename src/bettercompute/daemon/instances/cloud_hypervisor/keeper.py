"""The keeper: the parent of one guest's cloud-hypervisor. It does for that guest what libvirtd and virtlogd do.

Cloud Hypervisor can log a serial line or serve it on a socket, but not both. It does not limit the size of its logs,
and leaves no trace of why it has ended. bcd cannot make up for that, because guests keep running while bcd is down. So
bcd starts this file with `python -I -S`, and writes its settings as JSON to its standard input. The keeper imports only
the standard library, which keeps it small and independent of upgrades. It works in the guest's folder below /run:

- `lock` is locked for as long as the keeper or the hypervisor lives.
- `status` has the state, the hypervisor's process id, and the problem of a start that has failed.
- `commands` is a pipe that takes one byte for each command.
- `serial` is the console's socket, and `api` the hypervisor's.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import json
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import tty
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

__all__ = [
    "COMMANDS",
    "CRASHED",
    "CUT_POWER",
    "FAILED",
    "LOCK",
    "OFF",
    "PRESS_BUTTON",
    "RUNNING",
    "SERIAL",
    "SHUT_DOWN",
    "STARTING",
    "STATUS",
]

LOCK, STATUS, COMMANDS, SERIAL, _API = "lock", "status", "commands", "serial", "api"
# FAILED: it did not start. SHUT_DOWN: the guest turned itself off. OFF: bcd cut the power, or the host shut down.
STARTING, RUNNING, FAILED, SHUT_DOWN, CRASHED, OFF = "starting", "running", "failed", "shut-down", "crashed", "off"
PRESS_BUTTON, CUT_POWER = b"b", b"x"

# The time that the hypervisor gets to write out its disks' tables before it is killed.
_KILL_AFTER_S: Final = 10
_CHUNK_BYTES: Final = 1 << 16
_PROBLEM_BYTES: Final = 500
_PR_SET_PDEATHSIG: Final = 1


class _Refused(OSError):
    """The hypervisor has answered with an error."""


def _call(method: str, name: str, body: object = None) -> Any:
    """Send one request to the REST API. It needs no time limit: killing the hypervisor ends it."""
    data = b"" if body is None else json.dumps(body).encode()
    headers = f"Content-Type: application/json\r\nContent-Length: {len(data)}\r\n" if data else ""
    with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as answer:
        connection.connect(_API)
        connection.sendall(f"{method} /api/v1/{name} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n".encode() + data)
        if len(status := answer.readline().split()) < 2:
            raise ConnectionResetError(f"{name} got no answer")
        length = 0
        while line := answer.readline().strip():
            if line.lower().startswith(b"content-length:"):
                length = int(line.partition(b":")[2])
        text = answer.read(length).decode(errors="replace")
    if not status[1].startswith(b"2"):
        # The causes, from the outermost to the innermost.
        causes = ": ".join(json.loads(text)) if text.startswith('["') else text
        raise _Refused(f"{name} was refused with the status {int(status[1])}: {causes[-_PROBLEM_BYTES:]}")
    return json.loads(text) if text else None


class _Log:
    """A log that rotates to `NAME.0`. On a full disk its output is lost, and the guest keeps running."""

    def __init__(self, path: Path, bytes_max: int) -> None:
        self._path = path
        self._bytes_max = bytes_max

    def write(self, data: bytes) -> None:
        with contextlib.suppress(OSError):
            with contextlib.suppress(FileNotFoundError):
                if self._path.stat().st_size + len(data) > self._bytes_max:
                    self._path.replace(f"{self._path}.0")
            with self._path.open("ab") as file:
                file.write(data)


class _Keeper:
    def __init__(self, settings: dict[str, Any], *, lock: int, commands: int) -> None:
        self._serial_log = _Log(Path(settings["serial_log"]), settings["log_bytes"])
        self._hypervisor_log = _Log(Path(settings["hypervisor_log"]), settings["log_bytes"])
        self._state = STARTING
        self._problem = ""
        self._panicked = self._pressed_by_host = False
        self._state_lock = threading.Lock()
        self._console: socket.socket | None = None
        self._to_guest = self._to_console = self._partial_event = self._last_errors = b""
        self._listener = _listen(SERIAL)
        # In the mode `Tty` the hypervisor reads its standard input only if that is a terminal.
        # What is written to `_keyboard`, the pty's master, reaches the guest's serial line.
        self._keyboard, self._terminal = os.openpty()
        tty.setraw(self._terminal)
        os.set_blocking(self._keyboard, False)
        output, child_output = os.pipe()  # the guest's serial output
        errors, child_errors = os.pipe()
        events, child_events = os.pipe()
        # The hypervisor's open output pipes, each with the function that handles its data.
        self._outputs = {output: self._take_serial, errors: self._take_errors, events: self._take_events}
        self._commands = commands
        with _listen(_API) as api:
            self._hypervisor = subprocess.Popen(
                [
                    "cloud-hypervisor",
                    *("--api-socket", f"fd={api.fileno()}"),
                    *("--event-monitor", f"fd={child_events}"),
                    # Without this option, the hypervisor exits with status 0 both when the guest turns itself off and
                    # when a device fails.
                    "--no-shutdown",
                ],
                stdin=self._terminal,
                stdout=child_output,
                stderr=child_errors,
                pass_fds=(lock, api.fileno(), child_events),
                env={"PATH": os.environ.get("PATH", os.defpath)},
                preexec_fn=_end_with_parent,  # noqa: PLW1509 - there are no threads yet
            )
        for descriptor in (child_output, child_errors, child_events):
            os.close(descriptor)

    def run(self, config: object) -> None:
        """Boot the guest and serve it until the hypervisor has ended."""
        signal.signal(signal.SIGPWR, lambda *_: self._press_for_host())
        _in_background(lambda: self._boot(config))
        while self._outputs:
            self._serve()
        code = self._hypervisor.wait()
        with self._state_lock:
            # If nobody has asked the hypervisor to end, it has failed to start, or has crashed.
            if self._state == STARTING:
                self._state = FAILED
            elif self._state == RUNNING:
                self._state = CRASHED
            stderr = " ".join(self._last_errors.decode(errors="replace").split())
            _write_status(self._state, problem=self._problem or stderr or f"it has ended with the status {code}")

    def _press_for_host(self) -> None:
        """Press the power button for a host shutdown. The guest has not chosen to stop, so bcd starts it again."""
        self._pressed_by_host = True
        os.write(self._commands, PRESS_BUTTON)

    def _boot(self, config: object) -> None:
        try:
            _call("PUT", "vm.create", config)
            _call("PUT", "vm.boot")
        except _Refused as refusal:
            self._problem = str(refusal)
            self._end(FAILED)
            return
        with self._state_lock:
            if self._state == STARTING:
                self._state = RUNNING
                _write_status(RUNNING, pid=self._hypervisor.pid)

    def _end(self, state: str) -> None:
        """End the hypervisor. If this is called several times, the first `state` is kept."""
        with self._state_lock:
            if self._state not in (STARTING, RUNNING):
                return
            self._state = state
        killing = threading.Timer(_KILL_AFTER_S, self._hypervisor.kill)
        killing.daemon = True
        killing.start()
        if state in (OFF, CRASHED):  # the VM may still be running, so stop it before its hypervisor (the VMM)
            with contextlib.suppress(_Refused):
                _call("PUT", "vm.shutdown")
        _call("PUT", "vmm.shutdown")

    def _end_if_shut_down(self) -> None:
        # A hypervisor that is going down by itself announces the same event, but does not answer afterwards.
        if _call("GET", "vm.info")["state"] != "Running":
            self._end(OFF if self._pressed_by_host else SHUT_DOWN)

    def _serve(self) -> None:
        """Wait for something to do, and do it. Nothing here blocks, so no console can hold the guest up."""
        listener = self._listener.fileno()
        console = -1 if self._console is None else self._console.fileno()  # -1 is never readable or writable below
        reading = [*self._outputs, self._commands, listener]
        writing = []
        # Read more keys from the console only when the guest has taken the earlier ones.
        if self._to_guest:
            writing.append(self._keyboard)
        elif console >= 0:
            reading.append(console)
        if self._to_console:
            writing.append(console)
        readable, writable, _ = select.select(reading, writing, [])
        for descriptor in [output for output in self._outputs if output in readable]:
            if data := os.read(descriptor, _CHUNK_BYTES):
                self._outputs[descriptor](data)
            else:
                del self._outputs[descriptor]
        if self._commands in readable:
            cuts_power = CUT_POWER in os.read(self._commands, _CHUNK_BYTES)
            _in_background(lambda: self._end(OFF) if cuts_power else _call("PUT", "vm.power-button"))
        if self._keyboard in writable:
            with contextlib.suppress(BlockingIOError):
                written = os.write(self._keyboard, self._to_guest)
                self._to_guest = self._to_guest[written:]
        self._serve_console(console, is_readable=console in readable, is_writable=console in writable)
        if listener in readable:  # a new client displaces the old one
            self._replace_console(self._listener.accept()[0])

    def _serve_console(self, console: int, *, is_readable: bool, is_writable: bool) -> None:
        """Send the guest's output to the console's client, and read its keys. Drop a client that has left."""
        try:
            if is_writable:
                written = os.write(console, self._to_console)
                self._to_console = self._to_console[written:]
            if is_readable:
                self._to_guest = os.read(console, _CHUNK_BYTES)
                if not self._to_guest:
                    self._replace_console(None)
        except OSError:
            self._replace_console(None)

    def _replace_console(self, console: socket.socket | None) -> None:
        if self._console is not None:
            self._console.close()
        if console is not None:
            console.setblocking(False)
        self._console, self._to_console = console, b""

    def _take_serial(self, data: bytes) -> None:
        self._serial_log.write(data)
        if self._console is not None:
            self._to_console = (self._to_console + data)[-_CHUNK_BYTES:]

    def _take_errors(self, data: bytes) -> None:
        self._hypervisor_log.write(data)
        self._last_errors = (self._last_errors + data)[-_PROBLEM_BYTES:]

    def _take_events(self, data: bytes) -> None:
        """Each event is a JSON object, and an empty line follows it."""
        *complete_events, rest = (self._partial_event + data).split(b"\n\n")
        self._partial_event = rest[-_CHUNK_BYTES:]
        for text in complete_events:
            with contextlib.suppress(ValueError, KeyError, TypeError):
                event = json.loads(text)
                kind = (event["source"], event["event"])
                if kind == ("vm", "shutdown"):
                    _in_background(self._end_if_shut_down)
                # The other kind of panic says that kdump has taken over, which reboots when it is done.
                elif kind == ("guest", "panic") and event["properties"]["event"] == "panic" and not self._panicked:
                    self._panicked = True  # A guest can panic repeatedly, and must not get a thread each time.
                    _in_background(lambda: self._end(CRASHED))


def _in_background(call: Callable[[], object]) -> None:
    """Run a call in a thread, and ignore its failure: the hypervisor is ending, or bcd repeats its command."""

    def run() -> None:
        with contextlib.suppress(OSError):
            call()

    threading.Thread(target=run, daemon=True).start()


def _listen(name: str) -> socket.socket:
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(name)
    listener.listen()
    return listener


def _end_with_parent() -> None:
    """Kill the hypervisor when its keeper dies, because nothing could stop it then. bcd restarts the guest."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def _write_status(state: str, *, pid: int = 0, problem: str = "") -> None:
    partial = Path(f"{STATUS}.part")
    partial.write_text(json.dumps({"state": state, "pid": pid, "problem": problem}))
    partial.replace(STATUS)


def _main() -> None:
    settings = json.load(sys.stdin)
    os.umask(0o077)
    os.chdir(settings["folder"])
    os.mkfifo(COMMANDS)  # It fails if the guest has a keeper already.
    commands = os.open(COMMANDS, os.O_RDWR)
    lock = os.open(LOCK, os.O_CREAT | os.O_RDWR)
    fcntl.flock(lock, fcntl.LOCK_EX)
    _write_status(STARTING)
    # systemd sends SIGPWR to the whole scope when the host shuts down. Ignore it here, so that the hypervisor inherits
    # that setting. The keeper installs its own handler later.
    signal.signal(signal.SIGPWR, signal.SIG_IGN)
    with contextlib.suppress(OSError):  # Guests do not inherit bcd's protection from the OOM killer.
        Path("/proc/self/oom_score_adj").write_bytes(b"0")
    if settings["cpus"]:
        os.sched_setaffinity(0, settings["cpus"])
    if os.fork():  # the parent exits, so that bcd's call returns
        return
    os.setsid()
    devnull = os.open(os.devnull, os.O_RDWR)
    for descriptor in range(3):
        os.dup2(devnull, descriptor)
    try:
        keeper = _Keeper(settings, lock=lock, commands=commands)
    except OSError as error:
        _write_status(FAILED, problem=str(error))
    else:
        keeper.run(settings["config"])


if __name__ == "__main__":
    _main()
