"""The instances and GPUs of a FakeDaemon: bcd's own parts on a machine in memory, and signed reports.

    daemon = FakeDaemon("host-1", dial=dial, world=world, node_key=key, host=MemoryHost(world.clock))
    daemon = FakeDaemon("gpu-1", dial=dial, world=world, node_key=key, gpus=MemoryGpus(8, seed="gpu-1"))

A *part* is the component of bcd that applies one section of the spec: `instances` or `devices`. A daemon may have both.
It advertises the capabilities `host.claims` and `gpus.claims` besides those of its profile. If its profile lacks the
section `devices`, it only lists the GPUs in its inventory and enforces no assignments, like a bcd of that release.
Unlike bcd, it verifies no spec, asks no approvers, and fakes the value of each secret: the value is the secret's name.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.devices.part import DevicesPart
from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.instances.part import InstancesPart
from bettercompute.daemon.status.conditions import Conditions
from bettercompute.delivery.commands import CommandState
from bettercompute.delivery.spec_generations import merge
from bettercompute.pki import signatures
from bettercompute.protocol import messages
from bettercompute.protocol.capabilities import is_in_report
from bettercompute.protocol.envelopes import attested_report_input, command_update_input
from bettercompute.protocol.kinds import KINDS, SNAPSHOT_KIND, encode_result, unpack_payload
from bettercompute.session.node.state import Advertised, DaemonSession
from bettercompute.testing.memory_gpus import MemoryGpus
from bettercompute.testing.memory_host import MemoryHost
from bettercompute.testing.profiles import Answer
from bettercompute.world import Clock

__all__ = ["FakeHost", "inventory_of"]


def base_report_body(session: DaemonSession, *, at_ms: int) -> messages.AttestedReportBody:
    """Return what every node states about itself in a status report."""
    hashes = sorted(session.advertised.inventory_hashes.items())
    return messages.AttestedReportBody(
        node_id=session.facts.node_id,
        boot_id=session.facts.boot_id,
        at_ms=at_ms,
        daemon_version=session.facts.daemon_version,
        applied_generation=session.advertised.applied_generation,
        spec_sha256=session.advertised.spec_sha256,
        inventory=[messages.SectionHash(name=name, sha256=digest) for name, digest in hashes],
        session_id=session.session_id,
    )


class FakeHost:
    """Runs instances and assigns GPUs to customers, from `start` until `close`.

    `report_soon` is called when the status report has changed. `knows_assignments`: the imitated release of bcd
    supports the section `devices`.
    """

    def __init__(
        self,
        host: MemoryHost | None,
        *,
        node_key: ec.EllipticCurvePrivateKey,
        clock: Clock,
        report_soon: Callable[[], None],
        gpus: MemoryGpus | None = None,
        knows_assignments: bool = True,
    ) -> None:
        self.host = host
        self.gpus = gpus
        self._knows_assignments = knows_assignments
        self._node_key = node_key
        self._clock = clock
        self._report_soon = report_soon
        self._spec = messages.NodeSpec()
        self._conditions = Conditions(clock.now_ms)
        self._conditions.changed = report_soon
        self._instances: InstancesPart | None = None
        self._devices: DevicesPart | None = None
        self._boot_id = ""

    async def start(self, boot_id: str) -> None:
        """Start the parts, unless they already run in this boot. A new boot id first simulates a reboot."""
        if self._parts() and boot_id == self._boot_id:
            return
        await self.close()
        is_first_start = not self._boot_id
        has_rebooted = not is_first_start and boot_id != self._boot_id
        for machine in (self.host, self.gpus):
            if machine is not None and has_rebooted:
                machine.reboot()
        self._boot_id = boot_id
        if self.gpus is not None and self._knows_assignments:
            self._devices = DevicesPart(
                self.gpus.ports(),
                entries=lambda: self._spec.devices,
                refusal=lambda: None,  # a fake never has a reason to refuse its section
                report_soon=self._report_soon,
                conditions=self._conditions,
                clock=self._clock,
                guests=lambda: () if self._instances is None else self._instances.guests(),
                guests_up=lambda: {} if self._instances is None else self._instances.guests_up(),
                boot_id=boot_id,
            )
        if self.host is not None:
            self._instances = InstancesPart(
                lambda _config: self.host,
                entries=lambda: self._spec.instances,
                refusal=lambda: None,
                fetch_secret=_fake_secret,
                report_soon=self._instances_changed,
                conditions=self._conditions,
                clock=self._clock,
                boot_id=boot_id,
                lend_devices=None if self._devices is None else self._devices.lend,
            )
        for part in self._parts():
            await part.start(DaemonConfig())

    async def close(self) -> None:
        """End the parts. The guests run on, and customers keep their GPUs."""
        parts = self._parts()
        self._instances = self._devices = None
        for part in parts:
            await part.close()

    def advertise(self, advertised: Advertised) -> Advertised:
        """Return `advertised` with the machine's runtime drivers and capabilities added, for Hello."""
        if self.gpus is not None:
            advertised = replace(advertised, capabilities=(*advertised.capabilities, *self.gpus.claims))
        if self.host is None:
            return advertised
        # A host names some capabilities only in its signed report, and the others in its Hello.
        for_hello = [name for name in self.host.capabilities() if not is_in_report(name)]
        capabilities = (*advertised.capabilities, *for_hello)
        return replace(advertised, capabilities=capabilities, drivers=tuple(self.host.manifests()))

    def take_spec(self, desired: messages.DesiredState) -> None:
        """Pass the sections `instances` and `devices` to their parts."""
        body = messages.DesiredStateBody.FromString(desired.body)
        self._spec = body.full if body.HasField("full") else merge(self._spec, body.patch)
        for part in self._parts():
            part.spec_changed()

    def complete(self, report: messages.StatusReport, session: DaemonSession, *, at_ms: int) -> None:
        """Add instances, conditions and the signed statement to a report that is being sent."""
        statement = base_report_body(session, at_ms=at_ms)
        statement.knows_assignments = self._knows_assignments
        if self._instances is not None:
            self._instances.add_to_report(report)
        for part in self._parts():
            part.add_to_statement(statement)
        report.conditions.extend(self._conditions.reported())
        report.attested.body = statement.SerializeToString(deterministic=True)
        report.attested.signature.CopyFrom(signatures.sign(self._node_key, attested_report_input(report.attested.body)))

    def sign_result(self, kind: str, update: messages.CommandUpdate) -> None:
        """Sign the final update of a command whose kind is attested."""
        if kind in KINDS and KINDS[kind].attested:
            covered = command_update_input(command_id=update.command_id, state=update.state, result=update.result)
            update.signature.CopyFrom(signatures.sign(self._node_key, covered))

    async def snapshot(self, body: messages.CommandBody) -> Answer:
        """Carry out `instance.snapshot`, into the host's `MemoryStore`."""
        payload = unpack_payload(KINDS[SNAPSHOT_KIND], body)
        assert isinstance(payload, messages.InstanceSnapshotPayload), "the kind table names the payload"
        if self._instances is None:
            return Answer(state=CommandState.FAILED, reason="no-runtime", message="this node has no runtime")
        authorization = await _fake_secret(payload.authorization_ref, payload.allocation_id)
        try:
            if payload.HasField("backup"):
                result = await self._instances.back_up(
                    payload, secret=lambda ref: _fake_secret(ref, payload.allocation_id), progress=_ignore_progress
                )
            else:
                result = await self._instances.snapshot(payload, authorization=authorization, progress=_ignore_progress)
        except HandlerFailed as failure:
            return Answer(state=CommandState.FAILED, reason=failure.reason, message=failure.message)
        return Answer(result=encode_result(KINDS[SNAPSHOT_KIND], result))

    def _parts(self) -> list[InstancesPart | DevicesPart]:
        """Return the running parts.

        The devices part comes last, because it adds to the capacity that the instances part has put into the report.
        """
        return [part for part in (self._instances, self._devices) if part is not None]

    def _instances_changed(self) -> None:
        self._report_soon()
        if self._devices is not None:
            self._devices.guests_changed()


def inventory_of(gpus: MemoryGpus) -> bytes:
    """Return the inventory section `gpus` of the GPUs that are not divided."""
    undivided = [device for device in gpus.devices if not device.parent_id]
    return messages.GpusInventory(
        gpus=[
            messages.Gpu(
                pci_address=gpu.device_id, uuid=gpu.uuid, name=gpu.model, vendor="nvidia", memory_bytes=gpu.memory_bytes
            )
            for gpu in undivided
        ]
    ).SerializeToString(deterministic=True)


async def _fake_secret(ref: str, _allocation_id: str) -> bytes:
    return ref.encode()


async def _ignore_progress(_stage: str, _percent: int | None) -> None:
    pass
