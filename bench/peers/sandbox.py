"""Where the peers run: namespaces with no network but loopback, one folder for all files, and processes that end."""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import shutil
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import psutil

from bench.measure import ROOT

__all__ = ["Missing", "Sandbox", "Server", "free_port", "isolate", "program", "sandbox"]

PEERS_BIN = ROOT / "build/peers/bin"
READY_S = 180.0
STOP_S = 30.0
CLONE_NEWNS, CLONE_NEWUTS, CLONE_NEWUSER, CLONE_NEWNET = 0x20000, 0x4000000, 0x10000000, 0x40000000
MS_REC, MS_PRIVATE = 0x4000, 0x40000
SIOCSIFFLAGS, IFF_UP = 0x8914, 1


class Missing(Exception):
    """A peer is not installed."""


def program(name: str, *, debian: str | None = None) -> Path:
    """Return a program of a Debian package, or else of the peers' own Python environment."""
    found = shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin" if debian else PEERS_BIN)
    if found is None:
        cure = f"apt-get install {debian}" if debian else "make bench-peers"
        raise Missing(f"{name} is not installed: run `{cure}`")
    return Path(found)


def isolate() -> None:
    """Leave this process and all that it starts no network but a loopback of their own. Call it before any thread.

    Salt looks up the host's name whatever it is told, so settings alone would not keep the peers on this machine.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    user, group = os.getuid(), os.getgid()

    def check(result: int) -> None:
        if result != 0:
            reason = os.strerror(ctypes.get_errno())
            raise SystemExit(f"cannot make namespaces for the peers ({reason}): run as root, outside a container")

    check(libc.unshare(CLONE_NEWNS | CLONE_NEWUTS | CLONE_NEWNET | (CLONE_NEWUSER if user else 0)))
    if user:
        maps = {"setgroups": "deny", "uid_map": f"{user} {user} 1", "gid_map": f"{group} {group} 1"}
        for name, text in maps.items():
            Path("/proc/self", name).write_text(text, encoding="ascii")
    check(libc.mount(None, b"/", None, ctypes.c_ulong(MS_REC | MS_PRIVATE), None))
    # An empty /run hides the sockets of the host's resolvers, and takes the folder that root's sshd insists on.
    check(libc.mount(b"tmpfs", b"/run", b"tmpfs", ctypes.c_ulong(0), b"mode=755"))
    Path("/run/sshd").mkdir(mode=0o755)
    socket.sethostname("localhost")
    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))


def free_port() -> int:
    """Return a port of loopback that nobody listens on."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


@dataclass(frozen=True, slots=True)
class Server:
    """A process that runs until its sandbox ends."""

    process: subprocess.Popen[bytes]
    log: Path

    def wait_until(self, ready: Callable[[], object]) -> None:
        """Wait for a condition, and end the bench with the log if the server ends or takes too long."""
        deadline = time.monotonic() + READY_S
        while not ready():
            if self.process.poll() is not None or time.monotonic() > deadline:
                log = self.log.read_text(encoding="utf-8", errors="replace")
                raise SystemExit(f"{self.log.stem} did not become ready; its log ends:\n{log[-2_000:]}")
            time.sleep(0.1)

    def wait_for_port(self, port: int) -> None:
        """Wait until the server listens."""

        def listens() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        self.wait_until(listens)


class Sandbox:
    """A folder that is also the home of the programs that run in it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        # Nothing else is inherited: a user's own token, proxy or Ansible settings must not reach the bench.
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(folder), "TMPDIR": str(folder), "LC_ALL": "C.UTF-8"}
        self._servers: list[Server] = []

    def start(self, name: str, *command: object) -> Server:
        """Start a server, whose output goes to a log of that name."""
        log = self.folder / f"{name}.log"
        with log.open("wb") as file:
            process = subprocess.Popen(
                [str(word) for word in command],
                cwd=self.folder,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        self._servers.append(Server(process, log))
        return self._servers[-1]

    def run(self, *command: object) -> subprocess.CompletedProcess[str]:
        """Run a command to its end."""
        return subprocess.run(
            [str(word) for word in command],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=READY_S,
            check=False,
        )

    def stop(self) -> None:
        """Ask the servers to end, then kill what is left of them and of their children."""
        family: list[psutil.Process] = []
        for server in self._servers:
            if server.process.poll() is None:
                process = psutil.Process(server.process.pid)
                family += [process, *process.children(recursive=True)]
                process.terminate()
        deadline = time.monotonic() + STOP_S
        for server in self._servers:
            try:
                server.process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                print(f"{server.log.stem} did not end within {STOP_S:g} s and is killed", file=sys.stderr)
        for process in family:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        for server in self._servers:
            server.process.wait()


@contextlib.contextmanager
def sandbox() -> Iterator[Sandbox]:
    """Give a sandbox until the block ends."""
    with tempfile.TemporaryDirectory(prefix="peers-", ignore_cleanup_errors=True) as name:
        box = Sandbox(Path(name))
        box.folder.chmod(0o755)  # root's nodes run programs as an ordinary user
        try:
            yield box
        finally:
            box.stop()
