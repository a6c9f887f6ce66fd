"""The inputs, stored progress and decisions of the steps of a machine's workflow. `steps` has the rules.

A workflow inspects, checks, deploys or wipes one bare-metal machine. It boots the machine from the network into a
ramdisk, a Linux system in memory that runs our daemon, bcd. The site agent is the daemon that serves these boots and
talks to BMCs and switches. It boots only machines that have a boot lease. A node is an installed system that runs bcd.
A tenant is the customer who rents the machine.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from typing import Final, TypeAlias

from bettercompute.delivery.commands import CommandState
from bettercompute.metal.checks import Check
from bettercompute.pki.attestation import Attestation
from bettercompute.protocol.kinds import MINUTE_MS
from bettercompute.rollouts.workflows import WorkflowState, WorkflowType

__all__ = [
    "BOOT_MS",
    "REBOOTS_MAX",
    "SILENCE_MS",
    "Agent",
    "Command",
    "Decision",
    "Effect",
    "End",
    "Findings",
    "GoTo",
    "Order",
    "Progress",
    "Seen",
    "Step",
    "System",
    "SystemKind",
    "Wait",
]

REBOOTS_MAX: Final = 3
BOOT_MS: Final = 20 * MINUTE_MS
"""Large machines take this long to boot."""
SILENCE_MS: Final = 2 * MINUTE_MS
"""How long a step waits for a site agent or a ramdisk that is offline, or for a dead session to end."""


class Step(StrEnum):
    """The current step of a workflow. START is the last: the machine leaves the ramdisk and starts from its disk."""

    PREPARE = "prepare"
    BOOT = "boot"
    CONSOLE = "console"
    CHECK = "check"
    WIPE = "wipe"
    WRITE = "write"
    START = "start"


@dataclass(frozen=True, slots=True, kw_only=True)
class Order:
    """The operator's request for one machine: the parameters of its workflow."""

    action: WorkflowType
    name: str
    agent_id: str
    interrupt: bool = False
    """The machine may be restarted even if it is in use."""
    stay: bool = False
    """The machine stays in the ramdisk afterwards, so that operators can run programs in it."""
    wipe_ms: int = 0
    """The timeout of its wipe. 0: nothing is wiped."""
    all_disks: bool = False
    """The request includes every disk of the machine."""
    completes: bool = False
    """The request includes every disk that earlier wipes have not erased.

    This completes the erasure only if the machine has been off since those wipes.
    """
    disk_bytes: int = 0
    """The size of the smallest requested disk."""
    mirror: bool = False
    held: bool = False
    """Approvers have signed the commands in advance, so no command can be issued a second time."""
    reboots_max: int = REBOOTS_MAX
    bmc: bool = False
    """The machine is restarted by its BMC, whatever it runs."""
    tenant: str = ""
    """The customer who gets the machine."""
    with_bcd: bool = True
    """The deployed system runs bcd, so the workflow waits for it to join."""
    rented: bool = False
    """The machine had a tenant when the workflow was requested."""
    frees: bool = False
    """The wipe leaves no data on any disk, so a rented machine is released from its tenant."""
    secure_boot: bool = False
    """The machine boots through shim and GRUB."""
    port_requests: Mapping[str, str] = field(default_factory=dict)
    """The requests that move the switch port: the text that each response must contain, by request name."""
    ends_off: bool = False
    """The machine leaves the ramdisk by powering off, because its switch port is moved afterwards."""
    burn_in_ms: int = 0
    like: str = ""
    """The name of a reference machine that should have the same parts. `like_parts` has its count of each part."""
    like_parts: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """The stored state of a workflow. Fields may only be added, because another release may read it."""

    step: Step
    since_ms: int
    """When the step began."""
    leased: bool = False
    """The site agent has confirmed the lease."""
    boots: int = 0
    """How often the site agent has served the ramdisk to the machine."""
    boot_step: str = ""
    """What the machine fetched last from the site agent."""
    asked_boot_id: str = ""
    """The boot id of the system that the workflow last tried to restart or power off."""
    reboots: int = 0
    """How often its node was taken down."""
    cycles: int = 0
    """How often its BMC was asked to boot it from the network."""
    awaits_bmc: bool = False
    """The last command is for the BMC, and its result has not been recorded yet."""
    bmc_ms: int = 0
    """When the last BMC command was sent, or its result recorded."""
    override: bool = False
    """The BMC may have a boot override, and can be asked to clear it."""
    found_off: bool = False
    """The machine was off before the workflow's first power command."""
    secure_boot: bool = False
    """The BMC has reported that Secure Boot is on."""
    power_checks: int = 0
    """How often the BMC was asked whether the machine has switched itself off."""
    revoked: bool = False
    """The node of the overwritten system was revoked."""
    differences: tuple[str, ...] = ()
    """How the hardware differs from the last inspection, a sentence for each difference."""
    wiped: bool = False
    written: bool = False
    """A disk may have been changed."""
    begun_again: bool = False
    """An interrupted wipe or write has sent the workflow back to BOOT. That is allowed only once."""
    leaving: bool = False
    """The workflow's own ramdisk was told to reboot or power off."""
    cancellation: str = ""
    """Says who has cancelled it. Empty: nobody has."""
    port_step: str = ""
    """The command of `port_steps` that was made last, or where the switch port has arrived."""
    port_tries: int = 0
    port_ms: int = 0
    """When that command was made."""
    offs: int = 0
    """How often its BMC was asked to switch it off."""
    ending: tuple[str, ...] = ()
    """The final state, reason and message of the workflow, saved while the port returns to the tenant's network."""
    checks: tuple[Check, ...] = ()
    """The verdicts of a check so far."""
    silent_ms: int = 0
    """Since when the ramdisk has been offline after the end of a burn-in. 0: it is online."""
    trouble: tuple[str, ...] = ()
    """(reason, message) if a check got no usable verdicts. It fails once the machine has left the ramdisk."""


