"""Examine a source with its options: build the API request, and collect warnings and reasons to refuse the import.

The source is the original VM. Its seed is the files on its cloud-init drive. A pass is one copy of its disks. The
`ImportRecord` is the local file in which earlier runs of the command have saved their progress.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from bettercompute.cli.disk_sources import SourceDisk, read_source, size_of_source
from bettercompute.cli.instances.importing import (
    addresses,
    data_sizes,
    nics,
    sector_sizes,
    seed_addresses,
    seeds,
    shared_disks,
)
from bettercompute.cli.instances.importing.choices import ImportOptions
from bettercompute.cli.instances.importing.records import ImportRecord
from bettercompute.cli.instances.importing.source import DiskUser, Drive, Feature, Source, SourceVm, refuse_source
from bettercompute.cli.instances.options import drop_unset_fields, none_as_empty
from bettercompute.errors import Refused, Unavailable
from bettercompute.protocol import messages
from bettercompute.text.quantities import format_size
from bettercompute.text.quoting import shown
from bettercompute.vms.guest import device_layouts, kept_devices, uefi_entries, uefi_stores

__all__: list[str] = []

_VARIABLES_BYTES_MAX: Final = 16 << 20
_VOLUME_BYTES_MIN: Final = 1 << 20
_NAME_LENGTH_MAX: Final = 63
_OTHER_SECTORS: Final = "an instance has only sectors of 512 bytes, in which the guest would not find its partitions"
_LOCAL_TIME: Final = Path("/etc/localtime")


@dataclass(slots=True)
class Review:
    """A source, ready to be read. `examine` fills in the findings."""

    source: Source
    vm: SourceVm
    choices: ImportOptions
    backing_files: Mapping[str, str]
    """The format of each backing file that an earlier pass has seen, by path."""
    warnings: list[str] = field(default_factory=list)
    refusals: list[str] = field(default_factory=list)
    copy_bytes: dict[str, int] = field(default_factory=dict)
    """The space that each disk's copy will take, by its key. Sampling can take seconds, so a known size is reused."""
    disk_bytes: dict[str, int] = field(default_factory=dict)
    """The sizes of the readable disks, by their keys."""
    has_seed: bool = False
    addresses: list[str] = field(default_factory=list)
    """The IP addresses that the VM keeps. Empty: none is known."""
    disk_users: list[DiskUser] = field(default_factory=list)
    """The other guests that use its disks."""
    network_ranges: Sequence[str] | None = None
    """The ranges of all networks, if `--drop addresses` lets the VM lose the addresses outside them."""

    def examine(self) -> dict[str, Any] | None:
        """Note all findings, and return the request that reserves the instance. None: the boot disk is unreadable."""
        vm, choices, hardware = self.vm, self.choices, self.vm.hardware
        self.warnings += vm.warnings
        self._warn_of_cpu_level()
        self._report_lost_features()
        if vm.unknown_loader:
            problem = f"its firmware {shown(vm.unknown_loader)} may be a BIOS or UEFI"
            self.refusals.append(f"{problem}: give --firmware bios or --firmware uefi")
        for setting in vm.sector_size_settings:
            fix = "move the data to a disk with sectors of 512 bytes, and remove that setting"
            self.refusals.append(f"it has a {setting}, and {_OTHER_SECTORS}: {fix}")
        for drive in hardware.disks:
            with self._recording_refusal(drive):
                self._measure(drive)
        sizes = [self.disk_bytes.get(drive.key, 0) for drive in hardware.disks]
        devices = hardware.devices
        self.warnings += nics.private_network_warnings(devices)
        seed: dict[str, bytes] | None = None
        with self._recording_refusal():
            devices = device_layouts.with_nic_name(devices, choices.nic_name) if choices.nic_name else devices
        with self._recording_refusal():
            seed = self._seed()
        self.has_seed = seed is not None
        self._choose_addresses(seed or {})
        uefi_variables = self._checked_uefi_variables()
        timezone = self._timezone()
        secure_boot = self._keeps_secure_boot(uefi_variables)
        is_boot_disk_readable = sizes[0] > 0
        if not is_boot_disk_readable:
            return None
        return self._request(sizes, devices, seed, secure_boot=secure_boot, timezone=timezone)

    def examine_sharing(self, in_list: Mapping[str, str]) -> None:
        """Refuse each shared disk, or only warn of it if an option accepts a copy.

        `in_list` describes the disks that earlier rows of a list have too, by their keys.
        """
        disks = self.vm.hardware.disks
        self.disk_users = self.source.other_users(disks)
        for key, sharing in {**in_list, **shared_disks.describe_sharing(disks, self.disk_users)}.items():
            if Feature.DISK_SHARING in self.choices.drop:
                self.warnings.append(f"{sharing}, and the instance gets a copy of its own")
            else:
                other_fix = "" if key == disks[0].key else f", or leave it out with --skip-disk {key}"
                fix = f"give --drop {Feature.DISK_SHARING} for a copy that only this instance sees{other_fix}"
                self.refusals.append(f"{sharing}, and instances cannot share a disk: {fix}")

    def hardware_changes(self) -> list[str]:
        """Return what changes for every imported guest. It is no warning, because nothing can be done about it."""
        return [
            f"CPU: the new host's model instead of {shown(self.vm.cpu_model)}, in one socket",
            *(["Hyper-V's features: those of the new host"] if self.vm.is_windows else []),
            "replaced: firmware build, display, pointer, serial port, agent channel, RNG, timers, queue sizes, MTU",
            "removed: balloon, USB controllers, CD drives, empty bridges and controllers, further boot devices, sleep",
        ]

    def examine_shutdown(self, record: ImportRecord, *, is_due: bool) -> None:
        """Record the obstacles to `--finish`: as refusals if the shutdown `is_due` now, otherwise as warnings."""
        obstacles = self.source.obstacles(self.choices.disk_choice, locked_by_us=record.is_locked)
        obstacles += shared_disks.writer_obstacles(self.disk_users)
        if is_due:
            self.refusals += obstacles
        else:
            self.warnings += [f"--finish would be refused, because {obstacle}" for obstacle in obstacles]
        keep_stopped = self.keep_stopped_option(record)
        if self.stays_stopped(record):
            if not keep_stopped:
                self.warnings.append("it is off and so is its autostart, so it arrives stopped: see --no-keep-stopped")
        elif keep_stopped is None and record.shutdown_at_ms is None and self.source.is_off():
            self.warnings.append("it is off, and --finish starts the instance all the same: see --keep-stopped")

    def keep_stopped_option(self, record: ImportRecord) -> bool | None:
        """Return `--keep-stopped` as it is given now, or else as an earlier run was given it."""
        return record.keep_stopped if self.choices.keep_stopped is None else self.choices.keep_stopped

    def stays_stopped(self, record: ImportRecord) -> bool:
        """Return whether the instance is left stopped after the cutover.

        That is possible only if the source is off, and it was not the import that shut it down.
        """
        if record.shutdown_at_ms is not None or not self.source.is_off():
            return False
        # An explicit option decides, except in one case: the import's shutdown timed out, and the guest has shut down
        # since. That VM was in service, so `--keep-stopped` does not apply to it.
        keep_stopped = self.keep_stopped_option(record)
        is_option_ignored = keep_stopped and record.shutdown_timed_out
        if keep_stopped is not None and not is_option_ignored:
            return keep_stopped
        # An interrupted cutover keeps its earlier decision.
        if record.is_switching:
            return record.stays_stopped
        # By default a suspended VM stays stopped. The sign of a suspension is that autostart is explicitly off
        # (`is_held_off`), unless the import itself turned it off, or the VM was seen running with that setting.
        # Neither says anything about the time since a rollback.
        was_in_service = (record.had_autostart or record.ran_without_autostart) and not record.is_rolled_back()
        return self.vm.is_held_off and not was_in_service

    @contextlib.contextmanager
    def opened(self, drive: Drive) -> Iterator[SourceDisk]:
        """Yield a drive with the backing files that it is allowed to refer to. A drive with a `fault` is refused."""
        if drive.fault:
            raise refuse_source(drive.fault, "move it to ordinary storage")
        # Each path maps to the file's format. An empty format means the one that the image states.
        allowed = dict.fromkeys(self.choices.backing_file, "") | dict(self.backing_files)
        with self.source.opened(drive) as disk:
            yield replace(disk, other_files=allowed | dict(disk.other_files))

    def uefi_variables(self) -> tuple[bytes, str]:
        """Return the UEFI variables in our hosts' layout and an empty string, or no bytes and why they are unusable."""
        if self.vm.uefi_variables is None:
            return b"", "it has stored none"
        with self.opened(self.vm.uefi_variables) as disk:
            data = asyncio.run(read_source(disk, bytes_max=_VARIABLES_BYTES_MAX))
        why = uefi_stores.why_unusable(data)
        if why:
            return b"", why
        return uefi_stores.convert_to_4mib_layout(uefi_stores.extract_store(data)), ""

    @contextlib.contextmanager
    def _recording_refusal(self, drive: Drive | None = None) -> Iterator[None]:
        """Record a refusal and continue, so that one run reports all refusals."""
        try:
            yield
        except Refused as refusal:
            if drive is None:
                self.refusals.append(refusal.message)
            else:
                is_boot_disk = drive is self.vm.hardware.disks[0]
                other_fix = "" if is_boot_disk else f", or leave it out with --skip-disk {drive.key}"
                self.refusals.append(f"{drive.key}: {refusal.message}{other_fix}")

    def _warn_of_cpu_level(self) -> None:
        """Warn of a level that placement ignores. Proxmox's default, v2, is left out: every server has it."""
        if self.vm.cpu_model in ("x86-64-v3", "x86-64-v4"):
            self.warnings.append(
                f"its CPU is {self.vm.cpu_model}, but the instance may be placed or recovered on a host with a lower "
                "level: if the guest needs that level, choose such hosts with --selector"
            )

    def _report_lost_features(self) -> None:
        """Refuse each feature that would be lost, or only warn of it if an option accepts the loss."""
        choices = self.choices
        for feature, what in self.vm.losses.items():
            if feature is Feature.TPM and choices.new_tpm:
                self.warnings.append("its new TPM is empty: a disk whose key is in the old one needs its recovery key")
            elif feature is Feature.FIREWALL and (choices.allow or choices.firewall):
                self.warnings.append(f"it has {what}, and the instance gets only the rules that you have given")
            elif feature in choices.drop:
                self.warnings.append(f"dropped: {what}")
            elif feature is Feature.TPM:
                fix = "suspend BitLocker and give --new-tpm, or give --drop tpm to import it without"
                self.refusals.append(f"it has {what}: {fix}")
            elif feature is Feature.FIREWALL:
                fix = "give new rules with --allow or --firewall, or --drop firewall to leave its ports open"
                self.refusals.append(f"it has {what}: {fix}")
            else:
                self.refusals.append(f"it has {what}: give --drop {feature} to import it without")

    def _request(
        self,
        sizes: list[int],
        devices: messages.KeptDevices,
        seed: dict[str, bytes] | None,
        *,
        secure_boot: bool,
        timezone: str,
    ) -> dict[str, Any]:
        """Return the request that reserves the instance. `sizes` has each disk's bytes, or 0 if it is unreadable."""
        vm, choices, hardware = self.vm, self.choices, self.vm.hardware
        return drop_unset_fields(
            {
                "name": choices.name or _instance_name(vm),
                "source_uuid": hardware.uuid,
                "source_disk_bytes": sizes[0],
                "source_data_bytes": max(sum(self.copy_bytes[key] for key in self.disk_bytes), 1),
                # An unreadable disk gets a placeholder size, so that the API can still check the rest of the request.
                "volumes": [size or _VOLUME_BYTES_MIN for size in sizes[1:]],
                "mac_address": hardware.mac_address,
                "firmware": hardware.firmware,
                "secure_boot": secure_boot and Feature.SECURE_BOOT not in choices.drop,
                "tpm": choices.new_tpm and Feature.TPM in vm.losses,
                "os": "windows" if vm.is_windows else None,
                "timezone": timezone or None,
                "generation_id": vm.generation_id or None,
                "source_nested": vm.is_nested,
                # Freeze for backups only if the source did. Every instance gets a guest agent channel, which may
                # start an agent that was installed but has never run, and so has never been tried.
                "source_freezes": vm.has_agent and vm.allows_freeze,
                "devices": kept_devices.as_request(devices),
                "seed": seed and {path: base64.b64encode(data).decode() for path, data in seed.items()},
                "addresses": self.addresses,
                "dhcp": self._offers_dhcp(),
                "vcpus": choices.vcpus or (None if choices.plan else vm.vcpus),
                "memory_bytes": choices.memory or (None if choices.plan else vm.memory_bytes),
                "disk_bytes": choices.disk,
                "owner": choices.owner,
                "plan": choices.plan,
                "network": choices.network,
                "node_id": choices.node,
                "allow": list(choices.allow) or None,
                "firewalls": list(choices.firewall) or None,
                "join": list(vm.join) or None,
                "backup_plan": choices.backup_plan and (none_as_empty(choices.backup_plan) or "none"),
                "reference": choices.reference,
                "over_quota": choices.over_quota or None,
                # The other options of `instances create`.
                **choices.create_fields,
                "from_source": self._fields_from_source(),
            }
        )

    def _offers_dhcp(self) -> bool:
        if self.choices.dhcp is not None:
            return self.choices.dhcp
        # Without addresses to keep, the instance gets new ones.
        gets_ipv4 = not self.addresses or any(":" not in address for address in self.addresses)
        has_static_ipv4 = any(":" not in address for address in self.vm.addresses)
        # If in doubt, offer DHCP: it does no harm to a guest that turns out to have a static address.
        return gets_ipv4 and not has_static_ipv4

    def _fields_from_source(self) -> list[str]:
        """Return the request's fields that no option has set. For these, the API keeps an earlier request's values."""
        choices = self.choices
        options = {
            "name": choices.name,
            "vcpus": choices.vcpus,
            "memory_bytes": choices.memory,
            "dhcp": choices.dhcp,
            "addresses": choices.address or None,
            "timezone": choices.timezone,
        }
        return [name for name, value in options.items() if value is None]

    def _choose_addresses(self, seed: Mapping[str, bytes]) -> None:
        """Set `addresses`, and compare them with those that the cloud-init drive and the guest agent report."""
        vm, choices = self.vm, self.choices
        if choices.address:
            self.addresses = list(choices.address)
        elif self.network_ranges is None:
            self.addresses = addresses.default_kept_addresses(vm)
        else:
            self.addresses = addresses.keepable_addresses(vm, self.network_ranges)
        if (on_drive := seed_addresses.find_static_addresses(seed, vm.hardware.mac_address)) is None:
            self.warnings.append("the IP addresses on its cloud-init drive could not be read: compare them yourself")
        in_guest = {"its cloud-init drive": on_drive or []}
        if vm.has_agent and not self.source.is_off():
            try:
                in_guest["the guest"] = self.source.reported_addresses(vm.hardware.mac_address)
            except Refused, Unavailable:
                self.warnings.append("its guest agent does not answer, so the guest may have further IP addresses")
        self.warnings += addresses.lost_address_warnings(vm, self.addresses, in_guest)
        if not choices.address and Feature.ADDRESSES not in choices.drop:
            self.refusals += addresses.address_mismatch_refusals(self.addresses, in_guest)

    def _measure(self, drive: Drive) -> None:
        """Fill in a disk's `disk_bytes` and `copy_bytes`, or refuse a disk that an instance cannot have."""
        with self.opened(drive) as disk:
            size_bytes = asyncio.run(size_of_source(disk))
            if drive.key not in self.copy_bytes:
                if asyncio.run(sector_sizes.is_partitioned_for_4096(disk)):
                    problem = f"it is partitioned for sectors of 4096 bytes, and {_OTHER_SECTORS}"
                    raise refuse_source(problem, "move the data to a disk with sectors of 512 bytes")
                self.copy_bytes[drive.key] = asyncio.run(data_sizes.copy_bytes(disk, size_bytes=size_bytes))
        if size_bytes < _VOLUME_BYTES_MIN and drive is not self.vm.hardware.disks[0]:
            problem = f"it has {format_size(size_bytes)}, and a volume needs {format_size(_VOLUME_BYTES_MIN)}"
            raise refuse_source(problem, f"if it is the cloud-init drive, give --seed FILE and --skip-disk {drive.key}")
        self.disk_bytes[drive.key] = size_bytes
        # Only warn: the guest runs on this same volume, so the stated size is more likely wrong than the disk.
        if size_bytes < drive.stated_bytes:
            sizes = f"{format_size(size_bytes)}, and its configuration states {format_size(drive.stated_bytes)}"
            self.warnings.append(f"{drive.key} has {sizes}: unless it was shrunk on purpose, check its storage")

    def _timezone(self) -> str:
        """Return the time zone of the instance's hardware clock. Empty: UTC."""
        named = self.choices.timezone or self.vm.timezone
        if named is not None:
            return named
        # The source's clock follows this host's zone, whose name is in the target of /etc/localtime.
        zone = re.sub(r"^(posix|right)/", "", str(_LOCAL_TIME.resolve()).partition("/zoneinfo/")[2])
        if zone:
            self.warnings.append(f"its clock runs in local time, so it gets {zone} as this host: see --timezone")
        else:
            self.refusals.append("its clock runs in local time, and this host's time zone has no name: give --timezone")
        return zone

    def _keeps_secure_boot(self, uefi_variables: bytes) -> bool:
        """Return whether Secure Boot is in effect, which needs keys. Warn of keys that do not turn it on."""
        vm = self.vm
        if not uefi_variables:
            return vm.secure_boot  # only the configuration can tell
        if not uefi_entries.has_keys(uefi_variables):
            return False
        if vm.secure_boot or vm.supports_secure_boot:
            return True
        if Feature.SECURE_BOOT not in (*vm.losses, *self.choices.drop):
            self.warnings.append(
                "its UEFI variables have Secure Boot keys, but its firmware cannot protect them: "
                "the instance keeps the keys, and its Secure Boot setting is off"
            )
        return False

    def _checked_uefi_variables(self) -> bytes:
        variables = b""
        if self.vm.hardware.firmware == "uefi":
            with self._recording_refusal(self.vm.uefi_variables):
                variables, why = self.uefi_variables()
                if why:
                    fix = r"it boots only if it has \EFI\BOOT\BOOTX64.EFI, which `grub-install --removable` writes"
                    self.warnings.append(f"no UEFI variables are copied, because {why}: {fix}")
        return variables

    def _seed(self) -> dict[str, bytes] | None:
        """Return the files of its cloud-init drive, and warn of the CDs that are not copied.

        `--seed` and `--no-seed` override the VM's CDs. Without them, the first CD that has cloud-init's files is taken.
        """
        choices = self.choices
        if choices.seed and choices.no_seed:
            raise refuse_source("--seed and --no-seed contradict each other", "leave one out")
        seed = seeds.from_path(Path(choices.seed)) if choices.seed else None
        for cd in self.vm.cds:
            if cd.is_cloud_init and choices.no_seed:
                self.warnings.append("without its drive, cloud-init may replace the SSH host keys and lock a password")
            elif choices.seed or choices.no_seed or seed:
                # The seed is already decided, so this CD is not read.
                if not cd.is_cloud_init:
                    self.warnings.append(f"the CD in {cd.key} is not copied")
            elif cd.is_cloud_init:
                seed = self._seed_of_cloud_init_drive(cd)
            else:
                with self._recording_refusal(cd):
                    seed = self._seed_of_cd(cd)
        return seed

    def _seed_of_cloud_init_drive(self, drive: Drive) -> dict[str, bytes]:
        # Read the drive itself. `qm cloudinit dump` would show changes that the guest has not seen, and ignores
        # custom snippets.
        try:
            seed = None if drive.fault else seeds.from_image(self._small_image(drive))
        except Refused as refusal:
            why = refusal.problem
        else:
            if seed is not None:
                return seed
            why = drive.fault or "it is empty, or neither NoCloud nor a config drive"
        raise refuse_source(
            f"its cloud-init drive {drive.key} cannot be copied ({why})", "give --seed FILE or --no-seed"
        )

    def _seed_of_cd(self, cd: Drive) -> dict[str, bytes] | None:
        try:
            image = self._small_image(cd)
        except Refused as refusal:
            fix = "if it is the cloud-init drive, give --seed FILE"
            self.warnings.append(f"the CD in {cd.key} is unreadable ({refusal.problem}), and is not copied: {fix}")
            return None
        if (seed := seeds.from_image(image)) is None:
            self.warnings.append(f"the CD in {cd.key} is not copied")
        return seed

    def _small_image(self, cd: Drive) -> bytes:
        """Return the bytes of a CD, or empty bytes if it is too large for a cloud-init drive."""
        with self.opened(cd) as disk:
            if asyncio.run(size_of_source(disk)) > seeds.DRIVE_BYTES_MAX:
                return b""
            return asyncio.run(read_source(disk, bytes_max=seeds.DRIVE_BYTES_MAX))


def _instance_name(vm: SourceVm) -> str:
    """Turn the source's name into a valid one. Other platforms allow capitals, dots and underscores."""
    name = re.sub(r"[^a-z0-9]+", "-", vm.name.lower())[:_NAME_LENGTH_MAX].strip("-")
    return name or f"vm-{vm.hardware.uuid[:8]}"
