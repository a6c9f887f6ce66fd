"""Choose the host of an instance, and give the first reason against every other node. See docs/vms/capacity.md.

A `Demand` is what an instance needs, a `Share` is what it takes of a host, and a `Fit` is a host that has the capacity.
Resources are *sold* once they are allocated to an instance, whether or not the guest uses them. `Host.room` is the
capacity that a host reports, and `room.lacks` lists its missing requirements, such as KVM.

`entry` is an instance's spec, and `bcd` is the daemon on a host. `host.terms.vcpu_factor` and `memory_factor` are the
host's overcommit ratios. With a vCPU ratio of 1, every vCPU is pinned to a CPU of its own. `host.is_thin` means that
its disk space is overcommitted, and `host.is_old` that its daemon is too old to assign GPUs.

A *booking* reserves GPUs or a whole server for a period. The *emulator* is a guest's QEMU process.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from bettercompute.capacity import gpus, locations, topology, x86_levels
from bettercompute.capacity.room import SIZE_BYTES_MAX, Host, Share, emulator_bytes, parse_cpus
from bettercompute.delivery.selectors import Requirement
from bettercompute.errors import Refused
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quantities import format_size
from bettercompute.text.quoting import printable
from bettercompute.vms import attachments, lacks, settings
from bettercompute.vms.defaults import LIBVIRT_KVM
from bettercompute.vms.entries import TEST_OWNER
from bettercompute.vms.guest import emulators, kept_devices, live_migration_requirements
from bettercompute.vms.guest.hardware import has_dedicated_cpus
from bettercompute.vms.network import rules
from bettercompute.vms.spread import SpreadGroupPlacement

__all__ = [
    "LABEL_KEYS",
    "Demand",
    "Fit",
    "Outcome",
    "choose",
    "demand_of",
    "fit",
    "lack_for",
    "meets",
    "missing_capability",
    "off_sale",
    "refit",
    "share_of",
    "why_closed",
    "why_unavailable",
]

# Only a daemon with a VM runtime has this label. A daemon without it will never report its capacity.
RUNTIME_LABEL: Final = capabilities.LABEL_PREFIX + capabilities.TUNNEL_INSTANCE_DIAL
LABEL_KEYS: Final = (RUNTIME_LABEL, capabilities.LABEL_PREFIX + capabilities.INSTANCE_PLACEMENT)
"""The keys that `Host.labels` must have for any demand."""

DISABLED: Final = "disabled"
LOCKED: Final = "locked"
NOT_CONNECTED: Final = "not-connected"
UPGRADE_ONLY: Final = "upgrade-only"
REBOOTING: Final = "rebooting"
NOT_REPORTED: Final = "not-reported"
OTHER_SITE: Final = "other-site"
LABEL: Final = "label"
RUNTIME: Final = "runtime"
UNFIT: Final = "unfit"
FAILS_ARRIVALS: Final = "arrivals-fail"
CPU_LEVEL: Final = "cpu-level"
CAPABILITY: Final = "capability:"
NETWORK: Final = "network"
MAC_ADDRESS: Final = "mac-address"
NO_PORTS: Final = "no-ports"
NO_POOL: Final = "no-pool"
POOL_UNUSABLE: Final = "pool-unusable"
FENCED: Final = "fenced"
KEPT_FOR_FAILOVER: Final = "kept-for-failover"
PRIVATE_NETWORK: Final = "private-network"
BOOKED: Final = "booked"
NO_DEVICES: Final = "no-devices"
NO_MEMORY: Final = "no-memory"
MEMORY_IN_USE: Final = "memory-in-use"
OVERCOMMITTED: Final = "overcommitted"
NO_VCPUS: Final = "no-vcpus"
NO_DISK: Final = "no-disk"
NO_SPACE: Final = "no-space"
SPREAD_GROUP: Final = "spread-group"

# What to do if no host is even considered. For the other reasons, the refusal's numbers say what would fit.
_FIXES: Final = {
    DISABLED: "`better-compute capacity enable NODE` lets a node host instances",
    REBOOTING: "try again when a rollout has finished with the host, and any reboot that it has scheduled is over",
    NOT_REPORTED: "a host reports its capacity within seconds, unless it is closed or waits for approvers",
    RUNTIME: "install libvirt and a current bcd on a host, or ask for another runtime",
    CPU_LEVEL: "choose another image, add a newer host, or raise the model with `better-compute capacity cpu-model`",
    NO_PORTS: "`better-compute capacity ports NODE --address ADDRESS --range 20000-29999` gives a host public ports",
    NO_POOL: "`better-compute capacity pool NODE POOL --address ADDRESS` lets a host use a pool",
    POOL_UNUSABLE: "`better-compute pools check POOL` says why a host cannot write to the pool",
    FENCED: "`better-compute pools fences` says what a host's fence waits for",
    SPREAD_GROUP: "each has a member of its spread group: add a host, or leave the VM out of the group",
    NO_SPACE: "grow the file system of a host, migrate instances away from it, or add a host",
    MEMORY_IN_USE: "try again when new guests have run for 10 minutes, or add a host",
    OVERCOMMITTED: "GPUs and huge pages need a host with `--memory-factor 1`",
    KEPT_FOR_FAILOVER: "the running VMs of a fenced host come first: see `better-compute pools fences`",
    PRIVATE_NETWORK: "a private network spans 64 hosts at most: free some capacity on one that has a member",
}
_INTEGER_MAX: Final = 2**31 - 1
# Only a host learns the unpacked size of an image. Cloud images of Linux take less than this.
_IMAGE_BYTES: Final = 4 << 30
# A host looks for a scheduled shutdown once a minute.
_SHUTDOWN_REPORTED_WITHIN_MS: Final = 3 * 60_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Demand:
    """What an instance needs of its host."""

    vcpus: int
    memory_bytes: int
    """As the guest sees it."""
    disk_bytes: int
    """The root disk, the volumes and the snapshots, unless they are in a pool."""
    dedicated: bool = False
    huge_pages: bool = False
    runtime: str = ""
    """Empty: the host's default."""
    node_id: str | None = None
    """Only this node is considered."""
    selector: tuple[Requirement, ...] = ()
    scope: tuple[Requirement, ...] = ()
    """The label scope of the caller's token. Other nodes are neither named nor counted."""
    network: tuple[Requirement, ...] = ()
    """The selector of its network."""
    capabilities: tuple[str, ...] = ()
    """What the host's daemon must support. `instance.placement` is added on hosts that would pin the instance."""
    gpus: int = 0
    """Whole GPUs of one model, which are passed through."""
    model: str = ""
    """Words of their model's name. Empty: any."""
    avoid: tuple[str, ...] = ()
    """These nodes are not considered."""
    uefi: bool = False
    """Its image, or that of its rescue, boots by UEFI."""
    booking_id: str = ""
    """It gets the GPUs of this booking, and none of its own."""
    booked_node_id: str | None = None
    """The node on which it gets those GPUs. They are sold already, so that node need not be enabled."""
    only: tuple[tuple[str, frozenset[str]], ...] = ()
    """Pairs of a reason and a set of nodes. A node outside a set is rejected with that reason."""
    x86_level: int = 0
    """The x86-64 level that its image, or that of its rescue, needs."""
    parts: tuple[str, ...] = ()
    """Further host features that it requires, such as `lacks.TPM`."""
    sites: tuple[str, ...] = ()
    """The sites to which its order or its plan limits it. Empty: none does."""
    pool: str = ""
    """The storage pool of its disks. Empty: they are on its host."""
    spread: SpreadGroupPlacement | None = None
    preferred: tuple[Requirement, ...] = ()
    """A host without these labels is taken only if no other fits."""
    preferred_nodes: frozenset[str] = frozenset()
    """Another node is taken only if none of these fits. Empty: no preference."""
    machine_type: str = ""
    """A host whose QEMU lacks this type is a last resort: the guest cannot migrate there live, and changes type."""
    data_bytes: int | None = None
    """What its disks really take at first. None: as much as an ordinary image."""
    live: live_migration_requirements.LiveMigrationRequirements | None = None
    """What its running guest needs. None: it boots on its host."""
    awaits_since_ms: int | None = None
    """If set, a host that went offline after this time, or has yet to report, is treated as available."""
    device_ids: tuple[str, ...] = ()
    """Its GPUs must be among these. Empty: any."""
    is_test: bool = False
    """It is the test VM of a check, for which the host `node_id` need not be enabled."""
    touched_bytes: int | None = None
    """How much more of its host's memory it can really use from now on. None: all that it is sold."""
    mac_address_limit: str = ""
    """The explanation shown when `only` rejects hosts as `mac-address`: which IP addresses cause it, and the fix."""
    is_served: bool = False
    """The VM is running on another host, and is to be migrated.

    Hosts that drop guests' packets or cannot receive migrations are then rejected, because staying is better.
    """
    may_stay: bool = False
    """The VM is to be migrated, running or not, and nobody has named the host. `ArrivalsFail` then rejects a host."""
    is_down: bool = False
    """The VM has lost its host. A host that awaits a reboot takes it, because that is better than staying down."""

    @property
    def incoming_bytes(self) -> int:
        """Return how much it writes to its host's disk before it starts."""
        return min(_IMAGE_BYTES if self.data_bytes is None else self.data_bytes, self.disk_bytes)

    @property
    def incoming_memory_bytes(self) -> int:
        """Return how much memory must really be free for it."""
        return self.memory_bytes + self.emulator_bytes if self.touched_bytes is None else self.touched_bytes

    @property
    def has_preferences(self) -> bool:
        """Return whether a host can have `drawbacks`."""
        return bool(self.spread or self.preferred or self.preferred_nodes or self.machine_type)

    def drawbacks(self, host: Host) -> tuple[int, int]:
        """Return how many members of its spread group a host has, and how many preferences it misses."""
        lacks_labels = not meets(host, self.preferred)
        is_other_node = bool(self.preferred_nodes) and host.node_id not in self.preferred_nodes
        lacks_machine_type = emulators.lacks_machine(host.room.emulator, self.machine_type)
        # `spread.taken` has the host id of each member of the spread group.
        group_members = self.spread.taken.count(host.node_id) if self.spread else 0
        return group_members, lacks_labels + is_other_node + lacks_machine_type

    @property
    def emulator_bytes(self) -> int:
        """Return the ordinary memory that it takes besides its guest's."""
        return emulator_bytes(vcpus=self.vcpus, memory_bytes=self.memory_bytes)

    @property
    def requirements(self) -> tuple[Requirement, ...]:
        """Return all its requirements on a host's labels."""
        claimed = (
            Requirement(key=capabilities.LABEL_PREFIX + name, values=(capabilities.LABEL_VALUE,))
            for name in self.capabilities
        )
        in_sites = [Requirement(key=locations.SITE_KEY, values=self.sites)] if self.sites else []
        return (*self.scope, *self.selector, *self.network, *in_sites, *claimed)

    @property
    def label_keys(self) -> set[str]:
        """Return the keys that `Host.labels` must have for this demand."""
        return {*LABEL_KEYS, *(requirement.key for requirement in (*self.requirements, *self.preferred))}


