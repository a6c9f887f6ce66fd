"""Live migration with libvirt. This implements `ports.Migration`.

QEMU sends memory and disks itself, over the link (the hosts' WireGuard tunnel). libvirt's phases BEGIN, PREPARE,
PERFORM and FINISH normally pass XML cookies between the hosts. Here each host calls only its own libvirt, and builds
the cookie that the other host would have sent.

`plan.entry` is the instance's spec. `ends` has the IP addresses of this host and of the other one on the link.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final
from xml.etree.ElementTree import fromstring

from bettercompute.daemon.instances.backups import freezing
from bettercompute.daemon.instances.folders import file_errors
from bettercompute.daemon.instances.guest import firmware_state
from bettercompute.daemon.instances.libvirt.domain import NAME_PREFIX, layout_for
from bettercompute.daemon.instances.libvirt.libvirt_rpc import Connection, Procedure, cookie, parameters, uint
from bettercompute.daemon.instances.libvirt.virsh import NOT_RUNNING, POORER_CPU, virsh
from bettercompute.daemon.instances.libvirt.windows_domain import NO_HYPERV
from bettercompute.daemon.instances.migration import hardware as guest_hardware
from bettercompute.daemon.instances.migration.ports import MEMORY_PORT, Ends, User, guest_ended_error
from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.daemon.instances.rules import changed
from bettercompute.daemon.instances.runtime import InstanceFailed, Plan, RuntimeDown
from bettercompute.daemon.tasks import run_with_background
from bettercompute.protocol import messages
from bettercompute.vms.guest.hardware import first_uuid, machine_uuid

__all__ = ["DISK_PORTS", "LibvirtMigration"]

DISK_PORTS: Final = range(49_152, 49_216)
"""libvirt chooses the NBD port for the disks from this range. It would never free a port that we chose."""

# Values of virDomainMigrateFlags. Post-copy is not used, because with it a broken link would lose the guest.
_LIVE: Final = 1
_PAUSED: Final = 32
_NON_SHARED_DISK: Final = 64
_NON_SHARED_INC: Final = 128
_CHANGE_PROTECTION: Final = 256
_AUTO_CONVERGE: Final = 8_192
_SYNCHRONOUS_WRITES: Final = 1 << 18
_FLAGS: Final = _LIVE | _PAUSED | _AUTO_CONVERGE | _SYNCHRONOUS_WRITES
_RECEIVING: Final = _FLAGS | _NON_SHARED_DISK
# `_NON_SHARED_INC` sends only what is allocated in each disk's top file. That is all its data, because `domain.py`
# allows no backing file, and the new host's disks are empty. A mirror of whole disks would count their holes against
# the bandwidth and in the progress.
_SENDING: Final = _FLAGS | _CHANGE_PROTECTION | _NON_SHARED_INC
_WITH_DISKS: Final = _NON_SHARED_DISK | _NON_SHARED_INC
# Only for pooled disks. With local ones, a guest that a full host has paused must be able to migrate; it repeats its
# failed writes on arrival.
_ABORT_ON_ERROR: Final = 4_096
# VIR_DOMAIN_JOB_STATS_COMPLETED: ask for the statistics of the job that has just finished.
_COMPLETED: Final = 1
_PROGRESS_S: Final = 2
_CONVERGE_S: Final = 1_800
_ABORT_S: Final = 3
_ANSWER_S_MAX: Final = 60
_CAPABILITY: Final = re.compile(r"[a-z][a-z0-9-]{0,63}")


@dataclass(frozen=True, slots=True)
class _Job:
    connection: Connection
    domain: bytes


class LibvirtMigration:
    """Runs this host's phases of each live migration.

    `define(plan, edit)` defines a domain as a start would, after passing its XML through `edit`.
    """

    def __init__(self, define: Callable[[Plan, Callable[[str], str]], Awaitable[None]]) -> None:
        self._define = define
        self._jobs: dict[str, _Job] = {}

    async def offer(self, plan: Plan) -> messages.GuestHardware:
        """Begin libvirt's job, and return the guest's hardware."""
        xml = await virsh("dumpxml", NAME_PREFIX + plan.entry.allocation_id)
        with file_errors():
            hardware = guest_hardware.describe(xml)
        hardware.may_be_frozen = self.may_be_frozen(plan)
        job = await self._open_job(plan)
        begun = await job.connection.call(Procedure.BEGIN, job.domain, parameters({}), _flags(plan, _SENDING))
        hardware.capabilities.update(_capabilities_in(begun.text()))
        return hardware

    async def expect(self, plan: Plan, hardware: messages.GuestHardware, ends: Ends) -> messages.MigrationTarget:
        """Start a QEMU that listens for memory and disks on the link."""
        # During a migration, the new host's spec has the name `NAME-new`. Strip the suffix, because the domain keeps
        # its title until its next start.
        plan = replace(plan, entry=changed(plan.entry, name=plan.entry.name.removesuffix("-new")))
        plan = replace(plan, balloon=guest_hardware.has_balloon(hardware))
        layout = layout_for(plan.entry, balloon=plan.balloon)
        try:
            await self._define(plan, lambda xml: guest_hardware.with_hardware(xml, hardware, layout))
            xml = await virsh("dumpxml", NAME_PREFIX + plan.entry.allocation_id)
            job = await self._open_job(plan)
            values = {"destination_xml": xml, "migrate_uri": _uri(ends.own), "listen_address": str(ends.own)}
            request_cookie = _cookie(plan, _nbd_element(plan), hardware.capabilities)
            reply = await job.connection.call(
                Procedure.PREPARE, parameters(values), request_cookie, _flags(plan, _RECEIVING)
            )
        except InstanceFailed as failure:
            if NO_HYPERV.search(failure.message):
                problem = "the new host's KVM lacks a Hyper-V enlightenment that the guest uses"
                raise InstanceFailed("poorer-cpu", f"{problem}: choose another host, or use --no-live") from None
            if re.search(POORER_CPU, failure.message):
                fix = "choose a host with a newer CPU, give both one `capacity cpu-model`, or use --no-live"
                raise InstanceFailed("poorer-cpu", f"{failure.message[:600]}: {fix}") from None
            raise
        prepared = reply.text()
        if _shares_disks(plan):
            return messages.MigrationTarget(capabilities=_capabilities_in(prepared))
        port = re.search(r"<nbd port='([0-9]+)'", prepared)
        if port is None or int(port[1]) not in DISK_PORTS:
            fix = "leave `migration_port_min` and `migration_port_max` out of /etc/libvirt/qemu.conf"
            raise InstanceFailed("migration-failed", f"libvirt takes the disks on a port that the link closes: {fix}")
        return messages.MigrationTarget(disk_port=int(port[1]), capabilities=_capabilities_in(prepared))

    async def user_of(self, allocation_id: str) -> User:
        """Return the user of the guest's QEMU. It may differ from the one in qemu.conf, if that has changed since."""
        xml = await virsh("dumpxml", NAME_PREFIX + allocation_id)
        return _user_in(xml, "seclabel[@model='dac']/label") or await configured_user()

    async def send(
        self, plan: Plan, target: messages.MigrationTarget, ends: Ends, progress: Callable[[int], None]
    ) -> None:
        """Let QEMU mirror the disks, and then copy the memory until the rest fits into a short pause."""
        job = self._jobs[plan.entry.allocation_id]
        values: dict[str, str | int] = {"migrate_uri": _uri(ends.peer)}
        if bits_per_second := plan.entry.move.bandwidth_bits_per_second:
            values["bandwidth"] = max(bits_per_second >> 23, 1)  # in MiB/s
        request_cookie = _cookie(plan, _nbd_element(plan, f" port='{target.disk_port}'"), target.capabilities)
        flags = _flags(plan, _SENDING)
        no_peer_uri = uint(0)  # this libvirt does not connect to the other host's
        perform = job.connection.call(
            Procedure.PERFORM, job.domain, no_peer_uri, parameters(values), request_cookie, flags
        )
        try:
            await run_with_background(perform, _watch(job.domain, progress, memory_bytes=plan.entry.memory_bytes))
        except InstanceFailed:
            if await _is_off(NAME_PREFIX + plan.entry.allocation_id):
                raise guest_ended_error() from None
            raise

    async def paused_ms(self, allocation_id: str) -> int:
        """Return the guest's downtime as libvirt has measured it, or 0 if it is unknown."""
        job = self._jobs[allocation_id]
        with contextlib.suppress(InstanceFailed):
            return (await _statistics(job.connection, job.domain, _COMPLETED)).get("downtime", 0)
        return 0

    def may_be_frozen(self, plan: Plan) -> bool:
        """Return whether the guest's file systems were frozen, and its agent has not yet confirmed a thaw."""
        with file_errors():
            return freezing.may_be_frozen(plan.disks[0].path.parent)

    async def finish(self, plan: Plan, hardware: messages.GuestHardware | None = None) -> None:
        """End libvirt's job, and sync the disks."""
        job = self._jobs[plan.entry.allocation_id]
        values = {"destination_name": NAME_PREFIX + plan.entry.allocation_id}
        request_cookie = _cookie(plan, _nbd_element(plan))  # without `<nbd/>`, the disks would stay exported
        not_cancelled = uint(0)
        await job.connection.call(
            Procedure.FINISH, parameters(values), request_cookie, _flags(plan, _RECEIVING), not_cancelled
        )
        with file_errors():
            # A disk with an `image` is in a Ceph pool, and has no local file to sync.
            await asyncio.to_thread(_sync, [disk.path for disk in plan.disks if not (disk.read_only or disk.image)])
        await asyncio.to_thread(firmware_state.save_tpm, plan.disks[0].path.parent)
        if hardware is not None and hardware.may_be_frozen:
            await freezing.retry_thaw_after_migration(plan.disks[0].path.parent)

    def hang_up(self, allocation_id: str) -> None:
        """Close the connection that libvirt ties the job to."""
        if (job := self._jobs.pop(allocation_id, None)) is not None:
            job.connection.close()

    async def end(self, allocation_id: str, ends: Ends) -> None:
        """Close the job's connection, and abort libvirt's job, which outlives its caller."""
        self.hang_up(allocation_id)
        name = NAME_PREFIX + allocation_id
        kill_connections_at = time.monotonic() + _ABORT_S
        timeout_s = _ABORT_S
        while await _is_migrating_out(name, timeout_s=timeout_s):
            # No answer may also mean that the host is overloaded, and asking again and again would keep it so.
            timeout_s = min(2 * timeout_s, _ANSWER_S_MAX)
            with contextlib.suppress(ProgramFailed):
                await virsh("domjobabort", name, timeout_s=_ABORT_S)
            if time.monotonic() > kill_connections_at:
                # On a silent link, QEMU waits for its writes to the other host's disks before it gives up.
                await run_program("ss", "--kill", "--tcp", "dst", f"[{ends.peer}]")
            await asyncio.sleep(0.1)

    async def resume(self, allocation_id: str) -> None:
        """Resume the guest, through the job's connection if there is one: starting virsh would prolong the pause."""
        if (job := self._jobs.get(allocation_id)) is not None:
            with contextlib.suppress(InstanceFailed, RuntimeDown):  # libvirt may have been restarted since
                await job.connection.call(Procedure.RESUME, job.domain)
                return
        await virsh("resume", NAME_PREFIX + allocation_id, unless=f"{NOT_RUNNING}|already running")

    async def _open_job(self, plan: Plan) -> _Job:
        connection = await Connection.open()
        try:
            job = _Job(connection, await connection.domain(NAME_PREFIX + plan.entry.allocation_id))
        except BaseException:
            connection.close()
            raise
        self._jobs[plan.entry.allocation_id] = job
        return job


