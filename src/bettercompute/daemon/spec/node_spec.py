"""The desired state of this node, the reconcilers of its sections, and the periodic tasks whose intervals it sets.

See docs/fleet/desired-state.md, "Sections".

A *unit* is one field of the section `host`; some units run as background tasks. *Consent* is the permission for a
feature in the host's own configuration, which `check_power` tests. Some features also need the signatures of
*approvers*: people whose keys the node trusts. A *generation* is one version of the spec.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING

from bettercompute.daemon.access import check_power
from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.identity.store import IdentityStore
from bettercompute.daemon.journal.records import SPEC_DOCUMENT, SPEC_SIGNED_DOCUMENT, Write
from bettercompute.daemon.sections import SectionFailed
from bettercompute.daemon.sections.access import AccessSection
from bettercompute.daemon.sections.daemon import DaemonSection
from bettercompute.daemon.sections.devices import DevicesSection
from bettercompute.daemon.sections.host import HostSection
from bettercompute.daemon.sections.instances import InstancesSection
from bettercompute.daemon.spec.allowed_values import AllowedValues
from bettercompute.daemon.spec.periodic import Intervals
from bettercompute.daemon.spec.reconciler import DesiredState, SpecOwner
from bettercompute.delivery.spec_values import faults
from bettercompute.errors import Refused
from bettercompute.pki.quorum import NO_APPROVERS, ApproverSet
from bettercompute.protocol import messages
from bettercompute.protocol.powers import HOST_INSTANCES
from bettercompute.protocol.references import HOST_SECRET_FIELDS
from bettercompute.session.tunnels import TunnelReason
from bettercompute.world import RandomSource

if TYPE_CHECKING:
    from bettercompute.daemon.units.runner import UnitRunner


class NodeSpec:
    """The node's desired state. `on_change` is called when the state of a section has changed."""

    def __init__(
        self,
        owner: SpecOwner,
        *,
        documents: Mapping[str, bytes],
        write: Callable[..., Awaitable[None]],
        identities: IdentityStore,
        config: Callable[[], DaemonConfig],
        dice: RandomSource,
        start_unit: Callable[[str], UnitRunner] | None = None,
        approvers: Callable[[], ApproverSet] = lambda: NO_APPROVERS,
    ) -> None:
        self.on_change: Callable[[], None] = lambda: None
        self.on_devices: Callable[[], None] = lambda: None
        """Called on the event loop when the section `devices` or the consent to it may have changed."""
        self.on_site: Callable[[], None] = lambda: None
        """The same for the section `site`."""
        self.access = AccessSection()
        self.daemon = DaemonSection(configured_log=lambda: config().log)
        self._config = config
        self._identities = identities
        self._intervals = Intervals(dice)
        self._start_unit = start_unit
        self._units: dict[str, UnitRunner] = {}
        self._write = write
        self._allowed = AllowedValues(documents, approvers=approvers)
        self._refused_units: dict[str, SectionFailed] = {}
        self._instances = InstancesSection(refusal=self.instances_refusal)
        self._instances_changed: Callable[[], None] = lambda: None
        self.desired = DesiredState(
            owner,
            kept=documents.get(SPEC_DOCUMENT, b""),
            signed_sha256=documents.get(SPEC_SIGNED_DOCUMENT, b""),
            write=write,
            raise_floor=self._store_applied_generation,
            sections={
                "access": self.access,
                "daemon": self.daemon,
                "devices": DevicesSection(refusal=self.devices_refusal, signed=lambda: self.desired.signed),
                "instances": self._instances,
                "host": HostSection(config().host_root, unit_problems=self._unit_problems),
            },
        )
        self.desired.on_change = self._changed
        self.desired.on_reconcile = self._pass_to_units
        self.desired.on_taken = self._notify_section_workers  # called as soon as a new generation is stored
        self.desired.stored_with = self._approval_records

    async def allow(self, host: messages.HostSection, *, instances: bool = False) -> None:
        """Store values that approvers have signed, and apply the ones that are in the current spec.

        With `instances`, they have also approved that this node hosts instances and takes bookings.
        """
        documents = [self._allowed.allow(host)]
        if instances:
            documents.append(self._allowed.allow_instances())
        await self._write(*documents)
        self._notify_section_workers()
        self.desired.reconcile_soon()

    def host_instances(self, changed: Callable[[], None], problem: Callable[[], SectionFailed | None]) -> None:
        """Hand the section `instances` to a worker.

        `changed` is called on the event loop when the section or the consent to it may have changed. `problem` is
        called from a thread, and must not block. It returns why the whole section cannot be applied, or None.
        """
        self._instances_changed = changed
        self._instances.problem = problem

    def instances_refusal(self) -> SectionFailed | None:
        """Return why this node must not host instances: it needs the host's consent, and then the approvers."""
        return self._hosting_refusal(HOST_INSTANCES, "host instances")

    def devices_refusal(self) -> SectionFailed | None:
        """Return why this node must not hand GPUs over. One approval covers both instances and bookings."""
        return self._hosting_refusal("devices", "take bookings")

    def _hosting_refusal(self, power: str, action: str) -> SectionFailed | None:
        try:
            check_power(self._config().access, power)
        except Refused as refusal:
            return SectionFailed(refusal.reason, refusal.message)
        is_approved = self._allowed.hosts_instances()
        if is_approved:
            return None
        fix = "`better-compute approve` lists the request; if there is none, run `capacity enable` again"
        return SectionFailed(TunnelReason.APPROVAL_REQUIRED, f"approvers must let this node {action}: {fix}")

    def instances(self) -> messages.InstancesSection:
        """Return the instances of the signed spec, if the host's owner consents to instances."""
        try:
            check_power(self._config().access, "instances")
        except Refused:
            return messages.InstancesSection()
        return self.desired.instances

    def tunnel_access(self) -> messages.AccessSection:
        """Return the section `access` if the control plane has signed the spec. Otherwise return an empty one.

        A gateway could have forged an unsigned section, with keys of its own.
        """
        return self.access.current if self.desired.signed else messages.AccessSection()

    async def collect_regularly(self, first: asyncio.Task[None], collect: Callable[[], Awaitable[object]]) -> None:
        """Collect the inventory at its interval once the first collection has ended."""
        await first
        await self._intervals.regularly(
            lambda: self.daemon.inventory_interval_s or self._config().inventory_refresh_s, collect
        )

    async def report_regularly(self, report: Callable[[], None]) -> None:
        """Report the status at the interval in the spec. Without an interval, only changes are reported."""

        async def act() -> None:
            report()

        await self._intervals.regularly(lambda: self.daemon.status_interval_s, act)

    async def close(self) -> None:
        """End the units: the background tasks of the section `host`."""
        await asyncio.gather(*(unit.close() for unit in self._units.values()))

    def _approval_records(self, spec: messages.NodeSpec) -> list[Write]:
        """Return the approval records to store together with a new generation of the spec."""
        writes: list[Write] = [self._allowed.arrived(spec.host)]
        if (spec.HasField("instances") or spec.HasField("devices")) and self._allowed.hosts_instances():
            writes.append(self._allowed.allow_instances())  # the node stays a host if approvers are added later
        return writes

    def _notify_section_workers(self) -> None:
        self._instances_changed()
        self.on_devices()
        self.on_site()

    def _pass_to_units(self, body: messages.DesiredStateBody) -> None:
        """Give each unit the section `host`, or None if the unit is absent or refused, or the section is invalid."""
        self._notify_section_workers()
        host = body.full.host
        is_invalid = bool(faults(body.full, "host"))
        units_to_apply = set() if is_invalid else {field.name for field, _ in host.ListFields()}
        self._refused_units = {
            name: refusal for name in sorted(units_to_apply) if (refusal := self._unit_refusal(host, name)) is not None
        }
        units_to_apply -= self._refused_units.keys()
        # The units that need a secret are the ones that run as background tasks.
        for name in HOST_SECRET_FIELDS:
            if name in units_to_apply and name not in self._units and self._start_unit is not None:
                self._units[name] = self._start_unit(name)
        for name, unit in self._units.items():
            unit.set_desired(host if name in units_to_apply else None)

    def _unit_refusal(self, host: messages.HostSection, name: str) -> SectionFailed | None:
        """Return why a unit must not be applied: it needs the host's consent, and then the approvers."""
        unit = f"host.{name}"
        try:
            check_power(self._config().access, unit)
        except Refused as refusal:
            return SectionFailed(refusal.reason, f"{name}: {refusal.message}", unit=unit)
        if unit not in self._allowed.unapproved(host):
            return None
        fix = "`better-compute approve` lists the request; if there is none, set the value again"
        return SectionFailed(
            TunnelReason.APPROVAL_REQUIRED, f"{name}: approvers must sign this value: {fix}", unit=unit
        )

    def _unit_problems(self) -> list[SectionFailed]:
        task_problems = [problem for unit in self._units.values() if (problem := unit.problem) is not None]
        return [*self._refused_units.values(), *task_problems]

    def _changed(self) -> None:
        self._intervals.changed()
        self.on_change()

    async def _store_applied_generation(self, generation: int) -> None:
        await asyncio.to_thread(self._identities.raise_marks, applied_generation=generation)