@dataclass(frozen=True, slots=True, kw_only=True)
class Destination:
    """Where a migration or a recovery may take an instance."""

    node_id: str | None = None
    selector: tuple[Requirement, ...] = ()
    scope: tuple[Requirement, ...] = ()
    """The labels to which the caller's token is limited."""
    new_ports: bool = False
    """It may get other public ports there."""
    pool: str | None = None
    """The storage pool into which its disks are copied. Empty: they become local. None: they stay as they are."""
    is_down: bool = False
    """The instance is down until placed, so it may share a host with its spread group, and use failover capacity."""
    new_addresses: bool = False
    """It gets other IP addresses of its own there."""


class Fit(NamedTuple):
    """What an instance would get on a host that has capacity for it."""

    node_id: str
    runtime: str
    share: Share
    free_memory_bytes: int
    """Before the instance is there, in the kind of pages that it asks for."""
    devices: tuple[messages.HostDevice, ...] = ()
    gpus_left: int = 0
    """How many GPUs of their model stay free."""
    drawbacks: tuple[int, int] = (0, 0)
    """See `Demand.drawbacks`."""

    @property
    def order(self) -> tuple[int, int, int, int, str]:
        """Return a key that sorts the best host first."""
        return (*self.drawbacks, *self.rank)

    @property
    def rank(self) -> tuple[int, int, str]:
        """Return a key that sorts hosts with the same drawbacks.

        Instances go to the emptiest host, so that a host failure affects few of them. Instances with GPUs go to the
        host with the fewest free GPUs, to keep whole machines free.
        """
        return self.gpus_left, -self.free_memory_bytes, self.node_id


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """Where an instance fits, and why it fits nowhere else."""

    demand: Demand
    fits: Sequence[Fit]
    """The best first."""
    against: Mapping[str, Sequence[Host]]
    """The nodes that do not fit, grouped by the first reason why."""
    models: Sequence[str] = ()
    """The GPU models that match the demand's `model`."""

    @property
    def text(self) -> str:
        """Return one line, such as `fits nowhere: 120 nodes. no-memory 97 (node-7 has 48 GiB free), label 23`."""
        count = len(self.fits) + sum(len(hosts) for hosts in self.against.values())
        nodes = f"{count} node{'' if count == 1 else 's'}"
        if self.fits:
            head = f"goes to {self.fits[0].node_id}: fits on {len(self.fits)} of {nodes}"
        else:
            head = f"fits nowhere: {nodes}"
        commonest = sorted(self.against.items(), key=lambda item: (-len(item[1]), item[0]))
        reasons = ", ".join(f"{reason} {len(hosts)}{self._remark(reason, hosts)}" for reason, hosts in commonest)
        fix = "" if self.fits else self._suggest_fix()
        return head + (f". {reasons}" if reasons else "") + (f"; {fix}" if fix else "")

    def _suggest_fix(self) -> str:
        """Return advice for an instance that fits nowhere. Disabled nodes are ignored, unless there are no others."""
        reasons = [reason for reason in self.against if reason != DISABLED]
        if not reasons:
            return _FIXES[DISABLED]
        if CAPABILITY + capabilities.INSTANCE_SNAPSHOT_MOVE in reasons:
            return "upgrade the bcd of the other hosts, or migrate with --drop-snapshots"
        if any(reason.startswith(CAPABILITY) for reason in reasons):
            return "upgrade the bcd of a host that lacks the capability, or leave out the option that needs it"
        return _FIXES.get(reasons[0], "") if len(reasons) == 1 else ""

    def refusal(self) -> Refused:
        """Return the error `no-room`. The caller raises it."""
        if SPREAD_GROUP in self.against:
            for_customer = (
                "every host with capacity has a member of this spread group: use a soft group, or try again later"
            )
            return refuse(Reason.NO_ROOM, self.text, for_customer=for_customer)
        return refuse(Reason.NO_ROOM, self.text)

    def _remark(self, reason: str, hosts: Sequence[Host]) -> str:
        """Return a remark in brackets about the host that came nearest, for `no-devices` by its free GPUs."""
        if reason != NO_DEVICES:
            return _reason_remark(reason, hosts, self.demand)
        amounts = [(max(map(len, _free_gpus(host, self.models)), default=0), host) for host in hosts]
        amount, host = max(amounts, key=lambda pair: (pair[0], bool(pair[1].devices)))
        if host.lacking_devices:
            return _reason_remark(reason, [host], self.demand)
        if host.is_old:
            return f" (the bcd of {host.node_id} passes no GPUs through: upgrade it)"
        if amount >= self.demand.gpus:
            return f" (the free GPUs of {host.node_id} share IOMMU groups, and none add up to {self.demand.gpus})"
        free_text = (
            f"{host.node_id} has {amount} whole GPU{'' if amount == 1 else 's'} free, clean and not booked for later"
        )
        why = next((printable(device.no_passthrough) for device in host.devices if device.no_passthrough), "")
        why_not_passable = f"; {why}" if why else ""
        return f" ({free_text}{why_not_passable}){off_sale(host)}"


