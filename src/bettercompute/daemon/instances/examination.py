"""Check a host's requirements for guests, without changing it. See docs/vms/hosts.md, "If the check fails".

No message about a problem contains a number that fluctuates, because each change would make bcd send a new report.
"""

from __future__ import annotations

import asyncio
import errno
import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bettercompute.daemon.instance_settings import CLOUD_HYPERVISOR, LIBVIRT_KVM, InstancesSettings
from bettercompute.daemon.instances import system_state
from bettercompute.daemon.instances.disks.disk_usage import DiskUsage
from bettercompute.daemon.instances.disks.expected_mount import MOUNT_FILE, find_missing_mount
from bettercompute.daemon.instances.disks.file_system import find_overcommitted_zvol, space_at
from bettercompute.daemon.instances.libvirt import emulator, host_capabilities, hugetlbfs
from bettercompute.daemon.instances.libvirt.virsh import plain, virsh
from bettercompute.daemon.instances.passthrough import why_no_passthrough
from bettercompute.daemon.instances.programs import ProgramFailed
from bettercompute.daemon.instances.runtime import RuntimeDown
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.inventory.room import host_room
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_CPU_MODELS, MAX_SENTENCE_CHARS
from bettercompute.text.quantities import format_size
from bettercompute.text.quoting import printable
from bettercompute.vms import lacks
from bettercompute.vms.guest.hardware import is_cpu_name

__all__ = ["Verdict", "examine", "judge_space", "lacking_for_backups", "lacking_for_pools"]

# Required programs, each with the packages that provide it.
_PACKAGES: Final = {"qemu-img": "qemu-utils or qemu-img", "nft": "nftables", "ip": "iproute2 or iproute"}
_FOR_BACKUPS: Final = {
    "age": "age",
    "zstd": "zstd",
    "nbdcopy": "libnbd-bin or libnbd",
    "qemu-nbd": "qemu-utils or qemu-img",
}
_FOR_BITMAPS: Final = {"qemu-storage-daemon": "qemu-system-common or qemu-img"}
_FOR_POOLS: Final = {"rbd": "ceph-common", "rados": "ceph-common", "setpriv": "util-linux"}
# Where Debian and Red Hat install QEMU's RBD driver.
_RBD_MODULES: Final = ("usr/lib/*-linux-gnu/qemu/block-rbd.so", "usr/lib64/qemu*/block-rbd.so")
_FOR_TPM: Final = ("swtpm", "swtpm_setup", "swtpm_ioctl")
# Microsoft's certificates of 2011 have expired. It now signs its own and third-party boot loaders with these.
_CERTIFICATES_2023: Final = (b"Windows UEFI CA 2023", b"Microsoft UEFI CA 2023")
_KVM_FIX: Final = "turn on virtualization in its firmware, and load the module kvm_intel or kvm_amd"
# Migrating disks takes hours, so an overcommitted host warns while a fifth is still free.
_OVERCOMMITTED_LOW_DIVISOR: Final = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class _FreeSpaceLimit:
    """The smaller of `bytes_max` and the file system's size over `divisor`."""

    bytes_max: int
    divisor: int


_LOW: Final = _FreeSpaceLimit(bytes_max=10 << 30, divisor=10)
# This is less than the space that temporary copies leave free, so a backup does not make the host count as full.
_FULL: Final = _FreeSpaceLimit(bytes_max=512 << 20, divisor=50)


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """The result of one check of the host."""

    name: str
    runtime: str = ""
    """Empty: it concerns all runtimes."""
    reason: str = ""
    """Empty: the check has passed."""
    message: str = ""
    closes: str = ""
    """What the host cannot take while the problem lasts, such as all instances or those with GPUs. Empty: a warning."""
    skipped: bool = False
    cpu_models: tuple[str, ...] = ()
    emulator: messages.HostEmulator | None = None

    @property
    def lack(self) -> messages.HostLack:
        """Return it as a missing requirement for the host's capacity report."""
        return messages.HostLack(reason=self.reason, message=self._line, runtime=self.runtime, closes=self.closes)

    @property
    def check(self) -> messages.HostCheck:
        """Return it as `capacity check` shows it."""
        severity = "failed" if self.closes == lacks.INSTANCES else "warning"
        if self.skipped:
            outcome = "skipped"
        elif self.reason:
            outcome = severity
        else:
            outcome = "ok"
        return messages.HostCheck(
            name=self.name, runtime=self.runtime, outcome=outcome, reason=self.reason, message=self._line
        )

    @property
    def _line(self) -> str:
        return printable(self.message)[:MAX_SENTENCE_CHARS]


