"""Plans: what an instance gets, and what it costs. See docs/customers/plans.md.

`entry` is an instance's spec. Prices are in millionths of the currency.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from bettercompute.delivery import selectors
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.text.quantities import format_size
from bettercompute.text.quoting import shown
from bettercompute.vms import entries, labels, settings
from bettercompute.vms.changes import Settings
from bettercompute.vms.defaults import DEFAULT_MEMORY_BYTES, DEFAULT_NETWORK
from bettercompute.vms.guest.hardware import has_dedicated_cpus
from bettercompute.vms.network import rules

__all__ = ["NO_PLAN", "Plan", "check_sizes_kept", "check_switch", "checked", "settings_for"]

NO_PLAN: Final = "none"

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_TEXT_CHARS_MAX: Final = {"title": 60, "description": 120}
_SIZES: Final = ("vcpus", "memory_bytes", "disk_bytes")


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """One version of a plan. Its terms never change, because instances and lines of the ledger name it."""

    name: str
    version: int = 1
    vcpus: int = 1
    memory_bytes: int = DEFAULT_MEMORY_BYTES
    disk_bytes: int = entries.DEFAULT_DISK_BYTES
    network: str = DEFAULT_NETWORK
    selector: str = ""
    dedicated: bool = False
    """Whether its instances have dedicated CPUs."""
    gpus: int = 0
    gpu_model: str = ""
    bandwidth_bits_per_second: int = 0
    disk_iops: int = 0
    disk_bytes_per_second: int = 0
    cpu_percent: int = 0
    connections: int = 0
    deny_out: Sequence[str] = ()
    """The rules that block outgoing traffic."""
    backup_plan: str = ""
    traffic_bytes: int | None = None
    """The outgoing traffic of a month that costs nothing more. None: all of it."""
    hourly: int | None = None
    monthly: int | None = None
    """In millionths. If `hourly` is set too, this is the most that a month costs."""
    traffic_pooled: bool = True
    """True: a customer's instances share one allowance, the traffic pool.

    False: each instance has all of `traffic_bytes` in each month, however briefly it exists.
    """
    throttle_bits_per_second: int = 0
    """The bandwidth of its instances while their owner's traffic pool is used up. 0: further traffic is billed."""
    sites: Sequence[str] = ()
    """The sites in which the plan is sold. Empty: all sites."""
    optional_backup_plan: str = ""
    """The backup plan that a customer can switch on, in place of `backup_plan`."""
    backups_monthly: int | None = None
    """The monthly price of `optional_backup_plan`, in millionths."""
    pool: str = ""
    """The storage pool of its instances' disks. Empty: they are on their hosts."""
    title: str = ""
    description: str = ""
    """Title and description are shown to customers. They are not terms, so they change without a new version."""

    @property
    def requirements(self) -> tuple[selectors.Requirement, ...]:
        """Return the label requirements for its hosts."""
        return selectors.parse(self.selector) if self.selector else ()


def checked(plan: Plan) -> Plan:
    """Return a plan with its sizes rounded as an instance's are, or refuse it."""
    if not _NAME.fullmatch(plan.name) or plan.name.lower() == NO_PLAN:
        name_fix = "use up to 63 letters, digits, dots, hyphens and underscores, other than the word none"
        raise refuse(Reason.BAD_REQUEST, f"{shown(plan.name)} cannot name a plan: {name_fix}")
    for field, limit in _TEXT_CHARS_MAX.items():
        if len(text := getattr(plan, field)) > limit or not labels.is_safe_single_line(text):
            fix = f"give one line of up to {limit} characters"
            raise refuse(Reason.BAD_REQUEST, f"{shown(text)} cannot be a plan's {field}: {fix}")
    if plan.gpu_model and not plan.gpus:
        raise refuse(Reason.BAD_REQUEST, "a model of GPU was given without GPUs: add --gpus N")
    if plan.hourly == 0 and plan.monthly:
        fix = "give --hourly none to bill by the month"
        raise refuse(Reason.BAD_REQUEST, f"with --hourly 0 the plan is free, because --monthly is only a cap: {fix}")
    if plan.hourly and plan.monthly is not None and plan.monthly < plan.hourly:
        raise refuse(Reason.BAD_REQUEST, "a month would cost less than an hour: swap --hourly and --monthly")
    if plan.backups_monthly is not None and not plan.optional_backup_plan:
        fix = "add --optional-backup-plan PLAN, or --backups-monthly none"
        raise refuse(Reason.BAD_REQUEST, f"the plan has a price for backups that it does not offer: {fix}")
    if plan.optional_backup_plan and plan.optional_backup_plan == plan.backup_plan:
        fix = "add --backup-plan none, or offer another"
        raise refuse(Reason.BAD_REQUEST, f"the plan already includes the backup plan {plan.backup_plan}: {fix}")
    settings.check({name: getattr(plan, name) for name in settings.LIMITS})
    _check_throttle(plan)
    rules.egress(plan.deny_out)  # refuses invalid rules
    return replace(
        plan,
        vcpus=entries.checked_vcpus(plan.vcpus),
        memory_bytes=entries.checked_memory(plan.memory_bytes),
        disk_bytes=entries.checked_disk(plan.disk_bytes),
        deny_out=tuple(plan.deny_out),
        sites=tuple(sorted(set(plan.sites))),
    )