def demand_of(entry: messages.InstanceSpec) -> Demand:
    """Return what an instance spec needs. The spec does not record which labels or which node were requested."""
    # Each kind of attachment, such as volumes or GPUs, states what it needs of a host.
    needs = [kind.needs(entry) for kind in attachments.KINDS.values() if kind.needs]
    needed = {
        capabilities.INSTANCE_NETWORK_POLICY: bool(entry.network_policy.ingress or entry.network_policy.egress),
        capabilities.INSTANCE_RULE_PROTOCOLS: rules.needs_rule_protocols_capability(entry.network_policy),
        **dict.fromkeys(settings.capabilities_of(entry), True),
        capabilities.INSTANCE_RESCUE_KEYS: bool(entry.rescue_ssh_keys),
        capabilities.INSTANCE_SEED_OPTIONS: bool(entry.hostname or entry.ssh_password),
        **{name: True for need in needs for name, is_needed in need.capabilities.items() if is_needed},
    }
    return Demand(
        vcpus=entry.vcpus,
        memory_bytes=entry.memory_bytes,
        disk_bytes=0 if entry.pool.name else sum(need.disk_bytes for need in needs),
        pool=entry.pool.name,
        dedicated=has_dedicated_cpus(entry),
        huge_pages=entry.placement.huge_page_bytes > 0,
        runtime=entry.runtime,
        capabilities=tuple(name for name, is_needed in needed.items() if is_needed),
        gpus=sum(need.gpus for need in needs),
        booking_id=entry.booking_id,
        is_test=entry.owner == TEST_OWNER,
        uefi=any(need.uefi for need in needs),
        x86_level=max(need.x86_level for need in needs),
        parts=tuple(name for need in needs for name, is_needed in need.parts.items() if is_needed),
        machine_type=entry.machine_type or kept_devices.machine_type(entry.kept_devices),
    )


