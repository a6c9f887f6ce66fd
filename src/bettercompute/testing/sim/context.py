"""The parts of one simulation, shared by its workload, faults and checks.

Each `...Rules` object checks the invariants of one area, and adds what it finds to `violations`.
"""

from __future__ import annotations

import asyncio
import hashlib
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

from bettercompute.daemon.simulated_ceph import SimulatedCeph
from bettercompute.errors import BetterComputeError
from bettercompute.pki.identity import DEFAULT_TRUST_DOMAIN
from bettercompute.services.context import ServiceContext
from bettercompute.store.database import Database, Transaction
from bettercompute.store.signing import Signing
from bettercompute.testing.sim import ledger
from bettercompute.testing.sim.check_bookings import BookingRules
from bettercompute.testing.sim.check_instances import InstanceRules
from bettercompute.testing.sim.check_pools import PoolRules
from bettercompute.testing.sim.check_rollouts import RolloutRules
from bettercompute.testing.sim.cluster import Cluster, GatewayHost, WorkerHost
from bettercompute.testing.sim.fleet import BACKUP_STORE, Registrar
from bettercompute.testing.sim.interceptors import FrameRules
from bettercompute.testing.sim.invariants import TransactionRules, Violations
from bettercompute.testing.sim.ledger import Ledger, RowChange
from bettercompute.testing.sim.machine import SimulatedClock
from bettercompute.testing.sim.network import Network
from bettercompute.testing.sim.node import SimulatedNode, SimulatedNodeParts
from bettercompute.testing.sim.postgres import Notification, SimulatedServer
from bettercompute.testing.sim.process import SimulatedProcess
from bettercompute.testing.sim.scenario import Scenario
from bettercompute.world import World

FOR_EVER = 2**63
OPERATOR = "operator"
"""The operator's name in every request."""