async def examine(
    runtimes: Sequence[str], settings: InstancesSettings, root: HostRoot, *, state_dir: Path | None = None
) -> list[Verdict]:
    """Return a verdict on each thing that these runtimes need. A driver's own needs are unknown.

    With `state_dir`, it remembers there which mount holds the disks, and requires that mount from then on.
    """
    verdicts = await asyncio.to_thread(lambda: list(_examine_files(runtimes, settings, root, state_dir)))
    verdicts += await _pool_below(settings)
    if await system_state.is_shutting_down(root):
        problem = system_state.SHUTDOWN_MESSAGE
        verdicts.append(_verdict("shutdown", problem, reason=lacks.SHUTTING_DOWN, closes=lacks.MIGRATIONS))
    if LIBVIRT_KVM in runtimes:
        lacks_kvm = any(verdict.reason == "no-kvm" for verdict in verdicts)
        verdicts += await _ask_libvirt(emulated=lacks_kvm or settings.accelerator == "tcg", nested=settings.nested)
        has_uefi = any(
            verdict.name == "firmware" and verdict.runtime == LIBVIRT_KVM and not verdict.reason for verdict in verdicts
        )
        if has_uefi:
            verdicts.append(await asyncio.to_thread(_secure_boot, settings, root))
    return verdicts


def judge_space(storage: messages.VolumeStorage, *, before: str = "", usage: DiskUsage | None = None) -> Verdict:
    """Judge the disks' free space.

    `before` is the previous verdict's reason. To prevent flapping, that problem clears only 25 % above its limit.
    """
    fix = "remove other files from it, grow it, or migrate instances away"
    if _is_below(storage, _FULL, was_below=before == lacks.DISK_FULL):
        message = f"the file system of the disks is full, so guests are paused when they write: {fix}"
        return Verdict(name="space", reason=lacks.DISK_FULL, closes=lacks.INSTANCES, message=message)
    if _is_below(storage, _LOW, was_below=before == lacks.DISK_LOW):
        message = f"the file system of the disks is running out of space: {fix}"
        return Verdict(name="space", reason=lacks.DISK_LOW, message=message)
    if usage is not None and _is_overcommitted_and_low(storage, usage, was_below=bool(before)):
        message = "the file system of the disks is overcommitted and filling up: grow it, or migrate instances away"
        return Verdict(name="space", reason=lacks.DISK_LOW, message=message)
    return Verdict(name="space", message=f"{format_size(storage.available_bytes)} are free")