def settings_for(plan: Plan, asked: Settings, *, denied: Sequence[str] = ()) -> Settings:
    """Return a request's settings with those of a plan. A limit in the request overrides the plan's.

    The plan's rules that block outgoing traffic are added to the request's, or to `denied` if the request has none.
    """
    if any(getattr(asked, name) not in (None, getattr(plan, name)) for name in _SIZES):
        raise refuse(Reason.BAD_REQUEST, f"plan {plan.name} fixes the size: leave out --vcpus, --memory and --disk")
    from_plan = {name: getattr(plan, name) for name in (*_SIZES, *settings.LIMITS) if getattr(asked, name) is None}
    denied = denied if asked.deny_out is None else asked.deny_out
    return replace(asked, **from_plan, deny_out=list(dict.fromkeys([*denied, *plan.deny_out])))


def check_switch(entry: messages.InstanceSpec, plan: Plan, *, present: Plan | None = None) -> None:
    """Refuse a change of plan that the instance cannot make in place. `present` is its current plan."""
    if plan.disk_bytes < entry.root_disk_bytes:
        disks = f"its disk of {format_size(entry.root_disk_bytes)} cannot shrink to {format_size(plan.disk_bytes)}"
        raise _refuse_switch(entry, plan, disks)
    # The provider may have put the instance on another network than its current plan names. That must not prevent an
    # upgrade, so the new plan may name either of the two networks.
    keeps_network = plan.network == entry.networks[0].name or (present is not None and plan.network == present.network)
    # A private-only instance has no address of any plan's network, so the new plan may name any network.
    has_no_plan_address = entry.private_only and entry.networks[0].nat
    if not (keeps_network or has_no_plan_address):
        raise _refuse_switch(
            entry, plan, f"its addresses are of the network {entry.networks[0].name}, not {plan.network}"
        )
    # Likewise, the provider may have moved its disks to another pool than its plan's.
    present_plan_pool = "" if present is None else present.pool
    if plan.pool not in (entry.pool.name, present_plan_pool):
        raise _refuse_switch(entry, plan, "its disks are on another kind of storage")
    # GPUs that come from a booking are not part of the plan.
    gpus_from_plan = 0 if entry.booking_id else len(entry.device_ids)
    if plan.gpus != gpus_from_plan:
        raise _refuse_switch(entry, plan, "an instance keeps its number of GPUs")
    # The plan and the instance must agree on dedicated CPUs. One exception: an instance that has dedicated CPUs
    # although its current plan has shared ones may change to another plan with shared CPUs.
    both_plans_are_shared = present is not None and not present.dedicated and not plan.dedicated
    if plan.dedicated != has_dedicated_cpus(entry) and not both_plans_are_shared:
        raise _refuse_switch(entry, plan, "only one of the two has dedicated CPUs")


def check_sizes_kept(entry: messages.InstanceSpec, asked: Settings) -> None:
    """Refuse other sizes for an instance with a plan, whose price would not follow them."""
    current_sizes = zip(_SIZES, (entry.vcpus, entry.memory_bytes, entry.root_disk_bytes), strict=True)
    if entry.plan and any(getattr(asked, name) not in (None, size) for name, size in current_sizes):
        problem = f"instance {entry.name} has the plan {entry.plan}, which fixes its size"
        raise conflict(Code.PLAN_MISMATCH, problem, f"give another --plan, or add --plan {NO_PLAN}")


def _check_throttle(plan: Plan) -> None:
    rate = plan.throttle_bits_per_second
    allowed = settings.SETTINGS["bandwidth_bits_per_second"].number  # the range of any bandwidth limit
    assert allowed is not None
    if rate and plan.traffic_bytes is None:
        raise refuse(Reason.BAD_REQUEST, "unlimited traffic is never throttled: add --traffic SIZE, or --throttle none")
    if rate and not allowed.least <= rate <= allowed.most:
        limits = f"from {allowed.least:,} to {allowed.most:,}"
        raise refuse(Reason.BAD_REQUEST, f"--throttle cannot be {rate:,} bits a second: give {limits}, such as 10Mbit")


def _refuse_switch(spec: messages.InstanceSpec, plan: Plan, why: str) -> Refused:
    problem = f"instance {spec.name} cannot change to plan {plan.name}, because {why}"
    return conflict(Code.PLAN_MISMATCH, problem, "choose another plan, or create a new instance and copy the data")
