"""A running node: every part of the daemon that lives between the opening of a journal and its closing.

The order of `start` matters. First it ends the programs that an earlier process left running. Then the session recovers
the commands of that process, and only then is a gateway dialed. `close` ends programs before the stream, and the caller
closes the journal last. See docs/internals/architecture.md, "Layers".

`units/` and the optional parts (drivers, the metadata service, instances, devices, and the site and storage agents) are
imported only on nodes that use them.

The *journal* is the node's local database of commands and events. The *spec* is the desired state that the control
plane sends, and a *unit* applies one `host.NAME` section of it. *Hello* is the node's first message of a session. A
*statement* is a report that the node signs. A part's *offer* is the capabilities and drivers that it adds to Hello.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import structlog

from bettercompute import __version__
from bettercompute.daemon.commands.execution import ExecutorParts
from bettercompute.daemon.commands.executor import Executor
from bettercompute.daemon.commands.forkserver import ForkServer
from bettercompute.daemon.commands.process_groups import process_space
from bettercompute.daemon.commands.programs import Programs, ProgramStarter, stop_leftover_programs
from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.device_settings import DEVICES_FOLDER
from bettercompute.daemon.handlers import Handler, HandlerDependencies, HandlerFailed, Ramdisk, load_handlers
from bettercompute.daemon.identity import machine
from bettercompute.daemon.identity.store import IdentityStore, LoadedIdentity
from bettercompute.daemon.identity.tpm_key import TpmKey
from bettercompute.daemon.instance_settings import runtime_of
from bettercompute.daemon.inventory.capabilities import capabilities, drivers, has_gpus
from bettercompute.daemon.inventory.facts import FactSettings
from bettercompute.daemon.inventory.held import InventoryCache
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.inventory.load import node_load
from bettercompute.daemon.inventory.pressure import PressureMeter
from bettercompute.daemon.journal import owner
from bettercompute.daemon.journal.journal import Journal
from bettercompute.daemon.journal.records import DropProcess, NoteProcess, PutDocument, Write
from bettercompute.daemon.optional import OptionalPart, OptionalParts, PartKind
from bettercompute.daemon.output_files import prune_regularly
from bettercompute.daemon.releases import Releases
from bettercompute.daemon.renewal.rotator import IdentityParts, IdentityRotator
from bettercompute.daemon.script_files import remove_leftover_scripts
from bettercompute.daemon.sections import SectionFailed
from bettercompute.daemon.session.attest import NodeAttestor
from bettercompute.daemon.session.dial import Dial, DialSettings, GatewayLink
from bettercompute.daemon.session.driver import Driver
from bettercompute.daemon.session.effects import EffectRunner, EffectRunnerParts
from bettercompute.daemon.session.relayed import RelayedState
from bettercompute.daemon.session.secrets import SecretClient
from bettercompute.daemon.session.start import authority_of, start_session
from bettercompute.daemon.session.stream import ConnectionStatus, SessionStream
from bettercompute.daemon.session.workload_tokens import WorkloadTokenClient
from bettercompute.daemon.spec.instances import instance_at
from bettercompute.daemon.spec.node_spec import NodeSpec
from bettercompute.daemon.spec.reconciler import SpecOwner
from bettercompute.daemon.status.conditions import Conditions, StatusReporter
from bettercompute.daemon.status.server import DaemonStatus, StatusServer
from bettercompute.daemon.status.systemd import SystemdNotifier
from bettercompute.daemon.tasks import wait_for_event
from bettercompute.daemon.tunnels.optional_writes import OptionalWrites
from bettercompute.daemon.tunnels.requests import HostRequests
from bettercompute.daemon.tunnels.tunnels import TunnelParts, Tunnels
from bettercompute.daemon.tunnels.used_tickets import USED_TICKETS_DOCUMENT, UsedTickets
from bettercompute.delivery.commands import CommandState
from bettercompute.errors import Refused
from bettercompute.pki.identity import ROLE_RAMDISK, ROLE_SITE, ROLE_STORAGE
from bettercompute.protocol import messages
from bettercompute.protocol.capabilities import (
    BINDING_KUBERNETES,
    BOOT_PREFIX,
    CDI,
    DEVICES_INSTANCES,
    DEVICES_LIMITS,
    DOWNGRADE,
    INSTALLED_PREFIX,
    MACHINE_CHECK,
    NAMED_USER,
    NVML,
    SPEC_ALLOW,
    TUNNEL,
    TUNNEL_MULTIPLEX,
    WIPE_WHOLE_DRIVES,
)
from bettercompute.protocol.kinds import KINDS, encode_result
from bettercompute.protocol.versions import UPGRADE_KIND
from bettercompute.session.node import clock as session_clock
from bettercompute.session.node.inputs import HandlerFinished, InventoryCollected, RelayRefused
from bettercompute.session.node.refusals import Relayed
from bettercompute.session.node.state import Advertised, StreamPhase
from bettercompute.session.tunnels import TunnelReason
from bettercompute.world import World

if TYPE_CHECKING:
    from bettercompute.daemon.devices.part import DevicesPart
    from bettercompute.daemon.devices.ports import Ports as DevicePorts
    from bettercompute.daemon.drivers.registry import DriverRegistry
    from bettercompute.daemon.instances.hosting import Hosting
    from bettercompute.daemon.instances.part import InstancesPart
    from bettercompute.daemon.site.part import SitePart
    from bettercompute.daemon.storage.cluster import StorageBackend
    from bettercompute.daemon.storage.part import StoragePart
    from bettercompute.daemon.units.runner import UnitRunner

log = structlog.get_logger("bcd")

# How long the first dial waits for the inventory. After that, Hello goes without its hashes, and they follow later.
FIRST_COLLECTION_S = 5.0

SERVING_CA_DOCUMENT = "serving-ca"

# The capabilities for GPUs. Only Hello announces them, so a change needs a new session.
_DEVICE_CAPABILITIES = frozenset({BINDING_KUBERNETES, CDI, DEVICES_INSTANCES, DEVICES_LIMITS})
# How long a stopping daemon waits for running scripts, and then for the journal to store their results. It
# exceeds `programs.LINGER_S`. Both waits and the end of the programs must fit into the unit's `TimeoutStopSec`.
_SCRIPT_END_WAIT_S = 5.0


@dataclass(slots=True)
class CurrentConfig:
    """The current configuration. A reload replaces `value`."""

    value: DaemonConfig

    @property
    def facts(self) -> FactSettings:
        """The `[inventory]` table, as handlers read it."""
        return self.value.facts


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeParts:
    """The dependencies of a `NodeRuntime`. They outlive it."""

    world: World
    config: CurrentConfig
    environment: Mapping[str, str]
    identities: IdentityStore
    notifier: SystemdNotifier
    root: Callable[[], HostRoot] = HostRoot.live
    handlers: Mapping[str, Handler] | None = None
    """None: the handlers of `daemon.handlers`."""
    dial: Dial | None = None
    releases: Releases | None = None
    """None: this daemon cannot replace its own program."""
    instance_host: Hosting | None = None
    """None: this machine, as `[instances]` says."""
    device_ports: DevicePorts | None = None
    """None: this machine, as `[devices]` says."""
    real_handlers: Sequence[Callable[[HandlerDependencies], Handler]] = ()
    """Factories for handlers that are added to `handlers`."""
    ramdisk: Ramdisk | None = None
    """None: this daemon does not run in a ramdisk."""
    storage_backend: StorageBackend | None = None
    """None: the cluster that `[storage]` names."""


class NodeRuntime:
    """A node between the opening of its journal and its closing."""

    def __init__(self, parts: NodeParts, *, journal: Journal, identity: LoadedIdentity, boot_id: str) -> None:
        self._parts = parts
        self._journal = journal
        self._boot_id = boot_id
        documents = journal.contents.documents
        clock = parts.world.clock
        # `self.identity.present` is the current identity. A renewal replaces it, so callbacks read it on each call.
        self.identity = IdentityRotator(
            identity,
            IdentityParts(
                world=parts.world,
                identities=parts.identities,
                root=parts.root,
                boot_id=boot_id,
                settings=self._dial_settings,
                dial=parts.dial,
            ),
        )
        self.conditions = Conditions(clock.now_ms)
        self._forkserver = ForkServer(conditions=self.conditions)
        self.inventory = InventoryCache(state_dir=self._state_dir, root=parts.root)
        self.spec = NodeSpec(
            SpecOwner(
                node_id=identity.record.node_id,
                trust_domain=identity.record.trust_domain,
                floor_generation=identity.record.applied_generation,
            ),
            documents=documents,
            write=journal.write,
            identities=parts.identities,
            config=lambda: parts.config.value,
            dice=parts.world.dice,
            start_unit=self._start_unit,
            approvers=lambda: authority_of(self.identity.present).approvers,
        )
        self.link = GatewayLink(
            world=parts.world,
            identity=self.identity.load,
            settings=self._dial_settings,
            serving_ca_pem=documents.get(SERVING_CA_DOCUMENT),
            dial=parts.dial,
            server_time_ms=self._handshake_time_ms,
        )
        self.link.on_serving_ca = self._store_serving_ca
        self.connection = ConnectionStatus(since_ms=clock.now_ms())
        # `start` makes the attributes that are only declared here.
        self.driver: Driver  # runs the session's state machine; unrelated to `_drivers`, which are plug-ins
        self.executor: Executor
        self.secrets: SecretClient
        self.tokens: WorkloadTokenClient
        self._drivers: DriverRegistry | None = None
        self._instances: InstancesPart | None = None
        self._devices: DevicesPart | None = None
        self._site: SitePart | None = None
        self._storage: StoragePart | None = None
        # An `early` part starts before the session, so that its offer is ready for the first Hello.
        self._optional = OptionalParts(
            PartKind(configured=lambda config: bool(config.drivers), make=self._make_drivers, early=True),
            PartKind(configured=lambda config: bool(config.metadata_listen), make=self._make_metadata),
            PartKind(configured=lambda config: self._hosting(config) is not None, make=self._make_instances),
            PartKind(configured=self._needs_devices, make=self._make_devices),
            PartKind(
                configured=lambda config: identity.record.role == ROLE_SITE and config.boot.configured,
                make=self._make_site,
            ),
            PartKind(configured=lambda _: identity.record.role == ROLE_STORAGE, make=self._make_storage, early=True),
        )
        self._reconfigured = asyncio.Event()
        self.tunnels: Tunnels
        self._stream: SessionStream | None = None
        self._status_server = StatusServer(self._state_dir, self.status)
        self._tasks: list[asyncio.Task[None]] = []
        self._pending_writes: set[asyncio.Future[None]] = set()
        self._busy_units: set[str] = set()  # the units that are running a program

    # Lifecycle.

    async def start(self) -> None:
        """End leftover programs, recover unfinished commands, and start to dial."""
        # `space` names the boot and the pid namespace within which process ids are unique.
        space = process_space(self._boot_id)
        ended_processes = await self._end_leftover_programs(space)
        spiffe_id = self.identity.present.node.spiffe_id
        await owner.ensure_owner(self._journal, name=spiffe_id, new_journal_id=self._parts.world.ids.uuid7)
        await self._optional.start(self._parts.config.value, early_only=True)
        first_collection = asyncio.create_task(self.inventory.collect(), name="first inventory")
        await asyncio.wait({first_collection}, timeout=FIRST_COLLECTION_S)
        releases = self._parts.releases
        upgrade = None if releases is None else await asyncio.to_thread(releases.last_upgrade)
        state, first_effects = start_session(
            self._journal,
            self.identity.present,
            world=self._parts.world,
            boot_id=self._boot_id,
            advertised=self._advertised(),
            upgrade=upgrade,
        )
        self.driver = Driver(state, world=self._parts.world, journal=self._journal)
        attestor = self._make_attestor()
        self.secrets = SecretClient(
            world=self._parts.world,
            command_roots=lambda: self.driver.state.authority.command_roots,
            node_key=lambda: self.identity.present.key,
            server_time_ms=self._server_time_ms,
            send=self._send,
        )
        self.tokens = WorkloadTokenClient(
            world=self._parts.world,
            node_key=lambda: self.identity.present.key,
            server_time_ms=self._server_time_ms,
            send=self._send,
        )
        self.executor = self._make_executor(attestor, space=space)
        relayed = self._make_relayed()
        self.tunnels = self._make_tunnels(space)
        stream = self._stream = self._make_stream(attestor, relayed)
        stream.on_identity_lost = lambda: self.tunnels.end_all(TunnelReason.REVOKED)
        effects = self._make_effects(stream, relayed)
        reporter = self._make_reporter()
        self.driver.on_step = stream.after_step
        self.spec.on_change = lambda: self._spec_applied(relayed.report_desired)
        self.inventory.on_change = self._inventory_changed
        self.spec.on_devices = self._devices_changed
        await self._status_server.start()
        await self._optional.start(self._parts.config.value)
        self._record_start(ended_processes=ended_processes)
        keep_identity_valid = self.identity.keep(driver=self.driver, stream=stream, link=self.link)
        self._tasks = [
            asyncio.create_task(self.driver.run(first_effects, effects), name="session"),
            asyncio.create_task(
                self.spec.collect_regularly(first_collection, self.inventory.collect), name="inventory"
            ),
            asyncio.create_task(self.spec.report_regularly(reporter.report_soon), name="status"),
            asyncio.create_task(self.spec.desired.run(), name="desired state"),
            asyncio.create_task(reporter.run(), name="reports"),
            asyncio.create_task(keep_identity_valid, name="identity"),
            asyncio.create_task(self._follow_config(), name="configuration"),
            asyncio.create_task(prune_regularly(self._state_dir, self._parts.world), name="old output"),
        ]
        # This process is the new release of an upgrade whose command is not complete yet.
        if releases is not None and upgrade is not None and not upgrade.failure:
            self._tasks.append(asyncio.create_task(self._end_upgrade(releases, upgrade.command_id), name="upgrade"))

    async def failed(self) -> None:
        """Wait until a background task ends, which only a failure should cause, and raise its error."""
        done, _ = await asyncio.wait(self._tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()

    async def close(self) -> None:
        """End programs, tasks, stream and status socket, in this order. The caller closes the journal."""
        self._journal.stop_waiting()  # a write that waits for disk space would delay the shutdown
        try:
            if self._tasks:  # `start` has finished
                await self._save_results_of_ending_scripts()
                await asyncio.gather(self.executor.close(), self.tunnels.close())
                for task in self._tasks:
                    task.cancel()
                await asyncio.gather(*self._tasks, *self._pending_writes, return_exceptions=True)
                await self.spec.close()
            await self._optional.close()
            if self._stream is not None:
                await self._stream.close()
        finally:
            await self._status_server.close()

    async def _save_results_of_ending_scripts(self) -> None:
        """Give running scripts a moment to end, because one that ends with `reboot` is why the daemon stops."""
        if self.executor.runs_script:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_SCRIPT_END_WAIT_S):
                    await self.executor.wait_for_scripts()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_SCRIPT_END_WAIT_S):
                    await self.driver.flush()

    def dial_now(self) -> None:
        """End the wait for the next dial, because an operator asked or the configuration changed."""
        if self._stream is not None:
            self._stream.dial_now()

    def reconfigure(self) -> None:
        """Let the optional parts follow the current configuration."""
        self._reconfigured.set()

    def configure_drivers(self) -> None:
        """Connect to the drivers of the current configuration. It is the same as `reconfigure`."""
        self.reconfigure()

    def is_settled(self, command_id: str) -> bool:
        """Return whether the gateway has acknowledged the result of a command that has run here."""
        # There are no tasks before `start` has finished. The session drops a command once its result is acknowledged.
        return bool(self._tasks) and command_id not in self.driver.state.entries

    def status(self) -> DaemonStatus:
        """Return what `bcd status` shows."""
        connection, state, identity = self.connection, self.driver.state, self.identity.present
        connected = connection.state == "connected"
        now_ms = self._parts.world.clock.monotonic_ms()
        return DaemonStatus(
            state=connection.state,
            reason="" if connected else connection.reason,
            reason_code="" if connected else connection.reason_code,
            node_id=identity.record.node_id,
            site=identity.record.site,
            role=identity.record.role,
            version=__version__,
            pid=os.getpid(),
            gateway_url=self.link.url,
            gateway_id=connection.gateway_id if connected else "",
            epoch=state.epoch,
            since_ms=connection.since_ms,
            next_dial_in_ms=max(0, (connection.next_dial_at_ms or now_ms) - now_ms),
            certificate_not_after_ms=identity.not_after_ms,
            applied_generation=self.spec.desired.applied_generation,
            running_commands=self.executor.running_ids,
            unacked_results=sum(1 for command in state.entries.values() if command.done),
            unacked_events=state.last_event_seq - state.acked_event_seq,
            journal_id=state.journal_id,
            journal_bytes=self._journal.disk_bytes(),
            conditions=self.conditions.shown(),
            inventory={name: digest.hex() for name, digest in sorted(self.inventory.hashes.items())},
            refusals={f"{what}: {reason}": count for (what, reason), count in sorted(state.refused.items())},
        )

    # Factories for `start`.

    def _make_attestor(self) -> NodeAttestor:
        return NodeAttestor(
            boot_id=self._boot_id,
            identity=lambda: self.identity.present,
            spec=lambda: self.spec.desired.held,
            inventory=lambda: self.inventory.hashes,
            now_ms=self._server_time_ms,
            session_id=lambda: self.driver.state.session_id,
            add=self._add_to_statement,
        )

    def _make_executor(self, attestor: NodeAttestor, *, space: str) -> Executor:
        dependencies = HandlerDependencies(
            world=self._parts.world,
            config=self._parts.config,
            state_dir=self._state_dir,
            root=self._parts.root,
            inventory=self.inventory,
            authority=lambda: authority_of(self.identity.present),
            releases=self._parts.releases,
            pinned_version=lambda: self.spec.daemon.pinned_version,
            connection=lambda: None if self._stream is None else self._stream.connection,
            drivers=lambda: {} if self._drivers is None else self._drivers.links,
            allow_spec_values=self.spec.allow,
            site=lambda: self._site,
            storage=lambda: self._storage,
            ramdisk=self._parts.ramdisk,
            instances=lambda: self._instances,
            devices=lambda: self._devices,
            survey=self._survey,
            find_unfinished_reboot=self._find_unfinished_reboot,
            other_work=lambda: [*(f"unit host.{name}" for name in sorted(self._busy_units)), *self.tunnels.names()],
        )
        handlers = load_handlers(dependencies) if self._parts.handlers is None else self._parts.handlers
        if extra_handlers := [make(dependencies) for make in self._parts.real_handlers]:
            handlers = {**handlers, **{handler.kind: handler for handler in extra_handlers}}
        return Executor(
            ExecutorParts(
                dependencies=dependencies,
                journal=self._journal,
                space=space,
                sign=attestor.update,
                signing_blocks=lambda: isinstance(self.identity.present.key, TpmKey),
                report=self.driver.submit,
                busy=lambda: self.driver.is_busy() or (self._stream is not None and self._stream.is_congested),
                secret=self._secret,
                forkserver=self._forkserver,
            ),
            handlers,
        )

    def _make_tunnels(self, space: str) -> Tunnels:
        writes = OptionalWrites(self._journal.write)
        requests = HostRequests(
            access=self.spec.tunnel_access,
            settings=lambda: self._parts.config.value.access,
            approvers=lambda: bool(self.driver.state.authority.approvers.keys),
            starter=ProgramStarter(space=space, write=writes.write_if_possible, forkserver=self._forkserver),
            instances=lambda: self._instances,
        )
        return Tunnels(
            TunnelParts(
                world=self._parts.world,
                used=UsedTickets(
                    stored=self._journal.contents.documents.get(USED_TICKETS_DOCUMENT, b""), write=writes.write
                ),
                session=lambda: self.driver.state,
                identity=lambda: self.identity.present,
                access=self.spec.tunnel_access,
                open_request=requests,
                owner_of=requests.owner_of,
                refused=lambda reason: self.driver.submit(RelayRefused(Relayed.TICKET, reason)),
            )
        )

    def _make_relayed(self) -> RelayedState:
        return RelayedState(
            self.driver,
            clock=self._parts.world.clock,
            identities=self._parts.identities,
            reload_identity=self.identity.load,
            desired=self.spec.desired,
            conditions=self.conditions,
        )

    def _make_stream(self, attestor: NodeAttestor, relayed: RelayedState) -> SessionStream:
        return SessionStream(
            self.driver,
            world=self._parts.world,
            link=self.link,
            status=self.connection,
            conditions=self.conditions,
            advertised=self._advertised,
            authority=lambda: authority_of(self.identity.present),
            attest=attestor.report,
            on_status=self._notify_systemd,
            on_welcome=relayed.forget_refusals,
        )

    def _make_effects(self, stream: SessionStream, relayed: RelayedState) -> EffectRunner:
        return EffectRunner(
            EffectRunnerParts(
                clock=self._parts.world.clock,
                stream=stream,
                executor=self.executor,
                relayed=relayed,
                tunnels=self.tunnels,
                identities=self._parts.identities,
                inventory=self.inventory,
                conditions=self.conditions,
                secrets=self.secrets,
                tokens=self.tokens,
                load=self._load,
            )
        )

    def _make_reporter(self) -> StatusReporter:
        reporter = StatusReporter(
            self.conditions,
            meter=PressureMeter(self._parts.root()),
            sections=lambda: self.spec.desired.states,
            now_ms=self._parts.world.clock.now_ms,
            report=self.driver.submit,
            add=self._add_to_report,
        )
        self._journal.on_health = reporter.journal_health
        reporter.journal_health(self._journal.health)
        reporter.report_soon()
        return reporter

    # Optional parts. They are imported late, because an idle daemon must stay small.

    def _make_drivers(self) -> OptionalPart:
        from bettercompute.daemon.drivers.registry import DriverRegistry

        self._drivers = DriverRegistry(
            world=self._parts.world, conditions=self.conditions, announce=self._reconnect_if_offer_changed
        )
        return self._drivers

    def _make_metadata(self) -> OptionalPart:
        from bettercompute.daemon.metadata import MetadataPart, MetadataService

        return MetadataPart(
            MetadataService(
                instance_at=lambda address: instance_at(self.spec.instances(), address), token=self.tokens.fetch
            )
        )

    def _make_instances(self) -> OptionalPart:
        from bettercompute.daemon.instances.part import InstancesPart

        part = self._instances = InstancesPart(
            self._hosting,
            entries=lambda: self.spec.desired.instances,
            refusal=self.spec.instances_refusal,
            fetch_secret=lambda ref, allocation_id: self.secrets.fetch_for_instance(ref, allocation_id=allocation_id),
            report_soon=self._instances_changed,
            conditions=self.conditions,
            clock=self._parts.world.clock,
            boot_id=self._boot_id,
            lend_devices=self._lend_devices,
            is_enabled=lambda: self.spec.desired.has_instances,
            gateway_heard_ms=lambda: self.link.last_heard_ms if self.connection.state == "connected" else None,
        )

        def why_section_fails() -> SectionFailed | None:
            has_runtime = part.hosts
            if not has_runtime:
                return SectionFailed("no-runtime", "this node has no runtime: set `[instances] runtime`")
            unsigned = SectionFailed("unsigned", "instances require a signed spec: set `pki.command_signing`")
            return None if self.spec.desired.signed else unsigned

        self.spec.host_instances(part.spec_changed, why_section_fails)
        return part

    def _hosting(self, config: DaemonConfig) -> Hosting | None:
        """Return what runs instances under this configuration, or None if the node must not or cannot run any."""
        if self.identity.present.record.role == ROLE_STORAGE:
            return None  # a guest that escaped its VM would control the whole cluster
        if self._parts.instance_host is not None:
            return self._parts.instance_host
        if (runtime := runtime_of(config.instances, self._parts.root())) is None:
            return None
        from bettercompute.daemon.instances.hosting import LocalHosting, Means

        means = Means(
            world=self._parts.world,
            boot_id=self._boot_id,
            root=self._parts.root,
            config=lambda: self._parts.config.value,
            driver=lambda name: None if self._drivers is None else self._drivers.links.get(name),
            keeps_trash=self._keeps_trash,
            is_thin=lambda: self.spec.desired.instances.thin_disks,
        )
        return LocalHosting(runtime, config, means)

    def _keeps_trash(self) -> bool:
        """Return whether deleted disks must stay in the trash for their whole retention, even if space is short.

        They must if destroying a disk needs an approval.
        """
        approvers = authority_of(self.identity.present).approvers
        return bool(approvers.keys) and messages.DESTRUCTIVE_TIER_DISK in approvers.tiers

    def _make_storage(self) -> OptionalPart:
        from bettercompute.daemon.storage.part import StoragePart

        self._storage = StoragePart(
            clock=self._parts.world.clock, keeps_trash=self._keeps_trash, backend=self._parts.storage_backend
        )
        return self._storage

    def _needs_devices(self, config: DaemonConfig) -> bool:
        return bool(
            self._parts.device_ports
            or config.devices.pretend  # simulated GPUs
            or has_gpus(self.inventory.sections)
            # A node acts only on GPU assignments that have a timestamp.
            or any(assignment.changed_at_ms for assignment in self.spec.desired.devices.assignments)
            # The folder exists if the part has stored state here before.
            or os.access(config.state_dir / DEVICES_FOLDER, os.F_OK)
        )

    async def _survey(self) -> object:
        """Query the host's hardware for a diagnostic recording."""
        from bettercompute.daemon.survey import survey

        return await survey(self._parts.root())

    async def _find_unfinished_reboot(self) -> messages.HostCheck | None:
        from bettercompute.daemon.instances import system_state

        return await system_state.find_unfinished_reboot(self._parts.root())

    def _make_devices(self) -> OptionalPart:
        from bettercompute.daemon.devices.local import local_ports
        from bettercompute.daemon.devices.part import DevicesPart

        ports = self._parts.device_ports or local_ports(
            self._parts.config.value,
            node_id=self.identity.present.record.node_id,
            root=self._parts.root,
            run_program=Programs(
                command_id="devices",
                space=process_space(self._boot_id),
                write=self._journal.write,
                cancelled=asyncio.Event(),
                interruptible=False,
                forkserver=self._forkserver,
            ),
            joins_cluster=lambda: self.spec.desired.joins_cluster,
        )
        self._devices = DevicesPart(
            ports,
            entries=lambda: self.spec.desired.devices,
            refusal=self.spec.devices_refusal,
            report_soon=self.conditions.changed,
            conditions=self.conditions,
            clock=self._parts.world.clock,
            guests=lambda: None if self._instances is None else self._instances.guests(),
            offer_changed=self._reconnect_if_offer_changed,
            guests_up=lambda: {} if self._instances is None else self._instances.guests_up(),
            server_time_ms=self._lease_time_ms,
            boot_id=self._boot_id,
        )
        return self._devices

    def _lease_time_ms(self) -> int:
        """Return the estimate of server time by which leases expire."""
        clock, host_clock = self.driver.state.clock, self._parts.world.clock
        session_ms = session_clock.session_time(clock, now_ms=host_clock.monotonic_ms())
        # Until this process has had a session, the session clock lags by the time that bcd was down. The host's clock
        # is then a lower bound, so that an expired lease does not become valid again.
        has_had_session = clock.session_ms is not None
        return session_ms if has_had_session else max(session_ms, host_clock.now_ms())

    def _make_site(self) -> OptionalPart:
        from bettercompute.daemon.site.part import SiteDependencies, SitePart

        self._site = SitePart(
            SiteDependencies(
                config=lambda: self._parts.config.value,
                identity=lambda: self.identity.present,
                spec=lambda: self.spec.desired.site,
                fetch_join_string=self.secrets.fetch_for_boot,
                documents=self._journal.contents.documents,
                starter=ProgramStarter(process_space(self._boot_id), self._journal.write, self._forkserver),
                conditions=self.conditions,
                reconcile_soon=self.spec.desired.reconcile_soon,
                clock=self._parts.world.clock,
                server_time_ms=self._lease_time_ms,
            )
        )
        self.spec.desired.add_section("site", self._site)
        self.spec.on_site = self._site.spec_changed
        return self._site

    def _devices_changed(self) -> None:
        if self._devices is not None:
            self._devices.spec_changed()
        elif self._needs_devices(self._parts.config.value):
            self.reconfigure()

    def _inventory_changed(self, sections: tuple[str, ...]) -> None:
        self.driver.submit(InventoryCollected(self.inventory.hashes))
        if "gpus" in sections:
            self._devices_changed()
            if self._devices is not None:
                self._devices.inventory_changed()
            if NVML in self._advertised().capabilities and NVML not in self.driver.state.advertised.capabilities:
                self._reconnect_if_offer_changed()  # NVML was detected only after Hello was sent

    def _spec_applied(self, report: Callable[[], None]) -> None:
        report()
        if self._instances is not None:
            self._instances.measure_soon()

    def _instances_changed(self) -> None:
        self.conditions.changed()  # requests a status report
        if self._devices is not None:
            self._devices.guests_changed()

    async def _lend_devices(self, spec: messages.InstanceSpec) -> None:
        from bettercompute.daemon.instances.runtime import InstanceFailed

        if self._devices is not None:
            await self._devices.lend(spec)
        elif spec.device_ids:
            raise InstanceFailed("no-device", "this host has found no GPUs: check `nodes show`")

    def _add_to_report(self, report: messages.StatusReport) -> None:
        for part in (self._instances, self._site):
            if part is not None:
                part.add_to_report(report)

    def _add_to_statement(self, body: messages.AttestedReportBody) -> None:
        body.knows_assignments = True  # this daemon understands the spec's `devices` section
        for part in (self._instances, self._devices):
            if part is not None:
                part.add_to_statement(body)

    async def _follow_config(self) -> None:
        while True:
            await wait_for_event(self._reconfigured, timeout_s=None)
            try:
                await self._optional.start(self._parts.config.value)
            except Refused as refusal:
                log.warning("a part of the new configuration was rejected", why=refusal.message)
            self._reconnect_if_offer_changed()
            self.spec.desired.reconcile_soon()

    # Steps of `start`.

    async def _end_leftover_programs(self, space: str) -> int:
        """End the programs that a killed daemon left running, and return their number."""
        processes = self._journal.contents.processes
        ended = await stop_leftover_programs(processes, space=space)
        remove_leftover_scripts(self._state_dir)
        await self._journal.write(*(DropProcess(mark.process_group) for mark in processes))
        if ended:
            log.warning("stopped processes that an earlier bcd left running", process_groups=len(ended))
        return len(ended)

    def _record_start(self, *, ended_processes: int) -> None:
        record = self.driver.record_event
        started = {"version": __version__, "boot_id": self._boot_id, "ended_processes": ended_processes}
        record("daemon.started", json.dumps(started))
        # The previous journal was damaged, and was renamed and replaced.
        if why := self._journal.contents.set_aside:
            record("journal.set-aside", json.dumps({"why": why}))
            self.conditions.set("JournalReplaced", holds=True, reason="damaged", message=why)
        if warning := machine.volatile_state_warning(self._parts.config.value, role=self.identity.present.record.role):
            self.conditions.set("StateInMemory", holds=True, reason="memory-file-system", message=warning)
        if (releases := self._parts.releases) is not None and (failed := releases.started.failed_release):
            why = f"release {failed} does not start, so {__version__} runs in its place: see the log, and upgrade again"
            self.conditions.set("ReleaseFailed", holds=True, reason="rolled-back", message=why)

    async def _end_upgrade(self, releases: Releases, command_id: str) -> None:
        """Complete the upgrade command once this version has held a session for long enough."""
        command = self.driver.state.entries.get(command_id)
        await releases.complete_trial(
            # `upgrade_only`: the control plane finds this version too old for any command but an upgrade.
            holds=lambda: self.driver.state.phase is StreamPhase.LIVE and not self.driver.state.upgrade_only,
            why_not=lambda: "" if self.connection.state == "starting" else self.connection.reason,
            for_s=self._parts.config.value.update.trial_s,
        )
        previous_version = "" if command is None else command.start_version
        result = messages.DaemonUpgradeResult(previous_version=previous_version, version=__version__)
        self.driver.submit(
            HandlerFinished(
                command_id=command_id,
                state=CommandState.SUCCEEDED,
                result=encode_result(KINDS[UPGRADE_KIND], result),
            )
        )
        await asyncio.Event().wait()  # never return: the node stops when any of its tasks ends

    # Callbacks for the node's parts.

    @property
    def _state_dir(self) -> Path:
        return self._parts.config.value.state_dir

    def _dial_settings(self) -> DialSettings:
        config = self._parts.config.value
        return DialSettings(
            gateway_url=config.gateway_url,
            server_name=config.gateway_server_name,
            environment=self._parts.environment,
            websocket=config.websocket,
        )

    def _advertised(self) -> Advertised:
        """Return what the node announces in Hello, the first message of its next session."""
        sections = self.inventory.sections
        spec = self.spec.desired.held  # the generations and the hash of the current spec
        config = self._parts.config.value
        names = [
            *capabilities(sections, config.reboot, by_websocket=bool(config.websocket.url)),
            SPEC_ALLOW,
            NAMED_USER,
        ]
        if TUNNEL in names:
            names.append(TUNNEL_MULTIPLEX)
        offer = self._optional.advertised()
        names += offer.capabilities
        if self._parts.ramdisk is not None:
            names += [BOOT_PREFIX + self._parts.ramdisk.workflow_id, WIPE_WHOLE_DRIVES]
        if self.identity.present.record.role == ROLE_RAMDISK:
            names.append(MACHINE_CHECK)
        if (releases := self._parts.releases) is not None:
            names.append(DOWNGRADE)
            # `started.version` is the version of the installed `bcd`, which has launched this release.
            if releases.started.version != __version__:
                names.append(INSTALLED_PREFIX + releases.started.version)
        return Advertised(
            capabilities=tuple(sorted(names)),
            drivers=(*drivers(sections), *offer.drivers),
            inventory_hashes=self.inventory.hashes,
            observed_generation=spec.observed_generation,
            applied_generation=spec.applied_generation,
            spec_sha256=spec.spec_sha256,
            trust_version=self.identity.present.trust.version,
        )

    def _reconnect_if_offer_changed(self) -> bool:
        """Reconnect if the drivers or the GPU capabilities have changed since Hello. Return whether it did."""
        if self._stream is None or self._stream.connection is None:
            return False
        before, now = self.driver.state.advertised, self._advertised()
        changed_capabilities = set(before.capabilities) ^ set(now.capabilities)
        if before.drivers == now.drivers and _DEVICE_CAPABILITIES.isdisjoint(changed_capabilities):
            return False
        self._stream.end("drivers-changed", "the drivers have changed: dialing with their manifests")
        self._stream.dial_now()
        return True

    def _send(self, frame: messages.AgentFrame) -> None:
        """Send a frame if there is a session."""
        if self._stream is not None and self.driver.state.phase is StreamPhase.LIVE:
            self._stream.send(frame)

    async def _secret(self, ref: str, body: messages.CommandBody) -> bytes:
        return await self.secrets.fetch(ref, command=body)

    def _start_unit(self, name: str) -> UnitRunner:
        # Imported late: an idle daemon must stay small.
        from bettercompute.daemon.units.runner import UnitRunner
        from bettercompute.daemon.units.unit import UnitParts

        async def record_program(write: Write) -> None:
            """Write a program's start (`NoteProcess`) or end to the journal, and track whether the unit is busy."""
            if isinstance(write, NoteProcess):
                self._busy_units.add(name)
            else:
                self._busy_units.discard(name)
            await self._journal.write(write)

        parts = UnitParts(
            world=self._parts.world,
            node_id=self.identity.present.record.node_id,
            root=self._parts.config.value.host_root,
            journal=self._journal,
            run_program=Programs(
                command_id=f"host.{name}",
                space=process_space(self._boot_id),
                write=record_program,
                cancelled=asyncio.Event(),
                interruptible=False,
                forkserver=self._forkserver,
            ),
            secret=self._unit_secret,
            load=self._load,
            pressure=PressureMeter(self._parts.root()).read,
            conditions=self.conditions.reported,
        )
        return UnitRunner(name, parts, on_change=self.spec.desired.reconcile_soon)

    async def _unit_secret(self, ref: str, unit: str) -> bytes:
        if not self.spec.desired.signed:
            # A gateway could have forged an unsigned spec, so that the unit sends the secret to the gateway.
            raise HandlerFailed("secret-not-bound", "secrets require a signed spec: set `pki.command_signing`")
        return await self.secrets.fetch_for_unit(ref, unit=unit)

    def _server_time_ms(self) -> int:
        """Return server time as last confirmed (see `session.node.clock`), or else as the gateway reported it."""
        clock, now_ms = self.driver.state.clock, self._parts.world.clock.monotonic_ms()
        confirmed_ms = session_clock.confirmed_time(clock, now_ms=now_ms)
        return session_clock.session_time(clock, now_ms=now_ms) if confirmed_ms is None else confirmed_ms

    def _handshake_time_ms(self, refusal_server_time_ms: int | None) -> int:
        """Return the timestamp for this node's proof of possession in a WebSocket handshake."""
        clock = self._parts.world.clock
        return session_clock.pre_session_proof_time(
            self.driver.state.clock,
            refusal_server_time_ms=refusal_server_time_ms,
            wall_ms=clock.now_ms(),
            now_ms=clock.monotonic_ms(),
        )

    def _load(self) -> messages.NodeLoad:
        state = self.driver.state
        return node_load(
            self._parts.root(),
            running_commands=len(self.executor.running_ids),
            pending_events=state.last_event_seq - state.acked_event_seq,
            journal_bytes=self._journal.disk_bytes(),
        )

    def _notify_systemd(self, connection: ConnectionStatus) -> None:
        connected = connection.state == "connected"
        self._parts.notifier.status(
            f"connected to {self.link.url}" if connected else f"{connection.state}: {connection.reason}"
        )

    def _store_serving_ca(self, pem: bytes) -> None:
        """Store the serving CA in the journal, so that the next start need not fetch it from a gateway."""

        def on_done(write: asyncio.Future[None]) -> None:
            self._pending_writes.discard(write)
            if not write.cancelled() and (error := write.exception()) is not None:
                log.warning("the serving CA could not be stored: the next start looks it up again", error=str(error))

        write = asyncio.ensure_future(self._journal.write(PutDocument(SERVING_CA_DOCUMENT, pem)))
        self._pending_writes.add(write)
        write.add_done_callback(on_done)


def boot_id_of(parts: NodeParts) -> str:
    """Return the id of the host's current boot."""
    return machine.read_boot_id(parts.root(), parts.config.value.reboot.boot_id_file)