def share_of(entry: messages.InstanceSpec) -> Share:
    """Return what an instance spec takes of its host. A host may have written the spec, so every number is bounded."""
    placement = entry.placement
    share = _unpinned_share(demand_of(entry))
    is_numa_bound = share.huge_bytes > 0 and placement.HasField("numa_node")
    return Share(
        vcpus=min(share.vcpus, _INTEGER_MAX),
        memory_bytes=min(share.memory_bytes, SIZE_BYTES_MAX),
        disk_bytes=min(share.disk_bytes, SIZE_BYTES_MAX),
        cpus=parse_cpus(placement.cpus),
        huge_bytes=min(share.huge_bytes, SIZE_BYTES_MAX),
        huge_page_bytes=min(placement.huge_page_bytes, SIZE_BYTES_MAX),
        numa_node=min(placement.numa_node, _INTEGER_MAX) if is_numa_bound else None,
    )


def choose(hosts: Iterable[Host], demand: Demand) -> Outcome:
    """Judge every host within the caller's scope. Raises BAD_REQUEST for a model of GPU that none of them has."""
    visible = [host for host in hosts if meets(host, demand.scope)] if demand.scope else list(hosts)
    models = _matching_gpu_models(visible, demand)
    fits: list[Fit] = []
    against: dict[str, list[Host]] = {}
    for host in visible:
        if demand.node_id in (None, host.node_id) and host.node_id not in demand.avoid:
            found = fit(host, demand, models)
            if isinstance(found, Fit):
                fits.append(found)
            else:
                against.setdefault(found, []).append(host)
    return Outcome(
        demand=demand, fits=sorted(fits, key=lambda candidate: candidate.order), against=against, models=models
    )


def fits_on_any_host(hosts: Sequence[Host], demand: Demand) -> bool:
    """Return whether any of these hosts has the capacity. Unlike `choose`, it stops at the first that does."""
    try:
        models = _matching_gpu_models(hosts, demand)
    except Refused:  # none has that model of GPU
        return False
    return any(isinstance(fit(host, demand, models), Fit) for host in hosts)


def fit(host: Host, demand: Demand, models: Sequence[str] = ()) -> Fit | str:
    """Return what the instance would get on this host, or the first reason against the host.

    `models` are the GPU models that the instance may get.
    """
    found = _fit_without_preferences(_as_if_back_online(host, demand.awaits_since_ms), demand, models)
    if isinstance(found, str) or not demand.has_preferences:
        return found
    if demand.spread and not demand.spread.soft and host.node_id in demand.spread.taken:
        return SPREAD_GROUP
    return found._replace(drawbacks=demand.drawbacks(host))


def _as_if_back_online(host: Host, since_ms: int | None) -> Host:
    """If a host is only reconnecting or restarting its bcd, return it as it will be once it is back."""
    if since_ms is None:
        return host
    was_offline_before = (host.away_since_ms or since_ms) < since_ms  # false for a host that is online
    # `is_lost`: an admin has declared the host destroyed.
    if host.is_lost or was_offline_before or not host.room.runtimes:
        return host
    # A restarted daemon reports NOT_EXAMINED until it has checked its requirements. Assume that they will be met.
    really_missing = [requirement for requirement in host.room.lacks if requirement.reason != lacks.NOT_EXAMINED]
    is_back = host.away_since_ms is None and host.is_reported and len(really_missing) == len(host.room.lacks)
    if is_back:
        return host
    capacity = messages.HostRoom.FromString(host.room.SerializeToString())
    capacity.ClearField("lacks")
    capacity.lacks.extend(really_missing)
    return replace(host, room=capacity, away_since_ms=None, is_reported=True)


def _fit_without_preferences(host: Host, demand: Demand, models: Sequence[str]) -> Fit | str:
    """Like `fit`, but without regard to the spread group and to preferences."""
    if demand.is_test and demand.node_id == host.node_id:
        host = replace(host, enabled=True)
    if demand.booked_node_id == host.node_id and not host.enabled:
        if lacks.is_shutting_down(host.room.lacks):
            return REBOOTING
        host = replace(host, enabled=True)
    if demand.is_down and host.reboot_pending_for_ms is not None:
        host = replace(host, reboot_pending_for_ms=None)
    host = host.for_instance_of(demand.booking_id)
    reason = why_unavailable(host) or _why_unsuited(host, demand)
    if reason:
        return reason
    # A host that is booked as a whole takes only the instances of that one booking.
    if host.is_booked_whole and host.booked_whole_by != {demand.booking_id}:
        return BOOKED
    if host.lacking_devices:  # GPUs that were sold are missing from the host
        return NO_DEVICES
    if host.terms.memory_factor > 1 and (demand.gpus or demand.booking_id or demand.huge_pages):
        return OVERCOMMITTED
    if not demand.gpus:
        return _fit_share(host, demand)
    return _fit_with_gpus(host, demand, models)


def _fit_with_gpus(host: Host, demand: Demand, models: Sequence[str]) -> Fit | str:
    """Like `_fit_share`, and also choose GPUs: of the model with the fewest free ones that can supply them."""
    for free in sorted(_free_gpus(host, models), key=len):
        wanted = [gpu for gpu in free if gpu.device_id in demand.device_ids] if demand.device_ids else free
        if devices := topology.whole_groups(wanted, demand.gpus):
            found = _fit_share(host, demand)
            if isinstance(found, str):
                return found
            return found._replace(devices=devices, gpus_left=len(free) - demand.gpus)
    return NO_DEVICES


