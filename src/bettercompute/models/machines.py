"""Physical machines, their BMCs, and their inspections, deployments and wipes. See docs/metal/metal.md.

A machine is a physical server. A site agent is the daemon that boots the machines of one data center from the network,
and talks to their BMCs. The ramdisk is the system that a machine boots in this way. It inspects (reports the hardware),
checks (tests the hardware), deploys (writes an image) or wipes. A rollout runs one such action on many machines, and a
workflow is its work on one of them. A tenant is the customer who rents a machine. A rotation changes a BMC's password.
`bcd` is our daemon, and a node is a server that runs it.
"""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field, StringConstraints

from bettercompute.metal.actions import Action, Start, WipeLevel
from bettercompute.models.fields import AnyCase, Body, LowerText, NodeId, Storable, Text
from bettercompute.models.model import Model, OneOf, Time
from bettercompute.models.nodes import Selector
from bettercompute.models.occupancy import OccupancyShape
from bettercompute.models.rollouts import RolloutShape, Share
from bettercompute.models.secret_fields import Secret

__all__ = [
    "AddAnswer",
    "AddRequest",
    "BmcCommand",
    "CheckResultShape",
    "ClearRequest",
    "ConfirmAnswer",
    "ConfirmRequest",
    "ConfirmedShape",
    "DiskShape",
    "ErasedDisk",
    "ErasureShape",
    "FaultShape",
    "HardwareSummary",
    "ListAnswer",
    "ListRequest",
    "ListedShape",
    "MachineDetails",
    "MachineEntry",
    "MachineRolloutAnswer",
    "MachineShape",
    "MachineWorkflow",
    "NewMachineRollout",
    "PlannedImage",
    "PlannedShape",
    "PowerRequest",
    "RotateRequest",
    "UnknownMachineShape",
    "VerdictShape",
]


# No length limit here: the service checks the length, so that its error can name the machine.
_Value = Annotated[str, Storable]


class MachineEntry(Body):
    """A machine to add or update. An absent field keeps what is stored, and an empty one clears it."""

    name: LowerText
    """Its host name, which is also the id of its node."""
    mac: Text | None = None
    """The MAC address that it boots from. A new machine needs one."""
    serial: _Value | None = None
    """The serial number of its chassis, as the supplier gives it."""
    site: LowerText | None = None
    """The site (data center) that it is in. Default: the only site that has a site agent."""
    agent: LowerText | None = None
    """The site agent that boots it. Default: its current agent, or else its site's agent if there is only one."""
    bmc: Secret[_Value | None] = None
    """`HOST`, `redfish+https://HOST[:PORT]` or `ipmi://HOST[:PORT]`."""
    bmc_user: _Value | None = None
    """The account on its BMC."""
    bmc_password: Secret[_Value | None] = None
    """The password, or a `vault://` reference to it."""
    labels: dict[_Value, _Value | None] = Field(default_factory=dict)
    """The labels that its node gets when the machine is deployed. Omitted keys are kept, and null removes one."""
    variables: dict[_Value, _Value | None] = Field(default_factory=dict)
    """The values that replace `${KEY}` in a network configuration. Omitted keys are kept, and null removes one."""
    kernel_args: _Value | None = None
    """Kernel arguments for the ramdisk, such as `nomodeset iommu=pt`. Only arguments for hardware are accepted."""
    tagged_vlan: int | None = None
    """The VLAN in which its boot network is tagged. 0: it is untagged."""
    secure_boot: bool | None = None
    """Its firmware has Secure Boot on, so it boots by the signed shim and GRUB."""
    port_profile: LowerText | None = None
    """The port profile that moves its switch port between networks when it is rented out and taken back."""


class ListRequest(Body):
    """A supplier's list, as a spreadsheet saves or copies it."""

    text: Secret[_Value]
    """Up to 5,000 rows below a row of titles, separated by commas, semicolons or tabs."""
    columns: dict[Text, Text] = Field(default_factory=dict)
    """Maps column titles that are not recognized to fields, such as `{"NIC1 MAC": "mac"}`."""


