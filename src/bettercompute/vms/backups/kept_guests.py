"""What a backup remembers of a guest's hardware, and what a spec gets when its root disk is made again.

Kept devices and the platform, such as a TPM, belong to the system on the disk. So restoring a backup brings them
back, and a rebuild from a cloud image removes them.

*Kept devices* are a device layout other than the usual one, such as that of an imported VM. Their `seed` says which
cloud-init drive the guest has: its former one (`KEPT_SEED`), none (`NO_SEED`), or the usual one. A guest with
`from_iso` was installed from an ISO file, and has no cloud-init drive. `entry` is the instance's spec.
"""

from __future__ import annotations

from typing import Final

from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_CD_DRIVES
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.vms import entries
from bettercompute.vms.guest import hardware, kept_devices
from bettercompute.vms.guest.kept_devices import KEPT_SEED, NO_SEED

__all__: list[str] = []

_USUAL_SEED: Final = ""


def hardware_for_backup(entry: messages.InstanceSpec) -> messages.KeptGuest | None:
    """Return what a backup must remember. None: the instance has the usual devices and the usual platform."""
    guest = messages.KeptGuest()
    if entry.HasField("kept_devices"):
        uuid = hardware.machine_uuid(entry)
        guest = messages.KeptGuest(devices=entry.kept_devices, machine_uuid=uuid, network=entry.networks[0])
    platform = messages.GuestPlatform(
        os=entry.os,
        timezone=entry.timezone,
        secure_boot=entry.secure_boot,
        tpm=entry.tpm,
        from_iso=entry.from_iso,
        has_cd_drives=bool(entry.cd_drives),
    )
    if platform.ByteSize():
        guest.platform.CopyFrom(platform)
    return guest if guest.ByteSize() else None


def had_cloud_init(guest: messages.KeptGuest) -> bool:
    """Return whether the guest in a backup had a cloud-init drive."""
    return not guest.platform.from_iso and guest.devices.seed != NO_SEED


def hardware_for_template(source: messages.KeptGuest, *, cloud_init: bool) -> messages.KeptGuest | None:
    """Return the hardware of a template's source, without its UUID, its MAC address and its cloud-init files."""
    guest = messages.KeptGuest(platform=source.platform)
    guest.platform.from_iso = not cloud_init
    if source.HasField("devices"):
        guest.devices.CopyFrom(source.devices)
        guest.devices.seed = _USUAL_SEED
        guest.devices.ClearField("further_nics")
    return guest if guest.platform.ByteSize() or guest.HasField("devices") else None


def set_devices_for_root_disk(
    entry: messages.InstanceSpec, guest: messages.KeptGuest | None, *, configures: bool = False
) -> None:
    """Give a spec the devices of its next root disk, or refuse them. Without `guest`, those are the usual ones.

    A clone gets the usual cloud-init disk, and with it its own host keys and IP addresses. `configures` means that the
    request sets keys, user data or a host name. Then any guest gets that disk, as its former drive cannot hold them.
    """
    entry.ClearField("kept_devices")
    entry.kept_seed_ref = ""  # a backup has its own copy of the files
    _give_platform(entry, messages.GuestPlatform() if guest is None else guest.platform)
    if guest is not None and guest.HasField("devices"):
        entry.kept_devices.CopyFrom(guest.devices)
        is_clone = guest.machine_uuid != hardware.machine_uuid(entry)
        if configures or (is_clone and guest.devices.seed == KEPT_SEED):
            entry.kept_devices.seed = _USUAL_SEED
        if is_clone:
            for nic in entry.kept_devices.further_nics:
                nic.mac_address = ""
        kept_devices.check_entry(entry)
    kept_type = kept_devices.machine_type(entry.kept_devices)
    # Take the first type that fits the chipset: the kept one, or else the present one.
    entry.machine_type = hardware.find_machine_type_for_chipset(
        entry.kept_devices.chipset, kept_type, entry.machine_type
    )


def _give_platform(spec: messages.InstanceSpec, platform: messages.GuestPlatform) -> None:
    spec.os, spec.timezone, spec.from_iso = platform.os, platform.timezone, platform.from_iso
    spec.secure_boot, spec.tpm = platform.secure_boot, platform.tpm
    if platform.has_cd_drives and not spec.cd_drives:
        spec.cd_drives.extend(messages.CdDrive() for _ in range(MAX_CD_DRIVES))


def record_address_change(entry: messages.InstanceSpec, *, had: messages.InstanceNetwork) -> None:
    """Let cloud-init configure a guest's IP addresses, if they differ from those in `had`.

    `had` is the network for which the guest's disk and its former cloud-init drive were set up.
    """
    before = entries.plain_addresses(messages.InstanceSpec(networks=[had]))
    if entry.kept_devices.seed == KEPT_SEED and sorted(before) != sorted(entries.plain_addresses(entry)):
        entry.addresses_changed_at_ms = entry.changed_at_ms


def check_can_set_password(entry: messages.InstanceSpec) -> None:
    """Refuse a password that nothing would set."""
    if kept_devices.seed_in_use(entry) == NO_SEED:
        raise conflict(
            Code.WRONG_STATE,
            f"instance {entry.name} was imported without a cloud-init drive, so nothing in it would set a password",
            f"set it in the guest, if need be after `better-compute instances rescue {entry.name}`",
            customer_fix="set it in the guest, if need be from a rescue system",
        )