def _fit_share(host: Host, demand: Demand) -> Fit | str:
    """Return the fit of an instance's memory, vCPUs and disk on a host, or the reason why one of them is short."""
    free = host.free
    if free.memory_bytes < demand.emulator_bytes + (0 if demand.huge_pages else demand.memory_bytes):
        return NO_MEMORY
    # A host that has fewer huge pages than it has sold gets no new instance, even one that needs no huge pages.
    if host.taken_huge_bytes and host.lacks_huge_pages():
        return NO_MEMORY
    page_size_by_numa = _huge_page_options(host, demand.memory_bytes) if demand.huge_pages else {}
    if demand.huge_pages and not page_size_by_numa:
        return NO_MEMORY
    if demand.vcpus > _free_vcpus(host, demand):
        return NO_VCPUS
    # A shortcut: NO_VCPUS takes precedence over NO_DISK, but `_share_on` can fail only with huge pages, which tie the
    # CPUs to a NUMA node. Without huge pages, NO_DISK is certain before the CPUs are picked.
    if free.disk_bytes < demand.disk_bytes and not page_size_by_numa:
        return NO_DISK
    share = _share_on(host, demand, page_size_by_numa)
    if share is None:
        return NO_VCPUS
    if free.disk_bytes < demand.disk_bytes:
        return NO_DISK
    if demand.disk_bytes and host.is_thin and host.writable_bytes < demand.incoming_bytes:
        return NO_SPACE
    if host.terms.memory_factor > 1 and not _has_real_memory(host, demand, share):
        return MEMORY_IN_USE
    free_bytes = sum(host.free_huge_bytes().values()) if demand.huge_pages else host.placeable_memory_bytes
    return Fit(host.node_id, demand.runtime or host.room.runtimes[0], share, free_bytes)


def _has_real_memory(host: Host, demand: Demand, share: Share) -> bool:
    """Return whether a host with a memory ratio above 1 can give an instance what it would sell to it."""
    if host.sold.memory_bytes + share.memory_bytes <= host.ram_bytes:  # nothing is overcommitted yet
        return True
    needed_bytes = demand.incoming_memory_bytes
    if not host.has_enough_ram_and_swap or share.memory_bytes > host.ram_bytes:
        return False
    return not needed_bytes or needed_bytes <= host.memory_headroom_bytes()


def refit(host: Host, held: Share, demand: Demand, before: Demand | None = None) -> Share:
    """Return the new share of an instance that is resized on its current host. Raises `no-room`.

    `held` is its current share, which still counts as sold on `host`.

    An instance that does not grow is not refused for its host's state or capacity. One that keeps its vCPUs and
    memory keeps its CPUs and pages, because its guest may be running. `before` is its demand until now.
    """
    full_share = _unpinned_share(demand)
    spared_bytes = _spared_overhead_bytes(held, demand, before)
    wanted = replace(full_share, memory_bytes=full_share.memory_bytes - spared_bytes)
    # `fit` asks for the full overhead, so the spared part is credited to the host.
    host_without_it = host.without(replace(held, memory_bytes=held.memory_bytes + spared_bytes))
    needs_new_placement = (
        wanted.vcpus > held.vcpus
        or wanted.memory_bytes > held.memory_bytes
        or wanted.huge_bytes > held.huge_bytes
        or wanted.huge_bytes % (held.huge_page_bytes or 1) > 0  # it needs another page size
    )
    if needs_new_placement or wanted.disk_bytes > held.disk_bytes:
        in_place = _demand_in_place(host, demand, before, held=held, wanted=wanted)
        found = fit(host_without_it, replace(in_place, gpus=0))  # it keeps its GPUs, and needs no free ones
        if isinstance(found, str):
            raise _resize_refusal(found, host_without_it, in_place)
        if needs_new_placement:
            return replace(found.share, disk_bytes=wanted.disk_bytes)
    # If `fit` has passed above, so does this check, which is a part of it.
    if reason := missing_capability(host_without_it, demand.capabilities):
        raise _resize_refusal(reason, host_without_it, demand)
    return replace(
        wanted, cpus=held.cpus[: wanted.vcpus], huge_page_bytes=held.huge_page_bytes, numa_node=held.numa_node
    )


def _spared_overhead_bytes(held: Share, demand: Demand, before: Demand | None) -> int:
    """Return how much of the emulator's memory a resized instance need not reserve.

    An earlier release reserved less memory for the emulator. An instance keeps that smaller share until it grows.
    """
    if before is None or demand.vcpus > before.vcpus or demand.memory_bytes > before.memory_bytes:
        return 0
    full_bytes = min(_unpinned_share(demand).memory_bytes, _unpinned_share(before).memory_bytes)
    return max(full_bytes - held.memory_bytes, 0)


def _demand_in_place(host: Host, demand: Demand, before: Demand | None, *, held: Share, wanted: Share) -> Demand:
    """Return the demand of an instance whose data and memory are on the host already, so that only growth counts."""
    # On a thin host, only larger disks need real free space.
    skips_disk_check = host.is_thin and wanted.disk_bytes <= held.disk_bytes
    # Ignore the emulator's few MiB for a further vCPU.
    gets_more_memory = before is None or demand.memory_bytes > before.memory_bytes
    return replace(
        demand,
        data_bytes=0,
        disk_bytes=0 if skips_disk_check else demand.disk_bytes,
        touched_bytes=max(wanted.memory_bytes - held.memory_bytes, 0) if gets_more_memory else 0,
    )


def _resize_refusal(reason: str, host: Host, demand: Demand) -> Refused:
    if reason in (KEPT_FOR_FAILOVER, OVERCOMMITTED):
        fix = _FIXES[reason]
    elif reason.startswith(CAPABILITY):
        fix = "upgrade its bcd, or do without"
    elif reason in (NO_MEMORY, MEMORY_IN_USE, NO_VCPUS, NO_DISK, NO_SPACE):
        fix = "ask for less, or free some capacity there"
    else:
        fix = f"wait until `better-compute capacity show {host.node_id}` gives no reason against it"
    remark = _reason_remark(reason, [host], demand, free_word="for it")
    return refuse(Reason.NO_ROOM, f"the instance does not fit on its host {host.node_id}: {reason}{remark}; {fix}")


