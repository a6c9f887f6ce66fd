"""The worker of a host: it applies instance specs, polls all guests at once, and maintains the network rules.

It touches the host only through `Ports`, so it also runs on virtual time. See docs/internals/node-daemon.md.

The control plane sends a signed *node spec*, whose *section* for instances has each instance's spec (`entry`) and some
host-wide settings. An *allocation* is an instance's place on this host, and its *record* is the state that the host
stores about it. A spec's `changed_at_ms` serves as its version. *Blocks* are IP addresses to null-route, and *segments*
are private networks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from typing import Final, NamedTuple, TypeVar

import structlog

from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.instances import rules
from bettercompute.daemon.instances.backups.snapshots import Snapshots
from bettercompute.daemon.instances.checks import is_id, is_obeyed, is_usable_pool, problem_of
from bettercompute.daemon.instances.failures import sentence_of
from bettercompute.daemon.instances.guest.agent_faults import AgentFaults
from bettercompute.daemon.instances.importing.disk_pass import Line
from bettercompute.daemon.instances.instance import Instance, Surroundings
from bettercompute.daemon.instances.memory.admission import MemoryAdmission
from bettercompute.daemon.instances.places import Places
from bettercompute.daemon.instances.ports import Ports, Progress, Secret, Traffic
from bettercompute.daemon.instances.rules import Phase
from bettercompute.daemon.instances.runtime import AgentRuntime, Guest, InstanceFailed
from bettercompute.daemon.instances.storage.probes import PoolProbes
from bettercompute.daemon.instances.storage.watch import PoolWatch
from bettercompute.daemon.status.conditions import Conditions
from bettercompute.daemon.tasks import cancel_all, run_all, run_with_background, wait_for_event
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_GUEST_NEEDS
from bettercompute.protocol.tunnel_requests import DiskRequest
from bettercompute.vms.guest.hardware import is_cpu_name
from bettercompute.vms.network.blocks import is_valid as is_valid_block
from bettercompute.vms.states import ISO_FAILED, ISO_HASH, ISO_PENDING
from bettercompute.world import Clock

__all__ = ["FORWARDING_BLOCKED", "LINK_DOWN", "RUNTIME_DOWN", "Worker"]

_log = structlog.get_logger("bcd.instances")

RUNTIME_DOWN: Final = "RuntimeDown"
FORWARDING_BLOCKED: Final = "ForwardingBlocked"
LINK_DOWN: Final = "LinkDown"
_NAT_DEGRADED: Final = "NatDegraded"

# The interval between polls if the runtime reports no event, and the minimum gap between any two polls.
_POLL_S: Final = 30.0
_POLL_GAP_S: Final = 0.02
_RETRY_S: Final = 5.0
_FIREWALL_S: Final = 60.0
# The interval at which usage is stored, and old records, trash and abandoned disk copies are removed.
_HOUSEKEEPING_S: Final = 300.0
_REMEMBER_DELETED_MS: Final = 90 * 86_400_000
_SAVE_AT_CLOSE_S: Final = 5.0

_T = TypeVar("_T")


class _RulesVersion(NamedTuple):
    """What an instance's network rules depend on. They are applied again when this changes."""

    allocation_id: str
    changed_at_ms: int
    is_routed_here: bool
    blocked_prefixes: list[str]


