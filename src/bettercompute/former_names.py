"""Former names of modules, classes, functions, parameters and constants: programs that import them go on working.

Commit 355928f is the first release. Only these tables list the names that have changed since. An import of a former
module or name returns the object under its present name.
"""

from __future__ import annotations

import functools
import importlib
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec, PathFinder
from operator import attrgetter
from types import FunctionType, ModuleType
from typing import Any

PACKAGE = "bettercompute"

MODULES = {
    "api.enqueue": "services.commands.enqueue",
    "api.fields": "models.fields",
    "api.invalid": "api.validation_errors",
    "api.payloads": "services.commands.payloads",
    "api.quorums": "services.approvals.quorum",
    "api.shapes": "api.schemas",
    "api.standing": "api.node_locks",
    "api.steps": "api.batch_steps",
    "api.storable": "models.fields",
    "api.targets": "services.commands.targets",
    "api.waiting": "api.pending_reasons",
    "cli.approving": "cli.approve",
    "cli.connection": "api_access.connection",
    "cli.http_client": "api_access.http_client",
    "cli.live": "cli.live_output",
    "cli.profile": "api_access.profile",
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
    "daemon.instances.disks": "daemon.instances.disks.local",
    "daemon.instances.images": "daemon.instances.images.cache",
    "daemon.instances.libvirt_copies": "daemon.instances.libvirt.copies",
    "daemon.instances.libvirt_kvm": "daemon.instances.libvirt.runtime",
    "daemon.instances.libvirt_media": "daemon.instances.libvirt.media",
    "daemon.instances.moving": "daemon.instances.migration",
    "daemon.instances.moving_ports": "daemon.instances.migration.ports",
    "daemon.instances.pools": "daemon.instances.storage",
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
    "server.gateway_renewal": "server.certificate_renewal",
    "services.instances.optional_backups": "services.backups.planned_backups",
    "services.pools": "services.storage",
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
    "testing.sim.taps": "testing.sim.interceptors",
    "testing.sim.unchanged": "testing.sim.query_cache",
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

_REGROUPED = {
    ("capacity", "vms"): (
        "attachments changes cluster_states defaults entries handover imports labels lacks rebuilds samples sections "
        "settings states"
    ),
    ("capacity", "vms.backups"): (
        "backup_chains backup_manifests backup_store buckets kept_guests snapshots store_faults"
    ),
    ("capacity", "vms.guest"): (
        "cluster_seed device_layouts guest_options hardware kept_devices kept_seeds passwords ssh_keys uefi_entries "
        "uefi_stores"
    ),
    ("capacity", "vms.images"): "cd_drives image_catalog image_copies image_header images iso_files licences",
    ("capacity", "vms.network"): (
        "addresses blocks firewalls floating inbound private_cards published_ports reverse_names reverse_zones rules"
    ),
    ("capacity", "vms.storage"): "pool_disks pool_snapshots volumes",
    ("services.backups", "services.images"): "copy_checks image_uploads",
    ("services.instances", "services.backups"): (
        "audits backup_rights backups chains copies damage kept_backups last_verified planned_backups restorable "
        "store_checks"
    ),
    ("services.instances", "services.images"): "guest_systems image_retries image_urls images templates",
    ("services.instances", "services.migration"): "drains live_moves losses moves pool_moves relocation repairs",
    ("services.instances", "services.network"): (
        "address_blocks address_changes block_entries connections contest_endings contests firewall_members firewalls "
        "floating_addresses floating_adoption import_addresses network_recovery networks old_gateways ports "
        "private_networks reassignments reverse_dns throttle uses"
    ),
    ("services.pools", "services.storage"): (
        "agents checks disks fences forgotten instance_disks left_behind reconciler settings snapshots volume_bills"
    ),
    ("daemon.instances", "daemon.instances.backups"): "file_chains snapshots store verification",
    ("daemon.instances", "daemon.instances.disks"): "image_disks internal_snapshots qcow2 reflinks space trash",
    ("daemon.instances", "daemon.instances.guest"): (
        "cloud_init cloudbase_init firmware_state guest_agent old_drives seed_files tpm_state uefi_variables"
    ),
    ("daemon.instances", "daemon.instances.images"): "cd_changer downloads image_copies iso_files redirects",
    ("daemon.instances", "daemon.instances.libvirt"): (
        "boot_prompt cd_domain domain elements host_shutdown hugetlbfs kept_domain pool_domain selinux virsh "
        "windows_domain"
    ),
    ("daemon.instances", "daemon.instances.migration"): "handover link_identity",
    ("daemon.instances", "daemon.instances.storage"): "pool_choice pool_ports pool_snapshot_ports",
    ("daemon.instances.moving", "daemon.instances.libvirt"): "libvirt_rpc",
    ("daemon.instances.moving", "daemon.instances.migration"): (
        "connections hardware libvirt_migration line link_trial mover pretended wireguard"
    ),
    ("daemon.instances.pools", "daemon.instances.storage"): (
        "ceph disks firmware_files instance_disks instance_snapshots libvirt_plugs needs simulated "
        "simulated_snapshots snapshots statistics watch"
    ),
}
"""Maps (former package, present package) to the space-separated modules that moved without being renamed."""

MODULES |= {f"{old}.{name}": f"{new}.{name}" for (old, new), names in _REGROUPED.items() for name in names.split()}

NAMES = {
    "api.api_tokens.Admin": "api.callers.Admin",
    "api.api_tokens.LABELS_MAX": "models.api_tokens.LABELS_MAX",
    "api.api_tokens.NAME": "models.api_tokens.NAME",
    "api.api_tokens.SECRET_BYTES": "services.api_tokens.SECRET_BYTES",
    "api.api_tokens.TTL_MS_MAX": "models.api_tokens.TTL_MS_MAX",
    "api.approvers.verified": "services.approvals.signatures.check_signature",
    "api.bounds.Bounds": "api.bounds.RequestLimitsMiddleware",
    "api.commands.Made": "models.commands.Made",
    "api.context.Provisioned": "services.provision.ProvisionedNode",
    "api.context.Provisioner": "services.provision.ProvisionService",
    "api.context.Rotated": "services.rotation.RotationResult",
    "api.context.TrustKeeper": "services.rotation.RotationService",
    "api.enqueue.Wanted": "services.commands.enqueue.EnqueueRequest",
    "api.events.EventShape": "models.events.EventShape",
    "api.events.Wanted": "api.events.EventFilter",
    "api.examining.Checked": "services.doctor.service.CheckResult",
    "api.examining.Concerned": "store.doctor.AffectedNode",
    "api.examining.Doctor": "services.doctor.service.DoctorService",
    "api.examining.Found": "services.doctor.finding.Finding",
    "api.invalid.SHOWN_CHARACTERS_MAX": "text.quoting.SHOWN_CHARACTERS_MAX",
    "api.label_scopes.SHOWN_MAX": "services.node_scope.SHOWN_MAX",
    "api.node_locks.LOCK_TTL_MAX_MS": "models.nodes.LOCK_TTL_MAX_MS",
    "api.node_locks.WHY_CHARACTERS_MAX": "models.nodes.WHY_CHARACTERS_MAX",
    "api.paging.Item": "models.pages.Item",
    "api.payloads.takes": "services.commands.payloads.describe_accepted_values",
    "api.quorums.scoped": "services.approvals.quorum.hold_with_proofs",
    "api.rollouts.Share": "models.rollouts.Share",
    "api.schemas.NodeShape": "models.nodes.NodeShape",
    "api.self_service.redacted": "services.customers.wording.for_customer",
    "api.sessions.Caller": "api.callers.AnyViewerOrCustomer",
    "api.standing.no_node": "services.unknown_node.no_node",
    "api_access.connection.RoutedConnection": "api_access.routed_connection.RoutedConnection",
    "capacity.entries.check_entry": "vms.attachments.check_entry",
    "cli.better_compute.COMMANDS": "cli.command_list.COMMANDS",
    "cli.better_compute.app": "cli.application.app",
    "cli.client.ADDRESS_CHARS_MAX": "api_access.requests.ADDRESS_CHARS_MAX",
    "cli.key_folder.ConfigFile": "cli.config_file.ConfigFile",
    "cli.live.Progress": "cli.live_output.RunProgress",
    "cli.nodes.describe_bytes": "cli.hardware.describe_bytes",
    "cli.nodes.describe_cpu": "cli.hardware.describe_cpu",
    "cli.nodes.describe_disk": "cli.hardware.describe_disk",
    "cli.rolling.Rolling": "cli.batch_run.RollingLimits",
    "cli.rolling.patiently": "cli.batch_run.retry_unavailable",
    "cli.rolling.resumed": "cli.batch_run.rebuild_run",
    "cli.rolling.share_of": "cli.batch_run.parse_count_or_percent",
    "cli.spec_diff.Change": "cli.spec_diff.SpecChange",
    "controllers.attestation.Unknown": "controllers.attestation.UnknownSigner",
    "controllers.attestation.judge_report": "controllers.attestation.check_report",
    "controllers.attestation.judge_update": "controllers.attestation.check_update",
    "controllers.loop.Controllers": "controllers.loop.ControllerSet",
    "controllers.node_spec.SIGNED_ANEW": "controllers.node_spec.SIGNED_WITH_NEW_ROOT",
    "controllers.retention.Keep": "controllers.retention.RetentionRule",
    "controllers.worker.PROBE_S": "store.database.PROBE_S",
    "daemon.apart.ApartThreads": "daemon.blocking.BlockingCalls",
    "daemon.apart.PLACES": "daemon.blocking.THREADS_MAX",
    "daemon.apart.apart": "daemon.blocking.run_blocking",
    "daemon.config.Config": "daemon.config.DaemonConfig",
    "daemon.control.ASKED_TIMEOUT_S": "daemon.status.control.REQUEST_TIMEOUT_S",
    "daemon.control.FAREWELL_S": "daemon.status.control.CLOSE_TIMEOUT_S",
    "daemon.desired.DOCUMENT": "daemon.journal.records.SPEC_DOCUMENT",
    "daemon.desired.LOOK_AGAIN_S": "daemon.spec.reconciler.RECONCILE_S",
    "daemon.desired.SpecOwner": "daemon.spec.reconciler.SpecOwner",
    "daemon.driver.CROWDED_INPUTS": "daemon.session.driver.BUSY_INPUTS",
    "daemon.driver.Shell": "daemon.session.driver.SessionEffects",
    "daemon.evidence.unanswerable": "daemon.identity.evidence.unsupported_challenge",
    "daemon.executor.ExecutorParts": "daemon.commands.execution.ExecutorParts",
    "daemon.executor.PROGRESS_INTERVAL_S": "daemon.commands.progress.PROGRESS_INTERVAL_S",
    "daemon.executor.Told": "daemon.commands.execution.CommandReport",
    "daemon.handlers.REGISTRY": "daemon.handlers._former.REGISTRY",
    "daemon.handlers.gpu_reset.GPUS_MAX": "daemon.inventory.gpus.MAX_GPUS",
    "daemon.handlers.inventory_refresh.HANDLER": "daemon.handlers._former.INVENTORY_REFRESH",
    "daemon.handlers.logs_collect.STOP_S": "daemon.handlers.logs_collect.THREAD_STOP_TIMEOUT_S",
    "daemon.identity.Identity": "daemon.identity.store.LoadedIdentity",
    "daemon.identity.Purpose": "daemon.identity.store.RequestPurpose",
    "daemon.identity_life.IdentityLife": "daemon.renewal.rotator.IdentityRotator",
    "daemon.inventory.disks.MOUNTS": "daemon.kernel_text.MOUNTINFO",
    "daemon.inventory.facts.KEPT_FILE": "daemon.inventory.facts.CACHE_FILE",
    "daemon.inventory.facts.keep_facts": "daemon.inventory.facts.store_facts",
    "daemon.inventory.facts.kept_facts": "daemon.inventory.facts.load_facts",
    "daemon.inventory.findings.MAX_STATED_GAPS": "daemon.inventory.findings.MAX_REPORTED_GAPS",
    "daemon.inventory.host.MAX_FOLDER_ENTRIES": "daemon.inventory.findings.MAX_FOLDER_ENTRIES",
    "daemon.inventory_held.HeldInventory": "daemon.inventory.held.InventoryCache",
    "daemon.join_attempt.Application": "daemon.identity.join_attempt.JoinClaims",
    "daemon.journal_files.FolderLock": "daemon.state_folder.FolderLock",
    "daemon.journal_files.KEPT_SET_ASIDE": "daemon.journal.files.DAMAGED_JOURNALS_MAX",
    "daemon.journal_files.NETWORK_FILE_SYSTEMS": "daemon.state_folder.NETWORK_FILE_SYSTEMS",
    "daemon.journal_files.companions": "daemon.journal.files.companion_files",
    "daemon.journal_files.file_system_of": "daemon.state_folder.file_system_of",
    "daemon.journal_files.prepare_folder": "daemon.state_folder.prepare_folder",
    "daemon.journal_owner.settle": "daemon.journal.owner.ensure_owner",
    "daemon.journal_records.mark_of": "daemon.journal.records.process_of",
    "daemon.local_socket.received": "daemon.status.local_socket.read_all",
    "daemon.log_sources.Packing": "daemon.log_sources.LogSpool",
    "daemon.machine.another_machine": "daemon.identity.machine.copied_identity_error",
    "daemon.maintenance.Joining": "daemon.maintenance.JoinRequest",
    "daemon.node_round.NodeRound": "daemon.node.NodeRuntime",
    "daemon.process_groups.end_group": "daemon.commands.process_groups.end_session",
    "daemon.process_groups.group_lives": "daemon.commands.process_groups.session_is_alive",
    "daemon.process_groups.group_started_at": "daemon.commands.process_groups.session_started_at",
    "daemon.programs.end_left_running": "daemon.commands.programs.stop_leftover_programs",
    "daemon.renewal.Renewal": "daemon.renewal.renewal.CertificateRenewal",
    "daemon.sections.Section": "daemon.sections.SpecSection",
    "daemon.sections.require_sound": "daemon.sections.require_valid",
    "daemon.shell.APPROVERS_KEPT": "daemon.session.relayed.APPROVER_SET_REFUSED",
    "daemon.shell.CLOSE_TIMEOUT_S": "daemon.session.stream.CLOSE_TIMEOUT_S",
    "daemon.shell.NEEDS_REJOIN": "daemon.session.stream.NEEDS_REJOIN",
    "daemon.shell.NodeShell": "daemon.session.effects.EffectRunner",
    "daemon.shell.Outlook": "daemon.session.stream.ConnectionStatus",
    "daemon.shell.ShellParts": "daemon.session.effects.EffectRunnerParts",
    "daemon.shell.TRUST_REFUSED": "daemon.session.relayed.TRUST_REFUSED",
    "delivery.desired_state.Verdict": "delivery.desired_state.SpecVerdict",
    "delivery.desired_state.judge": "delivery.desired_state.spec_verdict",
    "delivery.desired_state.of_another": "delivery.desired_state.recipient_mismatch",
    "delivery.journal_rules.cancelled_may_go": "delivery.journal_rules.can_delete_cancelled",
    "delivery.journal_rules.entry_may_go": "delivery.journal_rules.can_delete_entry",
    "delivery.journal_rules.left_may_go": "delivery.journal_rules.can_delete_leftover",
    "delivery.journal_rules.may_remember": "delivery.journal_rules.may_remember_cancel",
    "delivery.lanes.freed": "delivery.lanes.on_freed",
    "delivery.lanes.let_go": "delivery.lanes.release_credit",
    "delivery.lanes.received": "delivery.lanes.on_received",
    "delivery.lanes.resynchronized": "delivery.lanes.resynchronize",
    "delivery.lanes.sent": "delivery.lanes.on_sent",
    "delivery.spec_generations.Circumstances": "delivery.spec_generations.SpecContext",
    "delivery.spec_generations.merged": "delivery.spec_generations.merge",
    "delivery.waiting.Reason": "delivery.pending_reasons.PendingReason",
    "delivery.waiting.Wait": "delivery.pending_reasons.WaitingFor",
    "foreign_logs.ForeignLogs": "logs.libraries.LibraryLogHandler",
    "foreign_logs.take_in": "logs.libraries.forward_records",
    "gateway.accept.Acceptor": "gateway.router.CallRouter",
    "gateway.accept.CERTIFICATES_KEPT": "gateway.client_certificate.CERTIFICATE_CACHE_SIZE",
    "gateway.accept.FIRST_FRAME_S": "gateway.session_opener.FIRST_FRAME_S",
    "gateway.accept.IPV6_SOURCE_PREFIX": "transport.handshake_order.IPV6_SOURCE_PREFIX",
    "gateway.admission.IPV6_SOURCE_PREFIX": "transport.handshake_order.IPV6_SOURCE_PREFIX",
    "gateway.accept.Lives": "gateway.gateway.Gateway",
    "gateway.accept.RELAY_S": "gateway.join_relay.RELAY_S",
    "gateway.accept.ROLE_NUMBERS": "gateway.client_certificate.ROLE_NUMBERS",
    "gateway.dispatch.LOOK_DELAY_S": "gateway.dispatch.CHECK_DELAY_S",
    "gateway.dispatch.UNSURE_MS": "gateway.dispatch.UNKNOWN_OUTCOME_MS",
    "gateway.fence.Fence": "gateway.fence.LeaseFence",
    "gateway.fence.FenceView": "gateway.fence.LeaseFence",
    "gateway.gateway.Listener": "transport.server.Server",
    "gateway.hints.Hints": "gateway.notifier.Notifier",
    "gateway.ingest.FactOwner": "gateway.session.LiveSession",
    "gateway.ingest.Ingest": "gateway.fact_writer.FactWriter",
    "gateway.ingest.Offering": "gateway.fact_writer.QueuedFacts",
    "gateway.lease.LeaseConnection": "gateway.lease_row.LeaseRow",
    "gateway.lease.LeaseName": "store.sessions.FencingToken",
    "gateway.lease.draw_name": "gateway.lease.new_fencing_token",
    "gateway.lease_row.StoreLeaseConnection": "gateway.lease_row.LeaseRow",
    "gateway.life.GatewayLife": "gateway.incarnation.GatewayIncarnation",
    "gateway.life.PACE_ENTRIES_MAX": "gateway.pending_streams.LAST_HELLOS_MAX",
    "gateway.listen.PROBE_S": "store.database.PROBE_S",
    "gateway.neighbours.Neighbours": "gateway.peers.GatewayPeers",
    "gateway.openings.Openings": "gateway.pending_streams.PendingStreams",
    "gateway.session.SessionParts": "gateway.session.SessionHost",
    "gateway.session.Surroundings": "gateway.session.SessionHost",
    "gateway.trust_refresh.LOOK_AGAIN_S": "gateway.trust_refresh.CHECK_AGAIN_S",
    "pki.attestation.Judged": "pki.attestation.AttestationVerdict",
    "pki.attestation.judge_report": "pki.attestation.verify_report",
    "pki.attestation.judge_update": "pki.attestation.verify_update",
    "pki.attestation.shown_by": "pki.attestation.signer_certificate",
    "pki.certificates.Authority": "pki.certificates.CertificateAuthority",
    "pki.discovery.Discovered": "pki.discovery.VerifiedAssertion",
    "pki.identity_file.damaged": "pki.identity_file.damaged_error",
    "pki.keyfiles.Disk": "pki.durable_files.DurableFiles",
    "pki.keyfiles.FILE_BYTES_MAX": "pki.durable_files.FILE_BYTES_MAX",
    "pki.keyfiles.LocalDisk": "pki.durable_files.LocalFiles",
    "pki.keyfiles.PRIVATE_FILE_MODE": "pki.durable_files.PRIVATE_FILE_MODE",
    "pki.keyfiles.PRIVATE_FOLDER_MODE": "pki.durable_files.PRIVATE_FOLDER_MODE",
    "pki.keyfiles.remove_folder_with_files": "pki.durable_files.remove_folder_with_files",
    "pki.keyfiles.replace_link": "pki.durable_files.replace_link",
    "pki.possession.Shown": "pki.possession.VerifiedChain",
    "pki.possession.check_dated": "pki.possession.check_clock_skew",
    "pki.possession.prove": "pki.possession.verify_proof",
    "pki.possession.shown": "pki.possession.verify_presented_chain",
    "pki.quorum.Unbatched": "pki.quorum.UnbatchedRuns",
    "pki.quorum.judge_approval": "pki.quorum.check_approval",
    "pki.quorum.judge_set": "pki.quorum.check_set_change",
    "pki.rotation.Behind": "pki.rotation.NodesBehind",
    "pki.rotation.NOBODY": "pki.rotation.NONE_BEHIND",
    "pki.rotation.Step": "pki.rotation.RotationStep",
    "pki.trust.TakenTrust": "pki.trust.AcceptedTrust",
    "protocol.envelopes.Purpose": "protocol.envelopes.SignaturePurpose",
    "protocol.frames.says_more": "protocol.frames.has_unknown_fields",
    "protocol.statuses.parse_attempt": "protocol.statuses.parse_decimal",
    "protocol.statuses.parse_server_time": "protocol.statuses.parse_decimal",
    "protocol.validation.MOST_BYTES": "protocol.validation.MAX_FIELD_BYTES",
    "protocol.validation.MOST_NUMBERS": "protocol.validation.MAX_FIELD_VALUES",
    "server.app.Role": "server.app.ServerRole",
    "server.app.Running": "server.app.RunningServer",
    "server.config.Config": "server.config.ServerConfig",
    "server.gateway_renewal.GatewayRenewalController": "server.certificate_renewal.CertificateRenewalController",
    "server.internal_tls.following": "server.internal_tls.reloading_context",
    "server.joining.Joining": "server.joining.JoinParts",
    "server.keys.warn_of_needless_keys": "server.keys.warn_about_unneeded_keys",
    "services.attestors.join_token.answer_again": "services.attestors.join_token.require_previous_identity",
    "services.attestors.join_token.granted": "services.attestors.join_token.grant_of",
    "services.attestors.machine.MAC_ADDRESSES_MAX": "services.attestors.machine.MAC_ADDRESSES_KEPT",
    "services.attestors.machine.expected_of": "services.attestors.machine.identifying_claims",
    "services.attestors.port.Claim": "services.attestors.port.VerifiedEvidence",
    "services.attestors.port.Moment": "services.attestors.port.JoinContext",
    "services.doctor.database.judge_clock": "services.doctor.database.evaluate_clock",
    "services.doctor.database.judge_controllers": "services.doctor.database.evaluate_controllers",
    "services.doctor.database.judge_migrations": "services.doctor.database.evaluate_migrations",
    "services.doctor.database.judge_notify_queue": "services.doctor.database.evaluate_notify_queue",
    "services.doctor.database.judge_outbox": "services.doctor.database.evaluate_outbox",
    "services.doctor.dates.judge_life": "services.doctor.dates.evaluate_lifetime",
    "services.doctor.finding.Disk": "services.doctor.finding.DiskSpace",
    "services.doctor.finding.Surroundings": "services.doctor.finding.DoctorContext",
    "services.doctor.fleet.UNSETTLED_ENDS_MIN": "services.doctor.fleet.FLAPPING_DISCONNECTS_MIN",
    "services.doctor.fleet.UNSETTLED_WITHIN_MS": "services.doctor.fleet.FLAPPING_WITHIN_MS",
    "services.doctor.fleet.judge_certificates": "services.doctor.fleet.evaluate_certificates",
    "services.doctor.fleet.judge_clocks": "services.doctor.fleet.evaluate_clocks",
    "services.doctor.fleet.judge_disks": "services.doctor.fleet.evaluate_disks",
    "services.doctor.fleet.judge_quarantined": "services.doctor.fleet.evaluate_quarantined",
    "services.doctor.fleet.judge_refusals": "services.doctor.fleet.evaluate_refusals",
    "services.doctor.fleet.judge_rejoin": "services.doctor.fleet.evaluate_rejoin",
    "services.doctor.fleet.judge_unsettled": "services.doctor.fleet.evaluate_unsettled",
    "services.doctor.gateways.judge_certificates": "services.doctor.gateways.evaluate_certificates",
    "services.doctor.gateways.judge_clocks": "services.doctor.gateways.evaluate_clocks",
    "services.doctor.gateways.judge_leases": "services.doctor.gateways.evaluate_leases",
    "services.doctor.gateways.judge_revocation_feed": "services.doctor.gateways.evaluate_revocation_feed",
    "services.doctor.host.judge_disk": "services.doctor.host.evaluate_disk",
    "services.doctor.service.Examined": "services.doctor.service.CheckResult",
    "services.doctor.trust.judge_authorities": "services.doctor.trust.evaluate_authorities",
    "services.doctor.trust.judge_quorum_lag": "services.doctor.trust.evaluate_quorum_lag",
    "services.doctor.trust.judge_trust_version": "services.doctor.trust.evaluate_trust_version",
    "services.instances.booked.steer": "services.instances.booked_hosts.steer",
    "services.instances.floating_addresses.adopt": "services.network.floating_adoption.adopt",
    "services.instances.lifecycle.Placing": "services.instances.creation.Placing",
    "services.instances.lifecycle.cancel_rebuild": "services.instances.reinstalls.cancel_rebuild",
    "services.instances.lifecycle.create": "services.instances.creation.create",
    "services.instances.lifecycle.demand": "services.instances.creation.demand",
    "services.instances.lifecycle.rebuild": "services.instances.reinstalls.rebuild",
    "services.instances.moves.with_entry": "services.instances.workflows.with_entry",
    "services.issuing.answered_before": "services.issuing.find_previous_identity",
    "services.issuing.check_still_good": "services.issuing.check_still_valid",
    "services.presented.Presented": "services.certificate_lookup.PresentedCertificate",
    "services.rollouts.SPECS_PAGE_ROWS": "services.workflow_types.spec.SPECS_PAGE_ROWS",
    "services.rollouts.SPEC_ROLES": "services.workflow_types.spec.SPEC_ROLES",
    "services.rotating.Rotated": "services.rotation.RotationResult",
    "services.rotation.RETURN_GRACE_MS": "services.attestors.x509pop.EXPIRED_MAX_MS",
    "session.announcements.JournalSeen": "session.gateway.hello_events.JournalComparison",
    "session.announcements.notice_text": "session.revocation_notices.notice_text",
    "session.announcements.published": "session.gateway.hello_events.events_to_publish",
    "session.announcements.revocation_notice": "session.revocation_notices.revocation_notice",
    "session.authority.ANYBODY": "session.node.authority.UNRESTRICTED",
    "session.authority.Authority": "session.node.authority.CommandAuthority",
    "session.authority.judge_approval": "session.node.authority.check_approval",
    "session.authority.judge_signature": "session.node.authority.check_signature",
    "session.busy.WhyBusy": "session.busy.BusyReason",
    "session.busy.refused": "session.busy.on_refused",
    "session.busy.settled": "session.busy.on_settled",
    "session.changes.changed": "session.fast_replace.fast_replace",
    "session.clock.Clock": "session.node.clock.NodeClock",
    "session.clock.LOOK_EVERY_MS": "session.node.clock.READ_EVERY_MS",
    "session.clock.UNSEEN_MAX_MS": "session.node.clock.READING_GAP_MAX_MS",
    "session.clock.joined": "session.node.clock.on_join",
    "session.clock.looked": "session.node.clock.record_reading",
    "session.clock.restored": "session.node.clock.restore",
    "session.clock.stored": "session.node.clock.on_stored",
    "session.clock.ticked": "session.node.clock.on_tick",
    "session.clock.welcomed": "session.node.clock.on_welcome",
    "session.closing.Cause": "session.causes.Cause",
    "session.daemon_answers.acked": "session.node.updates.on_ack",
    "session.daemon_answers.forgotten": "session.node.updates.without_commands",
    "session.daemon_answers.let_go": "session.node.updates.release_credit",
    "session.daemon_answers.owed_results": "session.node.updates.unsent_results",
    "session.daemon_beats.events_sent": "session.node.heartbeat.on_events_sent",
    "session.daemon_beats.ticked": "session.node.heartbeat.on_tick",
    "session.daemon_commands.cancelled": "session.node.commands.on_cancel",
    "session.daemon_commands.delivered": "session.node.commands.on_delivery",
    "session.daemon_commands.handler_finished": "session.node.commands.on_handler_finished",
    "session.daemon_commands.journal_refused": "session.node.commands.on_journal_refusal",
    "session.daemon_commands.progressed": "session.node.commands.on_progress",
    "session.daemon_side.Phase": "session.node.state_machine.StreamPhase",
    "session.daemon_state.Phase": "session.node.state.StreamPhase",
    "session.dispatch.answered": "session.gateway.dispatch.dispatch_outcome",
    "session.dispatch.wants": "session.gateway.dispatch.dispatch_demand",
    "session.duplicate_identity.Claim": "session.gateway.duplicates.HelloIdentity",
    "session.duplicate_identity.Judgement": "session.gateway.duplicates.DuplicateVerdict",
    "session.duplicate_identity.judge": "session.gateway.duplicates.detect_duplicate",
    "session.effects.AskSecret": "session.gateway.effects.AskSecret",
    "session.effects.AskWorkloadToken": "session.gateway.effects.AskWorkloadToken",
    "session.effects.Close": "session.gateway.effects.Close",
    "session.effects.GatewayEffect": "session.gateway.effects.GatewayEffect",
    "session.effects.PokeDispatch": "session.gateway.effects.PokeDispatch",
    "session.effects.PutBack": "session.gateway.effects.PutBack",
    "session.effects.RecordFacts": "session.gateway.effects.RecordFacts",
    "session.effects.RequestSpec": "session.gateway.effects.RequestSpec",
    "session.effects.SendFrame": "session.gateway.effects.SendFrame",
    "session.effects.TakeUpCommand": "session.node.effects.AdoptCommand",
    "session.epochs.Fence": "session.epochs.EpochFence",
    "session.epochs.remembered": "session.epochs.epoch_after_welcome",
    "session.gateway_side.CANCELS_TOLD_MAX": "session.gateway.state_machine.CANCELS_SENT_MAX",
    "session.handover.GIVEN_MAX": "session.gateway.handover.SHED_MAX",
    "session.handover.GIVEN_SHARE_MAX": "session.gateway.handover.SHED_SHARE_MAX",
    "session.handover.LOOKS_BEFORE": "session.gateway.handover.IMBALANCED_CHECKS_MIN",
    "session.handover.LOOK_EVERY_MS": "session.gateway.handover.CHECK_EVERY_MS",
    "session.handover.PAUSE_MAX_LOOKS": "session.gateway.handover.PAUSE_CHECKS_MAX",
    "session.handover.RETURNED_OF_MIN": "session.gateway.handover.RETURN_SAMPLE_MIN",
    "session.handover.look": "session.gateway.handover.plan_rebalance",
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
    "session.inputs.FactsPoisoned": "session.gateway.inputs.FactsRejected",
    "session.inputs.FrameReceived": "session.gateway.inputs.FrameReceived",
    "session.inputs.FrameRefused": "session.gateway.inputs.FrameRefused",
    "session.inputs.GatewayInput": "session.gateway.inputs.GatewayInput",
    "session.inputs.GatewayStopping": "session.gateway.inputs.GatewayStopping",
    "session.inputs.LeaseLost": "session.gateway.inputs.LeaseLost",
    "session.inputs.Locked": "session.gateway.inputs.NodeLocked",
    "session.inputs.MarksFound": "session.gateway.inputs.MarkedCommandsFound",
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
    "session.liveness.Watch": "session.liveness.OutageWatch",
    "session.liveness.heartbeat_interval_obeyed": "session.liveness.clamp_heartbeat_interval",
    "session.liveness.watched": "session.liveness.record_pass",
    "session.opening.HELD_LOOK_MS": "session.gateway.admission.HELD_POLL_MS",
    "session.opening.OPENING_PER_NODE_MAX": "session.gateway.admission.PENDING_STREAMS_PER_NODE_MAX",
    "session.opening.admit_opening": "session.gateway.admission.admit_pending_stream",
    "session.reconnect.Ending": "session.node.backoff.StreamEnd",
    "session.reconnect.Wait": "session.node.backoff.RetryDelay",
    "session.refusals.counted": "session.node.refusals.count_refusal",
    "session.welcome.cancel_frame": "session.gateway.welcome.cancel_frame",
    "session.welcome.command_frame": "session.gateway.welcome.command_frame",
    "session.welcome.desired_frame": "session.gateway.welcome.desired_frame",
    "session.welcome.opening_frames": "session.gateway.welcome.opening_frames",
    "session.welcome.spec_to_offer": "session.gateway.welcome.spec_to_offer",
    "store.approvers.STRANGERS_NAMED_MAX": "store.approvers.UNKNOWN_IDS_SHOWN_MAX",
    "store.certificates.Revocation": "store.certificates.RevokedCertificate",
    "store.certificates.put_on_record": "store.certificates.insert_missing",
    "store.commands.LiveOutput": "store.commands.OutputUpdate",
    "store.commands.StateOf": "store.commands.CommandStatus",
    "store.commands.draw_seqs": "store.commands.allocate_seqs",
    "store.commands.poke_dispatch": "store.commands.notify_dispatch",
    "store.commands.tell_finished": "store.commands.notify_finished",
    "store.database.CONNECT_TIMEOUT_MS": "store.connect.CONNECT_TIMEOUT_MS",
    "store.database.Locked": "store.errors.LockNotAvailable",
    "store.database.PREPARED_STATEMENTS_MAX": "store.connect.PREPARED_STATEMENTS_MAX",
    "store.database.SERVER_VERSION_MIN": "store.connect.SERVER_VERSION_MIN",
    "store.database.StatementFailed": "store.errors.StatementFailed",
    "store.delivery.CommandNews": "store.delivery.MergedCommand",
    "store.delivery.EventsNews": "store.delivery.MergedEvents",
    "store.delivery.LookedAt": "store.delivery.PendingWork",
    "store.delivery.MarkedCommand": "delivery.commands.OutgoingCommand",
    "store.delivery.NewsCounts": "store.delivery.FactCounts",
    "store.delivery.OutputPiece": "store.delivery.ReceivedOutput",
    "store.delivery.StatusNews": "store.delivery.MergedStatus",
    "store.delivery.look_at": "store.delivery.pending_work",
    "store.delivery.store_command_news": "store.delivery.store_command_facts",
    "store.doctor.LOOKED_AT_MAX": "store.doctor.SCANNED_ROWS_MAX",
    "store.doctor.Named": "store.doctor.AffectedNode",
    "store.doctor.Server": "store.doctor.DatabaseHealth",
    "store.doctor.unsettled": "store.doctor.flapping",
    "store.hints.tell": "store.notifications.notify",
    "store.hints.tell_after": "store.notifications.notify_after_commit",
    "store.inventory.Section": "store.inventory.StoredSection",
    "store.leases.Held": "store.leases.GatewayNodes",
    "store.leases.Lease": "store.leases.GatewayLease",
    "store.leases.Renewal": "store.leases.RenewedLease",
    "store.limits.Limits": "store.limits.RoleLimits",
    "store.liveness.Away": "store.liveness.UnreachableNode",
    "store.liveness.Lost": "store.liveness.LostSession",
    "store.migrations.Phase": "store.migrations.MigrationPhase",
    "store.migrations.Status": "store.migrations.SchemaStatus",
    "store.migrations.TURN_POLL_MS": "store.migrations.LOCK_POLL_MS",
    "store.migrations.TURN_WAIT_MS": "store.migrations.LOCK_WAIT_MS",
    "store.node_events.Place": "store.node_events.EventPosition",
    "store.nodes.Chosen": "store.nodes.SelectedNode",
    "store.sessions.Lease": "store.sessions.FencingToken",
    "store.sessions.OutboxRow": "session.gateway.hello_records.HelloEvent",
    "store.sessions.ReadHello": "session.gateway.hello_records.HelloFacts",
    "store.standing.Ended": "store.node_locks.RevokedWork",
    "store.tokens.Redeemed": "store.tokens.RedeemedToken",
    "system.SystemDice": "system.SystemRandomSource",
    "testing.fake_commands.HeldCommand": "testing.fake_commands.AcceptedCommand",
    "testing.fake_daemon.Ended": "testing.fake_daemon.StreamResult",
    "testing.profiles.Levers": "testing.profiles.FakeBehaviour",
    "testing.sim.bcd_parts.FullableDisk": "testing.sim.bcd_parts.FillableDisk",
    "testing.sim.bcd_parts.PlayedHandler": "testing.sim.bcd_parts.SimulatedHandler",
    "testing.sim.cluster.ServicesThatMayBeAway": "testing.sim.cluster.FaultableServices",
    "testing.sim.invariants.Verdict": "testing.sim.invariants.Violations",
    "testing.sim.ledger.Change": "testing.sim.ledger.RowChange",
    "testing.sim.ledger.Watched": "testing.sim.ledger.WatchedTable",
    "testing.sim.links.Link": "testing.sim.links.SimulatedConnection",
    "testing.sim.links.LinkTransaction": "testing.sim.links.SimulatedTransaction",
    "testing.sim.machine.OnwardClock": "testing.sim.machine.ProcessClock",
    "testing.sim.machine.SeededDice": "testing.sim.machine.SeededRandomSource",
    "testing.sim.network.HANDSHAKE_LOOK_S": "testing.sim.network.HANDSHAKE_POLL_S",
    "testing.sim.network.Listening": "testing.sim.network.ListeningGateway",
    "testing.sim.network.Open": "testing.sim.network.OpenConnection",
    "testing.sim.network.Way": "testing.sim.network.Direction",
    "testing.sim.node.Node": "testing.sim.node.SimulatedNode",
    "testing.sim.node.NodeParts": "testing.sim.node.SimulatedNodeParts",
    "testing.sim.operator_faults.AGAIN_S": "testing.sim.operator_faults.RETRY_DELAY_S",
    "testing.sim.overheard.overhearing": "testing.sim.check_logs.watch_log",
    "testing.sim.postgres.Link": "testing.sim.postgres.ClientConnection",
    "testing.sim.process.Step": "testing.sim.process.ProcessStep",
    "testing.sim.proving.LOOK_EVERY_S": "testing.sim.final_checks.POLL_INTERVAL_S",
    "testing.sim.proving.prove": "testing.sim.final_checks.run_final_checks",
    "testing.sim.said.SaidRules": "testing.sim.check_frames.DurabilityRules",
    "testing.sim.settling.LOOK_EVERY_S": "testing.sim.convergence.POLL_INTERVAL_S",
    "testing.sim.stage.Stage": "testing.sim.context.SimulationContext",
    "testing.sim.unchanged.FICKLE": "testing.sim.query_cache.VOLATILE",
    "testing.sim.unchanged.Unchanged": "testing.sim.query_cache.QueryCache",
    "testing.sim.weather.Weather": "testing.sim.database_state.DatabaseState",
    "testing.sim.work.ATTEND_EVERY_S": "testing.sim.work.REJOIN_CHECK_EVERY_S",
    "testing.sim.work.attend_for_ever": "testing.sim.work.rejoin_expired_for_ever",
    "testing.sim.work.desire": "testing.sim.work.set_spec",
    "transport.calls.Identity": "transport.calls.TlsIdentity",
    "transport.client_link.ClientLink": "transport.client_protocol.ClientProtocol",
    "transport.h2_connection.HoldAllowance": "transport.h2_connection.MemoryBudget",
    "transport.h2_plain.QuickH2": "transport.h2_fast_path.FastPathH2",
    "transport.limits.Limits": "transport.limits.TransportLimits",
    "transport.limits.NEXT_ADDRESS_S": "transport.dialing.NEXT_ADDRESS_S",
    "transport.limits.PROXY_REPLY_BYTES_MAX": "transport.dialing.PROXY_REPLY_BYTES_MAX",
    "transport.link.Link": "transport.h2_protocol.H2Protocol",
    "transport.server.tune_collector": "transport.server.tune_garbage_collector",
    "transport.server_link.ServerLink": "transport.server_protocol.ServerProtocol",
    "transport.streams.Identity": "transport.streams.TlsIdentity",
    "transport.streams.Limits": "transport.streams.TransportLimits",
    "transport.streams.reloading": "transport.tls.reloading_context",
    "transport.streams.tune_collector": "transport.server.tune_garbage_collector",
    "transport.tls.reloading": "transport.tls.reloading_context",
    "transport.tls.shown_chain": "transport.tls.unverified_chain",
    "transport.waiting_room.WaitingRoom": "transport.handshake_queue.HandshakeQueue",
    "world.Dice": "world.RandomSource",
    "world.Onward": "world.MonotonicClock",
}
"""Maps a former `module.name` to the current one, for changes that `MODULES` does not cover."""

VALUES = {
    "api.commands.NOT_AFTER_MS": 24 * 3_600_000,
    "api.finished.RECONNECT_S": 1.0,
    "controllers.worker.RECONNECT_S": 2.0,
    "daemon.inventory.host.MAX_PACKAGE_DATABASE_BYTES": 32 * 1024 * 1024,
    "daemon.inventory.pci.MAX_NAME_LIST_BYTES": 8 * 1024 * 1024,
    "daemon.join.LATER": frozenset[str](),
    "gateway.lease.Connect": Callable[[], Any],
}
"""Former constants and type aliases that have no successor."""

_ATTRIBUTES = {
    "testing.sim.context.SimulationContext": {
        "mend": "restore_identity",
        "tell": "log",
        "verdict": "violations",
        "went_back": "database_restored",
    },
    "testing.sim.interceptors.FrameRules": {"went_back": "database_restored"},
    "testing.sim.invariants.TransactionRules": {"went_back": "database_restored"},
    "testing.sim.invariants.Violations": {"broken": "add", "violations": "found"},
    "testing.sim.process.SimulatedProcess": {"bury": "finish", "go_on": "resume"},
    "transport.handshake_queue.HandshakeQueue": {"enter": "add"},
}
"""The former names of a class's methods and fields, with the present ones."""

_KEYWORDS = {
    "pki.quorum": ("given", "offered_signatures"),
    "pki.trust": ("brought", "received"),
    "testing.sim.clock_faults": ("stage", "context"),
    "testing.sim.database_faults": ("stage", "context"),
    "testing.sim.faults": ("stage", "context"),
    "testing.sim.network": ("ways", "directions"),
    "testing.sim.node_faults": ("stage", "context"),
    "testing.sim.operator_faults": ("stage", "context"),
}
"""Maps a module to (former name, present name) of a parameter that was renamed in its public functions and methods."""


class _FormerModule:
    """The loader of a module that has moved. The module is empty and forwards each name."""

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:  # noqa: ARG002 - the import system's signature
        return None

    def exec_module(self, module: ModuleType) -> None:
        _add_module_getattr(module)


class _FormerNamesFinder:
    """An import finder for the modules that the tables above name. Python's own finders handle all other modules."""

    def __init__(self) -> None:
        self._affected = {*MODULES, *_KEYWORDS, *(name.rpartition(".")[0] for name in (*NAMES, *VALUES, *_ATTRIBUTES))}

    def find_spec(
        self, name: str, path: list[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        package, _, relative_name = name.partition(".")
        if package != PACKAGE or relative_name not in self._affected:
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is None or spec.loader is None:
            # No such file exists any more, so the import gets an empty module that forwards to the new one.
            is_package = any(former.startswith(f"{relative_name}.") for former in MODULES)
            return ModuleSpec(name, _FormerModule(), is_package=is_package)  # type: ignore[arg-type] # the import system asks for no more
        # The module exists. Let it run as usual, and then add its former names.
        execute = spec.loader.exec_module

        def exec_module(module: ModuleType) -> None:
            execute(module)
            _add_former_attributes(module, relative_name)
            if relative_name in _KEYWORDS:
                _add_former_keyword(module, module.__name__, *_KEYWORDS[relative_name])
            _add_module_getattr(module)

        spec.loader.exec_module = exec_module  # type: ignore[method-assign] # this loader's only
        return spec


def _add_module_getattr(module: ModuleType) -> None:
    """Give a module a `__getattr__` that resolves its former names."""
    relative_name = module.__name__.partition(".")[2]

    def find(name: str) -> Any:
        # Python's own names, such as `__path__`, must not be forwarded. Only `import *` needs one: `__all__`.
        if name == "__all__" or not name.startswith("__"):
            former = f"{relative_name}.{name}"
            if former in MODULES:
                return importlib.import_module(f"{module.__name__}.{name}")
            if former in VALUES:
                return VALUES[former]
            present = NAMES.get(former)
            if present is not None:
                present_module, _, present_name = present.rpartition(".")
                return getattr(importlib.import_module(f"{PACKAGE}.{present_module}"), present_name)
            if relative_name in MODULES:
                # The former module's name may now belong to a package, whose own submodules take precedence.
                if hasattr(module, "__path__") and PathFinder.find_spec(f"{module.__name__}.{name}", module.__path__):
                    return importlib.import_module(f"{module.__name__}.{name}")
                return getattr(importlib.import_module(f"{PACKAGE}.{MODULES[relative_name]}"), name)
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

    module.__getattr__ = find  # type: ignore[method-assign] # PEP 562


def _add_former_attributes(module: ModuleType, relative_name: str) -> None:
    for path, names in _ATTRIBUTES.items():
        module_name, _, name = path.rpartition(".")
        if module_name == relative_name:
            owner = getattr(module, name)
            for former, present in names.items():
                # The fields of a dataclass without slots are not attributes of the class, so they get a property.
                setattr(owner, former, vars(owner).get(present) or property(attrgetter(present)))


def _add_former_keyword(owner: object, module_name: str, former: str, present: str) -> None:
    """Let the public functions of a module or class take their parameter `present` also by the name `former`."""
    for name, member in list(vars(owner).items()):
        if name.startswith("_") or not isinstance(member, type | FunctionType) or member.__module__ != module_name:
            continue
        if isinstance(member, type):
            _add_former_keyword(member, module_name, former, present)
        elif present in member.__code__.co_varnames[: member.__code__.co_argcount]:
            setattr(owner, name, _taking_both(member, former, present))


def _taking_both(function: Callable[..., Any], former: str, present: str) -> Callable[..., Any]:
    """Wrap a function so that it takes one of its arguments by either name, and says so in its signature."""
    import inspect  # slow to import, and `--help` does without it

    def call(*arguments: Any, **keywords: Any) -> Any:
        renamed = {present: keywords.pop(former)} if former in keywords else {}
        return function(*arguments, **keywords, **renamed)

    async def call_async(*arguments: Any, **keywords: Any) -> Any:
        return await call(*arguments, **keywords)

    signature = inspect.signature(function)
    parameters = list(signature.parameters.values())
    # Either name may be left out, and Python allows no required positional parameter after an optional one.
    for index in range(list(signature.parameters).index(present), len(parameters)):
        parameter = parameters[index]
        if parameter.default is parameter.empty and parameter.kind is parameter.POSITIONAL_OR_KEYWORD:
            parameters[index] = parameter.replace(default=...)
    parameters.append(inspect.Parameter(former, inspect.Parameter.KEYWORD_ONLY, default=...))
    wrapper: Any = functools.wraps(function)(call_async if inspect.iscoroutinefunction(function) else call)
    wrapper.__signature__ = signature.replace(parameters=parameters)
    return wrapper  # type: ignore[no-any-return] # typed as Any only to take the signature


def install() -> None:
    """Register the finder of former names. The package calls this when it is imported."""
    if not any(isinstance(finder, _FormerNamesFinder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _FormerNamesFinder())  # type: ignore[arg-type] # a finder needs only find_spec
