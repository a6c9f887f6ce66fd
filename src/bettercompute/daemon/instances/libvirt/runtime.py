"""The runtime `libvirt-kvm`. It calls virsh, because libvirt's Python binding has no wheel and must match the host.

Domains are persistent, so that libvirt remembers why one has ended, and are defined again at each start. A domain is
touched only after its definition has shown that it is ours, whatever its name is.

A guest's needs are the CPU features, firmware and balloon that it requires of a host that it migrates to live. A pooled
guest has its disks in Ceph. A stalled guest was paused by QEMU after an I/O error, such as a full disk on the host.

A `name` is usually an allocation id: the domain's name without our prefix. `virsh` ignores an error that matches
`unless`.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import re
import socket
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Literal

import structlog

from bettercompute.daemon.instance_settings import InstancesSettings
from bettercompute.daemon.instances.backups.freezing import ThawWatch, cancel_pending_thaw, thaw_abandoned
from bettercompute.daemon.instances.consoles import connect_console, own_log_folder, read_serial_log
from bettercompute.daemon.instances.disks.file_system import is_zfs
from bettercompute.daemon.instances.folders import COPY_PREFIX, checked_id, file_errors, folder_of, make_folder
from bettercompute.daemon.instances.guest import firmware_state, guest_agent
from bettercompute.daemon.instances.guest.clocks import GuestClocks
from bettercompute.daemon.instances.libvirt import (
    boot_prompt,
    cd_domain,
    guest_needs,
    host_shutdown,
    hugetlbfs,
    selinux,
)
from bettercompute.daemon.instances.libvirt.copies import abort_copy, copy_disk, interrupted
from bettercompute.daemon.instances.libvirt.domain import (
    CPU_PERIOD_US,
    NAME_PREFIX,
    Definition,
    definitions,
    domain_xml,
)
from bettercompute.daemon.instances.libvirt.pool_domain import THROTTLE_GROUP
from bettercompute.daemon.instances.libvirt.virsh import NOT_RUNNING, POORER_CPU, down, follow, plain, virsh
from bettercompute.daemon.instances.libvirt.windows_domain import NO_HYPERV, check_timezone
from bettercompute.daemon.instances.migration import handover
from bettercompute.daemon.instances.passthrough import cards_of
from bettercompute.daemon.instances.programs import ProgramFailed
from bettercompute.daemon.instances.records import FileRecords
from bettercompute.daemon.instances.runtime import (
    SHUTDOWN_S_MAX,
    Disk,
    Guest,
    GuestState,
    InstanceFailed,
    Plan,
    cpu_weight,
    shutdown_s,
)
from bettercompute.daemon.instances.storage import libvirt_plugs
from bettercompute.daemon.instances.storage.statistics import PooledStatistics
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.tasks import run_all
from bettercompute.pki.durable_files import LocalFiles
from bettercompute.protocol import messages
from bettercompute.text.quoting import shown

__all__ = ["LibvirtKvm"]

_log = structlog.get_logger("bcd.instances")

_KVM = Path("/dev/kvm")
# Not in the instance's folder, whose path may be too long for a socket.
_SERIAL_SOCKETS = Path("/run/bcd-instances")
_DEFINITION = "domain.xml"

# Allocating and clearing the memory of a large guest takes minutes.
_START_TIMEOUT_S = 600
_RESUME_S = 30
# libvirt asks each QEMU for the counters of its disks, which would slow every poll down.
_COUNT_DISKS_S = 60

# libvirt's virDomainState, virDomainPausedReason and virDomainShutoffReason.
_RUNNING, _PAUSED, _SHUT_OFF, _CRASHED = 1, 3, 5, 6
_PAUSED_BY_IO_ERROR, _PAUSED_AT_START = 5, 11
_STATE_BY_SHUT_OFF_REASON = {1: GuestState.SHUT_DOWN, 3: GuestState.CRASHED}

_NO_MACHINE = "does not support machine type|unsupported machine type|[Mm]achine type .* is not supported"
_NO_MOUNT = "usable hugetlbfs mount|hugetlbfs filesystem is not mounted"
_NO_CONTROL_GROUP = "controller is not (mounted|available)|CPU tuning is not available"
_WITHOUT_CPU_LIMIT = "give libvirt the controller `cpu` of cgroups, or run `instances set --cpu-limit none`"


class LibvirtKvm:
    """Runs guests with the host's libvirt and QEMU. See `Runtime`."""

    def __init__(self, settings: InstancesSettings, root: Callable[[], HostRoot] = HostRoot.live) -> None:
        self._root = root
        self._settings = settings
        self._known: dict[str, Definition] = {}
        """The domains with our prefix, by the rest of their names."""
        self._needs: dict[str, messages.GuestNeeds] = {}
        """What each booted guest requires of a host that it migrates to live."""
        self._generation = 0
        """Rises with each domain that we define or remove, so that an older answer of libvirt is not kept."""
        self._told_to_end_until: dict[str, float] = {}
        """By allocation, a deadline that is set when another program on the host tells the guest to stop.

        A shutdown before the deadline counts as the host's doing, not the guest's. libvirt reports the same reason for
        both.
        """
        # The allocations whose power button bcd has pressed, and those whose agent it has asked to shut down.
        self._pressed_by_us: set[str] = set()
        self._agents_asked: set[str] = set()
        self._prompts: dict[str, asyncio.Task[None]] = {}
        """The tasks that answer the boot prompt of Windows' installer."""
        self._resume_at = 0.0
        """The earliest time for the next attempt to resume stalled guests."""
        self._thaws = ThawWatch()
        self._clocks = GuestClocks(settings.folder)
        self._count_disks_at = time.monotonic() + _COUNT_DISKS_S
        self._pooled_statistics = PooledStatistics()
        # Whether this process has seen a pooled guest. If not, libvirt has no Ceph keys to remove.
        self._has_had_pooled = False
        self._hugetlbfs_lock = asyncio.Lock()
        self._offered_page_bytes: set[int] = set()
        """The huge page sizes for which this process has given libvirt a mount."""

    async def start(self, plan: Plan) -> None:
        """Define the domain and start it, unless it runs.

        If the host refuses the CPU model, Hyper-V's enlightenments or the machine type, try again without that.
        """
        try:
            await self._start_with_pages(plan)
        except ProgramFailed as failure:
            if plan.cpu_model and re.search(POORER_CPU, failure.problem):
                # New microcode can remove a CPU feature. A guest with fewer migration targets is better than none.
                await self.start(replace(plan, cpu_model=""))
            elif plan.hyperv and NO_HYPERV.search(failure.problem):
                _log.warning("Windows starts without Hyper-V's enlightenments", why=plain(failure.problem))
                await self.start(replace(plan, hyperv=False))
            elif plan.entry.machine_type and re.search(_NO_MACHINE, failure.problem):
                # The machine type is another distribution's, or QEMU has dropped it. Start with the default type.
                spec = messages.InstanceSpec.FromString(plan.entry.SerializeToString())
                spec.machine_type = ""
                await self.start(replace(plan, entry=spec))
            else:
                raise _start_failure(plain(failure.problem), self._settings.folder) from None

    async def _start_with_pages(self, plan: Plan) -> None:
        """Start the domain. If libvirt lacks a mount for its huge pages, provide one and try again."""
        try:
            await self._start(plan)
        except ProgramFailed as failure:
            if not re.search(_NO_MOUNT, failure.problem):
                raise
            page_bytes = plan.entry.placement.huge_page_bytes
            async with self._hugetlbfs_lock:
                # Once only: qemu.conf may name other mounts, and each new try would restart libvirt again.
                if page_bytes not in self._offered_page_bytes:
                    await hugetlbfs.offer(page_bytes, self._root())
                    self._offered_page_bytes.add(page_bytes)
            await self._start(plan)

    async def _start(self, plan: Plan) -> None:
        with file_errors():
            await asyncio.to_thread(firmware_state.check_safe_to_start, plan)
        await self.define(plan)
        expects_boot_prompt = await boot_prompt.is_expected(plan)
        # libvirt-guests may have saved the guest's memory at a shutdown. That does not fit disks that have changed.
        start = ("start", NAME_PREFIX + plan.entry.allocation_id, "--force-boot")
        paused = ["--paused"] if plan.paused else []
        await virsh(*start, *paused, unless="already (active|running)", timeout_s=_START_TIMEOUT_S)
        if expects_boot_prompt:
            answer = boot_prompt.answer(NAME_PREFIX + plan.entry.allocation_id)
            self._prompts[plan.entry.allocation_id] = asyncio.create_task(answer, name="boot prompt")
        await self._save_tpm(plan.entry.allocation_id)
        if plan.entry.HasField("pool"):
            await libvirt_plugs.remove_key_secrets(plan.entry.allocation_id)

    async def resume(self, allocation_id: str) -> None:
        """Start the CPUs of a guest that was started paused, unless they run."""
        await virsh("resume", NAME_PREFIX + checked_id(allocation_id), unless="already running")
        self._clocks.forget(allocation_id)

    async def _save_tpm(self, allocation_id: str, *, has_ended: bool = False) -> None:
        folder = folder_of(self._settings.folder, allocation_id)
        await asyncio.to_thread(firmware_state.save_tpm, folder, has_ended=has_ended)

    async def define(self, plan: Plan, edit: Callable[[str], str] = str) -> None:
        """Define the domain, with the XML that `edit` makes of the usual one. The default, `str`, changes nothing."""
        allocation_id = plan.entry.allocation_id
        self._has_had_pooled |= plan.entry.HasField("pool")
        definition = await asyncio.to_thread(self._write_definition, plan, edit)
        try:
            await virsh("define", os.fspath(definition))
        except ProgramFailed as failure:
            if foreign := re.search(f"domain '(?!{NAME_PREFIX})(.*)' is already defined with uuid", failure.problem):
                problem = f"the host's own domain {shown(foreign[1])} has the UUID of this VM"
                fix = "if the VM was imported from it, save its XML and undefine it, or choose another host"
                raise InstanceFailed("start-failed", f"{problem}: {fix}") from None
            raise
        finally:
            self._forget(allocation_id)
        with file_errors():
            host_shutdown.enlist(allocation_id, shutdown_s(plan.entry))
            await asyncio.to_thread(firmware_state.copy_tpm_to_libvirt, plan)
        for image in filter(None, (disk.image for disk in plan.disks)):
            await libvirt_plugs.define_key_secret(allocation_id, image)

    def _write_definition(self, plan: Plan, edit: Callable[[str], str] = str) -> Path:
        if self._settings.accelerator == "kvm" and not _KVM.exists():
            raise _no_kvm(f"the host has no {_KVM}")
        check_timezone(plan.entry)
        folder = folder_of(self._settings.folder, plan.entry.allocation_id)
        with file_errors():
            make_folder(folder)
            # libvirtd creates the socket and hands it to QEMU, so only root needs to get in.
            make_folder(_SERIAL_SOCKETS, 0o700)
            serial_log = own_log_folder(folder)
            # A new file inherits its folder's SELinux type, but the host's first disks are made before the folder is
            # labelled. So label the files too.
            files = [disk.path for disk in plan.disks if disk.image is None]
            written = (*files, *folder.glob("*.vars"))
            selinux.label(selinux.IMAGES, folder.parent, folder, *written)
            selinux.label(selinux.LOGS, serial_log.parent, *serial_log.parent.iterdir())
            selinux.label(selinux.SOCKETS, _SERIAL_SOCKETS)
            xml = domain_xml(
                plan,
                accelerator=self._settings.accelerator,
                serial_socket=_SERIAL_SOCKETS / plan.entry.allocation_id,
                serial_log=serial_log,
                cards=cards_of(self._root(), plan.entry.device_ids),
                direct_io=bool(files) and _has_direct_io(files[0]),
                nested=self._settings.nested,
                on_zfs=is_zfs(folder),
            )
            LocalFiles().write_synced(folder / _DEFINITION, edit(xml).encode())
        return folder / _DEFINITION

    async def stop(self, allocation_id: str, *, force: bool) -> None:
        """Press the power button. With `force`, cut the power and remove the domain; its serial log stays."""
        domain = await self._find_domain(allocation_id)
        if not force:
            if domain:
                self._pressed_by_us.add(allocation_id)
                await self._ask_agent_to_stop(allocation_id)
                await virsh("shutdown", domain, "--mode", "acpi", unless=NOT_RUNNING)
            return
        if domain:
            await virsh("destroy", domain, unless=NOT_RUNNING)
            await self._save_tpm(allocation_id, has_ended=True)
            if self._has_had_pooled:
                await libvirt_plugs.remove_key_secrets(allocation_id)
            await virsh(
                "undefine", domain, "--keep-nvram", "--managed-save", "--checkpoints-metadata", unless=NOT_RUNNING
            )
        self._forget(allocation_id)
        self._clocks.forget(checked_id(allocation_id))
        with file_errors():
            cancel_pending_thaw(folder_of(self._settings.folder, allocation_id))
            (_SERIAL_SOCKETS / checked_id(allocation_id)).unlink(missing_ok=True)
            host_shutdown.release(allocation_id)

    async def _ask_agent_to_stop(self, allocation_id: str) -> None:
        """Ask a Windows guest's agent to shut down, because a locked Windows may ignore the power button.

        The agent is asked only once, because it may stall each time.
        """
        is_windows = any(found.is_windows for found in (await self._our_definitions([allocation_id])).values())
        should_ask = is_windows and allocation_id not in self._agents_asked
        if should_ask and await guest_agent.request_shutdown(NAME_PREFIX + allocation_id):
            self._agents_asked.add(allocation_id)

    async def set_password(self, allocation_id: str, *, user: str, password: str) -> None:
        """Let the guest agent set a user's password."""
        if not (domain := await self._find_domain(allocation_id)):
            raise guest_agent.no_agent_error()
        await guest_agent.set_password(domain, user=user, password=password)

    async def limit(self, plan: Plan) -> None:
        """Set the limits of the running guest. Zero removes a limit."""
        spec = plan.entry
        if not (domain := await self._find_domain(spec.allocation_id)):
            return
        await self._save_tpm(spec.allocation_id)  # bcd may have been killed just after the start
        await _limit_disks(domain, plan)
        await _limit_cpu(domain, spec.limits.cpu_percent)
        with file_errors():
            # Register the guest for the host's shutdown again, because its timeout may have changed.
            host_shutdown.enlist(spec.allocation_id, shutdown_s(spec))

    async def copy(
        self, allocation_id: str, disk: Disk, target: Path, progress: Callable[[int], Awaitable[None]]
    ) -> None:
        """Let QEMU copy the disk while the guest goes on writing to it."""
        await self.end_copy(allocation_id)
        if not (domain := await self._find_domain(allocation_id)):
            raise interrupted()
        await copy_disk(domain, disk, target, progress)

    async def end_copy(self, allocation_id: str) -> None:
        """Abort the domain's backup job, unless it is another program's."""
        if domain := await self._find_domain(allocation_id):
            await abort_copy(domain, into=f"/{allocation_id}/{COPY_PREFIX}")

    async def look(self) -> Mapping[str, Guest]:
        """Return our guests. It takes one call of virsh, and more only for an unknown name or to count the disks."""
        try:
            statistics = _parse_statistics(await virsh("domstats", "--state", "--cpu-total", "--nowait"))
            self._known = {name: found for name, found in self._known.items() if name in statistics}
            ours = await self._our_definitions(statistics)
        except ProgramFailed as failure:
            raise down(failure) from None
        await self._read_needs([name for name in ours if _has_booted(statistics[name])])
        counted = await self._count_disks({name: ours[name] for name in ours if _is_active(statistics[name])})
        guests = {
            name: self._guest(name, counted.get(name, {}) | statistics[name], definition)
            for name, definition in ours.items()
        }
        running = [name for name, guest in guests.items() if guest.state is GuestState.RUNNING]
        self._clocks.see(running, paused={name for name in running if _is_paused_after_start(statistics[name])})
        await host_shutdown.guard(running)  # so that they are shut down with the host
        await self._set_cpu_weights({name: ours[name] for name in running if not ours[name].is_weighed})
        await self._resume_stalled([name for name, guest in guests.items() if guest.stalled])
        return guests

    async def _read_needs(self, booted: Collection[str]) -> None:
        self._needs = {name: self._needs[name] for name in booted if name in self._needs}
        generation = self._generation
        if unknown := [name for name in booted if name not in self._needs]:
            found = await guest_needs.read(unknown)
            if generation == self._generation:  # no domain was defined or removed during the await
                self._needs |= found

    async def _count_disks(self, guests: Mapping[str, Definition]) -> dict[str, dict[str, int]]:
        """Return the disks' I/O counters by allocation. Those of local disks are included only once a minute."""
        pooled = [name for name, found in guests.items() if found.is_pooled]
        local_domains = [NAME_PREFIX + name for name in guests if name not in pooled]
        counted: dict[str, dict[str, int]] = {}
        if time.monotonic() >= self._count_disks_at:
            self._count_disks_at = time.monotonic() + _COUNT_DISKS_S
            self._pooled_statistics.refresh(pooled)
            if local_domains:
                with contextlib.suppress(ProgramFailed):  # a domain has just been removed
                    counted = _parse_statistics(await virsh("domstats", "--block", "--nowait", *local_domains))
        return counted | {name: self._pooled_statistics.of(name) for name in pooled}

    async def watch(self, changed: Callable[[], None]) -> None:
        """Call `changed` at each event of a domain's life, and when libvirt goes or comes back."""

        def heard(event: str) -> None:
            # A press of the power button, as by libvirt-guests, or a signal to QEMU.
            found = re.search(f"domain '?{NAME_PREFIX}([A-Za-z0-9-]+)", event)
            if found and found[1] not in self._pressed_by_us and re.search("POWERDOWN|after host request", event):
                self._told_to_end_until[found[1]] = time.monotonic() + SHUTDOWN_S_MAX
            changed()

        await thaw_abandoned(self._settings.folder)
        await run_all(
            follow("event", "--event", "lifecycle", heard=heard),
            follow("qemu-monitor-event", "--event", "POWERDOWN", heard=heard),
            self._clocks.run(changed),
            self._thaws.run(changed),
        )

    async def open_console(self, allocation_id: str, name: Literal["serial", "vnc"]) -> socket.socket:
        """Connect to the guest's serial line, which works without libvirtd, or to its screen."""
        path = os.fspath(_SERIAL_SOCKETS / checked_id(allocation_id))
        if name == "vnc":
            domain = await self._find_domain(allocation_id)
            xml = await virsh("dumpxml", domain, unless=NOT_RUNNING) if domain else ""
            found = re.search(r"<listen type='socket' socket='([^']+)'", xml)
            path = found[1] if found else ""
        return connect_console(path, name)

    async def read_log(self, allocation_id: str, *, last_bytes: int) -> bytes:
        """Return the end of the serial log, which spans boots."""
        return await read_serial_log(folder_of(self._settings.folder, allocation_id), last_bytes)

    async def _find_domain(self, allocation_id: str) -> str:
        """Return the name of our domain. Empty: there is none."""
        return NAME_PREFIX + allocation_id if await self._our_definitions([checked_id(allocation_id)]) else ""

    async def _our_definitions(self, names: Collection[str]) -> dict[str, Definition]:
        """Return the definitions of the domains that exist and are ours, among these allocation ids."""
        known, generation = dict(self._known), self._generation
        if unknown := [name for name in names if name not in known]:
            found = await _definitions(unknown)
            known |= found
            self._has_had_pooled |= any(definition.is_pooled for definition in found.values())
            if generation == self._generation:
                self._known |= found
        return {name: known[name] for name in names if name in known and known[name].is_ours}

    def _forget(self, allocation_id: str) -> None:
        self._generation += 1
        self._known.pop(allocation_id, None)
        self._needs.pop(allocation_id, None)
        self._told_to_end_until.pop(allocation_id, None)
        self._pressed_by_us.discard(allocation_id)
        self._agents_asked.discard(allocation_id)
        self._pooled_statistics.forget(allocation_id)
        if prompt := self._prompts.pop(allocation_id, None):
            prompt.cancel()

    def _guest(self, name: str, values: Mapping[str, int], definition: Definition) -> Guest:
        state, reason = values.get("state.state"), values.get("state.reason", 0)
        found = GuestState.CRASHED if state == _CRASHED else GuestState.RUNNING
        if state == _SHUT_OFF:
            found = _STATE_BY_SHUT_OFF_REASON.get(reason, GuestState.OFF)
        if found is GuestState.SHUT_DOWN and time.monotonic() < self._told_to_end_until.get(name, 0):
            found = GuestState.OFF  # the host asked for this shutdown, so the guest is started again
        return Guest(
            state=found,
            cpu_ms=values.get("cpu.time", 0) // 1_000_000,
            read_bytes=sum(count for key, count in values.items() if key.endswith(".rd.bytes")),
            written_bytes=sum(count for key, count in values.items() if key.endswith(".wr.bytes")),
            stalled=(state, reason) == (_PAUSED, _PAUSED_BY_IO_ERROR),
            paused=state == _PAUSED and reason != _PAUSED_BY_IO_ERROR,
            machine_type=definition.machine_type,
            layout=definition.layout if found is GuestState.RUNNING else None,
            needs=self._needs.get(name),
            faults=replace(
                self._thaws.look(self._settings.folder / name), is_clock_behind=self._clocks.is_behind(name)
            ),
        )

    async def _set_cpu_weights(self, guests: Mapping[str, Definition]) -> None:
        """Set the CPU weight of guests that an earlier release started, or they would lose against all new ones."""
        for name, definition in guests.items():
            with contextlib.suppress(ProgramFailed):
                await virsh("schedinfo", NAME_PREFIX + name, "--live", f"cpu_shares={cpu_weight(definition.vcpus)}")
            if name in self._known:
                self._known[name] = replace(self._known[name], is_weighed=True)

    async def _resume_stalled(self, stalled: Collection[str]) -> None:
        """Resume the guests that QEMU has paused because the host's disk was full. QEMU repeats the failed write."""
        if stalled and time.monotonic() >= self._resume_at:
            self._resume_at = time.monotonic() + _RESUME_S
            for name in stalled:
                record = await FileRecords(self._settings.folder).read(name)
                # Only in these three stages is the guest surely this host's. In every other stage, a live migration is
                # undecided or has given the guest to the other host.
                if record is not None and record.move.stage not in (handover.NONE, handover.KEPT, handover.TAKEN):
                    continue  # only the migration may resume it
                with contextlib.suppress(ProgramFailed):
                    await virsh("resume", NAME_PREFIX + name)