async def configured_user() -> User:
    """Return the user as whom libvirt starts QEMU."""
    root = User(user_id=0, group_id=0)
    return _user_in(await virsh("capabilities"), "host/secmodel[model='dac']/baselabel") or root


def _user_in(xml: str, path: str) -> User | None:
    label = fromstring(xml).findtext(path, "")  # noqa: S314 - this host's libvirt has written it
    # A DAC label has the form `+UID:+GID`.
    found = re.fullmatch(r"\+([0-9]+):\+([0-9]+)", label)
    return User(user_id=int(found[1]), group_id=int(found[2])) if found else None


async def _is_off(name: str) -> bool:
    with contextlib.suppress(ProgramFailed, RuntimeDown):
        state = await virsh("domstate", name, unless=NOT_RUNNING, timeout_s=_ABORT_S)
        return state.strip() in ("", "in shutdown", "shut off", "crashed")
    return False


async def _is_migrating_out(name: str, *, timeout_s: float) -> bool:
    try:
        job = await virsh("domjobinfo", name, unless=NOT_RUNNING, timeout_s=timeout_s)
    except ProgramFailed as failure:
        # If libvirt is blocked, assume that QEMU hangs in the migration.
        # The first text is our own timeout of virsh, and the second is libvirt's wait for the domain's lock.
        return re.search("did not end within|state change lock", failure.problem) is not None
    return re.search(r"Operation:\s+Outgoing migration", job) is not None


