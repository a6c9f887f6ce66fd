"""What a backup remembers of a guest's hardware, and what a spec gets when its root disk is made again.

Kept devices and the platform, such as a TPM, belong to the system on the disk. So restoring a backup brings them
back, and a rebuild from a cloud image removes them.

*Kept devices* are a device layout other than the usual one, such as that of an imported VM. Their `seed` says which
cloud-init drive the guest has: its former one (`KEPT_SEED`), none (`NO_SEED`), or the usual one. A guest with
`from_iso` was installed from an ISO file, and has no cloud-init drive.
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


def hardware_for_backup(spec: messages.InstanceSpec) -> messages.KeptGuest | None:
    """Return what a backup must remember. None: the instance has the usual devices and the usual platform."""
    guest = messages.KeptGuest()
    if spec.HasField("kept_devices"):
        uuid = hardware.machine_uuid(spec)
        guest = messages.KeptGuest(devices=spec.kept_devices, machine_uuid=uuid, network=spec.networks[0])
    platform = messages.GuestPlatform(
        os=spec.os,
        timezone=spec.timezone,
        secure_boot=spec.secure_boot,
        tpm=spec.tpm,
        from_iso=spec.from_iso,
        has_cd_drives=bool(spec.cd_drives),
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
    guest.platform.from_iso = not cloud_init  # this flag is what gives an instance no cloud-init drive
    if source.HasField("devices"):
        guest.devices.CopyFrom(source.devices)
        guest.devices.seed = _USUAL_SEED
        guest.devices.ClearField("further_nics")
    return guest if guest.platform.ByteSize() or guest.HasField("devices") else None


def hardware_for_boot_volume(spec: messages.InstanceSpec) -> messages.KeptGuest:
    """Return the hardware for the next instance that boots from this root disk, which has an identity of its own."""
    guest = hardware_for_backup(spec) or messages.KeptGuest()
    return hardware_for_template(guest, cloud_init=had_cloud_init(guest)) or messages.KeptGuest()


def set_devices_for_root_disk(
    spec: messages.InstanceSpec, guest: messages.KeptGuest | None, *, configures: bool = False
) -> None:
    """Give a spec the devices of its next root disk, or refuse them. Without `guest`, those are the usual ones.

    `guest` is the hardware in the backup or template that the disk comes from. `configures` means that the request
    sets keys, user data or a host name, which only the usual cloud-init drive can hold.
    """
    spec.ClearField("kept_devices")
    spec.kept_seed_ref = ""  # a backup has its own copy of the files
    _set_platform(spec, messages.GuestPlatform() if guest is None else guest.platform)
    if guest is not None and guest.HasField("devices"):
        spec.kept_devices.CopyFrom(guest.devices)
        is_clone = guest.machine_uuid != hardware.machine_uuid(spec)  # the disk comes from another instance
        # With the former drive, a clone would get the host keys and IP addresses of its source.
        would_reuse_source_seed = is_clone and guest.devices.seed == KEPT_SEED
        if configures or would_reuse_source_seed:
            spec.kept_devices.seed = _USUAL_SEED
        if is_clone:
            for nic in spec.kept_devices.further_nics:
                nic.mac_address = ""
        kept_devices.check_entry(spec)
    kept_type = kept_devices.machine_type(spec.kept_devices)
    # Take the first type that fits the chipset: the kept one, or else the present one.
    spec.machine_type = hardware.find_machine_type_for_chipset(spec.kept_devices.chipset, kept_type, spec.machine_type)


def _set_platform(spec: messages.InstanceSpec, platform: messages.GuestPlatform) -> None:
    spec.os, spec.timezone, spec.from_iso = platform.os, platform.timezone, platform.from_iso
    spec.secure_boot, spec.tpm = platform.secure_boot, platform.tpm
    if platform.has_cd_drives and not spec.cd_drives:
        spec.cd_drives.extend(messages.CdDrive() for _ in range(MAX_CD_DRIVES))


def record_address_change(spec: messages.InstanceSpec, *, had: messages.InstanceNetwork) -> None:
    """Let cloud-init configure a guest's IP addresses, if they differ from those in `had`.

    `had` is the network for which the guest's disk and its former cloud-init drive were set up.
    """
    old_addresses = entries.plain_addresses(messages.InstanceSpec(networks=[had]))
    if spec.kept_devices.seed == KEPT_SEED and sorted(old_addresses) != sorted(entries.plain_addresses(spec)):
        spec.addresses_changed_at_ms = spec.changed_at_ms


def check_can_set_password(spec: messages.InstanceSpec) -> None:
    """Refuse a new password for a guest without a cloud-init drive, because only cloud-init would set it."""
    if kept_devices.seed_in_use(spec) == NO_SEED:
        raise conflict(
            Code.WRONG_STATE,
            f"instance {spec.name} was imported without a cloud-init drive, so nothing in it would set a password",
            f"set it in the guest, if need be after `better-compute instances rescue {spec.name}`",
            customer_fix="set it in the guest, if need be from a rescue system",
        )