async def _limit_disks(domain: str, plan: Plan) -> None:
    spec, limits = plan.entry, plan.entry.limits
    # virsh names a disk by its path, or by its target such as `vda`.
    local = [os.fspath(disk.path) for disk in plan.disks if disk.image is None]
    pooled = (await libvirt_plugs.targets_of(spec.allocation_id)).values() if spec.HasField("pool") else ()
    is_limited = limits.disk_iops or limits.disk_bytes_per_second  # libvirt refuses a group without limits
    pooled_share_limits = is_limited and any(disk.image.shared_limits for disk in plan.disks if disk.image)
    for disk in (*local, *pooled, *cd_domain.TARGETS[: len(spec.cd_drives)]):
        await virsh(
            *("blkdeviotune", domain, disk, "--live"),
            *(f"--total-iops-sec={limits.disk_iops}", f"--total-bytes-sec={limits.disk_bytes_per_second}"),
            *([f"--group-name={THROTTLE_GROUP}"] if pooled_share_limits and disk in pooled else []),
            unless=f"{NOT_RUNNING}|not found in (the )?domain",
        )


async def _limit_cpu(domain: str, cpu_percent: int) -> None:
    """Set the CPU quota, or remove it for 0. A host without the cgroup controller fails only if there is a quota."""
    quota_us = cpu_percent * CPU_PERIOD_US // 100
    try:
        await virsh(
            *("schedinfo", domain, "--live", f"global_period={CPU_PERIOD_US}", f"global_quota={quota_us or -1}"),
            unless=NOT_RUNNING,
        )
    except ProgramFailed as failure:
        if not re.search(_NO_CONTROL_GROUP, failure.problem):
            raise
        if quota_us:
            raise InstanceFailed(failure.reason, f"{plain(failure.problem)}: {_WITHOUT_CPU_LIMIT}") from None


