"""A simulated node that runs the production daemon, with its SQLite journal in a real folder.

Only its handlers are replaced. After a kill the folder stays as it is. This module does the kernel's cleanup, such as
releasing the folder's lock.

`parts.rules` holds the simulation's checks, if any, and its `met` counts the situations that a run has covered.
"""

from __future__ import annotations

import asyncio
import functools
import hashlib
import shutil
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from bettercompute import __version__
from bettercompute.daemon.agent import Agent
from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.handlers import Handler, HandlerContext, instance_snapshot
from bettercompute.daemon.identity.join import JoinSettings, join
from bettercompute.daemon.identity.store import IdentityStore, Issued, Machine, RequestPurpose
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.journal.database import DATABASE_NAME
from bettercompute.daemon.journal.journal import Journal
from bettercompute.daemon.journal.records import JournalLimits
from bettercompute.daemon.node import CurrentConfig, NodeRuntime
from bettercompute.daemon.node import NodeParts as DaemonParts
from bettercompute.daemon.state_folder import FolderLock
from bettercompute.daemon.status.systemd import SystemdNotifier
from bettercompute.daemon.storage.cluster import StorageBackend
from bettercompute.errors import BetterComputeError
from bettercompute.pki import certificates
from bettercompute.pki.identity import ROLE_STORAGE
from bettercompute.protocol.limits import (
    MAX_COMMAND_BODY_BYTES,
    MAX_INVENTORY_SECTION_BYTES,
)
from bettercompute.protocol.statuses import Reason
from bettercompute.testing.memory_gpus import MemoryGpus
from bettercompute.testing.memory_host import MemoryHost
from bettercompute.testing.sim.bcd_parts import STORAGE_HANDLERS, FillableDisk, SimulatedHandler
from bettercompute.testing.sim.machine import SimulatedClock, make_world
from bettercompute.testing.sim.node import DURATIONS_S, EVENT_TYPE, SimulatedNodeParts
from bettercompute.testing.sim.padding import padding
from bettercompute.testing.sim.process import SimulatedProcess
from bettercompute.transport.calls import Connection, DialTarget
from bettercompute.world import Clock

# Small, so that the journal sometimes fills up and copies are quick.
LIMITS = JournalLimits(max_bytes=4 * 1024 * 1024, reserve_bytes=512 * 1024, ballast_bytes=64 * 1024)

# The same restart delay as under systemd.
RESTART_S = 10.0

# How many bits the fault `journal-damage` flips in a file: one entry is drawn each time.
FLIPS = (1, 1, 2, 8)