class Worker:
    """Hosts the instances of one node. `changed` is called when the result of `statuses` changes."""

    def __init__(
        self,
        ports: Ports,
        *,
        runtime_name: str,
        clock: Clock,
        boot_id: str,
        conditions: Conditions,
        fetch_secret: Callable[[str, str], Awaitable[bytes]],
        changed: Callable[[], None],
        lend_devices: Callable[[messages.InstanceSpec], Awaitable[None]] | None = None,
        section: Callable[[], messages.InstancesSection] = messages.InstancesSection,
        is_connected: Callable[[], bool] = lambda: True,
        gateway_heard_ms: Callable[[], int | None] | None = None,
        obeys: Callable[[], bool] = lambda: True,
        backed_bytes: Callable[[], int | None] = lambda: None,
    ) -> None:
        """`fetch_secret` takes a reference and an allocation id, and raises `InstanceFailed`.

        `section` returns the section for instances. Its host-wide settings apply only while `obeys` returns True.
        `backed_bytes` returns the memory that all guests may have together, or None without overcommit.
        `gateway_heard_ms` returns when the control plane's gateway last answered, on the monotonic clock.
        Without `gateway_heard_ms`, the gateway counts as reachable for as long as `is_connected` is true.
        """
        self._section = section
        self._obeys = obeys
        self._host_pools: dict[str, messages.HostPool] = {}
        self.ports = ports
        self._conditions = conditions
        self._changed = changed
        self._poll_due, self._rules_due, self._firewall_due = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self.memory = MemoryAdmission(
            backed_bytes=backed_bytes,
            records=lambda: (instance.situation.record for instance in self._instances.values()),
        )
        self._surroundings = Surroundings(
            ports=ports,
            runtime_name=runtime_name,
            clock=clock,
            boot_id=boot_id,
            places=Places(),
            fetch_secret=fetch_secret,
            apply_rules=self._apply_rules,
            rules_soon=self._rules_due.set,
            look_soon=self._poll_due.set,
            report_soon=changed,
            lend_devices=lend_devices,
            is_thin=lambda: section().thin_disks,
            cpu_model=lambda: model if is_cpu_name(model := section().cpu_model) else "",
            is_blocked=lambda entry: any(
                rules.stands_in_way(instance.situation, entry) for instance in self._instances.values()
            ),
            pool_named=self._host_pools.get,
            has_open=self._has_open,
            memory=self.memory,
        )
        # `Places` are concurrency slots. Steps that hang on Ceph could occupy them all, so pooled instances get their
        # own slots.
        self._pooled_surroundings = replace(self._surroundings, places=Places())
        self._snapshots = Snapshots(ports, self._surroundings.places)
        self._tidy_due = asyncio.Event()
        self._began, self._ended = asyncio.Event(), asyncio.Event()
        """Set once `run` has loaded the stored instances, and once it has ended."""
        self._instances: dict[str, Instance] = {}
        self._pool_watch = PoolWatch(
            self._surroundings,
            self._instances.values,
            conditions=conditions,
            gateway_heard_ms=gateway_heard_ms or (lambda: clock.monotonic_ms() if is_connected() else None),
        )
        self._agent_faults: dict[str, AgentFaults] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._probes = PoolProbes(self._surroundings)
        self._specs: list[messages.InstanceSpec] = []
        self._spec_versions: dict[str, int] = {}
        """`changed_at_ms` of each allocation in the spec."""
        self._refused: dict[str, messages.InstanceStatus] = {}
        """The failure to report for each allocation whose newest spec is invalid."""
        self.guest_needs: list[messages.GuestNeeds] = []
        """What the running guests need of another host, each distinct value once."""
        self._needs_numbers: dict[str, int] = {}
        """For each allocation, the position of its needs in `guest_needs`, counted from 1."""
        self._loaded = self._polled = False
        self._has_rules = False
        """An instance has network rules, so the host's firewall must forward for it."""
        self._runtime_down = ""
        """Why the runtime does not answer. Empty: it does."""
        self._rules_lock = asyncio.Lock()
        self._applied: list[_RulesVersion] | None = None
        """What the rules were last applied for. None: they must be applied again."""
        self._null_routed: dict[str, Sequence[str]] = {}
        self._host_blocks: list[messages.AddressBlock] = []
        """The null routes that the section orders for the whole host, besides those in instances' specs."""
        self._applied_host_blocks: list[messages.AddressBlock] = []
        self._firewall_sources: list[messages.FirewallSource] = []
        self._applied_sources: list[messages.FirewallSource] = []
        self._announced: list[messages.AddressBlock] = []
        """Those of the host's blocks whose blackhole routes were in place when last reported."""
        self.nat_leases = ports.nat.leases() if ports.nat else ()
        """For the signed report."""

    def take(self, entries: Iterable[messages.InstanceSpec]) -> None:
        """Apply the instance specs of a signed node spec. An outdated or missing instance spec changes nothing."""
        # `is_obeyed`: the spec asks for a VM. Other specs are only for the metadata service.
        self._specs = [
            spec for spec in entries if is_obeyed(spec) and is_id(spec.instance_id) and is_id(spec.allocation_id)
        ]
        if self._obeys():
            self._take_host_settings()
        if not self._loaded:
            return
        if any(spec.private_cards for spec in self._specs):
            self._rules_due.set()  # the other members of their private networks may have changed
        before = (self._spec_versions, self._refused)
        self._spec_versions, self._refused = {}, {}
        for spec in sorted(self._specs, key=lambda spec: spec.changed_at_ms):
            self._spec_versions[spec.allocation_id] = spec.changed_at_ms
            self._apply_spec(spec)
        # An instance that the node spec omits keeps running, as after a restore of the control plane's database.
        for allocation_id in sorted(self._instances.keys() - self._spec_versions.keys()):
            if self._instances[allocation_id].situation.gone:  # deleted and cleaned up
                del self._instances[allocation_id]
                self._agent_faults.pop(allocation_id, None)
                self._tasks.pop(allocation_id).cancel()
        self._pool_watch.spec_changed()
        # A pool's `fence` is set while Ceph refuses this host. The host confirms it in its report.
        if before != (self._spec_versions, self._refused) or any(pool.fence for pool in self._section().pools):
            self._changed()

    def _take_host_settings(self) -> None:
        """Store the section's pools, null routes and firewall sources.

        It stores copies, because a reference into the node spec would keep that whole message in memory.
        """
        # A pool that the node spec omits is kept, as an omitted instance is.
        self._host_pools.update({pool.name: deepcopy(pool) for pool in filter(is_usable_pool, self._section().pools)})
        self._probes.take(self._host_pools[pool.name] for pool in filter(is_usable_pool, self._section().pools))
        host_blocks = list(filter(is_valid_block, self._section().blocks))
        if host_blocks != self._host_blocks:
            self._host_blocks = deepcopy(host_blocks)
            self._rules_due.set()
        # Sources within a private network reach `Segments.apply` with the section.
        sources = [source for source in self._section().firewall_sources if not source.network_id]
        if sources != self._firewall_sources:
            self._firewall_sources = deepcopy(sources)
            self._rules_due.set()

    def statuses(self) -> list[messages.InstanceStatus] | None:
        """Return the status of each instance, for the signed report. None: the guests have not been polled yet."""
        if not self._polled:
            return None
        by_allocation = {}
        for allocation_id, instance in self._instances.items():
            situation = instance.situation
            spec_changed_at_ms = self._spec_versions.get(allocation_id, 0)  # 0: the node spec does not list it
            if situation.gone and not spec_changed_at_ms:
                continue
            status = by_allocation[allocation_id] = self._status_of(allocation_id, situation)
            # The control plane has an older spec or none, as after a database restore, so report the host's copy.
            if spec_changed_at_ms < situation.entry.changed_at_ms:
                status.spec.CopyFrom(situation.entry)
                status.spec.made |= status.made
        for allocation_id, refusal in self._refused.items():
            by_allocation.setdefault(allocation_id, messages.InstanceStatus()).MergeFrom(refusal)
        statuses = [status for _, status in sorted(by_allocation.items())]
        # Trim the statuses until they fit into one report, together with the messages in `beside`.
        rules.fit(statuses, beside=[*self.ports.network.announced(), *self.nat_leases, *self.guest_needs])
        return statuses

    def _status_of(self, allocation_id: str, situation: rules.Situation) -> messages.InstanceStatus:
        """Return an instance's status, with what the worker knows of its network and its guest agent."""
        status = rules.status_of(situation, runtime_down=self._runtime_down)
        # Keep an ISO reason: a client that waits for a media change would take any other reason as success.
        may_replace_reason = status.reason not in (ISO_PENDING, ISO_FAILED, ISO_HASH)
        is_running = status.state == messages.INSTANCE_STATE_RUNNING
        if is_running and may_replace_reason and (trouble := self._trouble_of(allocation_id)):
            status.reason, status.message = trouble
        status.needs_number = self._needs_numbers.get(allocation_id, 0)
        agent_faults = self._agent_faults.get(allocation_id, AgentFaults())
        agent_faults.add_to(status, situation.entry, may_replace=may_replace_reason)
        status.null_routed.extend(self.ports.network.null_routed(allocation_id))
        return status

    def pool_status(self, pool: messages.HostPool) -> messages.PoolStatus:
        """Return the host's status for a pool of its spec. Call it only once `statuses` is not None."""
        return self._probes.add_to(self._pool_watch.status_of(pool))

    def guests_up(self) -> dict[str, bool] | None:
        """Return the allocations whose guests may have a process, each with whether it is starting."""
        if not self._polled:
            return None
        phases = {
            key: instance.situation.record.phase
            for key, instance in self._instances.items()
            if instance.situation.record
        }
        return {key: phase is rules.Phase.STARTING for key, phase in phases.items() if phase is not rules.Phase.DOWN}

    def hosts(self, entry: messages.InstanceSpec) -> bool:
        """Return whether this spec belongs to an undeleted allocation on this host, and has passed its checks."""
        instance = self._instances.get(entry.allocation_id)
        if instance is None or instance.situation.record is None or instance.situation.record.deleted:
            return False
        living = entry.state != messages.INSTANCE_STATE_DELETED
        return living and is_obeyed(entry) and entry.allocation_id not in self._refused

    async def snapshot(
        self, payload: messages.InstanceSnapshotPayload, *, authorization: bytes, progress: Progress
    ) -> messages.InstanceSnapshotResult:
        """Upload a plain copy of a disk. Raises `HandlerFailed`, like `back_up` and `verify`."""

        async def take() -> messages.InstanceSnapshotResult:
            instance = await self._instance(payload.allocation_id)
            return await self._snapshots.take(instance, payload, authorization=authorization, progress=progress)

        return await self._run_command(take())

    async def back_up(
        self, payload: messages.InstanceSnapshotPayload, *, secret: Secret, progress: Progress
    ) -> messages.InstanceSnapshotResult:
        """Stream all disks of an instance to backup storage."""

        async def take() -> messages.InstanceSnapshotResult:
            instance = await self._instance(payload.allocation_id)
            try:
                return await self._snapshots.back_up(instance, payload, secret=secret, progress=progress)
            finally:
                self._poll_due.set()  # a freeze may have failed

        return await self._run_command(take())

    async def verify(
        self, payload: messages.InstanceVerifyPayload, *, secret: Secret, progress: Progress
    ) -> messages.InstanceVerifyResult:
        """Say whether a backup can be restored."""
        return await self._run_command(self._snapshots.verify(payload, secret=secret, progress=progress))

    async def probe(self, allocation_id: str) -> messages.InstanceProbeResult:
        """Find out at which of its IP addresses a guest answers. During an import, the source VM is probed."""

        async def ask() -> messages.InstanceProbeResult:
            spec = (await self._instance(allocation_id)).situation.entry
            probe = self.ports.probe_addresses
            found = await probe(spec) if probe else {}
            return messages.InstanceProbeResult(
                answering=[address for address in found if found[address]],
                silent=[address for address in found if not found[address]],
            )

        return await self._run_command(ask())

    async def set_password(self, allocation_id: str, *, user: str, password: str) -> None:
        """Let the guest agent set a user's password."""

        async def ask() -> None:
            await self._instance(allocation_id)  # raises if the host does not have it
            if not isinstance(runtime := self.ports.runtime, AgentRuntime):
                raise InstanceFailed("no-agent", "the host's runtime reaches no guest agent: set it in the guest")
            await runtime.set_password(allocation_id, user=user, password=password)

        await self._run_command(ask())

    async def write_disk(self, allocation_id: str, request: DiskRequest, line: Line) -> None:
        """Let a tunnel write to a disk of an instance that is being imported. See `Importer.write`."""
        await (await self._instance(allocation_id)).importer.write(request, line)

    async def run(self) -> None:
        """Work until cancelled. The guests run on."""
        try:
            await self._load()
            await run_all(
                self._poll_regularly(),
                self._watch_runtime(),
                self._keep_rules(),
                self.ports.network.watch(),
                self._watch_firewall(),
                self._watch_segments(),
                self._save_usage_regularly(),
                self._tidy_regularly(),
                self._pool_watch.run(),
                self._probes.run(),
                self._remove_abandoned_copies(),
            )
        finally:
            self._ended.set()
            await cancel_all(*self._tasks.values())
            for name in (RUNTIME_DOWN, FORWARDING_BLOCKED, LINK_DOWN, _NAT_DEGRADED):
                self._conditions.set(name, holds=False)

    async def save_usage(self) -> None:
        """Store the usage after `run` has ended, because the host may be shutting down."""
        try:
            async with asyncio.timeout(_SAVE_AT_CLOSE_S):
                # Only idle instances: after an interrupted step, the record in memory may be older than its file.
                await run_all(
                    # `run_all` needs at least one coroutine, hence the sleep.
                    asyncio.sleep(0),
                    *(instance.save() for instance in self._instances.values() if instance.idle),
                )
        except TimeoutError:
            _log.warning("the usage of some instances could not be stored in time")

    def _report_network(self) -> None:
        """Request a report if null routes or NAT leases have changed, and update the condition `NatDegraded`."""
        null_routed = {key: prefixes for key in self._instances if (prefixes := self.ports.network.null_routed(key))}
        announced = list(self.ports.network.announced())
        if (null_routed, announced) != (self._null_routed, self._announced):
            self._null_routed, self._announced = null_routed, announced
            self._changed()
        if (nat := self.ports.nat) is not None:
            problem = nat.problem()
            self._conditions.set(_NAT_DEGRADED, holds=bool(problem), reason="source-ports", message=problem)
            if (leases := nat.leases()) != self.nat_leases:
                self.nat_leases = leases
                self._changed()

    def _has_open(self, allocation_id: str, disk_id: str) -> bool:
        """Return whether the guest of any other allocation may have this pooled disk open."""
        records = (instance.situation.record for key, instance in self._instances.items() if key != allocation_id)
        return any(record and record.phase is not Phase.DOWN and disk_id in record.held_disks for record in records)

    def _trouble_of(self, allocation_id: str) -> tuple[str, str] | None:
        """Return the reason and the message of an instance's network problem, if it has one."""
        trouble = self.ports.network.trouble_of(allocation_id)
        if trouble is None and self.ports.segments is not None:
            trouble = self.ports.segments.trouble_of(allocation_id)
        return None if trouble is None else sentence_of(trouble)

    async def _instance(self, allocation_id: str) -> Instance:
        await self._began.wait()
        if (instance := self._instances.get(allocation_id)) is None:
            raise InstanceFailed("no-instance", "the host does not have this instance: see `instances show`")
        return instance

    async def _run_command(self, work: Coroutine[None, None, _T]) -> _T:
        """Run the work of a command, and abort it if the worker stops. Every error becomes `HandlerFailed`."""

        async def until_ended() -> None:
            await self._ended.wait()  # the next worker would not know of a running copy, and might change the disk
            raise InstanceFailed("interrupted", "the host's settings for instances have changed: try again")

        try:
            return await run_with_background(work, until_ended())
        except Exception as error:  # noqa: BLE001 - `sentence_of` logs a bug
            raise HandlerFailed(*sentence_of(error)) from None

    def _apply_spec(self, spec: messages.InstanceSpec) -> None:
        instance = self._instances.get(spec.allocation_id)
        current = None if instance is None else instance.situation.entry
        if instance is not None and current is not None and spec.changed_at_ms <= current.changed_at_ms:
            # `made`, which says that the disks exist, is the one field that is accepted without a newer version.
            if spec.made and not current.made and spec.changed_at_ms == current.changed_at_ms:
                instance.situation.entry = rules.changed(current, made=True)
            return
        problem = _why_refused(spec, current)
        if problem:
            self._refused[spec.allocation_id] = messages.InstanceStatus(
                instance_id=spec.instance_id,
                allocation_id=spec.allocation_id,
                changed_at_ms=spec.changed_at_ms,
                state=messages.INSTANCE_STATE_FAILED,
                reason="bad-entry",
                message=problem,
            )
        elif instance is None:
            # Without further arguments, `rules.changed` only copies the spec.
            self._add(rules.changed(spec))
        else:
            if spec.blocks != instance.situation.entry.blocks:
                self._rules_due.set()
            instance.want(rules.changed(spec))

    def _add(self, spec: messages.InstanceSpec, record: rules.Record | None = None) -> None:
        allocation_id = spec.allocation_id
        surroundings = self._pooled_surroundings if spec.HasField("pool") else self._surroundings
        instance = self._instances[allocation_id] = Instance(spec, surroundings, record=record)
        self._tasks[allocation_id] = asyncio.create_task(instance.run(), name=f"instance {allocation_id}")

    async def _load(self) -> None:
        records = self.ports.records
        stored = None
        while stored is None:
            try:
                stored = [await records.read(allocation_id) for allocation_id in await records.allocation_ids()]
            except OSError as error:
                message = f"the records of instances cannot be read: {error}; check `[instances] folder`"
                self._conditions.set(RUNTIME_DOWN, holds=True, reason="host-error", message=message)
                await asyncio.sleep(_RETRY_S)
        for record in filter(None, stored):
            self._add(record.entry, record)
        self._loaded = True
        self.take(self._specs)
        self._began.set()

    async def _poll_regularly(self) -> None:
        troubles: list[tuple[str, str]] = []
        while True:
            self._poll_due.clear()
            why_down = await self._poll_guests()
            self._conditions.set(RUNTIME_DOWN, holds=bool(why_down), reason="runtime-down", message=why_down)
            troubles_before = troubles
            troubles = list(filter(None, map(self._trouble_of, self._instances)))
            self._report_network()
            # Even a failed poll sets `_polled`, so that statuses are reported: the records show the capacity in use.
            if not self._polled or why_down != self._runtime_down or troubles != troubles_before:
                self._polled, self._runtime_down = True, why_down
                self._changed()
            await asyncio.sleep(_RETRY_S if why_down else _POLL_GAP_S)
            if not why_down:
                await wait_for_event(self._poll_due, timeout_s=_POLL_S)

    async def _poll_guests(self) -> str:
        """Poll the guests and update each instance. Return why the runtime does not answer, or an empty text."""
        # `touches` is odd while a step changes the guest. A poll counts only if no step has overlapped it.
        untouched = {
            key: (instance, instance.touches) for key, instance in self._instances.items() if instance.touches % 2 == 0
        }
        try:
            guests = await self.ports.runtime.look()
        except Exception as error:  # noqa: BLE001 - it is reported, and tried again
            return sentence_of(error)[1] or "the runtime does not answer"
        traffic: Mapping[str, Traffic] = {}
        try:
            traffic = await self.ports.network.traffic([key for key in untouched if key in guests])
        except Exception as error:  # noqa: BLE001 - the next reading includes this one
            _log.warning("the traffic of instances could not be read", why=sentence_of(error)[1])
        for allocation_id, (instance, touches) in untouched.items():
            if instance.touches == touches:
                instance.see(guests.get(allocation_id), traffic.get(allocation_id))
        for allocation_id in guests.keys() & self._instances.keys():
            if guests[allocation_id].faults != self._agent_faults.get(allocation_id, AgentFaults()):
                self._agent_faults[allocation_id] = guests[allocation_id].faults
                self._changed()
        if any(guest.stalled for guest in guests.values()):  # paused because the host's disk is full
            self._tidy_due.set()
        self._update_guest_needs(guests)
        return ""

    def _update_guest_needs(self, guests: Mapping[str, Guest]) -> None:
        serialized = {key: guest.needs.SerializeToString() for key, guest in guests.items() if guest.needs is not None}
        distinct = sorted(set(serialized.values()))[:MAX_GUEST_NEEDS]
        numbers = {key: distinct.index(needs) + 1 for key, needs in serialized.items() if needs in distinct}
        guest_needs = [messages.GuestNeeds.FromString(needs) for needs in distinct]
        if (guest_needs, numbers) != (self.guest_needs, self._needs_numbers):
            self.guest_needs, self._needs_numbers = guest_needs, numbers
            self._changed()

    async def _watch_runtime(self) -> None:
        while True:
            try:
                await self.ports.runtime.watch(self._poll_due.set)
            except Exception as error:  # noqa: BLE001 - the next poll reports it
                _log.debug("the runtime gives no hints", why=sentence_of(error)[1])
            self._poll_due.set()
            await asyncio.sleep(_RETRY_S)

    async def _keep_rules(self) -> None:
        while True:
            self._rules_due.clear()
            try:
                await self._apply_rules()
            except Exception as error:  # noqa: BLE001 - the instances that need the rules report it
                _log.warning("the rules of instances could not be applied", why=sentence_of(error)[1])
                await wait_for_event(self._rules_due, timeout_s=_RETRY_S)
            else:
                await self._rules_due.wait()

    def try_firewall_soon(self) -> None:
        """Bring the condition `ForwardingBlocked` up to date."""
        self._firewall_due.set()

    async def _watch_firewall(self) -> None:
        while True:
            await wait_for_event(self._firewall_due, timeout_s=_FIREWALL_S)
            try:
                blocked = await self.ports.network.forwarding_blocked() if self._has_rules else ""
            except Exception as error:  # noqa: BLE001 - it is tried again
                _log.warning("the host's firewall could not be read", why=sentence_of(error)[1])
            else:
                self._conditions.set(FORWARDING_BLOCKED, holds=bool(blocked), reason="firewall", message=blocked)

    async def _apply_rules(self) -> None:
        """Give the network the recorded specs if its rules would change, and then set up the private networks."""
        # Wait until it is known which pools' guests must be off the network, because they may have failed over.
        await self._pool_watch.has_judged.wait()
        async with self._rules_lock:
            all_records = (instance.situation.record for _, instance in sorted(self._instances.items()))
            records = [record for record in all_records if record and _needs_rules(record)]
            # Take null routes from the newest spec, not from the record, which a download can keep outdated for hours.
            blocks = [self._instances[record.entry.allocation_id].situation.entry.blocks for record in records]
            # While this host is isolated from a pool, that pool's guests get neither routes nor private networks.
            cut_off = {
                record.entry.allocation_id for record in records if record.entry.pool.name in self._pool_watch.isolated
            }
            routed_here = [record.has_addresses and record.entry.allocation_id not in cut_off for record in records]
            versions = [
                _RulesVersion(
                    allocation_id=record.entry.allocation_id,
                    changed_at_ms=record.entry.changed_at_ms,
                    is_routed_here=is_routed_here,
                    blocked_prefixes=[block.prefix for block in own_blocks],
                )
                for record, own_blocks, is_routed_here in zip(records, blocks, routed_here, strict=True)
            ]
            if self._firewall_sources != self._applied_sources:
                self._applied = None
                self._applied_sources = self._firewall_sources
                self.ports.network.set_sources(self._firewall_sources)
            if (versions, self._host_blocks) != (self._applied, self._applied_host_blocks):
                self._applied = None  # so that a failed `apply` is repeated
                self._applied_host_blocks = self._host_blocks
                self.ports.network.announce(self._host_blocks)
                await self.ports.network.apply(list(map(rules.for_network, records, blocks, routed_here, strict=True)))
                self._applied = versions
                self._report_network()
                if self._has_rules != bool(records):
                    self._has_rules = bool(records)
                    self._firewall_due.set()
            await self._apply_segments(records, cut_off=cut_off)

    async def _apply_segments(self, records: Sequence[rules.Record], *, cut_off: Collection[str]) -> None:
        if self.ports.segments is None:
            return
        try:
            specs = [record.entry for record in records]
            await self.ports.segments.apply(specs, _section_without(cut_off, self._section()))
        except (InstanceFailed, OSError) as error:  # its `watch` tries again, and other guests must start
            _log.warning("private networks could not be set up", why=str(error))

    async def _watch_segments(self) -> None:
        def report(problem: str) -> None:
            self._conditions.set(LINK_DOWN, holds=bool(problem), reason="link", message=problem)

        if self.ports.segments is None:
            await asyncio.Event().wait()  # for ever
        else:
            await self.ports.segments.watch(report)

    async def _remove_abandoned_copies(self) -> None:
        while True:
            try:
                await self._snapshots.remove_abandoned()
            except Exception as error:  # noqa: BLE001 - it is tried again
                _log.warning("unfinished copies of disks could not be listed", why=sentence_of(error)[1])
            await asyncio.sleep(_HOUSEKEEPING_S)

    async def _save_usage_regularly(self) -> None:
        while True:
            await asyncio.sleep(_HOUSEKEEPING_S)
            for instance in self._instances.values():
                instance.save_soon()

    async def _tidy_regularly(self) -> None:
        while True:
            await wait_for_event(self._tidy_due, timeout_s=_HOUSEKEEPING_S)
            try:
                await self.ports.records.forget_deleted(
                    before_ms=self._surroundings.clock.now_ms() - _REMEMBER_DELETED_MS
                )
                await self.ports.disks.tidy()
            except Exception as error:  # noqa: BLE001 - it is tried again
                _log.warning("the folder of instances could not be tidied", why=sentence_of(error)[1])