async def _definitions(names: Collection[str]) -> dict[str, Definition]:
    """Return those of these domains that exist."""
    found = {}
    if len(names) > 1:
        with contextlib.suppress(ProgramFailed):
            found = definitions(await virsh("; ".join(f"dumpxml {NAME_PREFIX}{name}" for name in names)))
    # virsh ignores a failure among several commands, so ask again for each missing domain. Otherwise a guest that only
    # seems to be missing would be stopped.
    for name in set(names) - found.keys():
        found |= definitions(await virsh("dumpxml", NAME_PREFIX + name, unless=NOT_RUNNING))
    return found


def _no_kvm(why: str) -> InstanceFailed:
    return InstanceFailed(
        "no-kvm", f'{why}: turn on virtualization in its firmware, or set accelerator = "tcg" under [instances]'
    )


def _start_failure(problem: str, folder: Path) -> InstanceFailed:
    if re.search(r"virt type 'kvm'|domaintype=kvm|failed to initialize kvm|access KVM kernel module", problem):
        return _no_kvm(f"QEMU cannot use KVM on the host ({problem})")
    fix = "see the domain's log in /var/log/libvirt/qemu on the host"
    if "Permission denied" in problem:
        fix = f"let QEMU's user pass through every folder above {folder}, and look for denials of AppArmor or SELinux"
    elif "swtpm" in problem or "TPM" in problem:
        fix = "install swtpm and swtpm-tools on the host, and see /var/log/swtpm/libvirt/qemu there"
    elif "firmware" in problem:
        fix = "install the package ovmf or edk2-ovmf on the host"
    elif re.search(_NO_MOUNT, problem):
        fix = "leave `hugetlbfs_mount` out of /etc/libvirt/qemu.conf, and restart libvirt"
    elif "cgroup cpu is required" in problem:
        fix = _WITHOUT_CPU_LIMIT
    elif "already exists with uuid" in problem:
        fix = "rename the host's other domain of that name"
    elif "already defined with uuid" in problem:
        fix = "stop or delete the instance that this one has replaced"
    return InstanceFailed("start-failed", f"{problem}: {fix}")


