"""Choose the nodes and GPUs of a booking, or find the next time at which it fits. See docs/gpus/gpu-placement.md.

Times are half-open: a booking may start at the moment at which another ends.

A *hold* is what another booking has reserved on a node. A *binding* gives a booking all GPUs of its nodes: `node` as a
whole machine, `kubernetes` through the kubelet. A *repair* finds replacements for a booking's failed nodes. A GPU is
*clean* once the node has cleaned it up after its last customer.

A *fabric* is a fast network between nodes of one site. `Host.room` is the capacity that a host reports,
`Host.is_old` means that its daemon is too old to enforce bookings, and `Host.holders` says who has each device now.
`gpus.blocked` returns the devices that share hardware with given ones, as a MIG part does with its whole GPU.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from itertools import chain, pairwise
from typing import Final, NamedTuple

from bettercompute.capacity import gpus, locations, placement, topology
from bettercompute.capacity.gpus import Device
from bettercompute.capacity.locations import Location
from bettercompute.capacity.placement import CAPABILITY, NO_DEVICES, NO_MEMORY, NO_VCPUS
from bettercompute.capacity.room import CPUS_MAX, SIZE_BYTES_MAX, Host, Share
from bettercompute.delivery.selectors import Requirement
from bettercompute.errors import Refused
from bettercompute.pki.identity import check_site
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.assignments import BINDINGS, KUBERNETES, OTHER_CLUSTER, WHOLE_NODE
from bettercompute.protocol.limits import MAX_DEVICES
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quantities import format_size
from bettercompute.text.quoting import shown
from bettercompute.vms import lacks

__all__ = [
    "CLEANING_MS",
    "LABEL_KEYS",
    "NODES_MAX",
    "BookingDemand",
    "BookingOutcome",
    "Hold",
    "Pick",
    "check_end",
    "checked",
    "choose",
    "first_free",
    "format_time",
    "held_until",
    "is_cluster_of",
    "suited",
    "why_closed",
]

NODES_MAX: Final = 1_024
YEARS_AHEAD_MAX: Final = 10
CLEANING_MS: Final = 60_000
"""A booking avoids, if it can, the GPUs of a booking that ends less than this long before it."""
# A smaller limit probably lacks its unit, and would kill the first process in the booking's systemd slice.
MEMORY_BYTES_MIN: Final = 16 << 20

LABEL_KEYS: Final = tuple(
    capabilities.LABEL_PREFIX + name for name in (capabilities.DEVICES_LIMITS, capabilities.BINDING_KUBERNETES)
)
"""The keys that `Host.labels` must have for any booking."""

NO_CLUSTER: Final = "no-cluster"
HAS_INSTANCES: Final = "has-instances"

_FIXES: Final = {
    placement.DISABLED: "`better-compute capacity enable NODE` lets a node take bookings",
    placement.NOT_REPORTED: "a node states its GPUs within seconds, unless it is closed or waits for approvers",
    NO_CLUSTER: "join a node to a cluster with the spec's `host.k8s_join`, or book without the binding kubernetes",
    OTHER_CLUSTER: (
        "a node's cluster has another customer's pods: join it to this customer's, or see docs/gpus/gpu-nodes.md"
    ),
    HAS_INSTANCES: "the binding node needs a machine without instances: migrate them away, or book without it",
    CAPABILITY + capabilities.DEVICES_LIMITS: "upgrade bcd, or book without vCPUs and memory",
    CAPABILITY + capabilities.BINDING_KUBERNETES: "upgrade bcd, or book without the binding kubernetes",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class BookingDemand:
    """What a booking needs of each of its nodes, and when."""

    gpus: int
    starts_at_ms: int
    ends_at_ms: int
    nodes: int = 1
    model: str = ""
    """Words of a model's name, or a MIG profile. Empty: whole GPUs of any one model."""
    vcpus: int = 0
    memory_bytes: int = 0
    binding: str = ""
    """With a binding it gets all GPUs of its nodes, and `gpus` is the least that each must have."""
    selector: tuple[Requirement, ...] = ()
    scope: tuple[Requirement, ...] = ()
    """The label scope of the caller's token. Other nodes are neither named nor counted."""
    node_ids: tuple[str, ...] = ()
    """Only these nodes are considered. Empty: all."""
    avoid: tuple[str, ...] = ()
    """These nodes are not considered."""
    length_ms: int | None = None
    """A length given instead of an end. `checked` converts it to `ends_at_ms`."""
    is_repair: bool = False
    """It repairs a booking, so no other start time would help."""
    owner: str | None = None
    """None: it is not known, as in a preview."""
    site: str = ""
    """Only the nodes of this site are considered. Empty: all."""
    may_split: bool = True
    """If no fabric has enough nodes, they may be in several fabrics or sites."""
    kept: tuple[Location, ...] = ()
    """For a repair: the locations of the nodes that the booking keeps."""
    replaced: tuple[Location, ...] = ()
    """For a repair: the locations of the nodes that it leaves."""
    instance_shares: tuple[tuple[str, Share], ...] = ()
    """For a repair: each node that has an instance of the booking, and what that instance takes there."""

    def on(self, node_id: str) -> BookingDemand:
        """Return the demand on one node, without the vCPUs and memory that the booking's instance already has there."""
        share = dict(self.instance_shares).get(node_id)
        if share is None:
            return self
        vcpus, memory_bytes = max(self.vcpus - share.vcpus, 0), max(self.memory_bytes - share.memory_bytes, 0)
        return replace(self, vcpus=vcpus, memory_bytes=memory_bytes)

    @property
    def duration_ms(self) -> int:
        """Return its length."""
        return self.ends_at_ms - self.starts_at_ms

    def for_later(self) -> BookingDemand:
        """Return the demand with its full length, for trying a later start.

        A booking that starts now loses the part of its first second that has passed. This adds that part back.
        """
        # Only an end on a whole second can have been rounded down by `checked`.
        if self.ends_at_ms % 1000:
            return self
        return replace(self, ends_at_ms=self.ends_at_ms + self.starts_at_ms % 1000)

    @property
    def label_keys(self) -> set[str]:
        """Return the keys that `Host.labels` must have for this demand."""
        return {*LABEL_KEYS, *locations.KEYS, *(requirement.key for requirement in (*self.scope, *self.selector))}