def why_closed(host: Host) -> str:
    """Return the first reason why the host takes no instance at all. Empty: it takes one that is small enough."""
    found = fit(host, Demand(vcpus=1, memory_bytes=0, disk_bytes=1))
    return found if isinstance(found, str) else ""


def lack_for(host: Host, demand: Demand) -> messages.HostLack | None:
    """Return the first requirement of the instance that the host reports as missing."""
    capacity = host.room
    if demand.parts and (missing_requirement := emulators.find_missing_requirement(capacity.emulator, demand.parts)):
        return missing_requirement
    if demand.is_served and host.drops_packets:
        fix = f"`better-compute capacity show {host.node_id}` prints the fix"
        return messages.HostLack(message=f"it drops the packets of its guests: {fix}")
    if not capacity.lacks or not capacity.runtimes:
        return None
    # Firmware for BIOS cannot map the memory of large GPUs.
    has_gpus = demand.gpus or demand.booking_id
    required = {lacks.UEFI: demand.uefi or has_gpus, lacks.GPUS: has_gpus, lacks.HUGE_PAGES: demand.huge_pages}
    required[lacks.MIGRATIONS] = demand.is_served
    needs = [*(name for name, is_required in required.items() if is_required), *demand.parts]
    return lacks.in_the_way(capacity.lacks, runtime=demand.runtime or capacity.runtimes[0], needs=needs)


def insufficient_cpu_level(host: Host, demand: Demand) -> int:
    """Return the x86-64 level that the instance would get, if that is known and too low. Otherwise 0."""
    if not demand.x86_level:
        return 0
    runtime = demand.runtime or next(iter(host.room.runtimes), "")
    # Only libvirt applies a model, and a guest with GPUs gets the host's own CPU.
    has_model = host.cpu_model and runtime == LIBVIRT_KVM and not (demand.gpus or demand.booking_id)
    level = x86_levels.of_model(host.cpu_model) if has_model else host.room.x86_level
    return level if level < demand.x86_level else 0


def off_sale(host: Host) -> str:
    """Return a remark in brackets about the host's GPUs that have a fault. Empty: none has."""
    faults = {
        device.parent_id or device.device_id: device.fault.reason for device in host.devices if device.HasField("fault")
    }
    count = len(faults)
    reasons = printable(", ".join(sorted(set(faults.values()))))[:100]
    return f" ({host.node_id} has {count} GPU{'s' * (count > 1)} out of service: {reasons})" if faults else ""


def meets(host: Host, requirements: Iterable[Requirement]) -> bool:
    """Return whether the host's labels meet every requirement."""
    for requirement in requirements:
        value = host.labels.get(requirement.key)
        matches = value is not None and (requirement.values is None or value in requirement.values)
        if matches == requirement.negated:  # a negated requirement must not match, and any other must
            return False
    return True


def why_unavailable(host: Host) -> str:
    """Return the first reason why nothing new may go to the host, neither an instance nor a booking. Empty: none."""
    if not host.enabled:
        return DISABLED
    # Check causes before their effects: a lock also ends the session, and an upgrade-only daemon also reports nothing.
    # `barred` also covers a node that is revoked, quarantined or controlled by a tenant.
    if host.barred:
        return LOCKED
    if host.away_since_ms is not None:
        return NOT_CONNECTED
    if host.upgrade_only:
        return UPGRADE_ONLY
    if host.rebooting_rollout_id or _awaits_reboot(host):
        return REBOOTING
    return ""


def _awaits_reboot(host: Host) -> bool:
    """Return whether a host is kept empty for a reboot that is still scheduled, so that `shutdown -c` opens it."""
    if host.reboot_pending_for_ms is None:
        return False
    return lacks.is_shutting_down(host.room.lacks) or host.reboot_pending_for_ms < _SHUTDOWN_REPORTED_WITHIN_MS


def _matching_gpu_models(hosts: Sequence[Host], demand: Demand) -> list[str]:
    if not demand.gpus:
        return []
    devices = [device for host in hosts for device in host.devices]
    models = gpus.models_named(demand.model, devices)
    whole = {device.model for device in devices if not device.parent_id}
    if models and whole.isdisjoint(models):
        raise refuse(
            Reason.BAD_REQUEST,
            f"{models[0]} is a MIG part, and an instance gets only whole GPUs: name their model, or book the part",
        )
    return models


def _free_gpus(host: Host, models: Sequence[str]) -> list[list[messages.HostDevice]]:
    """Return the whole GPUs (not MIG parts) that an instance could keep indefinitely, by model. None is booked."""
    if host.is_old or not host.devices:
        return []
    taken = gpus.blocked(host.devices, host.sold_devices)
    whole = (
        device for device in host.devices if not (device.parent_id or device.not_clean or device.HasField("fault"))
    )
    free = [gpu for gpu in whole if gpu.device_id not in taken]
    return [topology.passable([gpu for gpu in free if gpu.model == model], among=host.devices) for model in models]


