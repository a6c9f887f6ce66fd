"""Run Ceph's programs with time limits, and say in an operator's words why they have failed."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import shutil
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from bettercompute.daemon.handlers import HandlerFailed, ProgramOutcome, ProgramRunner
from bettercompute.daemon.storage.cluster import CephTimeout
from bettercompute.daemon.storage.conversation import ChildProcessClient
from bettercompute.daemon.storage.monitors import MonitorFallback
from bettercompute.daemon.storage_settings import StorageSettings

__all__: list[str] = []

RESPONSE_TIMEOUT_MS: Final = 30_000
_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# The list of keys takes about 400 bytes for each attached disk.
_OUTPUT_BYTES_MAX: Final = 64 << 20
_MESSAGE_CHARACTERS_MAX: Final = 300
_CHILD: Final = Path(__file__).with_name("librados_child.py")
# Longer than any command. The child limits each request itself.
_CHILD_TIMEOUT_MS: Final = 2 * 3_600_000
# Ceph's client crashes now and then, mostly while it starts or stops its threads.
_RUNS_MAX: Final = 3
_INSTALL_FIX: Final = "install ceph-common on the storage agent"


@dataclass(frozen=True, slots=True)
class Login:
    """A Ceph user other than the agent's own, with its key."""

    user: str
    key: str


