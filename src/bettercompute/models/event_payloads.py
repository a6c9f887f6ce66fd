"""The payload of each type of event. The OpenAPI document and docs/reference/events.md are made from these models.

A model's docstring says when its event is published. Tests validate the events that the code really publishes against
these models. A base class named `_OfX` has the fields that all events about an X share. Some payloads inherit from
another event's payload only to reuse its fields.

A session is a node's connection to a gateway. A node's journal is its local database of commands and events, and its
spec is its desired state. A fence blocks a host's access to Ceph. An address block is a null route.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final

from pydantic import ConfigDict, WithJsonSchema
from pydantic.alias_generators import to_camel

from bettercompute import telemetry
from bettercompute.delivery.commands import CommandState
from bettercompute.models.model import Model, OneOf

__all__ = ["PAYLOADS"]

_FINAL_STATES = [int(state) for state in CommandState if state >= CommandState.SUCCEEDED]
# `OneOf` lists an enum's values in the OpenAPI document. `capacity.states` and `capacity.cluster_states` are the former
# names of modules in `vms`.
_InstanceState = Annotated[str, OneOf("capacity.states:State")]
_BookingState = Annotated[str, OneOf("capacity.booking_states:State")]


class _Payload(Model):
    model_config = ConfigDict(alias_generator=to_camel)


class _OfNode(_Payload):
    node_id: str
    """The node that it is about, as in the event's `node_id`."""


class NodeJoinedPayload(_OfNode):
    """A machine joined, or joined again."""

    site: str
    """The site in its certificate."""
    role: str
    """The role in its certificate."""
    attestor: str
    """How it proved that it may join."""
    identity_generation: int
    """How many identities the node has had, including this one."""
    rejoined: bool
    """The node existed before."""
    source: str
    """Where the request came from. May be empty."""


class _OfSession(_OfNode):
    gateway_id: str
    """The gateway of the session."""
    session_id: str
    """The same in the events of a session's beginning and end."""
    epoch: int
    """Rises with each session of the node."""


class NodeConnectedPayload(_OfSession):
    """A session began."""

    boot_id: str
    """Changes when the machine starts."""
    boot_changed: bool
    """The machine has restarted since its last session."""
    journal_changed: bool
    """The node's journal (its local database) is not the one that it had in its last session."""
    duplicate_identity: bool
    """Another machine may use the same identity."""
    epoch_behind: bool
    """The node knew a later session than the database, which may have been restored."""
    new_journal: bool
    """The node's journal was rolled back, so it must begin a new one."""
    event_gap: list[int] | None = None
    """The first and the last number of the node's own events that are lost."""


class NodeDisconnectedPayload(_OfSession):
    """A session ended."""

    reason: str
    """Why it ended, as a code."""


class NodeUnreachablePayload(_OfNode):
    """A node has been disconnected for 5 minutes."""

    epoch: int
    """The epoch of its last session."""
    reason: str
    """Why it counts as unreachable, as a code."""


class NodeUnfencedPayload(_OfNode):
    """A host has confirmed that its VMs in a storage pool are off, and may reach Ceph again. It stays disabled."""

    pool: str
    """The storage pool."""
    address: str
    """The host's IP address in that pool."""


class NodeFencedPayload(NodeUnfencedPayload):
    """An offline host was cut off from Ceph (fenced), so its VMs in a storage pool can restart elsewhere."""

    reason: str
    """The cause, or the reason given by the admin who forced the fence."""
    by: str
    """That admin. Empty: the fence is automatic."""


class NodeUnlockedPayload(_OfNode):
    """An operator lifted a lock."""

    by: str
    """The API token or the user who did it."""


class NodeForgottenPayload(NodeUnlockedPayload):
    """An administrator removed a node."""

    reason: str
    """The reason that the person gave."""


class NodeLockedPayload(NodeForgottenPayload):
    """An operator locked a node."""

    ttl_ms: int | None
    """How long the lock lasts. Null: until it is lifted."""


class NodeSpecOvertakenPayload(_OfNode):
    """A node had a newer generation of its spec than the database, as happens after a database restore."""

    generation: int
    """The generation under which the database's spec was published again."""
    above: int
    """The generation that the new `generation` had to exceed."""


class NodeMemoryLowPayload(_OfNode):
    """A host whose memory is overcommitted is running out of it, or cannot back it with swap."""

    reason: str
    """`memory-low` or `memory-unbacked`."""
    message: str
    """What the host says, with the fix."""