def _why_unsuited(host: Host, demand: Demand) -> str:
    """Return the first reason against an available host that has nothing to do with its free capacity. Empty: none."""
    # A host with GPUs first sends a report with only its GPUs, and adds its runtimes once it has examined its VMs.
    if not (host.is_reported and host.room.runtimes) and host.labels.get(RUNTIME_LABEL):
        return NOT_REPORTED
    if demand.sites and host.labels.get(locations.SITE_KEY) not in demand.sites:
        return OTHER_SITE
    if not meets(host, demand.selector):
        return LABEL
    runtimes = host.room.runtimes
    if not host.is_reported or not runtimes or (demand.runtime and demand.runtime not in runtimes):
        return RUNTIME
    if (missing_requirement := lack_for(host, demand)) is not None:
        return NOT_REPORTED if missing_requirement.reason == lacks.NOT_EXAMINED else UNFIT
    if demand.may_stay and host.fails_arrivals:
        return FAILS_ARRIVALS
    if insufficient_cpu_level(host, demand):
        return CPU_LEVEL
    needed_capabilities = demand.capabilities
    if demand.dedicated or demand.huge_pages or host.terms.vcpu_factor == 1:
        needed_capabilities = (*needed_capabilities, capabilities.INSTANCE_PLACEMENT)
    if reason := missing_capability(host, needed_capabilities):
        return reason
    if not meets(host, demand.network):
        return NETWORK
    if excluded_reason := next((reason for reason, node_ids in demand.only if host.node_id not in node_ids), ""):
        return excluded_reason
    if not demand.live:
        return ""
    mismatch_reason, _ = live_migration_requirements.find_host_mismatch(host.room, demand.live)
    return mismatch_reason


def missing_capability(host: Host, names: Iterable[str]) -> str:
    """Return the reason for the first of these capabilities that the host does not claim. Empty: it claims all."""
    for name in names:
        # The capabilities that a daemon announces when it connects are stored as labels.
        is_in_hello = host.labels.get(capabilities.LABEL_PREFIX + name) == capabilities.LABEL_VALUE
        if not (is_in_hello or name in host.room.capabilities):
            return CAPABILITY + name
    return ""


def _unpinned_share(demand: Demand) -> Share:
    """Return the sizes of a demand's share, without specific CPUs or a page size."""
    huge_bytes = demand.memory_bytes if demand.huge_pages else 0
    return Share(
        vcpus=demand.vcpus,
        memory_bytes=demand.memory_bytes - huge_bytes + demand.emulator_bytes,
        disk_bytes=demand.disk_bytes,
        huge_bytes=huge_bytes,
    )


def _huge_page_options(host: Host, memory_bytes: int) -> dict[int | None, int]:
    """Map each NUMA node whose huge pages can hold a guest's memory to the largest page size that divides it.

    A guest with CPUs of its own is bound to one NUMA node. For any other, the only key is None.
    """
    free_on_whole_host = host.free_huge_bytes()
    page_size_by_numa: dict[int | None, int] = {}
    for numa_node in _numa_choices(host):
        for page_bytes, free_bytes in sorted(host.free_huge_bytes(numa_node).items()):
            if min(free_bytes, free_on_whole_host[page_bytes]) >= memory_bytes and memory_bytes % page_bytes == 0:
                page_size_by_numa[numa_node] = page_bytes
    return page_size_by_numa


def _numa_choices(host: Host) -> list[int | None]:
    return [numa.numa_node for numa in host.room.processors] if host.terms.vcpu_factor == 1 else [None]


def _share_on(host: Host, demand: Demand, page_size_by_numa: Mapping[int | None, int]) -> Share | None:
    """Return the share with its CPUs and huge pages. None: no NUMA node has both enough pages and CPUs."""
    share = _unpinned_share(demand)
    if host.terms.vcpu_factor > 1:  # the CPUs are shared, so none is pinned and no NUMA node is chosen
        return replace(share, huge_page_bytes=page_size_by_numa[None]) if page_size_by_numa else share
    # The fullest NUMA node first, so that the capacity for a large guest is not fragmented.
    free_cpus = sorted(host.free_cpus().items(), key=lambda item: (len(item[1]), item[0]))
    for numa_node, free in free_cpus:
        # The highest numbers first: CPU 0 serves most of the host's own interrupts.
        cpus = tuple(free[-demand.vcpus :])
        if len(cpus) == demand.vcpus and not page_size_by_numa:
            return replace(share, cpus=cpus)
        if len(cpus) == demand.vcpus and numa_node in page_size_by_numa:
            return replace(share, cpus=cpus, huge_page_bytes=page_size_by_numa[numa_node], numa_node=numa_node)
    # No single NUMA node will do. Only a guest without huge pages may span several.
    if page_size_by_numa:
        return None
    spanning = [cpu for _, free in free_cpus for cpu in free][-demand.vcpus :]
    if len(spanning) < demand.vcpus:
        return None
    return replace(share, cpus=tuple(sorted(spanning)))


def _free_vcpus(host: Host, demand: Demand) -> int:
    """Return the most vCPUs that this instance could get. No guest has more than its host has CPUs."""
    if (demand.dedicated and host.terms.vcpu_factor > 1) or host.lost_cpus():  # CPUs that were sold are gone
        return 0
    return min(host.free.vcpus, host.processors)


def _other_booking_remark(host: Host, demand: Demand) -> str:
    """Return how to free the node of a booking's instance from another booking that has the whole node."""
    others = host.booked_whole_by - {demand.booking_id}
    if not demand.booking_id or not others:
        return ""
    way_out = f"`better-compute bookings repair {max(others)} --replace {host.node_id}` moves it"
    return f" (another booking has all of {host.node_id}, now or later: {way_out})"