class AddRequest(Body):
    """Up to 5,000 machines, as `machines` or as the `text` of a list. All are stored, or none."""

    machines: list[MachineEntry] | None = None
    """The machines, field by field. Give these or `text`."""
    text: Secret[_Value | None] = None
    """A supplier's list, as `POST /v1/machine-lists` reads it."""
    columns: dict[Text, Text] = Field(default_factory=dict)
    """For `text`: maps column titles that are not recognized to fields, such as `{"NIC1 MAC": "mac"}`."""
    replace_passwords: bool = False
    """Replace stored BMC passwords. Otherwise they are kept, because they may be newer than the supplier's."""
    dry_run: bool = False
    """Only say what would be done."""
    forget_password: bool = False
    """Also replace passwords that a rotation has generated. Nobody has a copy of them."""


class AddAnswer(Model):
    """The names of the machines, by what has happened to them."""

    added: list[str]
    """Those that were not known."""
    updated: list[str]
    """Known ones of which something has changed."""
    unchanged: list[str]
    """Known ones that were already as given."""
    needs_inspection: list[str]
    """Updated machines that must be inspected again, because their last inspection did not see the new MAC address or
    serial."""
    kept_passwords: list[str] = Field(default_factory=list)
    """Those whose stored password stays in place of the one given, because `replace_passwords` is not set."""
    unconfirmed: list[str] = Field(default_factory=list)
    """Added ones that an admin must confirm, because a restored database may have lost them with their rentals."""


class ConfirmRequest(Body):
    """A confirmation of whose data is on some machines.

    Without `tenant` and `own`, each machine is confirmed as it is listed now. Either all are confirmed, or none.
    """

    machines: list[NodeId]
    """The names of up to 5,000 machines."""
    tenant: Annotated[str, StringConstraints(min_length=1), Storable] | None = None
    """The customer who rents them. This can replace another customer only on a machine that is unconfirmed."""
    own: bool = False
    """The provider's own system was deployed on them, rather than a customer's."""
    why: Text = ""
    """The reason, for the audit log."""
    dry_run: bool = False
    """Only say what would be recorded."""


class ConfirmedShape(Model):
    """A machine after its confirmation."""

    name: str
    """The machine's name."""
    state: Annotated[str, OneOf("store.machines:MachineState")]
    """What is known of its disks."""
    tenant: str | None
    """The customer who has it. Null: none."""
    former_tenant: str | None
    """The customer who was listed before. Null: none."""
    changed: bool
    """False: it was already confirmed with these values."""


class ConfirmAnswer(Model):
    """What a confirmation has recorded."""

    machines: list[ConfirmedShape]
    """Each machine of the request, by name."""


class ListedShape(Model):
    """A row of a list, without its password."""

    line: int
    """Its line in the text, counted from 1."""
    name: str
    """Its host name, which is also the id of its node."""
    mac: str
    """The MAC address that it boots from. This field, like the others, is empty if the list does not give it."""
    serial: str
    """The serial number of its chassis."""
    site: str
    """The site (data center) that it is in."""
    agent: str
    """The site agent that boots it."""
    bmc: str
    """The address of its BMC."""
    bmc_user: str
    """The account on its BMC."""
    has_password: bool
    """The list gives a password for its BMC."""
    labels: dict[str, str]
    """The labels that its node gets when the machine is deployed."""
    variables: dict[str, str]
    """The values that replace `${KEY}` in a network configuration."""
    kernel_args: str = ""
    """Kernel arguments for the ramdisk, the system that it boots from the network."""
    tagged_vlan: int | None = None
    """The VLAN in which its boot network is tagged. Null: the list does not say."""
    secure_boot: bool | None = None
    """Its firmware has Secure Boot on. Null: the list does not say."""
    port_profile: str = ""
    """The port profile that moves its switch port between networks."""


class FaultShape(Model):
    """What is wrong with a line. Line 0 is the whole list."""

    line: int
    """The line in the text, counted from 1."""
    message: str
    """A sentence that names the value and the fix."""


