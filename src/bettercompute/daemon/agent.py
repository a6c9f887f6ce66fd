"""The process of `bcd node`: it runs a `NodeRuntime`, and starts a new one whenever that ends, until it is stopped.

A journal that is found damaged in use, or a re-join under another name, ends the `NodeRuntime` but not the process. The
process ends with a message only for a fault that a person must correct: no identity, the identity of another machine,
or a wrong configuration. After any other fault it waits and retries. See docs/install/daemon.md, "Commands" and
docs/internals/architecture.md, "Layers".

The systemd unit is active once journal and identity are open. SIGTERM ends programs first, then the session, then the
journal.

A `NodeRuntime` is everything that runs for one node identity, including its session with a gateway. The *journal* is
the daemon's local database. A *re-join* enrols the node again with a new token.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from pathlib import Path

import structlog

from bettercompute import __version__
from bettercompute.daemon import config as configuration
from bettercompute.daemon import logs
from bettercompute.daemon.commands.process_groups import reap_orphans
from bettercompute.daemon.identity import machine
from bettercompute.daemon.identity.store import LoadedIdentity
from bettercompute.daemon.journal.journal import Journal
from bettercompute.daemon.maintenance import JoinRequest, join_with, rejoined
from bettercompute.daemon.node import NodeParts, NodeRuntime, boot_id_of
from bettercompute.daemon.state_folder import FolderLock
from bettercompute.daemon.status.control import ControlServer, Rejoined, RejoinRequest
from bettercompute.errors import Bug, Refused, Unavailable
from bettercompute.protocol.statuses import Reason, refuse

log = structlog.get_logger("bcd")

# How often a journal that cannot be opened is tried again.
JOURNAL_RETRY_S = 10.0


class Agent:
    """Runs one `NodeRuntime` at a time on a state folder. `stop` may be set at any time."""

    def __init__(
        self,
        parts: NodeParts,
        *,
        config_path: Path,
        adopt: bool = False,
        open_journal: Callable[..., Awaitable[Journal]] = Journal.open,
    ) -> None:
        self.stop = asyncio.Event()
        self._renamed = asyncio.Event()
        self._rejoining = asyncio.Lock()
        self.node: NodeRuntime | None = None
        self._parts = parts
        """What outlives a runtime, such as the current configuration (`config.value`) and systemd's `notifier`."""
        self._config_path = config_path
        # Accept an identity that was issued to another machine, and bind it to this one.
        self._adopt = adopt
        # Set when an upgrade or a rollback has selected another release of bcd. `run` then returns.
        self._release_switched = asyncio.Event() if parts.releases is None else parts.releases.switched
        self._journal_opener = open_journal

    async def run(self) -> None:
        """Run until `stop` is set. Raises the faults that a person must correct."""
        with self._signals():
            background = [asyncio.create_task(self._notify_watchdog())]
            if os.getpid() == 1:  # in a container, bcd is init and inherits all orphans
                background.append(asyncio.create_task(reap_orphans()))
            try:
                while not (self.stop.is_set() or self._release_switched.is_set()):
                    await self._run_node()
            finally:
                for task in background:
                    task.cancel()
                await asyncio.gather(*background, return_exceptions=True)
                log.info("bcd stopped")

    def reload(self) -> None:
        """Read the configuration again, or log why it was rejected. Then dial at once if there is no session."""
        config = self._parts.config
        self._parts.notifier.reloading(self._parts.world.clock.monotonic_ms() * 1000)
        try:
            loaded = configuration.load(self._config_path)
        except Refused as refusal:
            log.warning("the new configuration was rejected", why=refusal.message)
        else:
            if loaded.state_dir != config.value.state_dir:
                log.warning("state_dir changes only with a restart", kept=str(config.value.state_dir))
            config.value = replace(loaded, state_dir=config.value.state_dir)
            logs.set_up(config.value.log)
            log.info("the configuration was reloaded", file=str(self._config_path))
        if self.node is not None:
            self.node.spec.daemon.set_up_log()
            self.node.spec.desired.reconcile_soon()
            self.node.reconfigure()
            self.node.dial_now()
        self._parts.notifier.ready()

    async def _run_node(self) -> None:
        journal = await self._open_journal()
        if journal is None:
            return
        try:
            identity = await self._load_identity()
            self._renamed.clear()
            self.node = NodeRuntime(self._parts, journal=journal, identity=identity, boot_id=boot_id_of(self._parts))
            control = ControlServer(self._parts.config.value.state_dir, self._rejoin)
            try:
                await self.node.start()
                await control.start()
                self._parts.notifier.ready()
                log.info("bcd started", node_id=identity.record.node_id, version=__version__)
                await self._until_ended(self.node, journal)
            finally:
                await control.close()
                await self.node.close()
        finally:
            await journal.close()

    async def _until_ended(self, node: NodeRuntime, journal: Journal) -> None:
        """Wait until this runtime must end. Return if `run` may start another or exit cleanly; raise otherwise."""
        stopped = asyncio.ensure_future(self.stop.wait())
        damaged = asyncio.ensure_future(journal.damaged.wait())
        failed = asyncio.ensure_future(node.failed())
        renamed = asyncio.ensure_future(self._renamed.wait())
        switched = asyncio.ensure_future(self._release_switched.wait())
        waiters = {stopped, damaged, failed, renamed, switched}
        try:
            await asyncio.wait(waiters, return_when=asyncio.FIRST_COMPLETED)
            # Do not send STOPPING when switching releases: systemd would kill the process 30 s later.
            if stopped.done():
                self._parts.notifier.stopping()
            # `failure` is an exception that has killed the journal's thread. A new journal would not fix that.
            if journal.failure is not None:
                raise Bug(journal.damage) from journal.failure
            if damaged.done():
                log.error("starting again with a new journal", why=journal.damage)
            elif failed.done():
                failed.result()  # raises the runtime's error
        finally:
            for task in waiters:
                task.cancel()
            await asyncio.gather(*waiters, return_exceptions=True)

    async def _rejoin(self, request: RejoinRequest) -> Rejoined:
        """Join again with an operator's token. If that renames the node, another `NodeRuntime` starts."""
        if self._rejoining.locked():
            raise refuse(Reason.CONFLICT, "another re-join of this node is in progress: wait for it, or cancel it")
        node, parts = self.node, self._parts
        assert node is not None, "the control socket is open only while a node runs"
        async with self._rejoining:
            log.info("re-joining with an operator's token")
            join_request = JoinRequest(
                config=parts.config.value,
                token=request.token,
                role=request.role,
                node_id=request.node_id,
                attestor=request.attestor,
                evidence=bytes.fromhex(request.evidence_hex),
                rejoin=True,
                environment=parts.environment,
                world=parts.world,
                dial=parts.dial,
            )
            previous = node.identity.present
            identity = await join_with(parts.identities, join_request, root=parts.root())
            has_same_name = previous.node.spiffe_id == identity.node.spiffe_id
            has_same_role = previous.record.role == identity.record.role
            # Swap the certificate in place if possible. `self.node` differs if the runtime was replaced meanwhile.
            if self.node is node and has_same_name and has_same_role:
                node.identity.replaced(identity)
            else:
                log.warning("this node was renamed: restarting under the new name", node_id=identity.record.node_id)
                self._renamed.set()
            return rejoined(identity)

    async def _open_journal(self) -> Journal | None:
        """Open the journal, and wait while its disk is full or read-only. None if the daemon is stopped meanwhile."""
        while not self.stop.is_set():
            try:
                return await self._journal_opener(self._parts.config.value.state_dir, world=self._parts.world)
            except Unavailable as error:
                if error.reason == FolderLock.HELD:  # another bcd uses this state folder
                    raise
                log.warning("the journal cannot be opened yet", why=error.message, retry_s=JOURNAL_RETRY_S)
                self._parts.notifier.status(error.message)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(JOURNAL_RETRY_S):
                    await self.stop.wait()
        return None

    async def _load_identity(self) -> LoadedIdentity:
        """Return the identity of this machine. If there is none yet, import it from `identity_import`."""
        identities, config = self._parts.identities, self._parts.config.value
        this_machine = machine.read_machine(self._parts.root())
        # Clean up what a crash may have left in the identity folder.
        await asyncio.to_thread(identities.settle)
        identity = await asyncio.to_thread(identities.load)
        if identity is None and config.identity_import is not None:
            identity = await asyncio.to_thread(identities.import_folder, config.identity_import, machine=this_machine)
            log.info("identity imported", folder=str(config.identity_import), node_id=identity.record.node_id)
        if identity is None:
            raise refuse(
                Reason.NOT_JOINED,
                f"this node has no identity in {config.state_dir}: join it with a token from `better-compute token "
                "create` (`bcd join`), or set identity_import to a folder made by `better-compute nodes provision`",
            )
        warning = machine.check_machine(identity, this_machine, adopt=self._adopt)
        if warning:
            log.warning(warning, adopted=self._adopt)
        if self._adopt:
            await asyncio.to_thread(identities.adopt, this_machine)
        return identity

    async def _notify_watchdog(self) -> None:
        interval_s = self._parts.notifier.watchdog_s
        if interval_s is None:  # systemd expects no keep-alives
            return
        while True:
            self._parts.notifier.alive()
            await asyncio.sleep(interval_s)

    @contextlib.contextmanager
    def _signals(self) -> Iterator[None]:
        loop = asyncio.get_running_loop()
        actions = {signal.SIGTERM: self.stop.set, signal.SIGINT: self.stop.set, signal.SIGHUP: self.reload}
        for number, action in actions.items():
            loop.add_signal_handler(number, action)
        try:
            yield
        finally:
            for number in actions:
                loop.remove_signal_handler(number)
