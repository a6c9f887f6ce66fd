"""The settings (terms) of a rollout on machines, and the commands that are built from them.

A workflow boots a physical machine into a ramdisk, to inspect, check, wipe or deploy it. `workflow.target` describes
the machine and its disks as they were when the rollout began. `target.held` has the commands that approvers sign in
advance, and `target.port_requests` has the named HTTP requests that move its switch port between the tenant's network
and the boot network.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Final, Self

from bettercompute.metal import check_steps, hardware, port_steps
from bettercompute.metal.port_requests import PortRequest
from bettercompute.metal.step_types import REBOOTS_MAX, Order
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import (
    BMC_POWER_KIND,
    HOUR_MS,
    HTTP_KIND,
    IMAGE_KIND,
    KINDS,
    LEAVE_KIND,
    MACHINE_CHECK_KIND,
    PREPARE_KIND,
    WIPE_KIND,
)
from bettercompute.protocol.limits import MAX_TIMEOUT_MS
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.rollouts.workflows import WorkflowType
from bettercompute.services.commands.planned import PlannedCommand
from bettercompute.services.machines import bmcs
from bettercompute.services.machines.requests import ERASING
from bettercompute.store import rollouts
from bettercompute.store.database import Queries
from bettercompute.store.machine_workflows import MachineWorkflow
from bettercompute.store.machines import Machine

__all__ = ["REBOOT_KIND", "Terms", "for_bmc"]

REBOOT_KIND: Final = "node.reboot"
_WIPE_MS_PER_TB: Final = 3 * HOUR_MS


@dataclass(frozen=True, slots=True, kw_only=True)
class Terms:
    """What is the same for all machines of a rollout. It is stored as the rollout's payload."""

    action: str
    ramdisk_file: Mapping[str, str]
    """`url`, `sha256` and `format`, as they were when the rollout began."""
    image: str = ""
    image_file: Mapping[str, str] | None = None
    wipe_level: str = ""
    ssh_keys: Sequence[str] = ()
    user_data_ref: str = ""
    kexec: bool = False
    """Leave the ramdisk for the deployed image by kexec, not through the firmware."""
    stay: bool = False
    """The machines stay in the ramdisk afterwards."""
    interrupt: bool = False
    """A machine may be restarted even if it is in use."""
    tenant: str = ""
    with_bcd: bool = True
    """The deployed system gets our daemon, `bcd`."""
    burn_in_ms: int = 0
    like: str = ""
    """The reference machine whose parts a check expects. `like_parts` has its count of each part."""
    like_parts: Mapping[str, int] = field(default_factory=dict)
    record: bool = False
    """For a check: save the raw requests to the hardware and its responses, for a bug report."""

    @classmethod
    async def of(cls, queries: Queries, rollout_id: str) -> Self:
        """Return the terms of a stored rollout."""
        payload, _ = await rollouts.payload_and_spec(queries, rollout_id=rollout_id)
        return cls(**{term.name: payload[term.name] for term in fields(cls) if term.name in payload})

    @property
    def payload(self) -> dict[str, Any]:
        """Return the terms as they are stored."""
        return asdict(self)

    @property
    def writing_kinds(self) -> list[str]:
        """Return the kinds that write to each machine's disks, in their order."""
        return [kind for kind, wanted in ((WIPE_KIND, self.wipe_level), (IMAGE_KIND, self.image)) if wanted]

    def kinds_to_sign(self, workflow: MachineWorkflow) -> list[str]:
        """Return the commands that approvers sign for one machine: its restart, disk writes and switch port moves.

        Each is given by its command kind or, if it belongs to a port move, by the name of its step.
        """
        target = workflow.target
        moves_port = bool(target.port_requests)
        # The keys are in the order of the result. A key is included if its value is truthy.
        wanted = {
            port_steps.OFF: moves_port and target.rented,  # powers the machine off before its port moves
            BMC_POWER_KIND: target.bmc,
            REBOOT_KIND: self.interrupt and target.has_node and not (target.bmc or target.rented),
            WIPE_KIND: self._wipe_level(workflow),
            IMAGE_KIND: self.image,
            **dict.fromkeys(sorted(target.port_requests), True),
            port_steps.ON: moves_port,
        }
        return [kind for kind in wanted if wanted[kind]]

    def order(self, workflow: MachineWorkflow) -> Order:
        """Return the parameters of one machine's workflow, for `metal.steps`."""
        target = workflow.target
        return Order(
            action=WorkflowType(self.action),
            name=workflow.name,
            agent_id=workflow.agent_id,
            interrupt=self.interrupt,
            stay=self.stay,
            wipe_ms=_wipe_ms(workflow) if self._wipe_level(workflow) else 0,
            all_disks=target.all_disks,
            # `all_disks` holds only if the disks that earlier wipes have erased are counted too.
            completes=target.completes,
            disk_bytes=min((disk["size_bytes"] for disk in target.disks), default=0),
            mirror=bool(self.image) and len(target.disks) > 1,
            held=bool(target.held),
            # A command that was signed in advance runs only once, so each such command allows one restart.
            reboots_max=len(target.held.keys() & {REBOOT_KIND, BMC_POWER_KIND}) if target.held else REBOOTS_MAX,
            bmc=target.bmc,
            tenant=self.tenant,
            with_bcd=self.with_bcd,
            rented=target.rented,
            # Erasing all disks releases a rented machine from its tenant.
            frees=target.all_disks and self.wipe_level in ERASING,
            secure_boot=target.boot_options.get("secure_boot", False),
            port_requests={name: request["expect"] for name, request in target.port_requests.items()},
            burn_in_ms=self.burn_in_ms,
            like=self.like,
            like_parts=self.like_parts,
        )

    def prepare(self, agent_id: str, deployed_mac_addresses: Sequence[str] = ()) -> PlannedCommand:
        """Return the command that makes a site agent fetch the files."""
        payload = messages.site.BootPrepareRamdiskPayload(
            ramdisk=_source(self.ramdisk_file),
            image=_source(self.image_file) if self.image_file else None,
            deployed_mac_addresses=deployed_mac_addresses,
        )
        return PlannedCommand(node_id=agent_id, kind=PREPARE_KIND, payload=payload)

    def destructive(self, kind: str, workflow: MachineWorkflow, machine: Machine) -> PlannedCommand:
        """Build the command for one item of `kinds_to_sign`: a port move, a power switch, a reboot or a disk write."""
        target = workflow.target
        if kind in target.port_requests:  # here `kind` is the name of an HTTP request that moves the switch port
            payload = PortRequest.of(target.port_requests[kind]).payload
            return PlannedCommand(node_id=workflow.agent_id, kind=HTTP_KIND, payload=payload)
        if kind in {port_steps.OFF, port_steps.ON}:
            # Power on with a cycle, which also works if the BMC has not noticed yet that the machine is off.
            action = messages.site.POWER_ACTION_OFF if kind == port_steps.OFF else messages.site.POWER_ACTION_CYCLE
            return for_bmc(BMC_POWER_KIND, workflow, machine, record=self.record, action=action)
        if kind == BMC_POWER_KIND:  # the restart into the ramdisk
            # Neither flag is set for a machine that has not been inspected yet.
            uefi = None if machine.hardware is None else machine.hardware.system.uefi
            firmware = {"bios": uefi is False, "uefi": uefi is True}
            return for_bmc(
                kind,
                workflow,
                machine,
                record=self.record,
                action=messages.site.POWER_ACTION_CYCLE,
                network_boot=True,
                **firmware,
            )
        if kind == REBOOT_KIND:
            reboot = messages.NodeRebootPayload(reason=f"{self.action} of machine {workflow.name}")
            return PlannedCommand(node_id=target.node_id, kind=kind, payload=reboot)
        return self._disk_command(kind, workflow, machine)

    def _disk_command(self, kind: str, workflow: MachineWorkflow, machine: Machine) -> PlannedCommand:
        """Return the ramdisk's command that wipes the disks, or that writes the image to them."""
        target = workflow.target
        assert machine.hardware is not None, "only an inspected machine is written"
        # The identifiers that the ramdisk must find on its machine before it writes to a disk.
        guard = hardware.guard_of(machine.hardware, workflow_id=workflow.workflow_id, mac_address=target.mac_address)
        disks = [messages.DiskTarget(**disk) for disk in target.disks]
        if kind == WIPE_KIND:
            level = messages.WipeLevel.Value(f"WIPE_LEVEL_{self._wipe_level(workflow).upper()}")
            # `whole_drives` maps each NVMe drive to erase whole to the least capacity that it must have afterwards.
            drives = [messages.DiskTarget(serial=name, size_bytes=size) for name, size in target.whole_drives.items()]
            wipe = messages.DiskWipePayload(machine=guard, disks=disks, level=level, whole_drives=drives)
            return PlannedCommand(node_id=target.ramdisk_id, kind=kind, payload=wipe, timeout_ms=_wipe_ms(workflow))
        assert self.image_file is not None, "a deployment has an image"
        write = messages.DeployImagePayload(
            machine=guard,
            disks=disks,
            image_sha256=bytes.fromhex(self.image_file["sha256"]),
            hostname=workflow.name,
            ssh_keys=self.ssh_keys,
            network_config=workflow.network_config,
            user_data_ref=self.user_data_ref,
            with_bcd=self.with_bcd,
        )
        return PlannedCommand(node_id=target.ramdisk_id, kind=kind, payload=write)

    def check(self, workflow: MachineWorkflow, *, print_mark: bool = False) -> PlannedCommand:
        """Return the command that tests the machine's parts, or that prints a marker to test its consoles."""
        burn_in_ms = 0 if print_mark else self.burn_in_ms
        payload = messages.MachineCheckPayload(
            workflow_id=workflow.workflow_id,
            burn_in_ms=burn_in_ms,
            print_mark=print_mark,
            record=self.record and not print_mark,
        )
        return PlannedCommand(
            node_id=workflow.target.ramdisk_id,
            kind=MACHINE_CHECK_KIND,
            payload=payload,
            timeout_ms=check_steps.timeout_ms(burn_in_ms),
        )

    def leave(self, workflow: MachineWorkflow, *, booted_by: str, into_image: bool, off: bool) -> PlannedCommand:
        """Return the command that ends the ramdisk which the workflow `booted_by` has booted."""
        method = messages.LEAVE_METHOD_KEXEC if self.kexec and into_image else messages.LEAVE_METHOD_FIRMWARE
        payload = messages.BootKexecPayload(
            method=messages.LEAVE_METHOD_POWER_OFF if off else method, workflow_id=booted_by
        )
        return PlannedCommand(node_id=workflow.target.ramdisk_id, kind=LEAVE_KIND, payload=payload)

    def _wipe_level(self, workflow: MachineWorkflow) -> str:
        """Return the machine's own wipe level, or else the rollout's. Empty: it is not wiped."""
        return workflow.target.wipe_level or self.wipe_level


def for_bmc(
    kind: str, workflow: MachineWorkflow, machine: Machine, *, record: bool = False, **more: Any
) -> PlannedCommand:
    """Return a command for the machine's BMC, with `more` fields in its payload."""
    bmc = bmcs.target_of(machine)
    if bmc is None:
        raise refuse(Reason.CONFLICT, "the machine has no BMC any more: begin again")
    bmc.record = record
    return PlannedCommand(node_id=workflow.agent_id, kind=kind, payload=KINDS[kind].payload(**dict(more, bmc=bmc)))


def _source(file: Mapping[str, str]) -> messages.site.ImageSource:
    return messages.site.ImageSource(url=file["url"], sha256=bytes.fromhex(file["sha256"]), format=file["format"])


def _wipe_ms(workflow: MachineWorkflow) -> int:
    """Return the timeout of the machine's wipe, which grows with its largest disk."""
    target = workflow.target
    largest_bytes: int = max((*(disk["size_bytes"] for disk in target.disks), *target.whole_drives.values()))
    return min(KINDS[WIPE_KIND].timeout_ms + _WIPE_MS_PER_TB * largest_bytes // 10**12, MAX_TIMEOUT_MS)