class ListAnswer(Model):
    """The result of parsing a supplier's list. The list can be added if it has no faults."""

    machines: list[ListedShape]
    """The rows that could be read."""
    faults: list[FaultShape]
    """What keeps it from being added."""
    ignored_columns: list[str]
    """The column titles that match no field. Use `columns` to map them to fields."""


class MachineWorkflow(Model):
    """The latest inspection, deployment or wipe of a machine."""

    rollout_id: str
    """The rollout that it is a part of."""
    type: str
    """`inspect`, `check`, `deploy` or `wipe`."""
    state: Annotated[str, OneOf("rollouts.workflows:WorkflowState")]
    """It has ended unless this is `waiting` or `running`."""
    step: str
    """`prepare`, `boot`, `console`, `check`, `wipe`, `write` or `start`: where it is or ended. Empty: not started."""
    step_started_at: Time | None
    """When it came to `step`. Null: it has not started."""
    boots: int
    """How often the machine has booted from the network for it."""
    reason: str
    """A code for programs that says why it has failed or was skipped. Empty: nothing is wrong."""
    message: str
    """A sentence about `reason`."""
    disks: list[str]
    """The serials of the disks that it writes."""
    differences: list[str]
    """How the hardware differed from the previous inspection."""
    wipes: bool = False
    """It has the step `wipe`. A deployment may leave that out."""


class MachineShape(Model):
    """A machine."""

    name: str
    """Its host name, which is also the id of its node."""
    mac: str
    """The MAC address that it boots from."""
    site: str
    """The site (data center) that it is in."""
    agent: str
    """The site agent that boots it. Empty: its site had none, or several, when it was added."""
    serial: str
    """The serial number of its chassis, as it was added. Empty: none was given."""
    labels: dict[str, str]
    """Selectors choose it by these, and its node gets them when it is deployed."""
    state: Annotated[str, OneOf("store.machines:MachineState")]
    """What is known of its disks. `failed`: writing began and did not finish."""
    image: str
    """The name of the image that was deployed on it. Empty: none."""
    tenant: str | None = None
    """The customer whose data its disks may hold. Null: none."""
    power: str = ""
    """`on` or `off`, as its BMC said at `power_at`. Empty: it was never asked."""
    power_at: Time | None = None
    """When its BMC last said whether it is on. Null: never."""
    node_state: str | None
    """The state of the node with its name. Null: there is no such node."""
    in_ramdisk: bool
    """It runs the ramdisk (the system that it boots from the network), and the ramdisk is connected."""
    step: str
    """The step of its running workflow. Empty: none is running."""
    boot_step: str
    """What it has fetched last from its site agent, while its workflow runs or after its boot has failed."""
    workflow: MachineWorkflow | None
    """What is being done with it, or was done last. Null: nothing lately."""
    unconfirmed: bool = False
    """The database was restored, so `state` and `tenant` may be wrong. No workflow runs until an admin confirms it."""
    rented_since: Time | None = None
    """Since when its customer is billed for it. Null: it is not handed over, or its wipe has begun."""
    check_failed: bool = False
    """It has failed its check, so it is not rented out until a check passes or an admin clears the failure."""


class VerdictShape(Model):
    """The verdict on one thing that was checked."""

    name: str
    """`bmc`, `boot-override`, `ramdisk`, `hardware`, `parts`, `console`, `smart`, `purge` or `burn-in`."""
    subject: str
    """The part, such as a disk. Empty: the machine."""
    outcome: Annotated[str, OneOf("metal.checks:Outcome")]
    """`skipped`: it could not be tried. Only `failed` keeps the machine from customers."""
    reason: str
    """A code for programs, such as `disk-failing`. Empty if the outcome is `ok`."""
    message: str
    """What was seen, with the fix."""


class CheckResultShape(Model):
    """What the last check of a machine has found."""

    outcome: str
    """`passed`, `failed`, or `cleared`: it has failed, and an admin has accepted that."""
    checked_at: Time
    """When the check ended."""
    rollout_id: str
    """The rollout that it was a part of."""
    burn_in_ms: int
    """The burn-in that was asked for. 0: none."""
    cleared_by: str | None
    """The admin who has cleared its failure. Null: nobody."""
    checks: list[VerdictShape]
    """The verdicts of this check, and the failures of earlier checks that this one did not test again."""


