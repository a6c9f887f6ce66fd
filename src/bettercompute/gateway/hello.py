"""Run Hello transactions: lock, read, decide, write.

One statement locks the node's session row and a later one reads everything else, so that the read sees every commit
made during the wait for the lock. `session.gateway.hello.decide` makes the plan, and at most two more statements write
it. Each statement checks the lease. The node's reports (facts) that wait in this gateway's queue are committed first.
Any failure closes the stream, so that every open session has a row. See docs/internals/sessions.md, "Hello".

If the outcome of the commit is unknown, the gateway writes a disconnect for exactly that session.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import structlog

from bettercompute import telemetry
from bettercompute.errors import Refused, Unavailable
from bettercompute.gateway import fact_batch
from bettercompute.gateway.fact_writer import FactWriter
from bettercompute.gateway.metrics import GatewayMetrics
from bettercompute.gateway.places import Places
from bettercompute.gateway.server_time import ServerTime
from bettercompute.protocol import messages
from bettercompute.session.gateway import admission
from bettercompute.session.gateway import hello as hello_rules
from bettercompute.session.gateway.hello_records import (
    CertificateFacts,
    GatewayFacts,
    HelloEvent,
    HelloFacts,
    HelloPlan,
    HelloRefusal,
    RefusalWrites,
)
from bettercompute.store import delivery, sessions
from bettercompute.store.database import Database, Transaction
from bettercompute.store.errors import StatementFailed
from bettercompute.store.sessions import FencingToken, SessionKey
from bettercompute.world import World

log = structlog.get_logger("bettercompute.gateway.hello")

FACTS_WAIT_S = 5.0
# The retry delay of a refused daemon is derived from the median duration of this many Hellos.
RECENT_HELLOS = 64
FIRST_GUESS_MS = 20.0


@dataclass(frozen=True, slots=True, kw_only=True)
class RefusedHello:
    """A Hello that was refused, with the writes that it committed nevertheless."""

    refused: Refused
    writes: RefusalWrites | None
    serials: tuple[str, ...] = ()
    """The certificates that it revoked."""


class HelloTransactions:
    """Runs the Hello transactions of one gateway id, at most `pending_max` at a time."""

    def __init__(
        self,
        database: Database,
        *,
        lease: FencingToken,
        facts: FactWriter,
        server_time: ServerTime,
        world: World,
        metrics: GatewayMetrics,
        pending_max: int,
        uncertain: Callable[[SessionKey], None],
    ) -> None:
        self._database = database
        self._lease = lease
        self._facts = facts
        self._server_time = server_time
        self._world = world
        self._metrics = metrics
        self._pending_max = pending_max
        self._places = Places(admission.hello_connections(pool_size=database.pool_size), what="Hellos")
        self._on_uncertain_commit = uncertain
        self.pending = 0
        """How many Hellos run or wait."""
        self._idle = asyncio.Event()
        self._idle.set()
        self._recent_ms: deque[float] = deque(maxlen=RECENT_HELLOS)
        self._median_ms = FIRST_GUESS_MS

    @property
    def recent_ms(self) -> float:
        """Return the time that one Hello has recently added to the queue."""
        return self._median_ms

    async def idle(self) -> None:
        """Wait until no Hello runs or waits. The caller bounds the wait."""
        await self._idle.wait()

    async def run(
        self, hello: messages.Hello, *, certificate: CertificateFacts, gateway: GatewayFacts
    ) -> HelloPlan | RefusedHello:
        """Commit a Hello and return its plan, or its refusal.

        Raises `Refused` when too many Hellos are pending, or when the database did not commit this one.

        The outcome may be unknown, for instance when the connection broke at COMMIT. Then `uncertain` gets the key of
        the session, which may exist in the database although its stream is refused.
        """
        admission.admit_hello(
            pending=self.pending,
            recent_hello_ms=self._median_ms,
            drawn=self._world.dice.uniform(0, 1),
            pending_max=self._pending_max,
        )
        self.pending += 1
        self._idle.clear()
        self._metrics.hellos_pending.set(self.pending)
        started_ms = self._world.clock.monotonic_ms()
        written: list[SessionKey] = []
        transact = partial(self._transact, hello=hello, certificate=certificate, gateway=gateway, written=written)
        try:
            if self._facts.pending(hello.node_id):
                await self._settle_facts(hello.node_id)
            async with self._places:
                return await self._database.retrying(transact)
        except (Unavailable, StatementFailed) as error:
            log.warning("hello not committed", node_id=hello.node_id, error=error.message)
            for key in written:
                self._on_uncertain_commit(key)
            raise admission.refuse_database(drawn=self._world.dice.uniform(0, 1)) from error
        finally:
            took_ms = self._world.clock.monotonic_ms() - started_ms
            self._recent_ms.append(admission.hello_time_ms(took_ms=took_ms, pending=self.pending))
            self._median_ms = sorted(self._recent_ms)[len(self._recent_ms) // 2]
            self._metrics.hello_seconds.observe(took_ms / 1000)
            self.pending -= 1
            self._metrics.hellos_pending.set(self.pending)
            if not self.pending:
                self._idle.set()

    async def _settle_facts(self, node_id: str) -> None:
        try:
            async with asyncio.timeout(FACTS_WAIT_S):
                await self._facts.settled(node_id)
        except TimeoutError:
            raise Unavailable(f"earlier reports of node {node_id} were not stored within {FACTS_WAIT_S} s") from None

    async def _transact(
        self,
        transaction: Transaction,
        hello: messages.Hello,
        *,
        certificate: CertificateFacts,
        gateway: GatewayFacts,
        written: list[SessionKey],
    ) -> HelloPlan | RefusedHello:
        """Make one attempt. Afterwards `written` holds the key of the session that awaits the commit, if any."""
        written.clear()
        await sessions.lock_for_hello(transaction, lease=self._lease, node_id=certificate.node_id)
        facts = await sessions.read_hello(
            transaction,
            lease=self._lease,
            certificate=certificate,
            gateway=gateway,
            reported_ids=[update.command_id for update in hello.done_results],
        )
        self._server_time.read(facts.now_ms)
        decision = hello_rules.decide(facts, hello)
        if isinstance(decision, HelloRefusal):
            return await self._write_refusal(transaction, certificate.node_id, decision)
        await self._write_plan(transaction, decision, facts)
        row = decision.row
        written.append(SessionKey(node_id=decision.node_id, session_id=row.session_id, epoch=row.session_epoch))
        return decision

    async def _write_refusal(self, transaction: Transaction, node_id: str, refusal: HelloRefusal) -> RefusedHello:
        writes = refusal.writes
        if writes is None:
            return RefusedHello(refused=refusal.refused, writes=None)
        serials = await sessions.refuse_hello(
            transaction, lease=self._lease, node_id=node_id, writes=writes, draw_id=self._world.ids.uuid7
        )
        return RefusedHello(refused=refusal.refused, writes=writes, serials=serials)

    async def _write_plan(self, transaction: Transaction, plan: HelloPlan, facts: HelloFacts) -> None:
        finished = [end.command_id for end in plan.replay.ends]
        if plan.results:
            merged = fact_batch.merge(((plan.node_id, fact) for fact in plan.results), draw_id=self._world.ids.uuid7)
            await delivery.store_command_facts(
                transaction, list(merged.commands.values()), event_type=telemetry.EVENT_COMMAND_FINISHED
            )
            finished += [fact.command_id for fact in plan.results]
        await sessions.apply_hello(
            transaction,
            plan,
            lease=self._lease,
            events=[*plan.events, *_finished_events(plan, facts)] if plan.replay.ends else plan.events,
            finished=finished,
            draw_id=self._world.ids.uuid7,
        )


def _finished_events(plan: HelloPlan, facts: HelloFacts) -> list[HelloEvent]:
    """Return the events of the commands that the plan itself ends."""
    kinds = {command.command_id: command.kind for command in facts.commands}
    return [
        HelloEvent(
            name=telemetry.EVENT_COMMAND_FINISHED,
            node_id=plan.node_id,
            attributes={
                "commandId": end.command_id,
                "kind": kinds.get(end.command_id, ""),
                "state": int(end.state),
                "reason": end.reason,
            },
        )
        for end in plan.replay.ends
    ]