def _why_refused(spec: messages.InstanceSpec, current: messages.InstanceSpec | None) -> str:
    """Return why the host refuses a new spec, or an empty text. `current` is the allocation's spec so far."""
    is_deletion = spec.state == messages.INSTANCE_STATE_DELETED
    invalid = "" if is_deletion else problem_of(spec)
    if current is None:
        return invalid
    if current.runtime != spec.runtime:
        return "the host has this allocation for another runtime: delete the instance"
    if current.pool.name != spec.pool.name and not is_deletion:
        return "the host has this allocation's disks in another place: delete the instance"
    return invalid


def _needs_rules(record: rules.Record) -> bool:
    """Return whether an instance gets network rules.

    A deleted instance keeps its rules for as long as it has a tap. One that is being imported gets none, because its
    source still has its IP addresses.
    """
    if record.import_open:
        return False
    return not (record.deleted and record.phase is Phase.DOWN)


def _section_without(allocation_ids: Collection[str], section: messages.InstancesSection) -> messages.InstancesSection:
    """Return a section whose private networks do not admit these allocations."""
    if not allocation_ids:
        return section
    copy = messages.InstancesSection.FromString(section.SerializeToString())
    for segment in copy.segments:
        segment.allocation_ids[:] = [key for key in segment.allocation_ids if key not in allocation_ids]
    return copy
