"""Runs commands: one cancellable task each, with a deadline and exactly one report of how it ended.

The session (`session.node.state_machine`) has already decided which commands may run, and the start of a command is
durable in the journal before `start` is called. The end is reported when the handler has ended *and* every process that
it started has been reaped, because the report frees the command's slot for the next one. A daemon that stops reports
nothing: the next process recovers the unfinished commands.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial

import structlog

from bettercompute.daemon.access import check_power
from bettercompute.daemon.commands.execution import CommandExecution, ExecutorParts
from bettercompute.daemon.handlers import Handler, HandlerCancelled, HandlerFailed
from bettercompute.errors import BetterComputeError, Refused
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS, unpack_payload
from bettercompute.protocol.limits import MAX_COMMAND_BODY_BYTES
from bettercompute.session.node.inputs import HandlerFinished

log = structlog.get_logger("bcd.executor")


class Executor:
    """The running commands."""

    def __init__(self, parts: ExecutorParts, handlers: Mapping[str, Handler]) -> None:
        self._parts = parts
        self._handlers = handlers
        self._running: dict[str, CommandExecution] = {}
        self._closing = False

    @property
    def running_ids(self) -> tuple[str, ...]:
        """The commands that have started and whose end has not been reported."""
        return tuple(self._running)

    def start(self, command_id: str, *, attempt: int, body: messages.CommandBody) -> None:
        """Start a command. The caller has already committed its start to the journal."""
        execution = CommandExecution(
            parts=self._parts,
            command_id=command_id,
            attempt=attempt,
            body=body,
            command_kind=KINDS[body.kind],
            running=self._running,
        )
        self._running[command_id] = execution
        execution.task = asyncio.create_task(self._execute(execution), name=f"command-{command_id}")

    def stop(self, command_id: str, reason: str) -> None:
        """Ask a command to stop before its next action. Its outcome is reported as usual."""
        execution = self._running.get(command_id)
        if execution is None or execution.cancelled.is_set():  # the gateway repeats a cancel until the command ends
            return
        log.info("the control plane cancelled a command", command_id=command_id, kind=execution.kind, reason=reason)
        execution.cancelled.set()

    @property
    def runs_script(self) -> bool:
        """Whether an operator's program or script is among the running commands."""
        return bool(self._script_tasks())

    async def wait_for_scripts(self) -> None:
        """Return when the running scripts have reported their ends. A cancelled wait leaves them running."""
        if tasks := self._script_tasks():
            await asyncio.wait(tasks)

    def _script_tasks(self) -> list[asyncio.Task[None]]:
        scripts = [one for one in self._running.values() if one.command_kind.result is messages.ScriptResult]
        return [script.task for script in scripts if script.task is not None]

    async def close(self) -> None:
        """End all running commands with their processes, and report nothing."""
        self._closing = True
        tasks = [execution.task for execution in self._running.values() if execution.task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _execute(self, execution: CommandExecution) -> None:
        command = {"command_id": execution.command_id, "kind": execution.kind}
        log.info("command begins", **command, attempt=execution.attempt)
        try:
            finish = await self._run_handler(execution)
            finished = await asyncio.to_thread(finish) if self._parts.signing_blocks() else finish()
            execution.reporter.flush()
        except Exception as error:
            # The handler has ended. Signing its result or reporting its last progress failed.
            log.exception("the result of a command could not be signed or reported", **command)
            finished = execution.failed_unsigned("handler-fault", f"{type(error).__name__}: {error}")
        del self._running[execution.command_id]
        log.info(
            "command ended",
            **command,
            state=finished.state.name.lower(),
            reason=finished.reason or None,
            message=finished.message or None,
        )
        self._parts.report(finished)

    async def _run_handler(self, execution: CommandExecution) -> Callable[[], HandlerFinished]:
        """Run the command, and return the function that makes and signs its report."""
        handler = self._handlers.get(execution.kind)
        if handler is None:
            return partial(
                execution.failed, "unsupported", f"{execution.kind} is not implemented in any release of bcd yet"
            )
        try:
            check_power(execution.config.value.access, execution.kind)
        except Refused as refusal:
            return partial(execution.failed, refusal.reason, refusal.message)
        try:
            execution.payload = unpack_payload(execution.command_kind, execution.body)
        except BetterComputeError as error:
            return partial(execution.failed, "invalid-payload", error.message)
        timeout_ms = execution.body.timeout_ms
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                result = await handler.run(execution)
        except TimeoutError:
            message = f"the command exceeded its timeout of {timeout_ms} ms and was stopped"
            return partial(execution.failed, "timeout", message, result=execution.kept_result)
        except HandlerCancelled:
            return execution.was_cancelled
        except HandlerFailed as error:
            return partial(execution.failed, error.reason, error.message, result=error.result)
        except asyncio.CancelledError:
            if self._closing:
                raise
            return partial(execution.failed, "interrupted", "the handler was cancelled unexpectedly")
        except Exception as error:
            log.exception("a handler raised an unexpected error", command_id=execution.command_id, kind=execution.kind)
            return partial(execution.failed, "handler-fault", f"{type(error).__name__}: {error}")
        if len(result) > MAX_COMMAND_BODY_BYTES:
            return partial(
                execution.failed,
                "result-too-large",
                f"the result has {len(result)} bytes, at most {MAX_COMMAND_BODY_BYTES} are allowed",
            )
        return partial(execution.succeeded, result)
