"""Boot leases: the machines that a site agent may boot from the network.

A site agent is the daemon that serves network boots at a site. It ignores a machine without a lease, so that machine's
firmware goes on to its disk. The agent receives its leases in the section `site` of its spec.

Leases are not stored by themselves. They follow from the steps of running workflows, so none can outlive its workflow.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from google.protobuf.message import DecodeError

from bettercompute.metal.boot_options import BootOptions
from bettercompute.metal.boot_script import grub_script, ipxe_script
from bettercompute.metal.step_types import Agent, Step
from bettercompute.protocol import messages
from bettercompute.protocol.references import DISCOVERY_REF

__all__ = ["LEASED_STEPS", "AgentReport", "Lease", "section_of"]

LEASED_STEPS: Final = (Step.BOOT, Step.CONSOLE, Step.CHECK, Step.WIPE, Step.WRITE)
"""The steps that need a lease: the ramdisk uses it to fetch its image, and to boot again after a restart."""

_SITE_FIELD: Final = messages.NodeSpec.DESCRIPTOR.fields_by_name["site"].number
# The stages of a network boot that an agent reports. They are not a workflow's steps.
_BOOT_STEPS: Final = frozenset({"dhcp", "script", "kernel", "ramdisk", "secret"})
_FAILED: Final = frozenset({messages.SECTION_CONVERGENCE_FAILED, messages.SECTION_CONVERGENCE_UNSUPPORTED})


@dataclass(frozen=True, slots=True, kw_only=True)
class Lease:
    """The boot lease of a workflow that is in one of the `LEASED_STEPS`."""

    workflow_id: str
    mac_address: str
    not_after_ms: int
    """The deadline of its step, so that the lease ends even if the control plane is gone."""
    ramdisk_sha256: bytes
    image_sha256: bytes
    stay: bool
    """Whether the machine stays in the ramdisk, so that operators may run programs in it."""
    options: BootOptions = field(default_factory=BootOptions)


def section_of(leases: Iterable[Lease]) -> messages.site.SiteSpec:
    """Return the section `site` for one agent's leases. Equal leases give an equal section."""
    return messages.site.SiteSpec(
        boot_entries=[
            messages.site.BootEntry(
                mac_address=lease.mac_address,
                workflow_id=lease.workflow_id,
                ipxe_script=ipxe_script(lease.mac_address, lease.options),
                grub_script=grub_script(lease.mac_address, lease.options) if lease.options.secure_boot else "",
                not_after_ms=lease.not_after_ms,
                ramdisk_sha256=lease.ramdisk_sha256,
                image_sha256=lease.image_sha256,
                # The secret by which the agent requests a join string for the ramdisk.
                token_ref=DISCOVERY_REF,
                stay=lease.stay,
            )
            for lease in sorted(leases, key=lambda lease: lease.mac_address)
        ]
    )


class AgentReport:
    """A site agent's last status report, read once for all of its machines."""

    def __init__(self, report: messages.StatusReport, *, connected: bool) -> None:
        self._connected = connected
        site_states = (state for state in report.sections if state.field_number == _SITE_FIELD)
        failures = (state.message or state.reason for state in site_states if state.convergence in _FAILED)
        self._failure = next(failures, "")
        status = messages.site.SiteStatus()
        try:
            report.site.Unpack(status)
        except DecodeError:
            status.Clear()
        self._leases = {lease.workflow_id: lease for lease in status.leases}

    def about(self, workflow_id: str) -> Agent:
        """Return what the agent says about the lease of one workflow."""
        lease = self._leases.get(workflow_id, messages.site.LeaseStatus())
        return Agent(
            connected=self._connected,
            serves=workflow_id in self._leases,
            failure=self._failure,
            # How often the machine has fetched the ramdisk.
            boots=lease.ramdisks,
            boot_step=lease.last_step if lease.last_step in _BOOT_STEPS else "",
        )