class Hold(NamedTuple):
    """The resources that another booking holds on one node."""

    starts_at_ms: int
    ends_at_ms: int
    devices: tuple[Device, ...]
    vcpus: int = 0
    memory_bytes: int = 0
    whole_node: bool = False


class BookedTotals(NamedTuple):
    """What the current and future bookings of a node take together, whatever their times."""

    vcpus: int = 0
    memory_bytes: int = 0
    whole_node: bool = False
    """One of them has the binding `node`."""
    takes_vms: bool = False
    """One of them can have a VM, which a booking with the binding `kubernetes` cannot."""


class Pick(NamedTuple):
    """What a booking would get on one node."""

    node_id: str
    model: str
    devices: tuple[messages.HostDevice, ...]
    doubtful: int
    """How many of the devices are not clean or not yet released, and so may delay the booking."""
    left: int
    """How many GPUs of the model stay free."""
    location: Location = locations.location_of("", {})
    excludes_vms: bool = False
    """A VM of this booking, or of another booking of the node, would be refused because of the other."""

    @property
    def device_ids(self) -> tuple[str, ...]:
        """Return the ids of its devices."""
        return tuple(device.device_id for device in self.devices)

    @property
    def rank(self) -> tuple[int, int, str]:
        """Return a key that sorts the best node first. Fuller nodes come first, to keep whole machines free.

        A node that `excludes_vms` counts as emptier than any other, because usable bookings matter more.
        """
        return self.doubtful, self.left + (MAX_DEVICES if self.excludes_vms else 0), self.node_id


