"""The instances of a FakeDaemon: bcd's own worker on a `MemoryHost`, and reports that the node's key signs.

    daemon = FakeDaemon("host-1", dial=dial, world=world, node_key=key, host=MemoryHost(world.clock))

The daemon claims `host.claims` besides its profile's capabilities. Unlike bcd, it verifies no spec, asks no approvers,
and makes the value of each secret up.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.instances.part import InstancesPart
from bettercompute.daemon.status.conditions import Conditions
from bettercompute.delivery.spec_generations import merge
from bettercompute.pki import signatures
from bettercompute.protocol import messages
from bettercompute.protocol.envelopes import attested_report_input
from bettercompute.session.node.state import Advertised, DaemonSession
from bettercompute.testing.memory_host import MemoryHost
from bettercompute.world import Clock

__all__ = ["FakeHost"]


class FakeHost:
    """Hosts instances between `start` and `close`. `report_soon` is called when the status report has news."""

    def __init__(
        self, host: MemoryHost, *, node_key: ec.EllipticCurvePrivateKey, clock: Clock, report_soon: Callable[[], None]
    ) -> None:
        self.host = host
        self._node_key = node_key
        self._clock = clock
        self._report_soon = report_soon
        self._spec = messages.NodeSpec()
        self._conditions = Conditions(clock.now_ms)
        self._conditions.changed = report_soon
        self._part: InstancesPart | None = None
        self._boot_id = ""

    async def start(self, boot_id: str) -> None:
        """Start the worker, unless it runs in this boot. Another boot id first ends all guests."""
        if self._part is not None and boot_id == self._boot_id:
            return
        await self.close()
        if self._boot_id not in {"", boot_id}:
            self.host.reboot()
        self._boot_id = boot_id
        self._part = InstancesPart(
            lambda _: self.host,
            entries=lambda: self._spec.instances,
            refusal=lambda: None,
            fetch_secret=_made_up,
            report_soon=self._report_soon,
            conditions=self._conditions,
            clock=self._clock,
            boot_id=boot_id,
        )
        await self._part.start(DaemonConfig())

    async def close(self) -> None:
        """End the worker. The guests run on."""
        part, self._part = self._part, None
        if part is not None:
            await part.close()

    def advertise(self, advertised: Advertised) -> Advertised:
        """Add the runtime and what the host enforces."""
        capabilities = (*advertised.capabilities, *self.host.capabilities())
        return replace(advertised, capabilities=capabilities, drivers=tuple(self.host.manifests()))

    def take_spec(self, desired: messages.DesiredState) -> None:
        """Pass the section `instances` to the worker."""
        body = messages.DesiredStateBody.FromString(desired.body)
        self._spec = body.full if body.HasField("full") else merge(self._spec, body.patch)
        if self._part is not None:
            self._part.spec_changed()

    def complete(self, report: messages.StatusReport, session: DaemonSession, *, at_ms: int) -> None:
        """Add instances, conditions and the signed statement to a report that is being sent."""
        statement = messages.AttestedReportBody(
            node_id=session.facts.node_id,
            boot_id=session.facts.boot_id,
            at_ms=at_ms,
            daemon_version=session.facts.daemon_version,
            applied_generation=session.advertised.applied_generation,
            spec_sha256=session.advertised.spec_sha256,
            session_id=session.session_id,
        )
        if self._part is not None:
            self._part.add_to_report(report)
            self._part.add_to_statement(statement)
        report.conditions.extend(self._conditions.reported())
        report.attested.body = statement.SerializeToString(deterministic=True)
        report.attested.signature.CopyFrom(signatures.sign(self._node_key, attested_report_input(report.attested.body)))


async def _made_up(ref: str, _allocation_id: str) -> bytes:
    return ref.encode()
