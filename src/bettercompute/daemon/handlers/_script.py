"""Runs an operator's program or script as the host's ordinary user, as an account that the host allows, or as root.

The node's trust bundle names the keys that may sign commands (`command_roots`), and the approvers, who must also sign
dangerous ones. See docs/fleet/scripts.md.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from bettercompute.daemon import shutdowns
from bettercompute.daemon.access import HostUser, base_environment, check_op, user_for
from bettercompute.daemon.handlers import HandlerCancelled, HandlerContext, HandlerFailed, ProgramOutcome
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.output_files import OutputFile, OutputFiles
from bettercompute.daemon.program_ends import exit_status, explain_start_failure
from bettercompute.daemon.script_files import script_file
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS, encode_result
from bettercompute.protocol.limits import MAX_TIMEOUT_MS
from bettercompute.session.node.authority import CommandAuthority
from bettercompute.session.tunnels import FAILED_EXIT_CODE, TunnelReason
from bettercompute.text.left_running import distinct_names

ROOT_KIND: Final = "script.root"
_USER_KIND: Final = "script.user"
_SHELL: Final = "/bin/sh"
_UINT32_MAX: Final = 2**32 - 1
_VARIABLE_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*", re.ASCII)


class Script:
    """The handler for `script.run`, `script.user` and `script.root`."""

    def __init__(
        self, kind: str, *, authority: Callable[[], CommandAuthority], root: Callable[[], HostRoot] = HostRoot.live
    ) -> None:
        self.kind = kind
        self._authority = authority
        self._root = root

    async def run(self, context: HandlerContext) -> bytes:
        """Run the program and return the serialized `ScriptResult`. A failure by exit code also carries that result."""
        payload = context.payload
        assert isinstance(payload, messages.ScriptPayload), "the kind table names the payload"
        user = await self._user(context, payload.user)
        variables, secrets = await _variables(payload, context)
        environment = base_environment(user, variables)
        files = OutputFiles(context.state_dir)
        await asyncio.to_thread(files.prune, now_ms=context.world.clock.now_ms())  # the output of earlier commands
        stdout = OutputFile(files.path(context.command_id, stderr=False))
        stderr = OutputFile(files.path(context.command_id, stderr=True))
        earlier_reboot_ms = await shutdowns.scheduled_reboot_ms(self._root())
        with _script_file(payload.script, context.state_dir, user) as script_path:
            # Without a script, `argv` is the whole command line. With one, it holds the script's arguments.
            interpreter = [] if script_path is None else _interpreter_argv(payload.script, script_path)
            argv = [*interpreter, *payload.argv]
            if not argv or not argv[0]:
                raise HandlerFailed("invalid-payload", "it names no program: give `argv` or `script`")
            if any("\0" in word for word in (*argv, payload.directory)):
                raise HandlerFailed("invalid-payload", "an argument or the directory contains a NUL byte")
            try:
                outcome = await context.run_program(
                    argv,
                    environment=environment,
                    timeout_ms=MAX_TIMEOUT_MS,  # the command's timeout expires first
                    limit_bytes=0,  # `copies` writes the output to files instead
                    live=True,
                    user=user,
                    directory=payload.directory,
                    stdin=payload.input,
                    secrets=secrets,
                    copies=(stdout.add, stderr.add),
                )
            except HandlerCancelled, asyncio.CancelledError:  # the latter is how a timeout arrives
                so_far = messages.ScriptResult(
                    exit_code=FAILED_EXIT_CODE,
                    stdout=await stdout.finish(),
                    stderr=await stderr.finish(),
                    user=user.name,
                )
                context.keep_result(encode_result(KINDS[self.kind], so_far))
                raise
            except OSError as error:
                reason, sentence = explain_start_failure(error)
                if script_path is None and isinstance(error, FileNotFoundError):
                    sentence += "; to send a script from your machine, use `script --file`"
                raise HandlerFailed(reason, sentence) from None
        reboot_in_ms = await self._reboot_in_ms(context, earlier_reboot_ms=earlier_reboot_ms)
        return await self._encode_outcome(outcome, user, stdout=stdout, stderr=stderr, reboot_in_ms=reboot_in_ms)

    async def _reboot_in_ms(self, context: HandlerContext, *, earlier_reboot_ms: int | None) -> int | None:
        """Return how soon the program reboots the machine. None: it does not, as far as systemd knows."""
        root = self._root()
        reboot_ms = await shutdowns.scheduled_reboot_ms(root)
        # A reboot that was scheduled already, such as the nightly one of unattended-upgrades, must hold no rollout.
        if reboot_ms is not None and reboot_ms != earlier_reboot_ms:
            return min(max(0, reboot_ms - context.world.clock.now_ms()), _UINT32_MAX)
        return 0 if await shutdowns.has_begun(root) else None

    async def _user(self, context: HandlerContext, name: str) -> HostUser:
        """Return the user that the program runs as, if this host and its trust bundle allow it."""
        authority, settings = self._authority(), context.config.value.access
        if not authority.command_roots:
            raise HandlerFailed(
                TunnelReason.SIGNING_OFF,
                "this node runs scripts only if commands are signed, and its trust bundle names no command root: an "
                "administrator can enable signing with `pki.command_signing`",
            )
        if bool(name) != (self.kind == _USER_KIND):
            raise HandlerFailed("invalid-payload", f"{_USER_KIND} needs `user`, and no other kind takes it")
        try:
            check_op(settings, "script")
            user = await asyncio.to_thread(user_for, settings, root=self.kind == ROOT_KIND, name=name)
        except Refused as refusal:
            raise HandlerFailed(refusal.reason, refusal.message) from None
        # A bcd whose ordinary user is root would otherwise run `script.run` as root without any approval.
        if user.uid == 0 and self.kind != ROOT_KIND and authority.approvers.keys:
            raise HandlerFailed(
                TunnelReason.APPROVAL_REQUIRED,
                "programs run as root on this host, which needs approvers: run it with --root and have them approve it",
            )
        return user

    async def _encode_outcome(
        self,
        outcome: ProgramOutcome,
        user: HostUser,
        *,
        stdout: OutputFile,
        stderr: OutputFile,
        reboot_in_ms: int | None,
    ) -> bytes:
        exit_code = exit_status(outcome.exit_code)
        result = messages.ScriptResult(
            exit_code=exit_code,
            stdout=await stdout.finish(),
            stderr=await stderr.finish(),
            user=user.name,
            ended_processes=len(outcome.left_running),
            ended_process_names=distinct_names(outcome.left_running),
            reboot_in_ms=reboot_in_ms,
        )
        encoded = encode_result(KINDS[self.kind], result)
        if exit_code:
            # Do not quote the output: only users who may run scripts may see it, and anyone can read this message.
            raise HandlerFailed("exit-code", f"the program ended with exit code {exit_code}", result=encoded)
        return encoded


async def _variables(payload: messages.ScriptPayload, context: HandlerContext) -> tuple[dict[str, str], list[bytes]]:
    """Return the environment variables that the payload adds, and the secrets among them."""
    variables, secrets = {}, []
    for variable in payload.variables:
        value = variable.value
        if variable.value_ref:
            secrets.append(await context.secret(variable.value_ref))
            value = secrets[-1].decode(errors="surrogateescape")
        if not _VARIABLE_NAME.fullmatch(variable.name) or "\0" in value:
            raise HandlerFailed(
                "invalid-payload",
                f"the variable {variable.name[:100]!a} cannot be set: a name has letters, digits and _, and no value "
                "contains a NUL byte",
            )
        variables[variable.name] = value
    return variables, secrets


@contextlib.contextmanager
def _script_file(text: str, state_dir: Path, user: HostUser) -> Iterator[Path | None]:
    """Yield the path of the script, or None. The file is read, not executed, so a `noexec` mount works."""
    if not text:
        yield None
        return
    clean = text.removeprefix("\ufeff")  # the byte order mark that Windows editors add
    # A script with Windows line ends would fail on its first line. If that line has no CR, later CRs are kept.
    if clean.partition("\n")[0].endswith("\r"):
        clean = clean.replace("\r\n", "\n")
    try:
        with script_file(clean.encode(), user=user, state_dir=state_dir) as path:
            yield path
    except OSError as error:
        why = f"the script cannot be written to /run, /var/lib or a temporary folder: {error.strerror}"
        raise HandlerFailed("disk", f"{why}; free some space with `exec`, or with a program after --") from None


def _interpreter_argv(text: str, path: Path) -> list[str]:
    """Return the argv that runs the script. As in the kernel, a `#!` line has at most one argument."""
    first_line = text.removeprefix("\ufeff").partition("\n")[0].strip()
    words = first_line.removeprefix("#!").split(maxsplit=1) if first_line.startswith("#!") else []
    return [*(words or [_SHELL]), str(path)]