@dataclass(frozen=True, slots=True, kw_only=True)
class BookingOutcome:
    """Where a booking fits, and why it fits nowhere else."""

    demand: BookingDemand
    models: Sequence[str]
    """The GPU models that match the demand's `model`."""
    chosen: Sequence[Pick]
    """One pick per node, sorted by node id. Empty: too few nodes fit."""
    fits: int
    """How many nodes have capacity for their share."""
    against: Mapping[str, Sequence[Host]]
    """The nodes that do not fit, grouped by the first reason why."""
    next_free_at_ms: int | None = None
    """The earliest start at which it fits with the same length. None: it fits as it is, or at no time."""

    @property
    def warnings(self) -> list[str]:
        """Return a sentence if the chosen nodes are not in one site and one fabric, and one if they exclude a VM."""
        return [
            *locations.list_location_warnings([pick.location for pick in self.chosen]),
            *list_vm_warnings([pick.node_id for pick in self.chosen if pick.excludes_vms]),
        ]

    @property
    def text(self) -> str:
        """Return one line with the choice, or with the reasons and the next free time."""
        demand = self.demand
        count = self.fits + sum(len(hosts) for hosts in self.against.values())
        nodes = f"{count} node{'' if count == 1 else 's'}" + (f" in the site {demand.site}" if demand.site else "")
        commonest = sorted(self.against.items(), key=lambda item: (-len(item[1]), item[0]))
        reasons = ", ".join(f"{reason} {len(hosts)}{self._remark(reason, hosts)}" for reason, hosts in commonest)
        if reasons:
            reasons = f". {reasons}"
        if self.chosen:
            first = self.chosen[0]
            more = f" and {demand.nodes - 1} more" if demand.nodes > 1 else ""
            doubtful = sum(pick.doubtful for pick in self.chosen)
            waits = f"; it may have to wait for {doubtful} of its GPUs to come clean" if doubtful else ""
            return f"goes to {first.node_id}{more} ({first.model}): fits on {self.fits} of {nodes}{reasons}{waits}"
        head = f"fits nowhere: {nodes}"
        if self.fits:
            # If enough nodes fit and yet none was chosen, they differ in their model or their location.
            constraint = ""
            if self.fits >= demand.nodes:
                constraint = " with one model" + ("" if demand.may_split else " in one site and fabric")
            head = f"needs {demand.nodes} nodes{constraint}, and fits on {self.fits} of {nodes}"
        return f"{head}{reasons}; {self.advice}"

    @property
    def advice(self) -> str:
        """Return the next free time, or what to do if there is none."""
        if self.next_free_at_ms is not None:
            start, end = self.next_free_at_ms, self.next_free_at_ms + self.demand.for_later().duration_ms
            return f"the next free time is from {format_time(start)} until {format_time(end)}"
        known_fix = self._best_fix()
        if self.demand.is_repair:
            fix = known_fix or "end another booking, or make more nodes available"
            return f"a repair needs capacity until the booking ends at {format_time(self.demand.ends_at_ms)}: {fix}"
        return "no other time would help: " + (known_fix or "ask for less, or make more nodes available")

    def _best_fix(self) -> str:
        """Return the last of `_FIXES` that applies to the nodes that do not fit. Empty: none does."""
        # Most nodes of a fleet may have no GPUs at all, so prefer the reasons against nodes that have some, apart from
        # a label mismatch.
        against_gpu_nodes = {reason for reason, hosts in self.against.items() if any(host.devices for host in hosts)}
        against_gpu_nodes.discard(placement.LABEL)
        reasons = against_gpu_nodes or set(self.against)
        # Suggest enabling a node only if there is no other reason.
        other_reasons = reasons - {placement.DISABLED}
        if not other_reasons:
            return _FIXES[placement.DISABLED]
        fixes = [fix for reason, fix in _FIXES.items() if reason in other_reasons]
        return fixes[-1] if fixes else ""

    def refusal(self) -> Refused:
        """Return the error `no-room`. The caller raises it."""
        demand = self.demand
        fix = "ask for fewer or for another model" + (" or site" if demand.site else "")
        where = f" in the site {demand.site}" if demand.site else ""
        why = " (a booking's nodes must be in one site and on one network fabric)" if demand.nodes > 1 else ""
        advice = fix if self.next_free_at_ms is None else self.advice
        for_customer = f"these GPUs are sold out{where} for that time{why}; {advice}"
        return refuse(Reason.NO_ROOM, self.text, for_customer=for_customer)

    def _remark(self, reason: str, hosts: Sequence[Host]) -> str:
        """Return a remark in brackets about the host that came nearest, if it would not fit at any time."""
        # `barred` says why the node may get nothing, such as `revoked` or `quarantined`.
        if reason == placement.LOCKED:
            return f" ({hosts[0].node_id} is {hosts[0].barred})"
        if reason == placement.LABEL and self.demand.is_repair:
            sites = [
                requirement.values
                for requirement in self.demand.selector
                if requirement.key == locations.SITE_KEY and not requirement.negated
            ]
            bound = f"the site {' or '.join(sites[-1])}" if sites and sites[-1] else "the nodes of its selector"
            return f" (the booking was made for {bound})"
        if reason not in (NO_DEVICES, NO_MEMORY, NO_VCPUS):
            return ""
        amounts = [(self._most_available(reason, host), host) for host in hosts]
        amount, host = max(amounts, key=lambda pair: (pair[0], bool(pair[1].devices)))
        if shortage := host.shortage():
            return f" ({host.node_id} lacks {shortage} for what was sold)"
        demand = self.demand
        needed = {NO_DEVICES: demand.gpus, NO_VCPUS: demand.vcpus, NO_MEMORY: demand.memory_bytes}[reason]
        if amount >= needed:  # only other bookings are in the way
            return ""
        # Say why the host has too few GPUs: they are out of service, unseen by the driver, or divided into MIG parts.
        if reason == NO_DEVICES and (fault_remark := placement.off_sale(host)):
            return fault_remark
        if reason == NO_DEVICES and host.devices and not host.holders and not _cleanable_devices(host):
            fix = (
                "AMD's and Intel's GPUs can only be passed to instances; for NVIDIA's, install it on the host, and "
                "give a GPU operator driver.enabled=false"
            )
            return f" (NVIDIA's driver sees no GPU of {host.node_id}: {fix})"
        if reason == NO_DEVICES and not self.models and host.devices:
            return f" ({host.node_id} has only MIG parts: ask for the model {host.devices[0].model})"
        return f" ({host.node_id} has at most {format_size(amount) if reason == NO_MEMORY else amount})"

    def _most_available(self, reason: str, host: Host) -> int:
        """Return how much of the resource that `reason` names a booking could get on a host without other bookings."""
        if reason == NO_DEVICES:
            return max((len(_bookable_devices(host, model, self.demand)) for model in self.models), default=0)
        vcpus, memory_bytes = _capacity_for_bookings(host)
        return max(memory_bytes if reason == NO_MEMORY else min(vcpus, host.processors), 0)