class _OfRollout(_Payload):
    rollout_id: str
    """For `GET /v1/rollouts/ID`."""
    kind: str
    """The kind of its commands, or else its type, such as `spec` or `deploy`."""


class RolloutStartedPayload(_OfRollout):
    """A rollout began, or was resumed."""

    by: str
    """The API token or the user who did it."""
    nodes: int | None = None
    """How many nodes it has. Absent if it was resumed."""
    resumed: bool = False
    """It was paused, halted or over before."""


class RolloutPausedPayload(_OfRollout):
    """A rollout was paused, by a person or because its caller lost rights. It waits until somebody resumes it."""

    by: str | None = None
    """Who paused it. Absent if the control plane did."""
    reason: str | None = None
    """`token-revoked` or `rights-lost` if the control plane paused it."""
    message: str | None = None
    """That reason as a sentence."""


class RolloutHaltedPayload(_OfRollout):
    """A rollout has halted, and starts no further node until a person resumes it."""

    reason: str
    """Why it halted, as a code."""
    message: str
    """That reason as a sentence."""


class RolloutEndedPayload(_OfRollout):
    """A rollout is over."""

    state: Annotated[str, OneOf("rollouts.pace:RolloutState")]
    """`succeeded`, `failed` or `cancelled`."""


class ApprovalWaitingPayload(_Payload):
    """A run, a rollout or a value of a spec waits for approvers."""

    batch_id: str
    """For `better-compute approve BATCH`. The batch of a rollout has the rollout's id."""
    kind: str
    """The kinds of its commands, separated by commas."""
    commands: int
    """How many commands wait."""
    by: str
    """The API token or the user who asked."""


class ApprovalSetProposedPayload(_Payload):
    """A new set of approvers waits for the signatures of the current ones."""

    epoch: int
    """The number of the proposed set."""
    by: str
    """The administrator who proposed it."""
    reason: str
    """The reason that the administrator gave. May be empty."""


class _OfDispatch(_Payload):
    kind: str
    """The kind of commands. Empty: all kinds."""


class DispatchPausedPayload(_OfDispatch):
    """An operator paused the dispatch of all commands, or of one kind."""

    by: str
    """The API token or the user who did it."""
    reason: str
    """The reason that the person gave."""
    ttl_ms: int | None
    """How long the pause lasts. Null: until it is lifted."""


class DispatchResumedPayload(_OfDispatch):
    """A pause of dispatch was lifted, or has expired."""

    by: str | None = None
    """Who lifted it. Absent if it has expired."""
    reason: str | None = None
    """Present if the pause has expired, and says so."""


class CommandFinishedPayload(_Payload):
    """A command ended."""

    command_id: str
    """For `GET /v1/commands/ID`, which has the result."""
    kind: str
    """What it was to do, such as `node.reboot`."""
    state: Annotated[int, WithJsonSchema({"type": "integer", "enum": _FINAL_STATES})]
    """5: succeeded, 6: failed, 7: cancelled, 8: expired, 9: rejected."""
    reason: str
    """Why it did not succeed, as a code. May be empty."""
    batch_id: str | None = None
    """The run that it belongs to. Absent if it ended while its node connected."""


class _OfInstance(_Payload):
    instance_id: str
    """For `GET /v1/instances/ID`. Unlike the name, it is never used again."""
    name: str
    """The name that its creator chose."""
    owner: str
    """The customer. Empty if it has none."""
    reason: str
    """Why it is in this state, as a code. May be empty."""


class InstanceChangedPayload(_OfInstance):
    """An instance has a new state or a new host. `state` is `running` once its guest runs."""

    node_id: str
    """Its host."""
    state: _InstanceState
    """The state that it has now."""
    before: _InstanceState | None
    """The state that it had. Null for a new instance."""
    adopted: bool
    """The database took this from the host's report, which was newer, as after a database restore."""


class InstanceFailedPayload(InstanceChangedPayload):
    """An instance has failed or is lost. It follows `instance.changed`, for receivers that want only trouble."""

    message: str
    """The reason as a sentence."""


class InstanceConfirmedPayload(_OfInstance):
    """An instance's host has carried out a change that restarts nothing, such as a new firewall rule."""

    node_id: str
    """Its host."""
    state: _InstanceState
    """`running` or `stopped`, as before the change."""


class InstanceConnectionLimitReachedPayload(_OfInstance):
    """An instance's connection limit has refused new connections. It can repeat after 15 minutes without a refusal."""

    node_id: str
    """Its host."""


