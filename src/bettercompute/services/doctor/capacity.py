"""Checks of instances and their hosts. See docs/vms/instance-states.md."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from bettercompute.capacity import calendar
from bettercompute.services.capacity import hosts as capacity_hosts
from bettercompute.services.capacity import memory
from bettercompute.services.doctor.finding import DoctorContext, Finding, count_of, failed, ok, warning
from bettercompute.store import doctor, pools
from bettercompute.store.doctor import NAMED_MAX, AffectedNode
from bettercompute.text.quantities import format_size
from bettercompute.text.quoting import printable
from bettercompute.vms import lacks
from bettercompute.vms.guest import agent_use

__all__ = [
    "check_away",
    "check_failed",
    "check_fit",
    "check_forwarding",
    "check_in_step",
    "check_lost",
    "check_reported",
    "check_room",
    "check_runtime",
    "check_space",
    "check_stuck",
]

# A host that has just connected needs time to inspect its guests before it reports.
_REPORT_WITHIN_MS: Final = 60_000
# For an import's switch: from the shutdown of the source VM until the imported guest answers.
_SWITCH_WITHIN_MS: Final = 600_000
_IMPORT_WITHIN_MS: Final = 7 * 86_400_000
# Long enough to download a large image, and for the longest shutdown.
_CHANGE_WITHIN_MS: Final = 35 * 60_000


async def check_away(context: DoctorContext) -> Finding:
    """Whether the hosts of instances are connected."""
    pool_hosts = await pools.hosts(context.database)
    fenced_ids = [host.node_id for host in pool_hosts if host.fence]  # what a failover has left there does not count
    offline = await doctor.hosts_away(context.database, fenced=fenced_ids)
    if not offline:
        return ok("every host of instances is connected")
    pool_host_ids = {host.node_id for host in pool_hosts}
    is_pooled = any(node.node_id in pool_host_ids for node in offline)
    fence_hint = "; pooled VMs need no recovery, and restart elsewhere once their host is fenced: see `pools fences`"
    return warning(
        f"{count_of(offline)} with instances not connected: the guests may still run, and changes to them wait",
        cure="bring the host back (`bcd status` there says why it is offline), make its instances elsewhere with "
        "`instances repair NAME --dry-run` and then without it, or give the host up with `capacity lost`"
        + (fence_hint if is_pooled else ""),
        nodes=offline,
    )


async def check_reported(context: DoctorContext) -> Finding:
    """Whether the enabled hosts that are connected have reported their capacity."""
    silent = await doctor.hosts_without_room(context.database, connected_ms=_REPORT_WITHIN_MS)
    silent_hosts = await capacity_hosts.read(context.database, [node.node_id for node in silent]) if silent else []
    # An old daemon never reports capacity, but can take bookings by its inventory. If it does, nothing is wrong.
    bookable = {host.node_id for host in silent_hosts if host.is_old and not calendar.why_closed(host)}
    silent = [node for node in silent if node.node_id not in bookable]
    if not silent:
        return ok("every enabled host has reported its capacity")
    return warning(
        f"{count_of(silent)} enabled without reporting capacity: no instance or booking is placed there",
        cure="install a current bcd with libvirt or NVIDIA's driver, allow instances and devices in `[access]`, and "
        "with approvers sign the request of `capacity enable`; after a restore, see `recovery list`",
        nodes=silent,
    )


async def check_runtime(context: DoctorContext) -> Finding:
    """Whether the hosts' runtimes answer."""
    down = await doctor.conditions(context.database, types=("RuntimeDown",))
    if not down:
        return ok("every host's runtime answers")
    return failed(
        f"{count_of(down)} with a runtime that does not answer: guests run on, but none starts or stops",
        cure="start it on the host (`systemctl start libvirtd`)",
        nodes=down,
    )


async def check_fit(context: DoctorContext) -> Finding:
    """Whether hosts have what guests need, such as KVM, libvirt and firmware."""
    unfit = await doctor.conditions(context.database, types=(lacks.HOST_UNFIT,))
    if not unfit:
        return ok("no host lacks anything that guests need")
    hosts = await capacity_hosts.read(context.database, [node.node_id for node in unfit])
    # `room.lacks` are the requirements that a host reports as missing. A full disk is left to `check_space`.
    reported = [(host, missing) for host in hosts for missing in host.room.lacks if missing.reason != lacks.DISK_FULL]
    # `closes` names what the host can no longer take: any instance, or those with some feature. Empty: it takes all.
    blocking_all = [(host, missing) for host, missing in reported if missing.closes == lacks.INSTANCES]
    blocking = blocking_all or [(host, missing) for host, missing in reported if missing.closes]
    fix = "`capacity show NODE` has every fix"
    if blocking:
        first_host, first_missing = blocking[0]
        fix = f"on {first_host.node_id}, {printable(first_missing.message)}; {fix}"
    if blocking_all:
        return failed(f"{count_of(unfit)} without what guests need: none is placed there", cure=fix, nodes=unfit)
    return warning(f"{count_of(unfit)} without what some guests need: those go elsewhere", cure=fix, nodes=unfit)