def checked(demand: BookingDemand, *, now_ms: int) -> BookingDemand:
    """Return the demand, with a start in the past moved to now. Raises BAD_REQUEST for one that makes no sense."""
    if demand.length_ms is not None:
        # The end is a whole second. The start stays exact, because another booking may have ended in this second.
        from_ms = max(demand.starts_at_ms, now_ms - now_ms % 1000)
        demand = replace(demand, ends_at_ms=from_ms + demand.length_ms, length_ms=None)
    check_end(demand.ends_at_ms, now_ms=now_ms)
    if demand.site:
        check_site(demand.site)
    named = len(set(demand.node_ids))  # 0: the demand names no nodes, and may get any
    start, end = format_time(demand.starts_at_ms), format_time(demand.ends_at_ms)
    problems = (
        (demand.duration_ms <= 0, f"the end {end} is not after the start {start}: choose a later end"),
        (
            not 1 <= demand.gpus <= MAX_DEVICES,
            f"a booking cannot have {demand.gpus} GPUs on a node: ask for 1 to {MAX_DEVICES}, and for more by nodes",
        ),
        (not 1 <= demand.nodes <= NODES_MAX, f"a booking cannot have {demand.nodes} nodes: ask for 1 to {NODES_MAX}"),
        (0 < named < demand.nodes, f"the booking needs {demand.nodes} nodes and names {named}: name more, or none"),
        (
            demand.binding not in BINDINGS,
            f"there is no binding {shown(demand.binding)}: choose {WHOLE_NODE} or {KUBERNETES}, or leave it out",
        ),
        (
            not 0 <= demand.vcpus <= CPUS_MAX,
            f"a booking cannot have {demand.vcpus} vCPUs: ask for 1 to {CPUS_MAX}, or leave them out for no limit",
        ),
        (
            demand.memory_bytes != 0 and not MEMORY_BYTES_MIN <= demand.memory_bytes <= SIZE_BYTES_MAX,
            (
                f"a booking cannot have {demand.memory_bytes} bytes of memory: ask for at least "
                f"{format_size(MEMORY_BYTES_MIN)} and at most what a node has, or leave it out for no limit"
            ),
        ),
    )
    for is_wrong, message in problems:
        if is_wrong:
            raise refuse(Reason.BAD_REQUEST, message)
    return replace(demand, starts_at_ms=max(demand.starts_at_ms, now_ms))


def check_end(ends_at_ms: int, *, now_ms: int) -> None:
    """Refuse an end in the past, or one so far ahead that it must be a mistake."""
    if ends_at_ms <= now_ms:
        raise refuse(
            Reason.BAD_REQUEST,
            f"the end {format_time(ends_at_ms)} is in the past: choose a time after {format_time(now_ms)}",
        )
    if ends_at_ms > now_ms + YEARS_AHEAD_MAX * 366 * 86_400_000:
        raise refuse(
            Reason.BAD_REQUEST,
            f"the end {format_time(ends_at_ms)} is over {YEARS_AHEAD_MAX} years ahead: choose an earlier one, and "
            "extend the booking later",
        )


def format_time(moment_ms: int) -> str:
    """Return a time in ISO 8601, as `--from` and `--until` take it."""
    # A time zone can carry the year 1 or 9999 of a request out of the range of `datetime`. So clamp the time to
    # the range from 1970 to the last second of 9999.
    moment = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=min(max(moment_ms, 0), 253_402_300_799_000))
    return moment.isoformat(timespec="milliseconds" if moment_ms % 1000 else "seconds").replace("+00:00", "Z")