@dataclass(slots=True)
class SimulationContext:
    """One simulation."""

    scenario: Scenario
    rng: random.Random
    server: SimulatedServer
    database_clock: SimulatedClock
    network: Network
    cluster: Cluster
    registrar: Registrar
    """Holds the control plane's keys and issues first identities."""
    ledger: Ledger
    """A copy of the committed rows, in memory."""
    violations: Violations
    transactions: TransactionRules
    frames: FrameRules
    """Checks the messages between nodes and gateways. Its `met` holds the coverage counters of the whole run."""
    rollouts: RolloutRules
    operator: Database
    """The simulated operator's connections to the database."""
    operator_process: SimulatedProcess
    world: World
    node_parts: SimulatedNodeParts
    copy_kept: bool = False
    """Whether a copy of the database is waiting to be restored. Only one may exist at a time."""
    signing: Signing | None = None
    """Signs commands and specs. None: this installation does not sign."""
    nodes: list[SimulatedNode] = field(default_factory=list)
    faults: Counter[str] = field(default_factory=Counter)
    story: list[str] = field(default_factory=list)
    """The faults and events of the run, a line each."""
    trace: hashlib._Hash = field(default_factory=hashlib.sha256)
    """A hash of all log lines and committed changes. Two runs with the same seed must give the same hash."""
    running_faults: set[asyncio.Future[None]] = field(default_factory=set)
    fault_errors: list[BaseException] = field(default_factory=list, init=False)
    """What faults have raised. Each is a bug of the simulator."""
    certificate_ends: dict[str, int] = field(default_factory=dict)
    """The expiry of each issued certificate by serial, including those that a restored database has lost."""
    on_trace: Callable[[str], None] | None = None
    """Called with each line that goes into `trace`."""
    instances: InstanceRules = field(init=False)
    bookings: BookingRules = field(init=False)
    pools: PoolRules = field(init=False)

    def __post_init__(self) -> None:
        self.bookings = BookingRules(self.ledger, self.violations)
        self.instances = InstanceRules(self.ledger, self.violations)
        self.pools = PoolRules(SimulatedCeph(self.world.clock), self.violations)

    @property
    def services(self) -> ServiceContext:
        """Return the context with which the operator calls the application layer."""
        return ServiceContext(
            database=self.operator,
            world=self.world,
            trust_domain=DEFAULT_TRUST_DOMAIN,
            signing=self.signing,
            backup_store=BACKUP_STORE,
        )

    async def ask(self, what: str, subject: str, request: Callable[[Transaction], Awaitable[object]]) -> None:
        """Make a request as the operator, and count it or its refusal in the coverage counters, `frames.met`."""
        try:
            await self.operator.retrying(request)
        except BetterComputeError as error:
            self.log(f"{what} {subject} is refused: {error.message}")
            self.frames.met[f"{what}-{error.reason or 'unanswered'}"] += 1
        else:
            self.log(f"{what} {subject}")
            self.frames.met[what] += 1

    @property
    def gateways(self) -> Sequence[GatewayHost]:
        """Return the gateways."""
        return list(self.cluster.gateways.values())

    @property
    def workers(self) -> Sequence[WorkerHost]:
        """Return the workers."""
        return list(self.cluster.workers.values())

    def log(self, line: str) -> None:
        """Add a line to the run's log, `story`."""
        entry = f"{self.server.now_ms()} {line}"
        self.story.append(entry)
        self._add_to_trace(entry)

    def _add_to_trace(self, line: str) -> None:
        self.trace.update(line.encode())
        if self.on_trace is not None:
            self.on_trace(line)

    async def restore_identity(self, node: SimulatedNode, *, why: str = "") -> None:
        """If a node has lost its identity, make it rejoin with a new token.

        With `why`, do so only if that is the reason for the loss.
        """
        while reason := self._why_identity_lost(node):
            if why and reason != why:
                return
            try:
                token = await self.registrar.new_token(self.operator, node.node_id)
            except BetterComputeError:
                await asyncio.sleep(5)  # a fault may have taken the database down
            else:
                self.log(f"{node.node_id} joins again: its certificate {reason}")
                node.rejoin(token)
                return

    def _why_identity_lost(self, node: SimulatedNode) -> str:
        """Return why a node needs a new identity, as the end of "its certificate ...". Empty: it needs none."""
        node_row = self.ledger.row("nodes", node.node_id)
        if node.joining:
            # `node.why` is the node's last error. It says "make another token" if the node was replaced after the token
            # was made.
            token_invalid = "make another token" in node.why or not self.registrar.knows_token(node.node_id)
            return "could not be issued, because its join token is gone" if token_invalid else ""
        if node_row is None:
            return "belongs to a forgotten node"
        if node_row["revoked_at"] is not None:
            return "was revoked"
        # A quarantine is expected only after a disk was copied. Any other is a bug, so do not repair it.
        was_cloned = node.node_id in self.frames.copied
        if was_cloned and node_row["quarantined_at"] is not None:
            return "was quarantined because of its clone"
        certificate = self.ledger.row("node_certs", node.serial)
        if certificate is None:
            # A restore has lost the certificate's row. The node cannot renew it, and so needs a token once it expires.
            expires_ms = self.certificate_ends.get(node.serial, FOR_EVER)
            return "has expired" if expires_ms <= self.server.now_ms() else ""
        if certificate["revoked_at"] is not None:
            return "was revoked"
        if certificate["not_after"] <= self.server.now_ms():
            return "has expired"
        # A clone that renews supersedes the original's certificate. Without a clone that is a bug, so do not repair it.
        return "was superseded by that of its copy" if was_cloned and certificate["superseded_at"] is not None else ""

    def database_restored(self) -> None:
        """Reload the ledger after a restore, so that the checks use the restored rows."""
        before = self.ledger.rows
        self.ledger.rows = {}
        ledger.reload(self.ledger, self.server)
        if any(before[table] != rows for table, rows in self.ledger.rows.items() if table != "leases"):
            self.frames.met["commits-lost-with-the-database"] += 1
        self.transactions.database_restored()
        self.frames.database_restored()

    def committed(self, client: str, heard: list[Notification]) -> None:
        """Check a committed transaction and add it to the trace. `heard` has its row-change notifications."""
        changes: list[RowChange] = self.ledger.take(heard)
        if changes:
            self.certificate_ends |= {
                str(change.key[0]): change.new["not_after"]
                for change in changes
                if change.table == "node_certs" and change.new is not None
            }
            # PostgreSQL writes rows in the order of its plan and its pages, which the seed does not determine.
            for change in sorted(map(str, changes)):
                self._add_to_trace(f"{self.server.now_ms()} {client} {change}")
            self.transactions.judge(client, changes)
            self.rollouts.judge(client, changes)
            self.instances.judge(client, changes)