async def check_secure_boot(context: DoctorContext) -> Finding:
    """Whether the firmware of hosts with Secure Boot guests trusts what Microsoft signs today."""
    if old := await doctor.conditions(context.database, types=(lacks.HOST_OLD_CERTIFICATES,)):
        return warning(
            f"{count_of(old)} with Secure Boot guests and without Microsoft's certificates of 2023: newer media will "
            "not boot",
            cure="install a newer ovmf or edk2-ovmf there; an existing instance then needs `instances set NAME "
            "--new-variables`",
            nodes=old,
        )
    return ok("no host with Secure Boot guests lacks Microsoft's certificates of 2023")


async def check_space(context: DoctorContext) -> Finding:
    """Whether the file systems that hold the disks of instances have space."""
    fix = (
        "remove other files from the file system of `[instances] folder`, grow it, or run `instances move NAME --live`"
    )
    if full := await doctor.conditions(context.database, types=(lacks.HOST_DISK_FULL,)):
        sentence = f"{count_of(full)} with a full disk: guests that write are paused, and nothing new is placed there"
        return failed(sentence, cure=fix, nodes=full)
    if low := await doctor.conditions(context.database, types=(lacks.HOST_DISK_LOW,)):
        sentence = f"{count_of(low)} with little space left for the disks of instances"
        hosts = await capacity_hosts.read(context.database, [node.node_id for node in low])
        if overcommitted := [host for host in hosts if host.is_thin]:
            worst = min(overcommitted, key=lambda host: host.room.disk_free_bytes)
            free = format_size(worst.room.disk_free_bytes)
            sentence += f": {worst.node_id} is overcommitted, and pauses its guests when they have written {free} more"
        return warning(sentence, cure=fix, nodes=low)
    return ok("every host has space for the disks of its instances")


async def check_memory(context: DoctorContext) -> Finding:
    """Whether the hosts whose memory is overcommitted have enough of it free, and swap for the rest."""
    # Query each condition separately: in one result, many unfit hosts could crowd out a host that is low on memory.
    node_ids = [
        node.node_id
        for kind in (lacks.HOST_MEMORY_LOW, lacks.HOST_UNFIT)
        for node in await doctor.conditions(context.database, types=(kind,))
    ]
    online = [host for host in await capacity_hosts.read(context.database, node_ids) if host.away_since_ms is None]
    problems = {host.node_id: problem for host in online if (problem := memory.find_worst_problem(host.room))}
    unbacked_ids = [node_id for node_id, problem in problems.items() if problem.reason == lacks.MEMORY_UNBACKED]
    if unbacked_ids:
        unbacked = [AffectedNode(node_id=node_id) for node_id in unbacked_ids]
        first_id = unbacked_ids[0]
        sentence = f"{count_of(unbacked)} that cannot back the memory for sale: the kernel may kill guests"
        fix = f"on {first_id}, {printable(problems[first_id].message)}"
        return failed(sentence, cure=fix, nodes=unbacked[: NAMED_MAX + 1])  # one extra node says "and more"
    if low := [host for host in online if host.node_id in problems]:
        low.sort(key=lambda host: host.unused_memory_bytes)
        nodes = [
            AffectedNode(node_id=host.node_id, about=f"{format_size(max(host.unused_memory_bytes, 0))} really free")
            for host in low[: NAMED_MAX + 1]
        ]
        sentence = f"{count_of(nodes)} overcommitted and low on memory: guests become slow once they are swapped"
        return warning(sentence, cure=await memory.suggest_migrations(context.database, low[0].node_id), nodes=nodes)
    return ok("no host with overcommitted memory is short of it")


async def check_forwarding(context: DoctorContext) -> Finding:
    """Whether another firewall cuts guests off, a private network does not reach all its hosts, or NAT lacks ports."""
    if blocked := await doctor.conditions(context.database, types=("ForwardingBlocked",)):
        return failed(
            f"{count_of(blocked)} with another firewall or a route that loses the traffic of guests",
            cure="`nodes show` says what lets it through",
            nodes=blocked,
        )
    if disconnected := await doctor.conditions(context.database, types=("LinkDown",)):
        fix = "`nodes show` names the other hosts and the fix, such as letting UDP port 51871 pass between them"
        return warning(
            f"{count_of(disconnected)} whose private networks do not reach all their hosts",
            cure=fix,
            nodes=disconnected,
        )
    if short := await doctor.conditions(context.database, types=("NatDegraded",)):
        sentence = f"{count_of(short)} without enough source ports for the instances behind NAT"
        return warning(sentence, cure="`nodes show` says how to get more", nodes=short)
    return ok("no other firewall drops the traffic of guests")