def choose(
    hosts: Iterable[Host],
    holds: Mapping[str, Sequence[Hold]],
    demand: BookingDemand,
    totals: Mapping[str, BookedTotals] | None = None,
) -> BookingOutcome:
    """Choose a booking's nodes among the hosts in the caller's scope.

    `holds` maps node ids to their holds, and must include all holds that overlap the demand's time.

    A node on which a booking's VM would be refused comes last, but is not ruled out: the bookings may run containers,
    which need capacity only for their own time.

    Raises:
        Refused: BAD_REQUEST for a model or a site that none of the hosts has.
    """
    visible = [host for host in hosts if placement.meets(host, demand.scope)]
    models = gpus.models_named(demand.model, (device for host in visible for device in host.devices))
    if demand.site and demand.site not in (sites := models_by_site(visible)):
        fix = f"choose one of {', '.join(sites)}, or leave the site out" if sites else "leave the site out"
        among = " on the named nodes" if demand.node_ids else ""
        raise refuse(Reason.BAD_REQUEST, f"the site {demand.site} has no GPUs to book{among}: {fix}")
    picks: dict[str, list[Pick]] = {}
    against: dict[str, list[Host]] = {}
    for host in _considered_hosts(visible, demand):
        picks_or_reason = _fit(host, holds.get(host.node_id, ()), demand, models)
        if isinstance(picks_or_reason, str):
            against.setdefault(picks_or_reason, []).append(host)
        else:
            excludes_vms = _excludes_vms(host, (totals or {}).get(host.node_id), demand)
            for pick in picks_or_reason:
                picks.setdefault(pick.model, []).append(pick._replace(excludes_vms=excludes_vms))
    picks_per_model = [picks[model] for model in sorted(picks)]
    best = locations.choose_closest_nodes(
        picks_per_model, demand.nodes, may_split=demand.may_split, kept=demand.kept, replaced=demand.replaced
    )
    fits = len({pick.node_id for model_picks in picks.values() for pick in model_picks})
    chosen = sorted(best, key=lambda pick: pick.node_id)
    return BookingOutcome(demand=demand, models=models, chosen=chosen, fits=fits, against=against)


def list_vm_warnings(node_ids: Sequence[str]) -> list[str]:
    """Return a sentence if there are nodes on which a booking and those of other times cannot each have a VM."""
    if not node_ids:
        return []
    problem = f"on {', '.join(node_ids)}, this booking and those of other times cannot all have a VM"
    return [f"{problem}: if they need VMs, book other nodes, or move one with `better-compute bookings repair`"]


def _excludes_vms(host: Host, others: BookedTotals | None, demand: BookingDemand) -> bool:
    """Return whether this booking and the host's others could not each have a VM of their size.

    Their times do not matter: a VM has no end date, so it must fit beside all other bookings of its host, and beside
    their VMs.
    """
    if others is None:
        return False
    needed = demand.on(host.node_id)
    vcpus, memory_bytes = _capacity_for_bookings(host)
    lacks_vcpus = needed.vcpus > max(vcpus - others.vcpus, 0)
    lacks_memory = needed.memory_bytes > max(memory_bytes - others.memory_bytes, 0)
    is_too_small = lacks_vcpus or lacks_memory
    blocks_own_vm = demand.binding != KUBERNETES and (others.whole_node or is_too_small)
    blocks_other_vm = others.takes_vms and (demand.binding == WHOLE_NODE or is_too_small)
    return (blocks_own_vm or blocks_other_vm) and runs_gpu_vms(host)


def blocks_vm(host: Host, own: Hold, others: Iterable[Hold]) -> bool:
    """Return whether other bookings would keep a booking from getting a VM of its size, even once it has begun.

    A booking of the whole node that sets no limit was promised all that the host's instances leave.
    """
    remaining = [hold for hold in others if hold.ends_at_ms > own.starts_at_ms]
    if any(hold.whole_node for hold in remaining):
        return True
    vcpus, memory_bytes = _capacity_for_bookings(host)
    unlimited = (min(vcpus, host.processors), memory_bytes) if own.whole_node else (1, MEMORY_BYTES_MIN)
    shortages = _times_short_of_capacity(
        host, remaining, vcpus=own.vcpus or unlimited[0], memory_bytes=own.memory_bytes or unlimited[1]
    )
    return any(shortages)


def runs_gpu_vms(host: Host) -> bool:
    """Return whether the host is prepared to pass a GPU to a VM."""
    if not host.room.runtimes or any(lack.closes == lacks.GPUS for lack in host.room.lacks):
        return False
    whole_gpus = [device for device in host.devices if not device.parent_id]
    return bool(topology.passable(whole_gpus, among=host.devices))


def models_by_site(hosts: Iterable[Host]) -> dict[str, list[str]]:
    """Return the sites that have enabled nodes with GPUs, in order, each with its models."""
    found: defaultdict[str, set[str]] = defaultdict(set)
    for host in hosts:
        if host.enabled and host.devices:
            found[host.labels.get(locations.SITE_KEY, "")].update(device.model for device in host.devices)
    return {site: sorted(found[site]) for site in sorted(found)}


def suited(hosts: Iterable[Host], demand: BookingDemand, *, models: Sequence[str]) -> list[Host]:
    """Return the hosts that would have capacity for the demand if nothing were booked."""
    return [
        host
        for host in _considered_hosts(hosts, demand)
        if not _why_unsuited(host, demand) and _models_with_enough_gpus(host, demand, models)
    ]