class ClearRequest(Body):
    """Accept a machine although its check has failed."""

    why: Text = ""
    """The reason, for the audit log."""


class DiskShape(Model):
    """A disk, as the last inspection found it."""

    id: str
    """The value for `disks` of a rollout: its serial, or its WWN if the serial is missing or not unique."""
    serial: str
    """The serial number that the disk reports. Empty: none."""
    wwn: str
    """Its World Wide Name. Empty: none."""
    model: str
    """The product's name, as the disk reports it."""
    size_bytes: int
    """Its whole capacity."""
    transport: str
    """How it is attached, such as `nvme`, `sata`, `sas` or `usb`. Empty: it is not known."""
    removable: bool
    """The kernel counts it as a removable medium."""
    logical_block_bytes: int = 0
    """The size of its sectors. 0: it is not known."""


class HardwareSummary(Model):
    """What the last inspection found besides disks."""

    vendor: str
    """The maker of the machine, as its firmware says."""
    product: str
    """The maker's name for the model."""
    serial: str
    """The serial number that its firmware reports."""
    processors: list[str]
    """The model in each socket."""
    cores: int
    """The physical cores of all CPUs together."""
    memory_bytes: int
    """The size of all its memory modules, or else what the kernel sees."""
    gpus: list[str]
    """The model of each GPU."""
    mac_addresses: list[str]
    """The MAC addresses of all its network ports."""


class MachineDetails(MachineShape):
    """A machine with all that is known of it."""

    variables: dict[str, str]
    """The values that replace `${KEY}` in a network configuration."""
    bmc: str
    """The address of its BMC. Empty: it has none."""
    bmc_user: str
    """The account on its BMC."""
    has_password: bool
    """A password for its BMC is stored. No route shows it."""
    bmc_certificate_sha256: str = ""
    """The SHA-256 of the BMC's pinned certificate, in hexadecimal. Empty: none is pinned."""
    rotation_open: bool = False
    """A change of the BMC's password has not been confirmed, so both the old and the new password are kept."""
    ramdisk_node: str
    """Its id as a node while it runs the ramdisk."""
    created_at: Time
    """When it was added."""
    created_by: str
    """The name of the token or user that added it."""
    inspected_at: Time | None
    """When the ramdisk last reported its hardware. Null: never."""
    uuid: str
    """The UUID that its firmware reports. Empty: it was not inspected."""
    firmware: str
    """`bios` or `uefi`. Empty: it was not inspected."""
    disks: list[DiskShape]
    """What the last inspection found. Empty: it was not inspected."""
    hardware: HardwareSummary | None
    """The rest of what the last inspection found. Null: it was not inspected."""
    password_sought: bool = False
    """The database was restored, and no login has shown yet which password its BMC has."""
    kernel_args: str = ""
    """Kernel arguments for the ramdisk, the system that it boots from the network."""
    tagged_vlan: int = 0
    """The VLAN in which its boot network is tagged. 0: it is untagged."""
    secure_boot: bool = False
    """It boots by the signed shim and GRUB."""
    port_profile: str = ""
    """The port profile that moves its switch port between networks. Empty: none."""
    port_at_boot: bool = False
    """A workflow may have left its switch port in the boot network."""
    check: CheckResultShape | None = None
    """What its last check has found. Null: it was never checked."""


class UnknownMachineShape(Model):
    """A machine that has asked to boot from the network, and that nobody has added."""

    mac: str
    """The MAC address that it asked from."""
    uuid: str
    """The UUID that its firmware sent. Empty: none."""
    site: str
    """The site of `agent`."""
    agent: str
    """The site agent that has heard it."""
    firmware: str
    """`bios` or `uefi`. Empty: it is no x86 machine that boots by PXE."""
    first_seen_at: Time | None
    """By the site agent's clock. Null: that clock gave no possible time."""
    last_seen_at: Time | None
    """When it last asked, by the same clock."""