async def check_room(context: DoctorContext) -> Finding:
    """Whether hosts still have the capacity that was sold."""
    short = await doctor.conditions(context.database, types=("CapacityShort",))
    if not short:
        return ok("every host has the capacity that its instances and bookings take")
    return warning(
        f"{count_of(short)} with less capacity than is sold: nothing new is placed there",
        cure="`capacity show NODE` says what is short; repair the host, keep less for it, or move what it has with "
        "`capacity drain` and `bookings repair`",
        nodes=short,
    )


async def check_arrivals(context: DoctorContext) -> Finding:
    """Whether a host gets no migrations because VMs have failed on arrival."""
    closed = await doctor.conditions(context.database, types=("ArrivalsFail",))
    if not closed:
        return ok("no host is closed to migrations because VMs have failed on arrival")
    return warning(
        f"{count_of(closed)} on which VMs have failed on arrival: no VM migrates there",
        cure="`nodes show` says how they failed; repair the host, and run `capacity enable NODE`",
        nodes=closed,
    )


async def check_in_step(context: DoctorContext) -> Finding:
    """Whether the control plane could process each host's report."""
    out_of_sync = await doctor.conditions(context.database, types=("InstancesOutOfStep",))
    if not out_of_sync:
        return ok("every host's report was taken in")
    return failed(
        f"{count_of(out_of_sync)} with instances that the control plane could not bring into step",
        cure="`nodes show` says which instance and why, and the worker's log has details",
        nodes=out_of_sync,
    )


async def check_failed(context: DoctorContext) -> Finding:
    """Whether instances have failed."""
    hosts = await _hosts_of(context, "failed")
    if not hosts:
        return ok("no instance has failed")
    return warning(
        f"{count_of(hosts)} with instances that have failed",
        cure="`instances list --state failed` has the reasons, and docs/reference/failures.md their fixes",
        nodes=hosts,
    )


async def check_guest_agents(context: DoctorContext) -> Finding:
    """Whether a guest agent has failed to freeze or thaw file systems, or to set a clock."""
    # Only a warning, because any customer can make an agent fail.
    if frozen := await doctor.hosts_of_reasons(context.database, [agent_use.GUEST_FROZEN]):
        return warning(
            f"{count_of(frozen)} with guests that a backup or snapshot may have left frozen",
            cure="if the guest hangs, run `instances restart NAME --force`; it is not frozen again",
            nodes=frozen,
        )
    if hosts := await doctor.hosts_of_reasons(context.database, agent_use.REASONS):
        return warning(
            f"{count_of(hosts)} with guests whose agents have failed",
            cure="`instances show NAME` has the fix; `instances set NAME --no-freeze` accepts a failed freeze",
            nodes=hosts,
        )
    return ok("no guest agent has failed")


async def check_lost(context: DoctorContext) -> Finding:
    """Whether hosts have lost disks."""
    hosts = await _hosts_of(context, "lost")
    if not hosts:
        return ok("no instance has lost its disk")
    return failed(
        f"{count_of(hosts)} without the disks of some instances",
        cure="mount the folder of instances again if it is only missing; otherwise `instances repair` or delete what "
        "`instances list --state lost` shows",
        nodes=hosts,
    )


async def check_stuck(context: DoctorContext) -> Finding:
    """Whether connected hosts finish starting, stopping and deleting instances."""
    hosts = await _hosts_of(context, "starting", "stopping", "deleting", for_ms=_CHANGE_WITHIN_MS)
    minutes = _CHANGE_WITHIN_MS // 60_000
    if not hosts:
        return ok(f"no instance has been changing for {minutes} min")
    return warning(
        f"{count_of(hosts)} with instances that have been changing for more than {minutes} min",
        cure="`specs show NODE` says whether the host accepts its section instances, and bcd's log what it is doing",
        nodes=hosts,
    )


async def check_imports(context: DoctorContext) -> Finding:
    """Whether an import is stuck in its switch, when the VM runs on neither host, or has been open for a week."""
    if down := await doctor.hosts_of_switches(context.database, for_ms=0):
        is_overdue = bool(await doctor.hosts_of_switches(context.database, for_ms=_SWITCH_WITHIN_MS))
        return (failed if is_overdue else warning)(
            f"{count_of(down)} with VMs that an import has shut down, and whose guests have not answered since",
            cure="unless `instances import` is still running on the old host, repeat it there with --finish or --back",
            nodes=down,
        )
    hosts = await _hosts_of(context, "importing", for_ms=_IMPORT_WITHIN_MS)
    if not hosts:
        return ok("no import is older than a week")
    return warning(
        f"{count_of(hosts)} with imports that began more than a week ago, and reserve capacity and IP addresses",
        cure="run `instances import` with --finish on the old host, or delete what `instances list --state importing` "
        "shows",
        nodes=hosts,
    )


async def _hosts_of(context: DoctorContext, *states: str, for_ms: int = 0) -> Sequence[AffectedNode]:
    return await doctor.hosts_of_instances(context.database, states=states, for_ms=for_ms)