class InstanceGuestAgentFailedPayload(_OfInstance):
    """A guest agent failed to freeze or thaw (`guest-frozen`, `freeze-failed`) or to set the clock (`clock-behind`)."""

    node_id: str
    """Its host."""


class InstanceWorkflowChangedPayload(_OfInstance):
    """A backup or a migration of an instance has begun, is being cancelled, or has ended."""

    workflow_id: str
    """The same in all events of this backup or migration."""
    type: str
    """`backup` or `move`."""
    state: Annotated[str, OneOf("rollouts.workflows:WorkflowState")]
    """The state of the backup or the migration, not that of the instance."""
    cancel_requested: bool
    """Somebody has asked to cancel it."""


class BackupOverduePayload(_OfInstance):
    """An instance's scheduled backup is six hours overdue. The event does not repeat until a backup has succeeded."""

    plan: str
    """The plan's name."""
    message: str
    """Why the last try has failed. Empty: the backup is still running, or waits for its turn."""


class BackupDamagedPayload(_OfInstance):
    """Backups of an instance cannot be restored. Its next backup is a full backup."""

    backups: list[str]
    """The image names of the backup whose file is damaged, and of the backups that depend on it."""
    message: str
    """What is wrong."""


class MachineFailedPayload(_Payload):
    """The inspection, deployment or wipe of a machine has failed."""

    name: str
    """For `GET /v1/machines/NAME`."""
    type: str
    """`inspect`, `check`, `deploy` or `wipe`."""
    rollout_id: str
    """The rollout that it was part of."""
    reason: str
    """Why it failed, as a code."""
    message: str
    """That reason as a sentence."""


class _OfBooking(_Payload):
    booking_id: str
    """For `GET /v1/bookings/ID`."""
    owner: str | None
    """The customer, if it has one."""
    state: _BookingState
    """The state that the booking has now."""
    reason: str
    """The cause, as a code. May be empty."""


class BookingChangedPayload(_OfBooking):
    """A booking has a new state."""

    before: _BookingState | None
    """The state that it had. Null for a new booking."""


class BookingAtRiskPayload(_OfBooking, _OfNode):
    """A node may be unable to provide a booking's GPUs, for example because it is offline."""

    allocation_id: str
    """The part of the booking on this node."""


class BookingGpusChangedPayload(_OfBooking, _OfNode):
    """A future booking got other GPUs on the same node, because of a fault or because another booking was extended."""

    allocation_id: str
    """The part of the booking on this node."""
    device_ids: list[str]
    """Its GPUs now."""


class BookingEndChangedPayload(_OfBooking):
    """Somebody has extended a booking, or ended it early."""

    before: str
    """The end that it had, in RFC 3339."""
    after: str
    """Its end now."""
    by: str
    """The token or user that asked for it."""


class ClusterChangedPayload(_Payload):
    """A booking's cluster was requested, is ready, was rolled back, or was deleted."""

    booking_id: str
    """For `GET /v1/bookings/ID/cluster`."""
    name: str
    """The name that its creator chose."""
    owner: str
    """The customer. Empty if it has none."""
    state: Annotated[str, OneOf("capacity.cluster_states:State")]
    """The state that the cluster has now."""
    instance_ids: list[str]
    """Its instances, in the order of the host file."""
    reason: str
    """Why it has failed, as a code. Otherwise empty."""
    message: str
    """That reason as a sentence."""


class _Difference(_Payload):
    before: dict[str, Any]
    """The former values of what has changed, by their names in the API."""
    after: dict[str, Any]
    """Their new values."""
    by: str
    """The token or user that asked for it."""


class InstanceSettingsChangedPayload(_Difference, _OfNode):
    """An instance has another plan, size, volume, snapshot, address, limit or rule, or its suspension has changed."""

    instance_id: str
    """For `GET /v1/instances/ID`."""
    name: str
    """The name that its creator chose."""
    owner: str
    """The customer. Empty if it has none."""
    reference: str
    """The id of its order in the shop (the billing system). May be empty."""
    why: str
    """The reason that was given. May be empty."""


class _OfImport(_OfNode):
    instance_id: str
    """For `GET /v1/instances/ID`."""
    name: str
    """The name that it was given."""
    owner: str
    """The customer. Empty if it has none."""
    reference: str
    """The id of its order in the shop (the billing system). May be empty."""
    source_uuid: str
    """The UUID of the virtual machine that it is copied from."""
    by: str
    """The token or user that asked for it."""


class InstanceImportBegunPayload(_OfImport):
    """An instance is reserved for the import of a VM, which may keep running while its disks are copied."""