def _percent_copied(job: Mapping[str, int], *, memory_bytes: int) -> int:
    """Return the progress of a migration that has begun to copy. It is at most 99."""
    # libvirt counts the memory only once the disks are mirrored. Without it, the whole copy of memory would read 99.
    uncounted_bytes = 0 if job.get("memory_total") else memory_bytes
    remaining_bytes = job.get("data_remaining", 0) + uncounted_bytes
    percent = 100 - 100 * remaining_bytes // (job["data_total"] + uncounted_bytes)
    return min(max(percent, 0), 99)


async def _watch(domain: bytes, progress: Callable[[int], None], *, memory_bytes: int) -> None:
    """Report the progress in percent, and fail if the copying of memory does not converge in time."""
    connection = await Connection.open()
    give_up_at = None  # set after the first pass over the memory
    try:
        while True:
            await asyncio.sleep(_PROGRESS_S)
            try:
                job = await _statistics(connection, domain, flags=0)
            except InstanceFailed as failure:
                # libvirt may go on waiting for the mirror of a QEMU that has ended.
                if re.search(NOT_RUNNING, failure.message):
                    raise
                job = {}
            if job.get("data_total"):
                progress(_percent_copied(job, memory_bytes=memory_bytes))
            if give_up_at is None and job.get("memory_iteration", 0) > 1:
                give_up_at = time.monotonic() + _CONVERGE_S
            if give_up_at is not None and time.monotonic() > give_up_at:
                problem = f"for {_CONVERGE_S // 60} minutes, the guest has changed its memory faster than it was copied"
                raise InstanceFailed("too-busy", f"{problem}: raise --bandwidth, or migrate it with --no-live")
    finally:
        connection.close()