def first_free(
    hosts: Iterable[Host],
    holds: Mapping[str, Sequence[Hold]],
    demand: BookingDemand,
    *,
    models: Sequence[str],
    between_ms: tuple[int, int],
) -> int | None:
    """Return the earliest start within `between_ms` at which the demand fits with its length. None: there is none.

    `hosts` is the result of `suited`. `holds` must include every hold that such a booking could overlap.
    """
    # For each model and fabric: by how much the number of free nodes changes at each start time.
    changes: defaultdict[object, Counter[int]] = defaultdict(Counter)
    for host in hosts:
        fabric = None if demand.may_split else locations.location_of(host.node_id, host.labels).fabric
        for model in _models_with_enough_gpus(host, demand, models):
            free_node_deltas = changes[model, fabric]
            for start_ms, end_ms in _free_starts(host, holds.get(host.node_id, ()), demand, model, between_ms):
                free_node_deltas[start_ms] += 1
                free_node_deltas[end_ms] -= 1
    earliest_starts_ms = []
    for free_node_deltas in changes.values():
        free_nodes = 0
        for at_ms in sorted(free_node_deltas):
            free_nodes += free_node_deltas[at_ms]
            if free_nodes >= demand.nodes:
                earliest_starts_ms.append(at_ms)
                break
    return min(earliest_starts_ms, default=None)


def held_until(host: Host, holds: Sequence[Hold], wanted: Hold) -> tuple[int, str]:
    """Return until when, from its start, a booking can hold these devices, and the reason if that is before its end."""
    wanted_ids = {device.device_id for device in wanted.devices}
    # Each limit is a time and its reason. The booking's own end needs no reason.
    limits = [(wanted.ends_at_ms, "")]
    holds = [hold for hold in holds if _overlaps(hold, wanted.starts_at_ms, wanted.ends_at_ms)]
    for hold in holds:
        blocked_ids = gpus.blocked(host.devices, hold.devices) | {device.device_id for device in hold.devices}
        if wanted_ids & blocked_ids or hold.whole_node or wanted.whole_node:
            limits.append((hold.starts_at_ms, NO_DEVICES))
    for start_ms, _, reason in _times_short_of_capacity(
        host, holds, vcpus=wanted.vcpus, memory_bytes=wanted.memory_bytes
    ):
        limits.append((start_ms, reason))
    # The host's instances alone may leave too little, and then the booking cannot hold anything from its start.
    vcpus, memory_bytes = _capacity_for_bookings(host)
    if (wanted.vcpus and wanted.vcpus > vcpus) or (wanted.memory_bytes and wanted.memory_bytes > memory_bytes):
        limits.append((wanted.starts_at_ms, NO_VCPUS if wanted.vcpus > vcpus else NO_MEMORY))
    until_ms, reason = min(limits)
    return max(until_ms, wanted.starts_at_ms), reason


def is_cluster_of(room: messages.HostRoom, owner: str) -> bool:
    """Return whether the kubelet of a node may run for this customer."""
    return not room.HasField("cluster_owner") or room.cluster_owner == owner


def why_closed(host: Host) -> str:
    """Return the first reason why the host takes no booking at all. Empty: it takes one for a time that is free."""
    return _why_unsuited(host, BookingDemand(gpus=1, starts_at_ms=0, ends_at_ms=1))


def _considered_hosts(hosts: Iterable[Host], demand: BookingDemand) -> Iterator[Host]:
    named, avoided = set(demand.node_ids), set(demand.avoid)
    for host in hosts:
        if demand.site and host.labels.get(locations.SITE_KEY) != demand.site:
            continue
        if (not named or host.node_id in named) and host.node_id not in avoided and placement.meets(host, demand.scope):
            yield host


def _why_unsuited(host: Host, demand: BookingDemand) -> str:
    """Return the first reason against the host that holds at any time and for any model."""
    if reason := placement.why_unavailable(host):
        return reason
    has_reported = host.knows_devices if host.is_old else host.is_reported and host.room.takes_assignments
    # `has_gpus`: the host reports no devices, but its hardware inventory lists GPUs.
    if not has_reported and (host.devices or host.has_gpus):
        return placement.NOT_REPORTED
    if not placement.meets(host, demand.selector):
        return placement.LABEL
    # `lacking_devices`: GPUs that were sold are missing from the host.
    if host.lacking_devices or not _cleanable_devices(host):
        return NO_DEVICES
    if host.terms.memory_factor > 1:  # the host overcommits its memory
        return placement.OVERCOMMITTED
    return (
        _why_incapable(host, demand)
        or _why_binding_fails(host, demand)
        or _why_too_small(host, demand.on(host.node_id))
    )


def _why_incapable(host: Host, demand: BookingDemand) -> str:
    """Return the reason if the host's daemon lacks a capability that the booking needs."""
    needs = {
        capabilities.DEVICES_LIMITS: demand.vcpus or demand.memory_bytes,
        capabilities.BINDING_KUBERNETES: demand.binding == KUBERNETES,
    }
    for name, is_needed in needs.items():
        # An old daemon claims both capabilities, but enforces neither.
        if is_needed and (host.is_old or placement.missing_capability(host, [name])):
            return CAPABILITY + name
    return ""