class InstanceImportFinishedPayload(_OfImport):
    """The disks of an imported instance are complete, and it is starting. `instance.changed` says when it runs."""


class InstanceTransferredPayload(_OfNode):
    """An admin has transferred an instance to another customer, or has transferred its backups afterwards."""

    instance_id: str
    """For `GET /v1/instances/ID`."""
    name: str
    """The name that its creator chose."""
    owner: str
    """The customer who pays from now on. Empty: none."""
    reference: str
    """The id of that customer's order in the shop. May be empty."""
    former_owner: str
    """The customer who had it. Empty: none."""
    former_reference: str
    """The id of the former customer's order in the shop. May be empty."""
    backups: int
    """How many backups have passed to the new owner."""
    by: str
    """The token or user that asked for it."""
    why: str
    """The reason that was given. May be empty."""


class AddressMovedPayload(_OfNode):
    """A floating address was assigned to an instance, or has migrated with it. Upstream routers must send it here."""

    name: str
    """For `GET /v1/addresses/NAME`."""
    prefix: str
    """In CIDR form, such as `203.0.113.9/32`."""
    network: str
    """The network that it is from."""
    owner: str
    """The customer. Empty if it has none."""
    instance_id: str
    """The instance that has it."""
    instance_name: str
    """That instance's name."""


class ReverseDnsChangedPayload(_Payload):
    """The PTR name of a public address was set or removed, or has ended with the release or transfer of the address."""

    address: str
    """For `GET /v1/reverse-dns/ADDRESS`."""
    name: str | None
    """The new name. Null: the address has its network's default name, or none."""
    owner: str
    """The customer whose name it is or was. Empty if it has none."""
    by: str | None
    """The token or user that asked for it. Null: the address was released or transferred."""


class _OfBlock(_Payload):
    prefix: str
    """In CIDR form, such as `203.0.113.9/32`."""
    reason: str
    """Why it was blocked. The customer can read it."""
    until: str | None
    """When the block expires, in RFC 3339. Null: it does not expire."""
    owner: str
    """The customer that has the address. Empty if there is none."""
    instance_id: str | None
    """The instance that has it."""
    instance_name: str | None
    """That instance's name."""
    by: str
    """The token or user that asked for it, or the controller that has lifted an expired block."""


class AddressBlockedPayload(_OfBlock):
    """An address was null-routed, or its block has got another reason or a later end."""


class AddressUnblockedPayload(_OfBlock):
    """The block of an address was lifted, or has expired."""


class VolumeChangedPayload(_Payload):
    """A request about a standalone volume was accepted. The storage agent or a host may still be carrying it out."""

    volume_id: str
    """For `GET /v1/volumes/ID`, which shows how far it is."""
    name: str
    """The volume's name."""
    owner: str
    """The customer. Empty: none."""
    size_bytes: int
    """The size that is billed from now on, unless it was deleted."""
    request: Annotated[str, OneOf(("create", "attach", "detach", "grow", "delete", "undelete", "transfer"))]
    """What was asked for."""
    instance_id: str | None
    """The instance that it is attached to, or detached from. Null for other requests."""
    by: str
    """Who has asked."""
    former_owner: str | None = None
    """The customer before a transfer. Absent for other requests."""


class MachineHandedOverPayload(_Payload):
    """A customer's system is on a machine, and its rental has begun."""

    name: str
    """For `GET /v1/machines/NAME`."""
    owner: str
    """The customer."""
    plan: str
    """The machine's label `plan`, which chooses its price. May be empty."""


class MachineTakenBackPayload(MachineHandedOverPayload):
    """The rental of a machine has ended, because its wipe begins or it has another customer."""


class CustomerChangedPayload(_Difference):
    """A customer was added, got other plans or quotas, or was suspended, resumed, terminated or removed."""

    name: str
    """For `GET /v1/customers/NAME`."""
    action: Annotated[str, OneOf(("added", "changed", "suspended", "resumed", "terminated", "removed"))]
    """What was done. `terminated` is sent once the account holds nothing but backups."""
    why: str
    """The reason that was given. May be empty."""


class PlanChangedPayload(_Difference):
    """A plan was added, has a new version, or was taken off sale."""

    name: str
    """For `GET /v1/plans/NAME`."""
    action: Annotated[str, OneOf(("added", "changed", "removed"))]
    """What was done."""


class PricesChangedPayload(_Difference):
    """The price list has changed."""


class _Money(_Payload):
    amount: str
    """An exact decimal number. A credit is negative."""
    currency: str
    """Its code, such as `EUR`."""