class SystemKind(Enum):
    """What a machine runs: this workflow's ramdisk, the ramdisk of another workflow, or an installed node."""

    OWN_RAMDISK = auto()
    OTHER_RAMDISK = auto()
    NODE = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class System:
    """The ramdisk or node that is connected from the machine.

    A tenant's node does not count, because the tenant could have copied its key to another computer.
    """

    kind: SystemKind
    boot_id: str
    can_reboot: bool = True
    predates_command: bool = False
    """Its session began before the last command ended."""
    can_check: bool = False
    """Its daemon supports the command `machine.check`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Agent:
    """The site agent, and what it last reported of this workflow's lease."""

    connected: bool
    serves: bool = False
    """The agent has applied the boot lease of this workflow."""
    failure: str = ""
    """Why it cannot apply its leases."""
    boots: int = 0
    boot_step: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Command:
    """The command that the workflow made last."""

    state: CommandState
    kind: str = ""
    reason: str = ""
    message: str = ""
    sent: bool = True
    attestation: Attestation = Attestation.NONE
    image_bytes: int = 0
    """This field and the next come from the result of `boot.prepareRamdisk`."""
    signed_loaders: bool = False
    power_before: str = ""
    """This field and the next two come from the result of a BMC command."""
    power: str = ""
    secure_boot: bool = False
    http_status: int = 0
    """This field and the next come from the response of a switch."""
    http_body: str = ""
    checks: tuple[Check, ...] = ()
    """From the result of `machine.check`."""
    stage: str = ""
    """The stage that the command last reported."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Findings:
    """How the inventory of this boot compares with what is known of the machine."""

    differences: tuple[str, ...] = ()
    other_serial: str = ""
    """The machine's serial, if it is not the one that the operator gave."""
    parts: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Seen:
    """The current observations on which a running workflow decides."""

    now_ms: int
    agent: Agent | None
    """None: the site agent was removed with `nodes forget`."""
    system: System | None = None
    command: Command | None = None
    findings: Findings | None = None
    """None: the workflow's ramdisk has not sent its inventory."""
    joined: bool = False
    """The deployed system has joined with its credential, and is connected."""
    root_on_array: bool | None = None
    """None: the deployed system has not sent its inventory."""
    old_node_connected: bool = False
    """The node of the system that is being overwritten or wiped still has a session."""
    rented: bool = False
    """The machine has a tenant now."""
    has_instances: bool = False
    """The machine's node has instances or bookings, and the order would destroy them."""
    cancellation: str = ""
    """Says who has asked to cancel the workflow. Empty: nobody has."""
    void: tuple[str, str] | None = None
    """The reason and the message if the request has become invalid."""
    misfit: tuple[str, str] | None = None
    """(reason, message) if the last inspection shows that the prepared image would not boot on this machine."""
    console: Check | None = None
    """The verdict on its serial console. None: there is none yet."""
    earlier_checks: tuple[Check, ...] = ()
    """The verdicts of its last check, without the failures that an admin has cleared."""


class Effect(Enum):
    """An action that the caller carries out for a decision. Leases are not effects: they follow from the step."""

    CANCEL_COMMAND = auto()
    REBOOT_NODE = auto()
    CYCLE_POWER = auto()
    """Have the BMC boot the machine from the network once."""
    CLEAN_UP = auto()
    """Have the BMC clear the boot override."""
    READ_POWER = auto()
    NOTE_BMC = auto()
    """Store what the last command has learned of the BMC."""
    MOVE_PORT = auto()
    """Send the command that the new progress names as its `port_step`."""
    RESTART_RAMDISK = auto()
    """End the ramdisk of an earlier workflow."""
    ACCEPT_HARDWARE = auto()
    WIPE = auto()
    RECORD_ERASURE = auto()
    FREE = auto()
    """Release the machine from its tenant."""
    HAND_OVER = auto()
    """Assign the machine to `Order.tenant`."""
    WRITE = auto()
    ADMIT_SYSTEM = auto()
    """Mark the machine as deployed. If the system has bcd, turn its credential into a join token."""
    LEAVE_RAMDISK = auto()
    POWER_OFF = auto()
    """Leave the ramdisk by switching the machine off."""
    MARK_WIPED = auto()
    MARK_FAILED = auto()
    REVOKE_NODE = auto()
    FORGET_NODE = auto()
    TRY_CONSOLE = auto()
    """Test the serial console: the ramdisk prints a marker, which must appear in the BMC's console output."""
    CHECK = auto()


@dataclass(frozen=True, slots=True)
class Wait:
    """The decision to do nothing yet."""

    message: str = ""
    """What an operator should know meanwhile."""
    due: bool = False
    """Poll again soon: a report, an inventory or a verdict is expected, and will not wake the controller."""


@dataclass(frozen=True, slots=True)
class GoTo:
    """Store this progress, with these effects."""

    progress: Progress
    effects: tuple[Effect, ...] = ()


@dataclass(frozen=True, slots=True)
class End:
    """The workflow is over. Its lease ends, and its open commands are cancelled."""

    state: WorkflowState
    reason: str = ""
    message: str = ""
    effects: tuple[Effect, ...] = ()
    checks: tuple[Check, ...] = ()
    """The verdicts to store for the machine. Empty: the verdicts of its last check are kept."""


Decision: TypeAlias = Wait | GoTo | End