class ErasedDisk(Model):
    """A disk that was wiped."""

    serial: str
    """The serial number that the disk reported. Empty: none."""
    wwn: str
    """Its World Wide Name. Empty: none."""
    model: str
    """The product's name, as the disk reported it."""
    size_bytes: int
    """Its whole capacity."""
    method: str
    """How it was wiped, such as `overwrite` or `nvme-sanitize-crypto`."""
    duration_ms: int
    """How long the wipe of this disk took."""


class ErasureShape(Model):
    """The record of a wipe. The ramdisk has signed its level, its disks and the machine's identifiers."""

    command_id: str
    """The command that wiped the disks, which also identifies this record."""
    machine: str
    """The name that the machine had."""
    uuid: str
    """The UUID that its firmware reported."""
    serial: str
    """The serial number that its firmware reported."""
    mac_addresses: list[str]
    """The MAC addresses of its network ports."""
    level: str
    """`signatures`, `clear` or `purge`. Only the last two leave no data. Empty: this release does not know it."""
    disks: list[ErasedDisk]
    """Every disk that was wiped."""
    tenant: str | None
    """The customer who had the machine. Null: none."""
    asked_by: str
    """The name of the token or user that asked for the wipe."""
    started_at: Time
    """When the command began."""
    ended_at: Time
    """When the last disk was done."""
    verified: bool
    """The key of `certificate` has signed this record, and the certificate belongs to the machine's ramdisk."""
    signed_update: str
    """The ramdisk's `CommandUpdate`, in base64."""
    certificate: str
    """The ramdisk's certificate, as PEM."""


class PowerRequest(Body):
    """What a BMC is to do."""

    action: Literal["status", "on", "off", "soft-off", "cycle"]
    """`status` only reads. `soft-off` asks the system to shut down, and `off` and `cycle` cut the power."""
    accept_certificate: bool = False
    """Pin the certificate that the BMC shows now, and send it the password. Only for admins."""
    interrupt: bool = False
    """Also switch off a machine that has instances or bookings, is unconfirmed, or runs its own site agent."""


class RotateRequest(Body):
    """The password that a BMC is to take."""

    password: Secret[str | None] = None
    """The new password. Default: a derived one, which is shown to nobody."""
    factory_password: bool = False
    """Proceed even if the BMC demands a new password before it answers anything. The check that the BMC belongs to this
    machine can then be made only after the change."""


class BmcCommand(Model):
    """A command for the machine's site agent. `GET /v1/commands/{command_id}` has its result."""

    command_id: str
    """Read the result with it, or cancel the command."""
    batch_id: str
    """The batch that holds the command, which is what approvers sign."""
    approvals_required: int
    """How many approvers must sign before it is sent. 0: none."""
    agent: str
    """The site agent that talks to the BMC."""
    agent_connected: bool
    """False: the command waits for the site agent."""
    gives_up_after_ms: int
    """The time until it has expired or timed out."""
    affects: str = ""
    """The instances, bookings and rentals that it disturbs, in one line. Empty: none."""


_Lines = Annotated[str, Storable]  # a text that PostgreSQL can store, without the length limit of `Text`
_Disks = Annotated[list[Text], Field(max_length=256)]