@dataclass(frozen=True, slots=True, kw_only=True)
class CephPrograms:
    """The programs for one pool. No key appears in a command line or a file."""

    settings: StorageSettings
    pool: str
    run_program: ProgramRunner
    answer_ms: int = RESPONSE_TIMEOUT_MS
    """The default time limit of a call or a program."""
    conversation: ChildProcessClient | None = None
    """The `librados_child` process that calls share inside `connected`. None: each call starts its own."""
    fallback: MonitorFallback = field(default_factory=MonitorFallback)

    @contextlib.asynccontextmanager
    async def connected(self) -> AsyncIterator[CephPrograms]:
        """Yield programs whose calls share one `librados_child` process. Its start takes far longer than most calls."""
        conversation = ChildProcessClient(self._run_child, limit_bytes=_OUTPUT_BYTES_MAX)
        try:
            # A nested call keeps the outer process. The new client then stays unused, and starts none.
            yield replace(self, conversation=self.conversation or conversation)
        finally:
            await conversation.close()

    async def call(
        self, action: str, *, login: Login | None = None, timeout_ms: int = 0, once: bool = False, **arguments: object
    ) -> Any:
        """Return the value of a method in `librados_child`. Unless `once`, it is called again after a crash."""
        keyring = {"keyring": str(self.settings.keyring)} if self.settings.keyring else {}
        override = {"mon_host_override": self.fallback.mon_host} if self.fallback.mon_host else {}
        timeout_ms = timeout_ms or self.answer_ms
        request = {
            "config": str(self.settings.config),
            "user": login.user if login else self.settings.user,
            "settings": {
                # Half of our timeout, in seconds, so that the child can report that no monitor answers.
                "client_mount_timeout": str(self.answer_ms // 2000),
                **({"key": login.key} if login else keyring),
                **override,
            },
            "pool": self.pool,
            "action": action,
            "arguments": arguments,
            "timeout_ms": timeout_ms,
        }
        async with self.connected() as programs:
            assert programs.conversation is not None
            ask = partial(programs.conversation.ask, json.dumps(request).encode())
            outcome = await _run_with_retries(ask, timeout_ms=timeout_ms, runs=1 if once else _RUNS_MAX)
        if outcome.exit_code or not outcome.stdout:
            raise failure(outcome)
        answer = json.loads(outcome.stdout)
        if "value" in answer:  # otherwise the child reports an exception
            return answer["value"]
        has_found_no_monitor = (answer["stage"], answer["errno"]) == ("connect", errno.ETIMEDOUT)
        if has_found_no_monitor and not override and await self.fallback.activate():
            return await self.call(action, login=login, timeout_ms=timeout_ms, once=once, **arguments)
        raise self._explain(answer["stage"], answer["errno"], answer["error"][:_MESSAGE_CHARACTERS_MAX])

    async def run(self, *argv: str, login: Login | None = None) -> ProgramOutcome:
        """Run `rbd` or `rados` on the pool. The caller judges the exit code."""
        options = ["--conf", str(self.settings.config), "--pool", self.pool, "--log-file", "", "--admin-socket", ""]
        if self.fallback.mon_host:
            options += ["--mon-host-override", self.fallback.mon_host]
        if login:
            options += ["--id", login.user, "--keyfile", "-"]
        else:
            options += ["--id", self.settings.user]
            options += ["--keyring", str(self.settings.keyring)] if self.settings.keyring else []
        run = partial(self._run, [*argv, *options], stdin=login.key if login else "", timeout_ms=self.answer_ms)
        return await _run_with_retries(run, timeout_ms=self.answer_ms, runs=_RUNS_MAX)

    async def output(self, *argv: str, login: Login | None = None) -> bytes:
        """Run a program that must succeed."""
        outcome = await self.run(*argv, login=login)
        if outcome.exit_code:
            raise failure(outcome)
        return outcome.stdout

    async def _run_child(self, descriptor: int) -> ProgramOutcome:
        argv = [await asyncio.to_thread(_python_of_ceph), "-I", str(_CHILD), str(descriptor)]
        return await self._run(argv, timeout_ms=_CHILD_TIMEOUT_MS, inherited=(descriptor,))

    async def _run(
        self, argv: list[str], *, timeout_ms: int, stdin: str = "", inherited: tuple[int, ...] = ()
    ) -> ProgramOutcome:
        try:
            return await self.run_program(
                argv,
                environment={"PATH": _PATH, "LC_ALL": "C"},
                timeout_ms=timeout_ms,
                limit_bytes=_OUTPUT_BYTES_MAX,
                stdin=stdin.encode(),
                inherited=inherited,
            )
        except OSError as error:
            raise HandlerFailed(
                "not-configured", f"{argv[0]} cannot be run ({error.strerror}): {_INSTALL_FIX}"
            ) from None

    def _explain(self, stage: str, number: int, error: str) -> HandlerFailed:
        """Word an error of `librados_child`. `stage` is the step that has failed there, and `number` is the errno."""
        config, user = self.settings.config, f"client.{self.settings.user}"
        if stage == "library":
            return HandlerFailed("not-configured", f"Ceph's Python module cannot be loaded ({error}): {_INSTALL_FIX}")
        if stage == "config":
            return HandlerFailed("not-configured", f"{config} cannot be read ({error}): correct `[storage] config`")
        if number in {errno.EPERM, errno.EACCES}:
            return HandlerFailed(
                "access-denied", f"Ceph refuses {user} ({error}): check `[storage] user` and `keyring`, and its rights"
            )
        if stage == "connect" and number == errno.ETIMEDOUT:
            return CephTimeout(f"no monitor answers: check `mon host` in {config}, and the network")
        if stage == "connect":
            return HandlerFailed(
                "not-configured",
                f"the key of {user} or a monitor's address is missing or malformed ({error}): check "
                f"`[storage] keyring`, and `mon host` in {config}",
            )
        if stage == "pool" and number == errno.ENOENT:
            return HandlerFailed("no-pool", f"Ceph has no pool {self.pool}: `ceph osd pool ls` lists its pools")
        return HandlerFailed("ceph-failed", f"Ceph has failed: {error}")


def failure(outcome: ProgramOutcome) -> HandlerFailed:
    """Return the failure of a program, with the last line of its standard error."""
    last_line = outcome.stderr.decode(errors="replace").strip().rpartition("\n")[2][-_MESSAGE_CHARACTERS_MAX:]
    return HandlerFailed("ceph-failed", f"Ceph has failed: {last_line or f'exit code {outcome.exit_code}'}")


async def _run_with_retries(
    run: Callable[[], Awaitable[ProgramOutcome]], *, timeout_ms: int, runs: int
) -> ProgramOutcome:
    """Run a program, and run it again if a signal kills it, at most `runs` times in all.

    Such a crash says nothing about Ceph: the work may be done or not.
    """
    while True:
        outcome = await run()
        runs -= 1
        # `librados_child` kills itself with SIGALRM when a request times out.
        if outcome.timed_out or outcome.exit_code == -signal.SIGALRM:
            raise CephTimeout(f"Ceph has not answered within {timeout_ms // 1000} s: look at `ceph health detail`")
        if outcome.truncated:
            raise HandlerFailed("ceph-failed", f"Ceph's answer is larger than {_OUTPUT_BYTES_MAX >> 20} MiB")
        if outcome.exit_code >= 0:  # no signal has killed it
            return outcome
        if not runs:
            raise CephTimeout(
                f"signal {-outcome.exit_code} has ended Ceph's client: look at the agent's `journalctl -k`"
            )


def _python_of_ceph() -> str:
    """Return the interpreter that the `ceph` program names in its first line, or else the system's."""
    if program := shutil.which("ceph", path=_PATH):
        with Path(program).open("rb") as file:
            words = file.readline(256).removeprefix(b"#!").decode(errors="replace").split()
        if words and "python" in words[0]:
            return words[0]
    return "/usr/bin/python3"