class LedgerDayClosedPayload(_Money):
    """The billing ledger has all lines of a day. After a database restore, it repeats for the days that were lost."""

    day: str
    """In UTC, such as `2027-01-31`."""
    lines: int
    """How many ledger lines the day has."""
    restored: bool = False
    """The day may have been closed with different lines before a database restore. Compare them with your copy."""


class LedgerCreditedPayload(_Money):
    """An admin has booked a credit or a charge."""

    owner: str
    """The customer."""
    by: str
    """The admin."""
    why: str
    """The text of the line."""


class SpendingThresholdReachedPayload(_Money):
    """A customer's month has cost 80 % or 100 % of its spending limit.

    Each threshold is sent once, and can repeat after a credit or a new limit. `amount` is the month's cost so far.
    """

    owner: str
    """The customer."""
    month: str
    """In UTC, such as `2027-01`."""
    percent: int
    """80 or 100."""
    limit: str
    """The spending limit, in the same form as `amount`."""


class TrafficThresholdReachedPayload(_Payload):
    """A customer has used 80 % or 100 % of a traffic allowance. Each comes once until the counter resets."""

    owner: str
    """The customer."""
    instance_id: str
    """The instance, if it has an allowance of its own. Empty: the event is about the customer's traffic pool."""
    month: str
    """The month in which the period began, in UTC, such as `2027-01`."""
    resets_on: str = ""
    """The first day of the next period, such as `2027-02-28`."""
    percent: int
    """80 or 100."""
    allowance_bytes: int
    """What the period includes."""
    sent_bytes: int
    """How much of the allowance was used."""


class DuplicateSessionPayload(_OfNode):
    """Two machines may have one identity."""

    gateway_id: str
    """The gateway that noticed it."""
    previous_boot_id: str
    """The boot id of the session that was replaced."""
    boot_id: str
    """The boot id of the new session."""
    alternations: int
    """How often the two machines have replaced each other's session."""
    window_seconds: int
    """The time window in which `alternations` are counted."""
    quarantined: bool
    """The identity was revoked because of it."""


class NodeQuarantinedPayload(_OfNode):
    """Two machines had one identity, which was revoked."""

    reason: str
    """Why, as a code."""
    alternations: int
    """How often the two machines had replaced each other's session."""
    serials: list[str]
    """The serial numbers of the revoked certificates."""


class NodeRevokedPayload(NodeForgottenPayload):
    """An identity was revoked."""

    serials: list[str]
    """The serial numbers of the revoked certificates."""


class SupersededCertificatePayload(_OfNode):
    """A replaced certificate was used: a disk was restored or copied."""

    serial: str
    """The certificate's serial number."""
    gateway_id: str
    """The gateway that refused it."""
    address: str
    """Where the connection came from. May be empty."""


class ReportNotAttestedPayload(_OfNode):
    """A status report is forged."""

    attestation: Annotated[str, OneOf("pki.attestation:Attestation")]
    """The verdict on its signature."""
    reason: str
    """The reason for that verdict."""


class ResultNotAttestedPayload(ReportNotAttestedPayload):
    """A result that the node should have signed is unsigned or forged."""

    command_id: str
    """The command whose result it is."""
    kind: str
    """What the command was to do."""