def _reason_remark(reason: str, hosts: Sequence[Host], demand: Demand, free_word: str = "free") -> str:
    """Return a remark in brackets about the host that came nearest. Empty: the reason says it all."""
    if reason == LOCKED:
        return f" ({hosts[0].node_id} is {hosts[0].barred})"
    if reason == BOOKED:
        return _other_booking_remark(hosts[0], demand)
    hosts = [host.for_instance_of(demand.booking_id) for host in hosts]
    if reason == FAILS_ARRIVALS:
        node_ids = " ".join(host.node_id for host in hosts[:3])
        fix = f"after a repair, run `better-compute capacity enable {node_ids}`"
        return f" ({node_ids}: VMs have failed on arrival; {fix})"
    if reason == MAC_ADDRESS:
        return f" ({demand.mac_address_limit})"
    if reason == OTHER_SITE:
        way_out = "a migration or recovery leaves it with `--selector site=SITE`"
        return f" (the instance is limited to the site {' or '.join(demand.sites)}; {way_out})"
    if reason == UNFIT and (missing_requirement := lack_for(hosts[0], demand)) is not None:
        return f" ({hosts[0].node_id}: {printable(missing_requirement.message)})"
    if reason in live_migration_requirements.REASONS and demand.live:
        _, explanation = live_migration_requirements.find_host_mismatch(hosts[0].room, demand.live)
        return f" ({hosts[0].node_id} {explanation})"
    if reason == CPU_LEVEL:
        level = insufficient_cpu_level(hosts[0], demand)
        return f" (the image needs x86-64-v{demand.x86_level}, and the guests of {hosts[0].node_id} get v{level})"
    if reason == RUNTIME:
        host = max(hosts, key=lambda host: host.is_reported)
        runtimes = printable(" and ".join(host.room.runtimes))[:100] if host.is_reported else ""
        return f" ({host.node_id} has {runtimes or 'none'})"
    if reason == NO_DEVICES:
        return f" ({hosts[0].node_id} lacks {hosts[0].shortage()} for what was sold)"
    if reason == NO_SPACE:
        return _space_remark(max(hosts, key=lambda host: host.writable_bytes), demand)
    if reason == MEMORY_IN_USE:
        return _memory_remark(max(hosts, key=lambda host: host.memory_headroom_bytes()), demand)
    if reason in (NO_MEMORY, NO_VCPUS, NO_DISK):
        return _capacity_remark(reason, hosts, demand, free_word=free_word)
    return ""


def _capacity_remark(reason: str, hosts: Sequence[Host], demand: Demand, *, free_word: str) -> str:
    """Return a remark about the host with the most unsold memory, vCPUs or disk, which it calls `free_word`."""
    amount, host = max(((_usable_amount(reason, host, demand), host) for host in hosts), key=lambda pair: pair[0])
    if shortage := host.shortage():
        return f" ({host.node_id} lacks {shortage} for the instances that it has)"
    if reason == NO_VCPUS:
        return _vcpus_remark(host, demand, vcpus=amount, free_word=free_word)
    what, total = ("disk", host.total.disk_bytes) if reason == NO_DISK else ("memory", host.total.memory_bytes)
    if not total:
        return f" ({host.node_id} keeps all its {what} for itself: lower it with `capacity enable --keep-{what}`)"
    text = f"{host.node_id} has {format_size(amount)} {free_word}"
    if reason == NO_MEMORY:
        text += _memory_details(host, demand, usable_bytes=amount)
    return f" ({text})"


def _vcpus_remark(host: Host, demand: Demand, *, vcpus: int, free_word: str) -> str:
    if demand.dedicated and host.terms.vcpu_factor > 1:
        return f" ({host.node_id} shares its CPUs: dedicated ones need --vcpu-factor 1)"
    if demand.vcpus > host.processors:
        return f" ({host.node_id} has {host.processors} CPUs, and no guest may have more)"
    if demand.huge_pages and vcpus >= demand.vcpus:  # it has enough, but not on a NUMA node that has the pages
        return f" ({host.node_id} has too few {free_word} beside its huge pages)"
    return f" ({host.node_id} has {vcpus} {free_word})"


def _memory_details(host: Host, demand: Demand, *, usable_bytes: int) -> str:
    """Return what else limits the host's unsold memory: huge pages, the emulator and bookings."""
    text = ""
    emulator = format_size(demand.emulator_bytes)
    if demand.huge_pages:
        text += " in huge pages"
        if usable_bytes >= demand.memory_bytes:
            sizes = " or ".join(format_size(size) for size in sorted(host.free_huge_bytes()))
            text += f" of {sizes}: the guest needs whole pages, and {emulator} of ordinary memory"
    elif usable_bytes >= demand.memory_bytes:
        text += f", and the emulator takes {emulator}"
    if host.booked.memory_bytes:
        text += f"; bookings take up to {format_size(host.booked.memory_bytes)}"
    return text


def _space_remark(host: Host, demand: Demand) -> str:
    free, reserve = format_size(host.room.disk_free_bytes), format_size(host.disk_reserve_bytes)
    text = f"{host.node_id} really has {free} free, of which {reserve} must stay free"
    if host.incoming_bytes:
        text += f" and {format_size(host.incoming_bytes)} are reserved for arriving disks"
    if demand.incoming_bytes:
        text += f"; the instance brings {format_size(demand.incoming_bytes)}"
    return f" ({text})"


def _memory_remark(host: Host, demand: Demand) -> str:
    ram = format_size(host.ram_bytes)
    if demand.memory_bytes + demand.emulator_bytes > host.ram_bytes:
        return f" ({host.node_id} has {ram} of RAM for guests, and no guest may have more)"
    if not host.has_enough_ram_and_swap:
        return f" ({host.node_id} sells only its {ram} of RAM until it has reported enough swap for its ratio)"
    if any(requirement.reason == lacks.MEMORY_LOW for requirement in host.room.lacks):
        return f" ({host.node_id} is low on memory: see `better-compute doctor hosts.memory`)"
    unused, reserve = format_size(max(host.unused_memory_bytes, 0)), format_size(host.memory_reserve_bytes)
    text = f"{host.node_id} really has {unused} free, of which {reserve} must stay free"
    if host.incoming_memory_bytes:
        text += f" and {format_size(host.incoming_memory_bytes)} are reserved for new guests"
    return f" ({text}; the instance needs {format_size(demand.incoming_memory_bytes)})"


def _usable_amount(reason: str, host: Host, demand: Demand) -> int:
    """Return the host's usable amount of the resource that `reason` refers to."""
    if reason == NO_VCPUS:
        return _free_vcpus(host, demand)
    if reason == NO_DISK:
        return host.free.disk_bytes
    if not demand.huge_pages:
        return host.free.memory_bytes
    return max((free for numa in _numa_choices(host) for free in host.free_huge_bytes(numa).values()), default=0)