def _parse_statistics(text: str) -> dict[str, dict[str, int]]:
    """Return the numbers of each domain whose name could be ours, by the rest of its name."""
    # Each domain has a line `Domain: 'NAME'`, followed by indented `key=value` lines.
    domains = re.findall(rf"^Domain: '{NAME_PREFIX}([A-Za-z0-9-]+)'\n((?:  .*\n)*)", text + "\n", re.MULTILINE)
    return {name: {key: int(value) for key, value in re.findall(r"(\S+)=([0-9]+)\n", lines)} for name, lines in domains}


def _is_active(values: Mapping[str, int]) -> bool:
    return values.get("state.state") not in (_SHUT_OFF, _CRASHED)


def _has_booted(values: Mapping[str, int]) -> bool:
    """Return whether a domain's definition is final. It is not while the domain is paused to start or migrate in."""
    state = values.get("state.state")
    return state == _RUNNING or (state, values.get("state.reason")) == (_PAUSED, _PAUSED_BY_IO_ERROR)


def _is_paused_after_start(values: Mapping[str, int]) -> bool:
    return values.get("state.state") == _PAUSED and values.get("state.reason") != _PAUSED_AT_START


def _has_direct_io(path: Path) -> bool:
    try:
        os.close(os.open(path, os.O_RDONLY | os.O_DIRECT))
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        return False
    return True
