"""The controllers of a worker process, and the database notifications that trigger them."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from cryptography import x509
from prometheus_client import CollectorRegistry

import bettercompute
from bettercompute import telemetry
from bettercompute.controllers import (
    attestation,
    bmcs,
    instance_workflows,
    instances,
    node_spec,
    outbox,
    pools,
    rollouts,
)
from bettercompute.controllers.attestation import AttestationController
from bettercompute.controllers.backup_plans import BackupPlansController
from bettercompute.controllers.bmcs import BmcController
from bettercompute.controllers.expiry import ExpiryController
from bettercompute.controllers.exported_metrics import FleetMetrics
from bettercompute.controllers.failover import FailoverController
from bettercompute.controllers.fleet_metrics import FleetMetricsController, SlowMetricsController
from bettercompute.controllers.instance_workflows import InstanceWorkflowsController
from bettercompute.controllers.instances import InstancesController
from bettercompute.controllers.inventory_labels import InventoryLabelsController
from bettercompute.controllers.ledger import (
    LedgerController,
    SpendingController,
    SuspensionsController,
    TrafficController,
)
from bettercompute.controllers.liveness import LivenessController
from bettercompute.controllers.loop import POKE_GAP_MS, Controller, ControllerSet
from bettercompute.controllers.lost_tail import LostCommitsController
from bettercompute.controllers.node_spec import NodeSpecController
from bettercompute.controllers.outbox import OutboxController
from bettercompute.controllers.pools import PoolsController
from bettercompute.controllers.retention import DEFAULT_KEEP, RetentionController, RetentionRule
from bettercompute.controllers.reverse_dns import ReverseDnsController
from bettercompute.controllers.rollouts import RolloutController
from bettercompute.services.context import ServiceContext
from bettercompute.services.doctor.service import DoctorService
from bettercompute.store import channels
from bettercompute.store.database import Database
from bettercompute.store.notifications import NotificationListener
from bettercompute.store.signing import Signing
from bettercompute.world import World

# The controllers that wait for events. An event type that is missing from `_CONCERNED` wakes them all.
_EVENT_DRIVEN = (rollouts.NAME, instance_workflows.NAME, bmcs.NAME, pools.NAME, attestation.NAME)
# The controllers that an event concerns, by its full type, or else by the part before the first dot.
_CONCERNED: Mapping[str, tuple[str, ...]] = {
    "command": _EVENT_DRIVEN,
    # These command kinds run on whole fleets, and only the rollouts controller sends them.
    **dict.fromkeys(
        (
            f"{telemetry.EVENT_COMMAND_FINISHED}:{kind}"
            for kind in ("inventory.refresh", "script.root", "script.run", "script.user")
        ),
        (rollouts.NAME, attestation.NAME),
    ),
    telemetry.EVENT_NODE_JOINED: (rollouts.NAME,),
    telemetry.EVENT_NODE_CONNECTED: (rollouts.NAME,),
    **dict.fromkeys(("node", "instance", "volume"), (rollouts.NAME, instance_workflows.NAME, pools.NAME)),
    **dict.fromkeys(("rollout", "machine"), (rollouts.NAME, instance_workflows.NAME, bmcs.NAME)),
    **dict.fromkeys(("address", "approval", "booking", "cluster"), (rollouts.NAME, instance_workflows.NAME)),
    **dict.fromkeys(("backup", "customer", "ledger", "plan", "prices", "reverse-dns", "traffic"), ()),
}
# A *gap* is the least time between two runs of a controller. These events get a longer one, because a whole fleet may
# connect or disconnect at once, and then the gateways need the database more than the controllers do.
_HERD_EVENTS = (telemetry.EVENT_NODE_JOINED, telemetry.EVENT_NODE_CONNECTED, telemetry.EVENT_NODE_DISCONNECTED)
_HERD_GAP_MS = 500
# Changing a firewall publishes these events for hundreds of instances, host by host.
_BULK_EVENTS = (telemetry.EVENT_INSTANCE_SETTINGS_CHANGED, telemetry.EVENT_INSTANCE_CONFIRMED)
_BULK_GAP_MS = 200
_GAPS_MS = dict.fromkeys(_HERD_EVENTS, _HERD_GAP_MS) | dict.fromkeys(_BULK_EVENTS, _BULK_GAP_MS)


class Worker:
    """Starts and stops all controllers together."""

    def __init__(
        self,
        database: Database,
        *,
        world: World,
        holder: str,
        keep: RetentionRule = DEFAULT_KEEP,
        signing: Signing | None = None,
        registry: CollectorRegistry | None = None,
        trust_domain: str | None = None,
        allowed_references: tuple[str, ...] = (),
        authorities: Callable[[], Mapping[str, x509.Certificate]] = dict,
        context: ServiceContext | None = None,
        doctor: DoctorService | None = None,
    ) -> None:
        """`holder` names this process in the database. Rollouts and instances need `context` or `trust_domain`."""
        with_context: list[Controller] = []
        if context is None and trust_domain is not None:
            context = ServiceContext(
                database=database,
                world=world,
                trust_domain=trust_domain,
                signing=signing,
                allowed_references=allowed_references,
            )
        if context is not None:
            with_context += [
                RolloutController(context),
                InstancesController(context),
                InstanceWorkflowsController(context),
                BackupPlansController(context),
                LedgerController(context),
                TrafficController(context),
                SpendingController(context),
                SuspensionsController(context),
                BmcController(context),
                PoolsController(context),
                FailoverController(context),
                ReverseDnsController(context),
                LostCommitsController(context),
            ]
        metrics: list[Controller] = []
        self._fleet_metrics = None
        if registry is not None:
            exported = FleetMetrics(registry, clock=world.clock)
            self._fleet_metrics = FleetMetricsController(
                database, exported, clock=world.clock, holder=holder, authorities=authorities
            )
            metrics.append(self._fleet_metrics)
            if doctor is not None:
                metrics.append(SlowMetricsController(database, exported, clock=world.clock, doctor=doctor))
        self.controllers = ControllerSet(
            [
                *with_context,
                OutboxController(database),
                ExpiryController(database, world=world),
                LivenessController(database, world=world, holder=holder),
                NodeSpecController(database, world=world, signing=signing),
                AttestationController(database, world=world, registry=registry, trust_domain=trust_domain),
                InventoryLabelsController(database),
                RetentionController(database, keep=keep),
                *metrics,
            ],
            world=world,
        )
        self._listener = NotificationListener(
            database,
            application_name=f"{holder} controllers {bettercompute.__version__}",  # `doctor` lists processes by it
            channels={
                channels.OUTBOX: self._poke_for_events,
                channels.NODES: lambda _: self.controllers.poke(node_spec.NAME, gap_ms=_HERD_GAP_MS),
                channels.HOST_REPORTS: lambda _: self.controllers.poke(attestation.NAME),
                channels.CAPACITY: lambda _: self.controllers.poke(instances.NAME),
                channels.POOLS: lambda _: self.controllers.poke(pools.NAME),
            },
            connected=self._poke_all,
            world=world,
        )

    def start(self) -> None:
        """Start every controller."""
        self.controllers.start()
        self._listener.start()

    async def stop(self) -> None:
        """Stop every controller."""
        await self._listener.stop()
        await self.controllers.stop()
        if self._fleet_metrics is not None:
            await self._fleet_metrics.resign()

    def _poke_all(self) -> None:
        self._poke_for_events(channels.ANY)
        self.controllers.poke(node_spec.NAME)
        self.controllers.poke(instances.NAME)

    def _poke_for_events(self, payload: str) -> None:
        """Wake the outbox controller, and the controllers that these types of events concern."""
        for event_type in sorted(channels.names(payload) or [channels.ANY]):
            prefix = event_type.partition(".")[0]
            concerned = _CONCERNED.get(event_type, _CONCERNED.get(prefix, _EVENT_DRIVEN))
            for name in (outbox.NAME, *concerned):
                self.controllers.poke(name, gap_ms=_GAPS_MS.get(event_type, POKE_GAP_MS))