PAYLOADS: Final[Mapping[str, type[Model]]] = {
    telemetry.EVENT_NODE_JOINED: NodeJoinedPayload,
    telemetry.EVENT_NODE_CONNECTED: NodeConnectedPayload,
    telemetry.EVENT_NODE_DISCONNECTED: NodeDisconnectedPayload,
    telemetry.EVENT_NODE_UNREACHABLE: NodeUnreachablePayload,
    telemetry.EVENT_NODE_FENCED: NodeFencedPayload,
    telemetry.EVENT_NODE_UNFENCED: NodeUnfencedPayload,
    telemetry.EVENT_NODE_LOCKED: NodeLockedPayload,
    telemetry.EVENT_NODE_UNLOCKED: NodeUnlockedPayload,
    telemetry.EVENT_NODE_FORGOTTEN: NodeForgottenPayload,
    telemetry.EVENT_NODE_SPEC_OVERTAKEN: NodeSpecOvertakenPayload,
    telemetry.EVENT_NODE_MEMORY_LOW: NodeMemoryLowPayload,
    telemetry.EVENT_ROLLOUT_STARTED: RolloutStartedPayload,
    telemetry.EVENT_ROLLOUT_PAUSED: RolloutPausedPayload,
    telemetry.EVENT_ROLLOUT_HALTED: RolloutHaltedPayload,
    telemetry.EVENT_ROLLOUT_ENDED: RolloutEndedPayload,
    telemetry.EVENT_APPROVAL_WAITING: ApprovalWaitingPayload,
    telemetry.EVENT_APPROVAL_SET_PROPOSED: ApprovalSetProposedPayload,
    telemetry.EVENT_DISPATCH_PAUSED: DispatchPausedPayload,
    telemetry.EVENT_DISPATCH_RESUMED: DispatchResumedPayload,
    telemetry.EVENT_COMMAND_FINISHED: CommandFinishedPayload,
    telemetry.EVENT_INSTANCE_CHANGED: InstanceChangedPayload,
    telemetry.EVENT_INSTANCE_FAILED: InstanceFailedPayload,
    telemetry.EVENT_INSTANCE_CONFIRMED: InstanceConfirmedPayload,
    telemetry.EVENT_INSTANCE_CONNECTION_LIMIT_REACHED: InstanceConnectionLimitReachedPayload,
    telemetry.EVENT_INSTANCE_GUEST_AGENT_FAILED: InstanceGuestAgentFailedPayload,
    telemetry.EVENT_INSTANCE_WORKFLOW_CHANGED: InstanceWorkflowChangedPayload,
    telemetry.EVENT_BACKUP_OVERDUE: BackupOverduePayload,
    telemetry.EVENT_BACKUP_DAMAGED: BackupDamagedPayload,
    telemetry.EVENT_MACHINE_FAILED: MachineFailedPayload,
    telemetry.EVENT_BOOKING_CHANGED: BookingChangedPayload,
    telemetry.EVENT_BOOKING_AT_RISK: BookingAtRiskPayload,
    telemetry.EVENT_BOOKING_GPUS_CHANGED: BookingGpusChangedPayload,
    telemetry.EVENT_BOOKING_END_CHANGED: BookingEndChangedPayload,
    telemetry.EVENT_CLUSTER_CHANGED: ClusterChangedPayload,
    telemetry.EVENT_INSTANCE_SETTINGS_CHANGED: InstanceSettingsChangedPayload,
    telemetry.EVENT_INSTANCE_IMPORT_BEGUN: InstanceImportBegunPayload,
    telemetry.EVENT_INSTANCE_IMPORT_FINISHED: InstanceImportFinishedPayload,
    telemetry.EVENT_INSTANCE_TRANSFERRED: InstanceTransferredPayload,
    telemetry.EVENT_ADDRESS_MOVED: AddressMovedPayload,
    telemetry.EVENT_REVERSE_DNS_CHANGED: ReverseDnsChangedPayload,
    telemetry.EVENT_ADDRESS_BLOCKED: AddressBlockedPayload,
    telemetry.EVENT_ADDRESS_UNBLOCKED: AddressUnblockedPayload,
    telemetry.EVENT_VOLUME_CHANGED: VolumeChangedPayload,
    telemetry.EVENT_MACHINE_HANDED_OVER: MachineHandedOverPayload,
    telemetry.EVENT_MACHINE_TAKEN_BACK: MachineTakenBackPayload,
    telemetry.EVENT_CUSTOMER_CHANGED: CustomerChangedPayload,
    telemetry.EVENT_PLAN_CHANGED: PlanChangedPayload,
    telemetry.EVENT_PRICES_CHANGED: PricesChangedPayload,
    telemetry.EVENT_LEDGER_DAY_CLOSED: LedgerDayClosedPayload,
    telemetry.EVENT_LEDGER_CREDITED: LedgerCreditedPayload,
    telemetry.EVENT_TRAFFIC_THRESHOLD_REACHED: TrafficThresholdReachedPayload,
    telemetry.EVENT_SPENDING_THRESHOLD_REACHED: SpendingThresholdReachedPayload,
    telemetry.EVENT_DUPLICATE_SESSION: DuplicateSessionPayload,
    telemetry.EVENT_NODE_QUARANTINED: NodeQuarantinedPayload,
    telemetry.EVENT_NODE_REVOKED: NodeRevokedPayload,
    telemetry.EVENT_SUPERSEDED_CERTIFICATE: SupersededCertificatePayload,
    telemetry.EVENT_RESULT_NOT_ATTESTED: ResultNotAttestedPayload,
    telemetry.EVENT_REPORT_NOT_ATTESTED: ReportNotAttestedPayload,
}
"""The model of `payload` for each `type`."""