def _why_binding_fails(host: Host, demand: BookingDemand) -> str:
    """Return the reason if the host cannot serve the booking through Kubernetes, or as a whole node."""
    if demand.binding == KUBERNETES and not host.room.in_cluster:
        return NO_CLUSTER
    if demand.binding == KUBERNETES and demand.owner is not None and not is_cluster_of(host.room, demand.owner):
        return OTHER_CLUSTER
    own_instances = int(host.node_id in dict(demand.instance_shares))
    if demand.binding == WHOLE_NODE and host.allocations > own_instances:
        return HAS_INSTANCES
    return ""


def _why_too_small(host: Host, demand: BookingDemand) -> str:
    """Return the reason if the host's instances leave too little memory or too few vCPUs."""
    # A host that has less memory or fewer vCPUs than it has sold gets no booking, even one that needs neither.
    is_short = bool(host.shortage())
    vcpus, memory_bytes = _capacity_for_bookings(host)
    if (demand.memory_bytes and demand.memory_bytes > memory_bytes) or (is_short and host.free.memory_bytes < 0):
        return NO_MEMORY
    if (demand.vcpus and demand.vcpus > min(vcpus, host.processors)) or (is_short and host.free.vcpus < 0):
        return NO_VCPUS
    return ""


def _capacity_for_bookings(host: Host) -> tuple[int, int]:
    """Return the vCPUs and the memory that the host's instances leave."""
    return host.free.vcpus + host.booked.vcpus, host.free.memory_bytes + host.booked.memory_bytes


def _cleanable_devices(host: Host) -> Sequence[messages.HostDevice]:
    """Return the devices that the node would hand to a booking. It can clean only those that NVIDIA's driver sees."""
    return host.devices if host.is_old else [device for device in host.devices if device.uuid]


def _bookable_devices(host: Host, model: str, demand: BookingDemand) -> list[messages.HostDevice]:
    """Return the host's healthy devices of a model that no instance has. With a binding, all must qualify."""
    passed_through = [device for device, holder in host.holders.items() if holder.booking_id is None]
    taken = gpus.blocked(host.devices, passed_through) if passed_through else set()
    taken |= {gpu.device_id for gpu in host.devices if gpu.HasField("fault") or (demand.is_repair and gpu.not_clean)}
    if demand.binding and (passed_through or taken):
        return []
    of_model = [device for device in _cleanable_devices(host) if device.model == model]
    return [device for device in of_model if device.device_id not in taken] if taken else of_model


def _models_with_enough_gpus(host: Host, demand: BookingDemand, models: Sequence[str]) -> list[str]:
    here = {device.model for device in host.devices}
    return [model for model in models if model in here and len(_bookable_devices(host, model, demand)) >= demand.gpus]


def _overlaps(hold: Hold, start_ms: int, end_ms: int) -> bool:
    return hold.starts_at_ms < end_ms and start_ms < hold.ends_at_ms and hold.starts_at_ms < hold.ends_at_ms


def _blocks_whole_node(hold: Hold, demand: BookingDemand) -> bool:
    return hold.whole_node or bool(demand.binding)


def _fit(host: Host, holds: Sequence[Hold], demand: BookingDemand, models: Sequence[str]) -> list[Pick] | str:
    """Return what the booking would get here, for each model that fits, or the first reason against the host."""
    if reason := _why_unsuited(host, demand):
        return reason
    just_ended = [hold for hold in holds if 0 <= demand.starts_at_ms - hold.ends_at_ms < CLEANING_MS]
    overlapping = [hold for hold in holds if _overlaps(hold, demand.starts_at_ms, demand.ends_at_ms)]
    if any(_blocks_whole_node(hold, demand) for hold in overlapping):
        return NO_DEVICES
    taken = gpus.blocked(host.devices, chain.from_iterable({hold.devices for hold in overlapping}))
    picks = []
    for model in {device.model for device in host.devices if device.device_id not in taken}.intersection(models):
        free = [device for device in _bookable_devices(host, model, demand) if device.device_id not in taken]
        if len(free) >= demand.gpus:
            picks.append(_pick(host, model, free, demand, just_ended=just_ended))
    if not picks:
        return NO_DEVICES
    needed = demand.on(host.node_id)
    shortages = _times_short_of_capacity(host, overlapping, vcpus=needed.vcpus, memory_bytes=needed.memory_bytes)
    reasons = [why for _, _, why in shortages]
    return min(reasons) if reasons else picks