class NewMachineRollout(Body):
    """An action and its machines.

    Send it with `dry_run` first and review the plan. Then send it with the plan's machine names and disk serials.
    """

    action: Annotated[Action, AnyCase]
    """An inspection or a check changes no disk. A deployment writes an image, and a wipe erases disks."""
    machines: list[NodeId] | None = None
    """Their names. Give these, `selector` or `all`."""
    selector: Selector | None = None
    """The labels of the machines, such as `rack=r7,state=inspected`."""
    all: bool = False
    """Take every machine."""
    image: Text = ""
    """For a deployment: the name of the image."""
    image_sha256: Annotated[str, StringConstraints(pattern="^([0-9a-fA-F]{64})?$")] = ""
    """Refuse the request if the image has another hash, because somebody has replaced it since the dry run."""
    disks: _Disks = Field(default_factory=list)
    """Serials or WWNs, or one of `smallest` and `mirror`. By default a deployment takes the machine's only disk, and a
    wipe takes the built-in disks. For a wipe, `all` also takes the disks on USB."""
    disks_by_machine: dict[NodeId, _Disks] = Field(default_factory=dict)
    """Takes the place of `disks` for the machines that it names."""
    wipe: Annotated[WipeLevel | None, AnyCase] = None
    """For a deployment: first wipe the disks that it writes."""
    level: Annotated[WipeLevel | None, AnyCase] = None
    """For a wipe. Default: `clear`."""
    write_off: _Disks = Field(default_factory=list)
    """For a wipe of one rented machine: the serials or WWNs of disks that are gone. The machine is released although
    these disks are not wiped."""
    ssh_keys: Secret[list[_Lines]] = Field(default_factory=list)
    """For a deployment: public keys. Each text may have several, as `authorized_keys` does."""
    user_data: Secret[_Lines | None] = None
    """For cloud-init, in base64."""
    network_config: Secret[_Lines] = ""
    """For cloud-init. `${name}`, `${mac}` and `${KEY}` stand for each machine's values."""
    start: Annotated[Start, AnyCase] = Start.FIRMWARE
    """How a deployed system is started: by a reboot through the firmware, or straight from the ramdisk."""
    tenant: Annotated[str, StringConstraints(min_length=1), Storable] | None = None
    """For a deployment: the customer who gets the machines. Nothing of the provider's is put on their disks."""
    with_bcd: bool = False
    """With `tenant`: install `bcd` anyway. Its node gets no secrets."""
    stay: bool = False
    """For an inspection: remain in the ramdisk, and let it run programs as root."""
    interrupt: bool = False
    """Include machines that are in use."""
    max_concurrency: Share = "10"
    """How many machines are in progress at once: a number, or a percentage such as `10%`."""
    max_failures: Share | None = None
    """The rollout halts when more than this number or percentage have failed. By default a deployment or a wipe halts
    at the first failure, and an inspection or a check never halts."""
    canary: Share = ""
    """The machines that go first: a number, a percentage or a selector. Empty: none."""
    why: Text = ""
    """The reason, for approvers and the audit log."""
    dry_run: bool = False
    """Only return the plan."""
    burn_in_ms: Annotated[int, Field(ge=0)] = 0
    """For a check: put CPUs, memory and disks under load for this long, from 10 seconds to 72 hours. 0: do not."""
    like: LowerText = ""
    """For a check: the name of an inspected reference machine. The checked machines must have the same parts."""
    record: bool = False
    """For a check: include the requests to the hardware, and its responses, in the results of the commands."""


class PlannedShape(Model):
    """What the request means for one machine."""

    name: str
    """The machine's name."""
    disks: list[DiskShape]
    """The disks that are written or wiped."""
    left_out: list[DiskShape] = Field(default_factory=list)
    """The other writable disks, which keep their data. Empty for an inspection."""
    in_use: bool
    """It is in use, so only `interrupt` includes it."""
    skipped: str
    """The reason why it is skipped. Empty: it is not skipped."""
    message: str
    """Why it is skipped or in use."""
    warning: str
    """A consequence that the request does not show. Empty: none."""
    tenant: str | None = None
    """The customer who has it now. Null: none."""
    occupancy: OccupancyShape | None = None
    """Who depends on it now."""


class PlannedImage(Model):
    """The image that is deployed."""

    name: str
    """What the request named as `image`."""
    sha256: str
    """The digest of its file, in hex. Send it as `image_sha256` after a dry run."""
    created_by: str
    """The name of the token or user that added it."""


class MachineRolloutAnswer(Model):
    """The plan, and the rollout that carries it out."""

    rollout: RolloutShape | None
    """The rollout that has begun. Null after a dry run."""
    approvals_required: int
    """How many approvers must sign before it starts. 0: none."""
    image: PlannedImage | None
    """Null: nothing is deployed."""
    machines: list[PlannedShape]
    """The plan for each. It may be empty in the answer to a repeated request. `/v1/rollouts/ID/nodes` lists them."""