@dataclass(slots=True)
class BcdNode:
    """One host with bcd. It implements `SimulatedNode`."""

    name: str
    """The name of the simulated machine. A clone or a second daemon has its own name, but the same `node_id`."""
    node_id: str
    parts: SimulatedNodeParts
    clock: SimulatedClock
    token: str = ""
    """If set, the daemon joins again with this token before it runs."""
    starts: int = 0
    boots: int = 1
    disk_full: bool = False
    has_disk: bool = True
    process: SimulatedProcess | None = None
    agent: Agent | None = None
    disk: FillableDisk | None = None
    """Its journal, while the daemon has it open."""
    failure: str = ""
    """Why the daemon last ended by itself."""
    beside: BcdNode | None = None
    """For a second daemon: the node whose state folder it shares."""
    rival: BcdNode | None = None
    """A second daemon on this node's folder."""
    host: MemoryHost | None = None
    """Its guests and their disks. None: it hosts no instances."""
    gpus: MemoryGpus | None = None
    storage: StorageBackend | None = None
    """The Ceph cluster that it manages. None: it is not a storage agent."""

    @classmethod
    def make(
        cls, node_id: str, *, parts: SimulatedNodeParts, clock: SimulatedClock, storage: StorageBackend | None = None
    ) -> BcdNode:
        """Make a node that has joined, in a new folder."""
        node = cls(name=node_id, node_id=node_id, parts=parts, clock=clock, storage=storage)
        for path, content in (("proc/sys/kernel/random/boot_id", "boot-1\n"), ("etc/machine-id", f"{node_id}\n")):
            file = node.root / path
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(content)
        node.state_dir.mkdir(parents=True, exist_ok=True)
        node._join_first()
        return node

    @property
    def serial(self) -> str:
        """Return the serial of the certificate on its disk."""
        identity = IdentityStore(self.state_dir).load()
        return "" if identity is None else identity.record.certificate_serial

    @property
    def _disk_name(self) -> str:
        """Return the name of the machine whose disk it uses. A second daemon uses the first daemon's disk."""
        return (self.beside or self).name

    @property
    def state_dir(self) -> Path:
        """Return the daemon's state folder."""
        return self.parts.folder / self._disk_name / "state"

    @property
    def root(self) -> Path:
        """Return the folder that the inventory collectors use as `/`."""
        return self.parts.folder / self._disk_name / "root"

    @property
    def joining(self) -> bool:
        """Return whether it has a token and is about to join again."""
        return bool(self.token)

    @property
    def _runtime(self) -> NodeRuntime | None:
        """Return the daemon's `NodeRuntime`. None: the daemon does not run, or has not created it yet."""
        return None if self.agent is None else self.agent.node

    @property
    def live(self) -> bool:
        """Return whether it has a session."""
        node = self._runtime
        return node is not None and node.connection.state == "connected"

    @property
    def _session_state(self) -> Any:
        """Return the state of the daemon's session driver. None: the daemon has not created its driver yet."""
        node = self._runtime
        # `NodeRuntime` has no attribute `driver` until it runs.
        return None if node is None or not hasattr(node, "driver") else node.driver.state

    @property
    def idle(self) -> bool:
        """Return whether all its results and events are acked."""
        state = self._session_state
        return state is not None and not self._unacked_commands() and state.acked_event_seq == state.last_event_seq

    def _unacked_commands(self) -> list[str]:
        """Return the unacked commands, except those that an earlier process left unfinished."""
        state = self._session_state
        return sorted(
            entry.command_id
            for entry in state.entries.values()
            if not entry.acked and (entry.done or entry.process_id == state.facts.process_id)
        )

    @property
    def owed(self) -> str:
        """Return what is not acked yet, for messages."""
        state = self._session_state
        if state is None:
            return "nothing: it does not run"
        return f"commands {self._unacked_commands()}, events {state.acked_event_seq} to {state.last_event_seq}"

    @property
    def why(self) -> str:
        """Return why it has no session, for messages."""
        node = self._runtime
        return self.failure if node is None else str(node.connection)

    @property
    def journal(self) -> tuple[str, int]:
        """Return the id of its journal and its last event's seq."""
        state = self._session_state
        return ("", 0) if state is None else (state.journal_id, state.last_event_seq)

    def start(self) -> None:
        """Start the daemon."""
        self.starts += 1
        process = self.process = self.parts.new_process(f"{self.name}#{self.starts}")
        self.agent = process.run(self._make_agent, process)
        process.spawn(self._run(self.agent, process))

    async def _run(self, agent: Agent, process: SimulatedProcess) -> None:
        """Run the daemon, and start it again some time after it ends, as systemd does."""
        try:
            if self.token:
                await self._join_again(process)
            await agent.run()
        except Exception as error:  # noqa: BLE001 - `why` shows it
            self.failure = f"{type(error).__name__}: {error}"
            reason = error.reason if isinstance(error, BetterComputeError) else ""
            if reason == Reason.REVOKED:
                self.token = ""  # the node was revoked after this token was made, so it needs a new one
            if reason == FolderLock.HELD and self.parts.rules is not None:
                self.parts.rules.met["second-daemon-refused"] += 1
        self.disk = None  # the daemon has closed its journal
        await asyncio.sleep(RESTART_S)
        # During the pause a fault may have killed or restarted the daemon. Then do not start a second one.
        if self.process is process and process.alive:
            self._kill_own_daemon()
            self.start()

    async def _join_again(self, process: SimulatedProcess) -> None:
        """Join again, as `bcd rejoin TOKEN` does."""
        world = make_world(f"{self.parts.seed} {process.name} join", clock=self.clock)
        settings = JoinSettings(token=self.token, daemon_version=__version__, rejoin=True)
        dial = functools.partial(self._dial, world.clock)
        await join(IdentityStore(self.state_dir), settings, world=world, dial=dial)
        self.token = ""

    def _make_agent(self, process: SimulatedProcess) -> Agent:
        rules = self.parts.rules

        def check_command_start(context: HandlerContext) -> None:
            if rules is not None:
                rules.began(self.node_id, context.command_id, context.kind, who=process.name)
                rules.durability.began(self.name, context.command_id)

        # With `largest_messages`, results are padded to the protocol's size limit.
        filler = padding(MAX_COMMAND_BODY_BYTES) if self.parts.largest_messages else b""
        handlers: dict[str, Handler] = {
            kind: SimulatedHandler(kind, check_command_start, filler) for kind in DURATIONS_S
        }
        world = make_world(f"{self.parts.seed} {process.name}", clock=self.clock)
        parts = DaemonParts(
            world=world,
            config=CurrentConfig(DaemonConfig(state_dir=self.state_dir)),
            environment={},
            identities=IdentityStore(self.state_dir),
            notifier=SystemdNotifier({}),
            root=lambda: replace(HostRoot.live(), folder=self.root),
            handlers=handlers,
            dial=functools.partial(self._dial, world.clock),
            instance_host=self.host,
            device_ports=None if self.gpus is None else self.gpus.ports(),
            real_handlers=STORAGE_HANDLERS if self.storage else [instance_snapshot.create_handler],
            storage_backend=self.storage,
        )
        limits = JournalLimits() if self.parts.largest_messages else LIMITS
        return Agent(
            parts,
            config_path=self.state_dir / "config.toml",
            open_journal=functools.partial(Journal.open, limits=limits, database=self._open_disk, in_thread=False),
        )

    def _open_disk(self, folder: Path, *, limits: JournalLimits) -> FillableDisk:
        """Open the journal's database, and have each of its commits reported to the durability checks."""
        is_open_in_other_daemon = any(
            other is not None and other.disk is not None for other in (self.beside, self.rival)
        )
        if is_open_in_other_daemon:
            assert self.parts.rules is not None, "only faults start a second daemon"
            self.parts.rules.opened_twice(self.node_id)  # a violation: the folder's lock should have prevented this
        on_commit = None
        if self.parts.rules is not None:
            durability = self.parts.rules.durability
            durability.runs_on(self.name, disk=self._disk_name)
            on_commit = functools.partial(durability.wrote, self._disk_name)
        self.disk = FillableDisk(folder, limits=limits, full=lambda: self.disk_full, wrote=on_commit)
        return self.disk

    async def _dial(self, clock: Clock, target: DialTarget) -> Connection:
        process, identity = self.process, target.identity
        assert process is not None
        chain: tuple[bytes, ...] = ()  # a joining node has none yet
        if identity is not None:
            parsed_chain = x509.load_pem_x509_certificates(identity.certificate_chain_pem)
            chain = tuple(certificate.public_bytes(Encoding.DER) for certificate in parsed_chain)
        gateway = target.url.removeprefix("https://").partition(":")[0]
        return await self.parts.dial(
            gateway, node_id=self.node_id, machine=self.name, process=process, clock=clock, chain=chain
        )

    def end(self) -> None:
        """Kill the daemon and any second daemon on its disk, without a restart, so that the disk can be changed."""
        if self.rival is not None:
            self.rival.end()
            self.rival = None
        self._kill_own_daemon()

    def _kill_own_daemon(self) -> None:
        assert self.process is not None
        self.process.kill()
        self.agent = None
        self._release_folder()
        self.parts.network.cut(process=self.process)

    def _release_folder(self) -> None:
        """Release the folder as the kernel does after a kill, and keep the journal's files unchanged."""
        if self.disk is None:
            return  # this daemon has not opened the folder, so any lock belongs to a second daemon
        (self.state_dir / "lock").unlink(missing_ok=True)
        # Closing lets SQLite checkpoint its files, which a kill would not. So save them and put them back.
        files = {path: path.read_bytes() for path in self.state_dir.glob(f"{DATABASE_NAME}*")}
        self.disk.close()
        self.disk = None
        for path in self.state_dir.glob(f"{DATABASE_NAME}*"):
            path.unlink()
        for path, content in files.items():
            path.write_bytes(content)

    def restart(self, *, reboot: bool) -> None:
        """Kill it and start it again. A second daemon may take over the folder in between."""
        self._kill_own_daemon()
        if reboot:
            self.boots += 1
            if self.host is not None:
                self.host.reboot()
            if self.gpus is not None:
                self.gpus.reboot()
            (self.root / "proc/sys/kernel/random/boot_id").write_text(f"boot-{self.boots}\n")
        self.start()

    def lose_journal(self) -> None:
        """Restart it with an empty journal."""
        self.end()
        for path in self.state_dir.glob(f"{DATABASE_NAME}*"):
            path.unlink()
        self.start()

    def remember(self) -> None:
        """Save a copy of the journal's files, which `roll_back` restores."""
        backup = self._backup_folder()
        shutil.rmtree(backup, ignore_errors=True)
        backup.mkdir()
        for path in self.state_dir.glob(f"{DATABASE_NAME}*"):
            shutil.copy2(path, backup / path.name)

    def roll_back(self) -> None:
        """Restart it with the copy of the journal."""
        backup = self._backup_folder()
        self.end()
        for path in self.state_dir.glob(f"{DATABASE_NAME}*"):
            path.unlink()
        for path in backup.iterdir():
            shutil.copy2(path, self.state_dir / path.name)
        self.start()

    def _backup_folder(self) -> Path:
        return self.state_dir.with_name("copy")

    def fill_disk(self, full: bool) -> None:
        """Fill the disk, or free it."""
        self.disk_full = full
        rules = self.parts.rules
        if full and rules is not None:
            # From now on the node may refuse commands as BUSY.
            rules.busy_expected.add(self.node_id)

    def clone(self, name: str) -> BcdNode:
        """Start another machine with a copy of its disk."""
        cloned_node = BcdNode(name, self.node_id, self.parts, self.clock, token=self.token, boots=self.boots)
        if self.parts.rules is not None:
            self.parts.rules.durability.copied(name, of=self.name)
        shutil.copytree(self.root, cloned_node.root)
        shutil.copytree(
            self.state_dir,
            cloned_node.state_dir,
            symlinks=True,
            ignore=lambda _, names: [name for name in names if name.endswith(".sock")],
        )
        cloned_node.start()
        return cloned_node

    def second_daemon(self, name: str) -> Callable[[], None]:
        """Keep a second daemon running on the same state folder. Return a function that ends it."""
        rival = self.rival = BcdNode(name, self.node_id, self.parts, self.clock, boots=self.boots, beside=self)
        rival.start()

        def end() -> None:
            if self.rival is rival:
                rival.end()
                self.rival = None

        return end

    def damage_journal(self) -> None:
        """Restart it with flipped bits in the journal's files."""
        self.end()
        for path in sorted(self.state_dir.glob(f"{DATABASE_NAME}*")):
            content = bytearray(path.read_bytes())
            for _ in range(self.parts.rng.choice(FLIPS) if content else 0):
                content[self.parts.rng.randrange(len(content))] ^= 1 << self.parts.rng.randrange(8)
            path.write_bytes(content)
        self.start()

    def rejoin(self, token: str) -> None:
        """Restart it with a token, with which it joins again through a gateway."""
        self.end()
        self.token = token
        self.start()

    def _join_first(self) -> None:
        """Give the node its first identity straight from the control plane's keys, without a gateway."""
        registrar = self.parts.registrar
        store = IdentityStore(self.state_dir)
        request = store.pending(RequestPurpose.JOIN, label="first")
        joined = registrar.join(
            self.node_id,
            public_key=certificates.check_csr(request.csr_der),
            life_ms=registrar.certificate_life_ms,
            role=ROLE_STORAGE if self.storage else "node",
        )
        urls = tuple(f"https://{name}:443" for name in self.parts.gateways)
        issued = Issued(
            chain_der=joined.chain,
            trust=registrar.trust(),
            identity_generation=1,
            gateway_urls=urls,
            server_time_ms=registrar.now_ms(),
        )
        store.install(RequestPurpose.JOIN, request, issued, machine=Machine())

    def inflate_inventory(self) -> None:
        """Make each section of the inventory as large as it may be."""
        if self.process is None or self.agent is None or self.agent.node is None:
            return
        inventory = self.agent.node.inventory
        inflated = {}
        for name, section in inventory.sections.items():
            body = section.body + padding(MAX_INVENTORY_SECTION_BYTES)
            inflated[name] = replace(section, body=body, sha256=hashlib.sha256(body).digest())
        self.process.spawn(inventory.hold(inflated))  # replaces the sections

    def record_event(self, payload_json: str) -> None:
        """Record an event."""
        process, node = self.process, self._runtime
        if process is None or not process.alive or process.paused:
            return
        if node is not None and hasattr(node, "driver"):
            process.run(node.driver.record_event, EVENT_TYPE, payload_json)