def _pick(
    host: Host, model: str, free: Sequence[messages.HostDevice], demand: BookingDemand, *, just_ended: Sequence[Hold]
) -> Pick:
    """Choose a booking's devices among enough free ones, preferring those that are ready."""
    unready = _unready_devices(host)
    ready = [device for device in free if device.device_id not in unready]
    if demand.binding:  # it gets all GPUs of the node
        devices = tuple(_cleanable_devices(host))
    elif len(ready) >= demand.gpus:
        just_used_ids = {device.device_id for hold in just_ended for device in hold.devices}
        devices = topology.closest(ready, demand.gpus, rather_not=just_used_ids)
    else:
        ready_first = sorted(free, key=lambda device: device.device_id in unready)
        devices = tuple(ready_first[: demand.gpus])
    unready_count = sum(device.device_id in unready for device in devices)
    location = locations.location_of(host.node_id, host.labels)
    return Pick(host.node_id, model, devices, doubtful=unready_count, left=len(free) - demand.gpus, location=location)


def _unready_devices(host: Host) -> set[str]:
    """Return the devices that are not clean, or that are being taken back."""
    # `is_overdue`: the booking has ended, but the node has not released the device yet.
    overdue = [device for device, holder in host.holders.items() if holder.is_overdue]
    unready = {device.device_id for device in host.devices if device.not_clean}
    return (unready | gpus.blocked(host.devices, overdue)) if overdue else unready


def _times_short_of_capacity(
    host: Host, holds: Sequence[Hold], *, vcpus: int, memory_bytes: int
) -> Iterator[tuple[int, int, str]]:
    """Yield the start, end and reason of each period in which other bookings leave too few vCPUs or bytes."""
    if not vcpus and not memory_bytes:
        return
    # Sweep over the starts and ends of the holds. A start takes vCPUs and memory, and an end gives them back.
    changes = sorted(
        (at_ms, sign * hold.vcpus, sign * hold.memory_bytes)
        for hold in holds
        if hold.vcpus or hold.memory_bytes
        for at_ms, sign in ((hold.starts_at_ms, 1), (hold.ends_at_ms, -1))
    )
    free_vcpus, free_bytes = _capacity_for_bookings(host)
    for (at_ms, taken_vcpus, taken_bytes), (next_ms, _, _) in pairwise(changes):
        free_vcpus, free_bytes = free_vcpus - taken_vcpus, free_bytes - taken_bytes
        if at_ms < next_ms and memory_bytes and memory_bytes > free_bytes:
            yield at_ms, next_ms, NO_MEMORY
        elif at_ms < next_ms and vcpus and vcpus > free_vcpus:
            yield at_ms, next_ms, NO_VCPUS


def _free_starts(
    host: Host, holds: Sequence[Hold], demand: BookingDemand, model: str, between_ms: tuple[int, int]
) -> Iterator[tuple[int, int]]:
    """Yield the ranges of starts at which the host has capacity for the demand, in order.

    A hold blocks every start between `hold.starts_at_ms - demand.duration_ms` and `hold.ends_at_ms`. The devices that
    it blocks are kept as a bit mask.
    """
    bits = {device.device_id: 1 << index for index, device in enumerate(_bookable_devices(host, model, demand))}
    all_devices_mask = (1 << len(bits)) - 1
    masks = {
        devices: sum(bits.get(device_id, 0) for device_id in gpus.blocked(host.devices, devices))
        for devices in {hold.devices for hold in holds}
    }
    obstacles = [
        (
            hold.starts_at_ms,
            hold.ends_at_ms,
            all_devices_mask if _blocks_whole_node(hold, demand) else masks[hold.devices],
        )
        for hold in holds
        if hold.starts_at_ms < hold.ends_at_ms
    ]
    shortages = _times_short_of_capacity(host, holds, vcpus=demand.vcpus, memory_bytes=demand.memory_bytes)
    obstacles += [(start_ms, end_ms, all_devices_mask) for start_ms, end_ms, _ in shortages]
    # Sweep over the start times. Each change is (time, +1 or -1, mask): an obstacle begins or stops blocking a start.
    lead_ms = demand.duration_ms - 1  # a booking that starts up to this long before an obstacle still overlaps it
    changes = [(start_ms - lead_ms, 1, mask) for start_ms, _, mask in obstacles]
    changes += [(end_ms, -1, mask) for _, end_ms, mask in obstacles]
    changes.sort()
    from_ms, until_ms = between_ms
    obstacle_count_by_mask: dict[int, int] = {}
    # The extra change at `until_ms` only closes the last range.
    for at_ms, step, mask in (*changes, (until_ms, 1, 0)):
        if from_ms < (to_ms := min(at_ms, until_ms)):
            taken = 0
            for blocking_mask in obstacle_count_by_mask:
                taken |= blocking_mask
            if len(bits) - taken.bit_count() >= demand.gpus:
                yield from_ms, to_ms
            from_ms = to_ms
        obstacle_count_by_mask[mask] = obstacle_count_by_mask.get(mask, 0) + step
        if not obstacle_count_by_mask[mask]:
            del obstacle_count_by_mask[mask]
