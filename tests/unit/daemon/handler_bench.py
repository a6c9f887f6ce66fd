"""One handler under the real executor, with real programs: what a test of a kind starts it with."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path

from google.protobuf.message import Message

from bettercompute.daemon.commands.execution import CommandReport, ExecutorParts
from bettercompute.daemon.commands.executor import Executor
from bettercompute.daemon.commands.process_groups import process_space
from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.handlers import Handler, HandlerDependencies
from bettercompute.daemon.inventory.facts import FactSettings
from bettercompute.daemon.inventory.held import InventoryCache
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.journal.journal import Journal
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import pack_payload
from bettercompute.session.node.authority import UNRESTRICTED, CommandAuthority
from bettercompute.session.node.inputs import HandlerFinished, HandlerProgressed
from bettercompute.system import system_world
from tests.unit.daemon.journal_samples import SMALL

TIMEOUT_S = 30


@dataclass
class Settings:
    """A `HandlerConfig`."""

    value: DaemonConfig
    facts: FactSettings = field(default_factory=FactSettings)


@dataclass
class HandlerBench:
    """An executor and what it told."""

    executor: Executor
    settings: Settings
    told: asyncio.Queue[CommandReport]
    secrets: dict[str, bytes] = field(default_factory=dict)
    """What the control plane gives for each reference."""
    progressed: list[HandlerProgressed] = field(default_factory=list)

    def start(self, kind: str, payload: Message, *, command_id: str = "c1", timeout_ms: int = 30_000) -> None:
        """Begin a command."""
        body = messages.CommandBody(command_id=command_id, kind=kind, timeout_ms=timeout_ms)
        body.payload.CopyFrom(pack_payload(payload))
        self.executor.start(command_id, attempt=1, body=body)

    async def ending(self) -> HandlerFinished:
        """Return the next ending."""
        async with asyncio.timeout(TIMEOUT_S):
            while not isinstance(told := await self.told.get(), HandlerFinished):
                self.progressed.append(told)
            return told

    async def run(self, kind: str, payload: Message, *, timeout_ms: int = 30_000) -> HandlerFinished:
        """Run one command to its end."""
        self.start(kind, payload, timeout_ms=timeout_ms)
        return await self.ending()


@contextlib.asynccontextmanager
async def handler_bench(
    folder: Path,
    config: DaemonConfig,
    *handlers: Handler | Callable[[HandlerDependencies], Handler],
    authority: CommandAuthority = UNRESTRICTED,
) -> AsyncIterator[HandlerBench]:
    """Provide a bench with these handlers, or those that `create_handler` functions return; end what still runs."""
    world = system_world()
    journal = await Journal.open(folder / "state", world=world, limits=SMALL)
    told: asyncio.Queue[CommandReport] = asyncio.Queue()
    settings = Settings(config)
    dependencies = HandlerDependencies(
        world=world,
        config=settings,
        state_dir=folder,
        root=HostRoot.live,
        inventory=InventoryCache(state_dir=folder),
        authority=lambda: authority,
    )
    secrets: dict[str, bytes] = {}

    async def secret(ref: str, _: messages.CommandBody) -> bytes:
        return secrets[ref]

    parts = ExecutorParts(
        dependencies=dependencies,
        journal=journal,
        space=process_space("boot-1"),
        sign=lambda *_: None,
        report=told.put_nowait,
        secret=secret,
    )
    created = [handler(dependencies) if callable(handler) else handler for handler in handlers]
    executor = Executor(parts, {handler.kind: handler for handler in created})
    try:
        yield HandlerBench(executor, settings, told, secrets)
    finally:
        await executor.close()
        await journal.close()
