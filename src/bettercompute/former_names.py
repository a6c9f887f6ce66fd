"""Former names of modules, classes and functions: programs that import them go on working.

Commit 355928f is the first release. Only these tables list the names that have changed since. An import of a former
module or name returns the object under its present name.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

PACKAGE = "bettercompute"

MODULES = {
    "api.enqueue": "services.commands.enqueue",
    "api.invalid": "api.validation_errors",
    "api.payloads": "services.commands.payloads",
    "api.quorums": "services.approvals.quorum",
    "api.shapes": "api.schemas",
    "api.standing": "api.node_locks",
    "api.steps": "api.batch_steps",
    "api.storable": "api.fields",
    "api.targets": "services.commands.targets",
    "api.waiting": "api.pending_reasons",
    "cli.approving": "cli.approve",
    "cli.live": "cli.live_output",
    "cli.rolling": "cli.batch_run",
    "cli.running": "cli.run",
    "daemon.apart": "daemon.blocking",
    "daemon.attest": "daemon.session.attest",
    "daemon.conditions": "daemon.status.conditions",
    "daemon.control": "daemon.status.control",
    "daemon.desired": "daemon.spec.reconciler",
    "daemon.dial": "daemon.session.dial",
    "daemon.driver": "daemon.session.driver",
    "daemon.endings": "daemon.session.disconnect",
    "daemon.evidence": "daemon.identity.evidence",
    "daemon.executor": "daemon.commands.executor",
    "daemon.group_commit": "daemon.journal.journal",
    "daemon.identity": "daemon.identity.store",
    "daemon.identity_life": "daemon.renewal.rotator",
    "daemon.inventory_held": "daemon.inventory.held",
    "daemon.join": "daemon.identity.join",
    "daemon.join_answer": "daemon.identity.join_answer",
    "daemon.join_attempt": "daemon.identity.join_attempt",
    "daemon.journal": "daemon.journal.database",
    "daemon.journal_faults": "daemon.journal.errors",
    "daemon.journal_files": "daemon.journal.files",
    "daemon.journal_owner": "daemon.journal.owner",
    "daemon.journal_records": "daemon.journal.records",
    "daemon.local_socket": "daemon.status.local_socket",
    "daemon.machine": "daemon.identity.machine",
    "daemon.node_round": "daemon.node",
    "daemon.node_spec": "daemon.spec.node_spec",
    "daemon.notify": "daemon.status.systemd",
    "daemon.process_groups": "daemon.commands.process_groups",
    "daemon.programs": "daemon.commands.programs",
    "daemon.regularly": "daemon.spec.periodic",
    "daemon.rejoin": "daemon.renewal.rejoin",
    "daemon.renewal": "daemon.renewal.renewal",
    "daemon.shell": "daemon.session.effects",
    "daemon.status": "daemon.status.server",
    "delivery.waiting": "delivery.pending_reasons",
    "foreign_logs": "logs.libraries",
    "gateway.accept": "gateway.router",
    "gateway.hints": "gateway.notifier",
    "gateway.ingest": "gateway.fact_writer",
    "gateway.life": "gateway.incarnation",
    "gateway.listen": "store.notifications",
    "gateway.neighbours": "gateway.peers",
    "gateway.openings": "gateway.pending_streams",
    "pki.sealed": "pki.jwe",
    "server.examining": "server.host_checks",
    "services.presented": "services.certificate_lookup",
    "services.rotating": "services.rotation",
    "session.announcements": "session.gateway.hello_events",
    "session.authority": "session.node.authority",
    "session.changes": "session.fast_replace",
    "session.clock": "session.node.clock",
    "session.closing": "session.gateway.closing",
    "session.daemon_answers": "session.node.updates",
    "session.daemon_beats": "session.node.heartbeat",
    "session.daemon_commands": "session.node.commands",
    "session.daemon_side": "session.node.state_machine",
    "session.daemon_state": "session.node.state",
    "session.dispatch": "session.gateway.dispatch",
    "session.duplicate_identity": "session.gateway.duplicates",
    "session.effects": "session.node.effects",
    "session.gateway_frames": "session.gateway.frames",
    "session.gateway_side": "session.gateway.state_machine",
    "session.gateway_state": "session.gateway.state",
    "session.handover": "session.gateway.handover",
    "session.hello": "session.gateway.hello",
    "session.hello_plan": "session.gateway.hello_records",
    "session.inputs": "session.node.inputs",
    "session.opening": "session.gateway.admission",
    "session.reconnect": "session.node.backoff",
    "session.refusals": "session.node.refusals",
    "session.replay": "session.gateway.replay",
    "session.standing": "session.node_locks",
    "session.welcome": "session.node.welcome",
    "store.hints": "store.notifications",
    "store.standing": "store.node_locks",
    "store.waiting": "store.pending_reasons",
    "testing.sim.overheard": "testing.sim.check_logs",
    "testing.sim.picture": "testing.sim.charts",
    "testing.sim.proving": "testing.sim.final_checks",
    "testing.sim.said": "testing.sim.check_frames",
    "testing.sim.settling": "testing.sim.convergence",
    "testing.sim.stage": "testing.sim.context",
    "testing.sim.unchanged": "testing.sim.query_cache",
    "testing.sim.taps": "testing.sim.interceptors",
    "testing.sim.weather": "testing.sim.database_state",
    "transport.client_link": "transport.client_protocol",
    "transport.h2_plain": "transport.h2_fast_path",
    "transport.link": "transport.h2_protocol",
    "transport.memory": "testing.transport.memory",
    "transport.memory_calls": "testing.transport.calls",
    "transport.server_link": "transport.server_protocol",
    "transport.waiting_room": "transport.handshake_queue",
}
"""Maps each former module to its current name."""

NAMES = {
    "api.approvers.verified": "services.approvals.signatures.check_signature",
    "api.context.Provisioned": "services.provision.ProvisionedNode",
    "api.context.Provisioner": "services.provision.ProvisionService",
    "api.context.Rotated": "services.rotation.Rotated",
    "api.context.TrustKeeper": "services.rotation.RotationService",
    "api.enqueue.Wanted": "services.commands.enqueue.EnqueueRequest",
    "api.examining.Checked": "services.doctor.service.Examined",
    "api.examining.Concerned": "store.doctor.NamedCount",
    "api.examining.Doctor": "services.doctor.service.DoctorService",
    "api.examining.Found": "services.doctor.finding.Finding",
    "api.standing.no_node": "services.unknown_node.no_node",
    "cli.better_compute.app": "cli.application.app",
    "cli.better_compute.COMMANDS": "cli.command_list.COMMANDS",
    "cli.nodes.describe_bytes": "cli.hardware.describe_bytes",
    "cli.nodes.describe_cpu": "cli.hardware.describe_cpu",
    "cli.nodes.describe_disk": "cli.hardware.describe_disk",
    "cli.spec_diff.Change": "cli.spec_diff.SpecChange",
    "controllers.loop.Controllers": "controllers.loop.ControllerSet",
    "controllers.retention.Keep": "controllers.retention.RetentionRule",
    "daemon.apart.ApartThreads": "daemon.blocking.BlockingCalls",
    "daemon.apart.apart": "daemon.blocking.run_blocking",
    "daemon.config.Config": "daemon.config.DaemonConfig",
    "daemon.desired.SpecOwner": "daemon.spec.reconciler.SpecStore",
    "daemon.driver.Shell": "daemon.session.driver.SessionEffects",
    "daemon.executor.ExecutorParts": "daemon.commands.execution.ExecutorParts",
    "daemon.identity.Identity": "daemon.identity.store.LoadedIdentity",
    "daemon.identity.Purpose": "daemon.identity.store.RequestPurpose",
    "daemon.identity_life.IdentityLife": "daemon.renewal.rotator.IdentityRotator",
    "daemon.journal_files.file_system_of": "daemon.state_folder.file_system_of",
    "daemon.journal_files.FolderLock": "daemon.state_folder.FolderLock",
    "daemon.journal_files.prepare_folder": "daemon.state_folder.prepare_folder",
    "daemon.maintenance.Joining": "daemon.maintenance.JoinRequest",
    "daemon.node_round.NodeRound": "daemon.node.Node",
    "daemon.renewal.Renewal": "daemon.renewal.renewal.CertificateRenewal",
    "daemon.process_groups.end_group": "daemon.commands.process_groups.end_session",
    "daemon.process_groups.group_lives": "daemon.commands.process_groups.session_lives",
    "daemon.process_groups.group_started_at": "daemon.commands.process_groups.session_started_at",
    "daemon.sections.Section": "daemon.sections.SpecSection",
    "daemon.shell.NodeShell": "daemon.session.effects.EffectRunner",
    "daemon.shell.Outlook": "daemon.session.stream.ConnectionStatus",
    "daemon.shell.ShellParts": "daemon.session.effects.EffectRunnerParts",
    "delivery.desired_state.Verdict": "delivery.desired_state.SpecVerdict",
    "delivery.spec_generations.Circumstances": "delivery.spec_generations.SpecContext",
    "delivery.waiting.Reason": "delivery.pending_reasons.PendingReason",
    "delivery.waiting.Wait": "delivery.pending_reasons.WaitingFor",
    "foreign_logs.take_in": "logs.libraries.forward_records",
    "gateway.accept.Acceptor": "gateway.router.CallRouter",
    "gateway.accept.Lives": "gateway.gateway.Gateway",
    "gateway.fence.Fence": "gateway.fence.LeaseFence",
    "gateway.fence.FenceView": "gateway.fence.LeaseFence",
    "gateway.gateway.Listener": "transport.server.Server",
    "gateway.hints.Hints": "gateway.notifier.Notifier",
    "gateway.ingest.FactOwner": "gateway.session.LiveSession",
    "gateway.ingest.Ingest": "gateway.fact_writer.FactWriter",
    "gateway.lease.LeaseConnection": "gateway.lease_row.LeaseRow",
    "gateway.lease.LeaseName": "store.sessions.FencingToken",
    "gateway.lease_row.StoreLeaseConnection": "gateway.lease_row.LeaseRow",
    "gateway.life.GatewayLife": "gateway.incarnation.GatewayIncarnation",
    "gateway.neighbours.Neighbours": "gateway.peers.GatewayPeers",
    "gateway.openings.Openings": "gateway.pending_streams.PendingStreams",
    "gateway.session.SessionParts": "gateway.session.SessionHost",
    "gateway.session.Surroundings": "gateway.session.SessionHost",
    "pki.certificates.Authority": "pki.certificates.CertificateAuthority",
    "pki.keyfiles.Disk": "pki.durable_files.DurableFiles",
    "pki.keyfiles.LocalDisk": "pki.durable_files.LocalFiles",
    "pki.keyfiles.remove_folder_with_files": "pki.durable_files.remove_folder_with_files",
    "pki.keyfiles.replace_link": "pki.durable_files.replace_link",
    "pki.possession.Shown": "pki.possession.PossessionProof",
    "pki.rotation.Behind": "pki.rotation.NodesBehind",
    "pki.rotation.Step": "pki.rotation.RotationStep",
    "protocol.envelopes.Purpose": "protocol.envelopes.SignaturePurpose",
    "server.app.Role": "server.app.ServerRole",
    "server.app.Running": "server.app.RunningServer",
    "server.config.Config": "server.config.ServerConfig",
    "server.joining.Joining": "server.joining.JoinParts",
    "services.attestors.port.Claim": "services.attestors.port.VerifiedEvidence",
    "services.doctor.finding.Disk": "services.doctor.finding.DiskSpace",
    "services.doctor.finding.Surroundings": "services.doctor.finding.DoctorContext",
    "services.presented.Presented": "services.certificate_lookup.PresentedCertificate",
    "session.announcements.notice_text": "session.revocation_notices.notice_text",
    "session.announcements.revocation_notice": "session.revocation_notices.revocation_notice",
    "session.authority.Authority": "session.node.authority.CommandAuthority",
    "session.clock.Clock": "session.node.clock.NodeClock",
    "session.closing.Cause": "session.causes.Cause",
    "session.daemon_side.Phase": "session.node.state_machine.StreamPhase",
    "session.daemon_state.Phase": "session.node.state.StreamPhase",
    "session.duplicate_identity.Claim": "session.gateway.duplicates.HelloIdentity",
    "session.effects.AskSecret": "session.gateway.effects.AskSecret",
    "session.effects.AskWorkloadToken": "session.gateway.effects.AskWorkloadToken",
    "session.effects.Close": "session.gateway.effects.Close",
    "session.effects.GatewayEffect": "session.gateway.effects.GatewayEffect",
    "session.effects.PokeDispatch": "session.gateway.effects.PokeDispatch",
    "session.effects.PutBack": "session.gateway.effects.PutBack",
    "session.effects.RecordFacts": "session.gateway.effects.RecordFacts",
    "session.effects.RequestSpec": "session.gateway.effects.RequestSpec",
    "session.effects.SendFrame": "session.gateway.effects.SendFrame",
    "session.epochs.Fence": "session.epochs.EpochFence",
    "session.hello.UPDATE_OVERHEAD_BYTES": "session.node.hello.UPDATE_OVERHEAD_BYTES",
    "session.hello.new_hello": "session.node.hello.new_hello",
    "session.hello_plan.BootSeen": "session.gateway.hello_records.KnownBoot",
    "session.hello_plan.CommandEnd": "session.in_flight.CommandEnd",
    "session.hello_plan.CommandInFlight": "session.in_flight.CommandInFlight",
    "session.hello_plan.EventGap": "session.gateway.hello_records.MissingEvents",
    "session.hello_plan.PublishedEvent": "session.gateway.hello_records.HelloEvent",
    "session.inputs.BackOffOver": "session.gateway.inputs.BackOffOver",
    "session.inputs.CancelRequested": "session.gateway.inputs.CancelRequested",
    "session.inputs.CommandsMarked": "session.gateway.inputs.CommandsMarked",
    "session.inputs.DrainRequested": "session.gateway.inputs.DrainRequested",
    "session.inputs.EndingInput": "session.gateway.inputs.EndingInput",
    "session.inputs.FactsCommitted": "session.gateway.inputs.FactsCommitted",
    "session.inputs.FactsFailed": "session.gateway.inputs.FactsFailed",
    "session.inputs.FactsPoisoned": "session.gateway.inputs.FactsPoisoned",
    "session.inputs.FrameReceived": "session.gateway.inputs.FrameReceived",
    "session.inputs.FrameRefused": "session.gateway.inputs.FrameRefused",
    "session.inputs.GatewayInput": "session.gateway.inputs.GatewayInput",
    "session.inputs.GatewayStopping": "session.gateway.inputs.GatewayStopping",
    "session.inputs.LeaseLost": "session.gateway.inputs.LeaseLost",
    "session.inputs.Locked": "session.gateway.inputs.NodeLocked",
    "session.inputs.MarksFound": "session.gateway.inputs.MarksFound",
    "session.inputs.PeerEnded": "session.gateway.inputs.StreamEndedByNode",
    "session.inputs.PutBackCommitted": "session.gateway.inputs.PutBackCommitted",
    "session.inputs.Revoked": "session.gateway.inputs.NodeRevoked",
    "session.inputs.SecretAnswered": "session.gateway.inputs.SecretAnswered",
    "session.inputs.SlowConsumer": "session.gateway.inputs.SlowConsumer",
    "session.inputs.SpecPublished": "session.gateway.inputs.SpecPublished",
    "session.inputs.Superseded": "session.gateway.inputs.Superseded",
    "session.inputs.Tick": "session.gateway.inputs.Tick",
    "session.inputs.TunnelRequested": "session.gateway.inputs.TunnelRequested",
    "session.inputs.WorkloadTokenAnswered": "session.gateway.inputs.WorkloadTokenAnswered",
    "session.inputs.ZombieFound": "session.gateway.inputs.ZombieFound",
    "session.reconnect.Ending": "session.node.backoff.StreamEnd",
    "session.reconnect.Wait": "session.node.backoff.RetryDelay",
    "session.welcome.cancel_frame": "session.gateway.welcome.cancel_frame",
    "session.welcome.command_frame": "session.gateway.welcome.command_frame",
    "session.welcome.desired_frame": "session.gateway.welcome.desired_frame",
    "session.welcome.opening_frames": "session.gateway.welcome.opening_frames",
    "session.welcome.spec_to_offer": "session.gateway.welcome.spec_to_offer",
    "store.certificates.Revocation": "store.certificates.RevokedCertificate",
    "store.commands.LiveOutput": "store.commands.OutputNews",
    "store.commands.StateOf": "store.commands.CommandStatus",
    "store.commands.poke_dispatch": "store.commands.notify_dispatch",
    "store.commands.tell_finished": "store.commands.notify_finished",
    "store.database.Locked": "store.errors.LockNotAvailable",
    "store.database.StatementFailed": "store.errors.StatementFailed",
    "store.delivery.CommandNews": "store.delivery.MergedCommand",
    "store.delivery.EventsNews": "store.delivery.MergedEvents",
    "store.delivery.LookedAt": "store.delivery.PendingWork",
    "store.delivery.look_at": "store.delivery.pending_work",
    "store.delivery.MarkedCommand": "delivery.commands.OutgoingCommand",
    "store.delivery.NewsCounts": "store.delivery.FactCounts",
    "store.delivery.OutputPiece": "store.delivery.ReceivedOutput",
    "store.delivery.StatusNews": "store.delivery.MergedStatus",
    "store.delivery.store_command_news": "store.delivery.store_command_facts",
    "store.doctor.Named": "store.doctor.NamedCount",
    "store.doctor.Server": "store.doctor.DatabaseHealth",
    "store.inventory.Section": "store.inventory.StoredSection",
    "store.leases.Held": "store.leases.HeldLease",
    "store.leases.Lease": "store.leases.GatewayLease",
    "store.leases.Renewal": "store.leases.RenewedLease",
    "store.limits.Limits": "store.limits.RoleLimits",
    "store.liveness.Away": "store.liveness.UnreachableNode",
    "store.liveness.Lost": "store.liveness.LostSession",
    "store.migrations.Phase": "store.migrations.MigrationPhase",
    "store.migrations.Status": "store.migrations.SchemaStatus",
    "store.nodes.Chosen": "store.nodes.SelectedNode",
    "store.sessions.Lease": "store.sessions.FencingToken",
    "store.sessions.OutboxRow": "session.gateway.hello_records.HelloEvent",
    "store.sessions.ReadHello": "session.gateway.hello_records.HelloFacts",
    "store.standing.Ended": "store.node_locks.RevokedWork",
    "store.tokens.Redeemed": "store.tokens.RedeemedToken",
    "testing.fake_commands.HeldCommand": "testing.fake_commands.TakenCommand",
    "testing.fake_daemon.Ended": "testing.fake_daemon.StreamResult",
    "testing.sim.invariants.Verdict": "testing.sim.invariants.Violations",
    "testing.sim.ledger.Change": "testing.sim.ledger.RowChange",
    "testing.sim.links.Link": "testing.sim.links.SimulatedConnection",
    "testing.sim.node.Node": "testing.sim.node.SimulatedNode",
    "testing.sim.node.NodeParts": "testing.sim.node.SimulatedNodeParts",
    "testing.sim.postgres.Link": "testing.sim.postgres.ClientConnection",
    "testing.sim.process.Step": "testing.sim.process.ProcessStep",
    "testing.sim.stage.Stage": "testing.sim.context.SimulationContext",
    "testing.sim.links.LinkTransaction": "testing.sim.links.SimulatedTransaction",
    "testing.sim.network.Listening": "testing.sim.network.ListeningGateway",
    "testing.sim.network.Open": "testing.sim.network.OpenConnection",
    "testing.sim.network.Way": "testing.sim.network.Direction",
    "testing.sim.overheard.overhearing": "testing.sim.check_logs.watch_log",
    "testing.sim.said.SaidRules": "testing.sim.check_frames.DurabilityRules",
    "testing.sim.unchanged.Unchanged": "testing.sim.query_cache.QueryCache",
    "testing.sim.weather.Weather": "testing.sim.database_state.DatabaseState",
    "testing.sim.work.desire": "testing.sim.work.set_spec",
    "transport.calls.Identity": "transport.calls.TlsIdentity",
    "transport.client_link.ClientLink": "transport.client_protocol.ClientProtocol",
    "transport.h2_plain.QuickH2": "transport.h2_fast_path.FastPathH2",
    "transport.limits.Limits": "transport.limits.TransportLimits",
    "transport.link.Link": "transport.h2_protocol.H2Protocol",
    "transport.server_link.ServerLink": "transport.server_protocol.ServerProtocol",
    "transport.streams.Identity": "transport.streams.TlsIdentity",
    "transport.streams.Limits": "transport.streams.TransportLimits",
    "transport.waiting_room.WaitingRoom": "transport.handshake_queue.HandshakeQueue",
    "world.Onward": "world.MonotonicClock",
}
"""Maps a former (module, name) to the current pair, for moves that `MODULES` does not cover."""


class _FormerModule:
    """The loader of a module that has moved. The module is empty and forwards each name."""

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:  # noqa: ARG002 - the import system's signature
        return None

    def exec_module(self, module: ModuleType) -> None:
        _resolve_former_names(module)


class _FormerNames:
    """Finds the modules of the tables; all others are left to Python's own finders."""

    def __init__(self) -> None:
        self._affected = {*MODULES, *(name.rpartition(".")[0] for name in NAMES)}

    def find_spec(
        self, name: str, path: list[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        package, _, short = name.partition(".")
        if package != PACKAGE or short not in self._affected:
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is None or spec.loader is None:
            return ModuleSpec(name, _FormerModule())  # type: ignore[arg-type] # the import system asks for no more
        execute = spec.loader.exec_module

        def exec_module(module: ModuleType) -> None:
            execute(module)
            _resolve_former_names(module)

        spec.loader.exec_module = exec_module  # type: ignore[method-assign] # this loader's only
        return spec


def _resolve_former_names(module: ModuleType) -> None:
    """Give a module a `__getattr__` that resolves its former names."""
    short = module.__name__.partition(".")[2]

    def find(name: str) -> Any:
        if not name.startswith("__"):
            present = NAMES.get(f"{short}.{name}")
            if present is not None:
                place, _, name = present.rpartition(".")
                return getattr(importlib.import_module(f"{PACKAGE}.{place}"), name)
            if short in MODULES:
                if hasattr(module, "__path__") and PathFinder.find_spec(f"{module.__name__}.{name}", module.__path__):
                    return importlib.import_module(f"{module.__name__}.{name}")
                return getattr(importlib.import_module(f"{PACKAGE}.{MODULES[short]}"), name)
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

    module.__getattr__ = find  # type: ignore[method-assign] # PEP 562


def install() -> None:
    """Register the finder of former names. The package calls this when it is imported."""
    if not any(isinstance(finder, _FormerNames) for finder in sys.meta_path):
        sys.meta_path.insert(0, _FormerNames())  # type: ignore[arg-type] # a finder needs only find_spec