def _is_below(storage: messages.VolumeStorage, limit: _FreeSpaceLimit, *, was_below: bool) -> bool:
    limit_bytes = min(limit.bytes_max, storage.total_bytes // limit.divisor)
    return storage.available_bytes < _with_hysteresis(limit_bytes, was_below=was_below)


def _is_overcommitted_and_low(storage: messages.VolumeStorage, usage: DiskUsage, *, was_below: bool) -> bool:
    """Return whether space is low, and guests may still write more than fits.

    Evictable files and the temporary copies of backups count as free, because their space comes back.
    """
    usable_bytes = storage.available_bytes + usage.removable_bytes + usage.copy_bytes
    limit_bytes = _with_hysteresis(storage.total_bytes // _OVERCOMMITTED_LOW_DIVISOR, was_below=was_below)
    return usable_bytes < limit_bytes and usable_bytes < usage.growth_bytes


def _with_hysteresis(limit_bytes: int, *, was_below: bool) -> int:
    return limit_bytes + limit_bytes // 4 if was_below else limit_bytes


def lacking_for_backups(runtimes: Sequence[str], root: HostRoot | None = None) -> dict[str, str]:
    """Return the missing programs of streamed backups and snapshots, each with its package."""
    root = root or HostRoot.live()
    needed = _FOR_BACKUPS | (_FOR_BITMAPS if LIBVIRT_KVM in runtimes else {})
    return {program: package for program, package in needed.items() if not root.has_program(program)}


def lacking_for_pools(root: HostRoot | None = None) -> list[str]:
    """Return the packages that the host must install before it can use a storage pool."""
    root = root or HostRoot.live()
    packages = {package for program, package in _FOR_POOLS.items() if not root.has_program(program)}
    if not any(any(root.folder.glob(pattern)) for pattern in _RBD_MODULES):
        packages.add("qemu-block-extra or qemu-kvm-block-rbd")
    return sorted(packages)


def _examine_files(
    runtimes: Sequence[str], settings: InstancesSettings, root: HostRoot, state_dir: Path | None
) -> Iterator[Verdict]:
    if CLOUD_HYPERVISOR in runtimes or (LIBVIRT_KVM in runtimes and settings.accelerator == "kvm"):
        # With another accelerator libvirt emulates the CPU, so a missing KVM concerns only Cloud Hypervisor.
        yield _kvm(root, runtime="" if settings.accelerator == "kvm" else CLOUD_HYPERVISOR)
    yield _programs(root, _PACKAGES)
    if missing := lacking_for_backups(runtimes, root):
        effect = f"without {', '.join(missing)}, the host makes only plain backups, and restores no others"
        fix = f"install {'; '.join(missing.values())}, and restart bcd"
        yield _verdict("backups", f"{effect}: {fix}", reason="no-backup-programs", closes="")
    if not root.has_program("tc"):
        no_tc = "without tc, the host cannot find a firewall that cuts its guests off: install iproute2 or iproute-tc"
        yield _verdict("tc", no_tc, reason="no-tc", closes="")
    yield _taps(root)
    yield _missing_mount(settings, root, state_dir) or _folder(settings)
    if (problem := why_no_passthrough(root)) is not None:
        yield _verdict("iommu", problem, reason="no-iommu", closes=lacks.GPUS)
    if LIBVIRT_KVM in runtimes:
        yield from _huge_pages(root)
        yield _tpm(root)
    if CLOUD_HYPERVISOR in runtimes:
        yield from _cloud_hypervisor(settings, root)


def _verdict(name: str, problem: str, *, reason: str, closes: str = lacks.INSTANCES, runtime: str = "") -> Verdict:
    """Return a passed verdict if `problem` is empty. Otherwise return a failed one, or a warning for `closes=""`."""
    if not problem:
        return Verdict(name=name, runtime=runtime)
    return Verdict(name=name, runtime=runtime, reason=reason, message=problem, closes=closes)


def _kvm(root: HostRoot, *, runtime: str) -> Verdict:
    problem = ""
    try:
        # The file can be there without its module.
        os.close(os.open(root.folder / "dev/kvm", os.O_RDWR))
    except OSError as error:
        # A permission error says nothing here, because QEMU runs as another user. `_ask_libvirt` checks its access.
        if error.errno in (errno.ENOENT, errno.ENODEV, errno.ENXIO):
            problem = f"the host has no /dev/kvm: {_KVM_FIX}"
    return _verdict("kvm", problem, reason="no-kvm", runtime=runtime)


def _programs(root: HostRoot, packages: dict[str, str], *, runtime: str = "") -> Verdict:
    missing = [name for name in packages if not root.has_program(name)]
    to_install = [packages[name] for name in missing]
    problem = f"the host has no {' and no '.join(missing)}: install {', and '.join(to_install)}"
    return _verdict("programs", problem if missing else "", reason="no-program", runtime=runtime)


def _taps(root: HostRoot) -> Verdict:
    problem = "the host has no /dev/net/tun for the NICs of guests: run `modprobe tun`"
    return _verdict("taps", "" if root.exists("dev/net/tun") else problem, reason="no-tun")


def _missing_mount(settings: InstancesSettings, root: HostRoot, state_dir: Path | None) -> Verdict | None:
    """Return a failed verdict if the file system that held the disks' folder is not mounted."""
    if state_dir is None:
        return None
    record = state_dir / MOUNT_FILE
    if (mount_point := find_missing_mount(settings.folder, record=record, root=root)) is None:
        return None
    problem = f"{mount_point} is not mounted, but it held the disks of instances"
    fix = f"mount it or, if you have removed that mount on purpose, delete {record}"
    return _verdict("folder", f"{problem}: {fix}", reason="no-folder")


def _folder(settings: InstancesSettings) -> Verdict:
    """Check that bcd can write to the disks' folder or, if that is not made yet, to its nearest existing parent."""
    nearest = next(path for path in (settings.folder, *settings.folder.parents) if os.access(path, os.F_OK))
    fix = "run bcd as root, and mount its file system writable or change `folder` under [instances]"
    problem = "" if nearest.is_dir() and os.access(nearest, os.W_OK) else f"bcd cannot write to {nearest}: {fix}"
    return _verdict("folder", problem, reason="no-folder")


async def _pool_below(settings: InstancesSettings) -> list[Verdict]:
    """Warn if the disks' file system shows free space that its ZFS or LVM pool does not have."""
    if zvol := await find_overcommitted_zvol(settings.folder):
        problem = "the ZFS pool lacks space that the file system of the disks shows as free"
        fix = f"grow the pool or free space in it, and run `zfs set refreservation=auto {zvol}`"
        return [_verdict("pool", f"{problem}: {fix}", reason=lacks.DISK_LOW, closes="")]
    space = await asyncio.to_thread(space_at, settings.folder)
    if space.unbacked_bytes > space.available_bytes:
        problem = "the thin LVM pool has far less free space than `df` shows, and the host counts the pool's"
        fix = "run `fstrim` on the folder of the disks, or grow the pool's data or metadata with `lvextend`"
        return [_verdict("pool", f"{problem}: {fix}", reason="small-pool", closes="")]
    return []


def _huge_pages(root: HostRoot) -> Iterator[Verdict]:
    unmounted = {pages.size_bytes for pages in host_room(root).huge_pages} - hugetlbfs.mounted_sizes(root)
    if unmounted and not root.has_program(hugetlbfs.MOUNTER):
        problem = f"pages of {format_size(max(unmounted))} have no mount of hugetlbfs: make one, and restart libvirt"
        yield _verdict("huge-pages", problem, reason="no-hugetlbfs", closes=lacks.HUGE_PAGES, runtime=LIBVIRT_KVM)


def _tpm(root: HostRoot) -> Verdict:
    has_programs = all(map(root.has_program, _FOR_TPM))
    problem = "" if has_programs else "the host cannot emulate a TPM: install swtpm and swtpm-tools"
    return _verdict("tpm", problem, reason="no-swtpm", closes=lacks.TPM, runtime=LIBVIRT_KVM)


def _secure_boot(settings: InstancesSettings, root: HostRoot) -> Verdict:
    # Imported late: a host without instances must stay small.
    from bettercompute.daemon.instances.guest import firmware_state, uefi_variables

    if not (variables := uefi_variables.template(with_keys=True, root=root)):
        problem = "the host has no UEFI firmware with Microsoft's keys for Secure Boot: install ovmf or edk2-ovmf"
        return _verdict("secure-boot", problem, reason="no-secure-boot", closes=lacks.SECURE_BOOT, runtime=LIBVIRT_KVM)
    problem = ""
    has_new_certificates = all(name in variables for name in _CERTIFICATES_2023)
    if not has_new_certificates and firmware_state.any_has_secure_boot(settings.folder):
        fix = "install a newer ovmf or edk2-ovmf"
        problem = f"the host's firmware lacks Microsoft's certificates of 2023, so newer media will not boot: {fix}"
    return _verdict("secure-boot", problem, reason=lacks.OLD_CERTIFICATES, closes="", runtime=LIBVIRT_KVM)


def _cloud_hypervisor(settings: InstancesSettings, root: HostRoot) -> Iterator[Verdict]:
    from bettercompute.daemon.instances.cloud_hypervisor.landlock import LANDLOCK_ABI_MIN, landlock_abi

    runtime = CLOUD_HYPERVISOR
    yield _programs(root, {runtime: "Cloud Hypervisor 52 or later", "systemd-run": "systemd"}, runtime=runtime)
    fix = "put Cloud Hypervisor's CLOUDHV.fd there, or name it by `firmware` under [instances]"
    problem = "" if os.access(settings.firmware, os.F_OK) else f"the host has no file {settings.firmware}: {fix}"
    yield _verdict("firmware", problem, reason="no-firmware", runtime=runtime)
    problem = "Landlock does not confine cloud-hypervisor: boot Linux 6.2 or later, with `landlock` in its `lsm=`"
    is_confined = landlock_abi() >= LANDLOCK_ABI_MIN
    yield _verdict("landlock", "" if is_confined else problem, reason="no-landlock", closes="", runtime=runtime)


async def _ask_libvirt(*, emulated: bool, nested: bool) -> list[Verdict]:
    """Check QEMU, its firmware and its access to /dev/kvm through libvirt, which alone knows about them."""
    runtime = LIBVIRT_KVM
    machine = ("--virttype", "qemu" if emulated else "kvm", "--arch", "x86_64", "--machine", "q35")
    try:
        capabilities = await virsh("domcapabilities", *machine)
    except RuntimeDown:
        # This verdict names no runtime: bcd lists the guests of all runtimes in one call, so without libvirt no guest
        # of any runtime can start.
        fix = "install libvirt-daemon-system or libvirt-daemon-kvm, and start libvirtd or virtqemud"
        return [_verdict("libvirt", f"libvirt does not answer: {fix}", reason="no-libvirt")]
    except ProgramFailed as failure:
        problem = plain(failure.problem)
        # Our own descriptions of a program that is missing, was killed or timed out begin with "it".
        if problem.startswith("it "):
            return [_verdict("libvirt", f"libvirt does not answer ({failure.message})", reason="no-libvirt")]
        reason, fix = "no-qemu", "install qemu-system-x86 or qemu-kvm on a host with an x86 CPU"
        if not emulated and ("accel 'kvm'" in problem or "KVM is not supported" in problem):
            reason, fix = "no-kvm", "let QEMU's user open /dev/kvm, and restart libvirt"
        problem = f"libvirt cannot run guests ({problem}): {fix}"
        return [_verdict("libvirt", problem, reason=reason, runtime=runtime)]
    no_uefi = "the host has no UEFI firmware, which guests with GPUs need too: install ovmf or edk2-ovmf"
    has_uefi = "<value>efi</value>" in capabilities
    models = sorted(filter(is_cpu_name, re.findall(r"<model usable='yes'[^>]*>([^<]+)<", capabilities)))
    if (qemu := await emulator.describe(capabilities, allows_nesting=nested)) is not None:
        await host_capabilities.add_cpu_and_firmware(qemu, capabilities, emulated=emulated)
    return [
        Verdict(name="libvirt", runtime=runtime, cpu_models=tuple(models[:MAX_CPU_MODELS]), emulator=qemu),
        _verdict("firmware", "" if has_uefi else no_uefi, reason="no-uefi", closes=lacks.UEFI, runtime=runtime),
    ]