async def _statistics(connection: Connection, domain: bytes, flags: int) -> dict[str, int]:
    reply = await connection.call(Procedure.JOB_STATS, domain, uint(flags))
    reply.number()  # the job's type
    return reply.numbers()


def _shares_disks(plan: Plan) -> bool:
    """Return whether both hosts open the same images, so that only the memory is copied."""
    return plan.entry.HasField("pool")


def _flags(plan: Plan, flags: int) -> bytes:
    """Encode migration flags. With shared disks, no disk is copied, and an I/O error aborts the migration."""
    if _shares_disks(plan):
        return uint((flags & ~_WITH_DISKS) | _ABORT_ON_ERROR)
    return uint(flags)


def _nbd_element(plan: Plan, attributes: str = "") -> str:
    return "" if _shares_disks(plan) else f"<nbd{attributes}/>"


def _uri(address: object) -> str:
    return f"tcp://[{address}]:{MEMORY_PORT}"


def _capabilities_in(xml: str) -> dict[str, bool]:
    """Return the QEMU migration capabilities in a cookie, each with whether libvirt enables it automatically."""
    return {name: automatic == "yes" for name, automatic in re.findall(r"<cap name='([^']+)' auto='(yes|no)'/>", xml)}


def _cookie(plan: Plan, inner: str, capabilities: Mapping[str, bool] | None = None) -> bytes:
    """Build the cookie that libvirt expects from the other host, from validated values only."""
    if capabilities is not None:
        known = {name: automatic for name, automatic in capabilities.items() if _CAPABILITY.fullmatch(name)}
        named = "".join(f"<cap name='{name}' auto='{'yes' if known[name] else 'no'}'/>" for name in sorted(known))
        inner += f"<capabilities>{named}</capabilities>"
    guest = f"<name>{NAME_PREFIX}{plan.entry.allocation_id}</name><uuid>{machine_uuid(plan.entry)}</uuid>"
    host = f"<hostname>peer</hostname><hostuuid>{first_uuid(plan.entry.move.move_id)}</hostuuid>"
    return cookie(f"<qemu-migration>{guest}{host}{inner}</qemu-migration>")


def _sync(paths: list[Path]) -> None:
    for path in paths:
        with path.open("rb") as file:
            os.fsync(file.fileno())
