"""What a guest's operating system needs of its VM: its profile, clock, Secure Boot, a TPM and the kind of devices.

These belong to the system on the root disk. So they come with an image, an installer or a backup, and a request may
override them. See docs/vms/iso.md.

A profile is the set of defaults and devices for a spec's `os`: Windows, or the usual one if `os` is empty.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from bettercompute.protocol import messages
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, Reason, conflict, refuse
from bettercompute.text.quoting import shown
from bettercompute.vms.defaults import LIBVIRT_KVM
from bettercompute.vms.guest import device_layouts, hardware, kept_devices, time_zones

__all__: list[str] = []

WINDOWS: Final = "windows"
# The kinds of devices: virtio, emulated ones that need no virtio drivers, or the ones that an import has kept.
VIRTIO: Final = "virtio"
COMPATIBLE: Final = "compatible"
IMPORTED: Final = "imported"
AVOID_NESTING: Final = "avoid"
"""Nested virtualization is off by default, not by request, so a host that cannot turn it off is acceptable too."""

# Windows installs its updates while it shuts down.
_WINDOWS_SHUTDOWN_MS: Final = 600_000
# Empty: placement has not chosen yet. `files` simulates guests.
_RUNTIMES_WITH_OPTIONS: Final = ("", LIBVIRT_KVM, "files")
_WANTS_NESTING_BY_VALUE: Final = {"": None, "on": True, "off": False, AVOID_NESTING: False}
# The name of an IANA time zone, such as Europe/Berlin.
_ZONE: Final = re.compile(r"[A-Z][A-Za-z0-9_+-]{0,20}(?:/[A-Z][A-Za-z0-9_+-]{0,20}){0,2}")


@dataclass(frozen=True, slots=True, kw_only=True)
class GuestOptions:
    """What a request says about the guest. None: it stays as it is, or follows from a new system."""

    isos: Sequence[str] | None = None
    """The name of the ISO file for each CD drive. An empty or missing one empties its drive."""
    os: str | None = None
    timezone: str | None = None
    secure_boot: bool | None = None
    tpm: bool | None = None
    devices: str | None = None
    new_tpm: bool = False
    """Replace the TPM with an empty one."""
    new_variables: bool = False
    """Reset the UEFI variables."""
    nested: bool | None = None


class Option(NamedTuple):
    """The rules for one field of `GuestOptions`."""

    field: str
    """The spec's field that stores it."""
    for_customers: bool
    is_lasting: bool
    """It belongs to the system on the root disk, so a reinstall accepts it. Otherwise it is a one-time action."""
    is_copied: bool
    """It changes files that backups and migrations copy, so it cannot be set while one of them runs."""


NO_OPTIONS: Final = GuestOptions()
OPTIONS: Final[Mapping[str, Option]] = {
    "isos": Option("cd_drives", for_customers=True, is_lasting=True, is_copied=False),
    # It lengthens the shutdown timeout, so customers get it only with the provider's image.
    "os": Option("os", for_customers=False, is_lasting=True, is_copied=False),
    "timezone": Option("timezone", for_customers=True, is_lasting=True, is_copied=False),
    "secure_boot": Option("secure_boot", for_customers=True, is_lasting=True, is_copied=True),
    "tpm": Option("tpm", for_customers=True, is_lasting=True, is_copied=True),
    "devices": Option("kept_devices", for_customers=True, is_lasting=True, is_copied=False),
    "new_tpm": Option("new_tpm_at_ms", for_customers=True, is_lasting=False, is_copied=True),
    "new_variables": Option("new_variables_at_ms", for_customers=True, is_lasting=False, is_copied=True),
    "nested": Option("nested", for_customers=True, is_lasting=True, is_copied=False),
}


def boots_windows(spec: messages.InstanceSpec) -> bool:
    """Return whether the guest is Windows, which a rescue system is not."""
    return spec.os == WINDOWS and not spec.HasField("rescue_image")


def apply_os_defaults(spec: messages.InstanceSpec, *, before: messages.InstanceSpec, os: str) -> None:
    """Apply the defaults of a spec's next operating system. If `os` is unchanged, keep the earlier choices."""
    if os == before.os:
        spec.secure_boot, spec.tpm, spec.timezone = before.secure_boot, before.tpm, before.timezone
    else:
        is_windows = os == WINDOWS
        spec.secure_boot = is_windows and spec.image.firmware == "uefi"
        spec.tpm = is_windows
        spec.timezone = ""
    spec.os = os


def apply_windows_defaults(spec: messages.InstanceSpec, options: GuestOptions) -> None:
    """Enable the TPM, Secure Boot and DHCP when a request sets an existing system to Windows. Call `apply` next."""
    if options.os == WINDOWS and spec.os != WINDOWS:
        spec.secure_boot |= spec.image.firmware == "uefi" and spec.kept_devices.chipset != "pc"
        spec.tpm = True
        # A system from an ISO file had DHCP by default already. If it is off there, that was a choice, which stays.
        had_dhcp_by_default = needs_dhcp(spec)  # `spec.os` is still the former system
        spec.dhcp |= not had_dhcp_by_default


def apply_os_nesting_and_generation_id(spec: messages.InstanceSpec, *, former_os: str) -> None:
    """If `os` has changed, set the new system's default for nested virtualization, and give Windows a generation ID.

    An import skips this, and keeps what its source had.
    """
    if spec.os == former_os:
        return
    if not has_chosen_nesting(spec):
        # Windows that sees VMX runs itself under Hyper-V, which is slow, and on some CPUs does not boot.
        spec.nested = AVOID_NESTING if spec.os == WINDOWS else ""
    if spec.os == WINDOWS and not spec.generation_id:
        spec.generation_id = hardware.new_generation_id(spec)


def wants_nested_virtualization(spec: messages.InstanceSpec) -> bool | None:
    """Return whether the guest is to have nested virtualization. None: its host decides."""
    return _WANTS_NESTING_BY_VALUE.get(spec.nested)


def has_chosen_nesting(spec: messages.InstanceSpec) -> bool:
    """Return whether a request has turned nested virtualization on or off."""
    return spec.nested in ("on", "off")


def needs_dhcp(spec: messages.InstanceSpec) -> bool:
    """Return whether a system gets DHCP by default, because it is Windows or was installed from an ISO file.

    If an instance changes from one such system to another, a choice to turn DHCP off is kept.
    """
    return spec.from_iso or spec.os == WINDOWS


def os_of(options: GuestOptions, *, otherwise: str) -> str:
    """Return the requested `os` in a spec's form, `WINDOWS` or empty. If none is requested, return `otherwise`."""
    if options.os is None:
        return otherwise
    return WINDOWS if options.os == WINDOWS else ""


def apply(spec: messages.InstanceSpec, options: GuestOptions, *, former_os: str) -> None:
    """Write a request's options into a spec, except `isos`, `new_tpm` and `new_variables`, or refuse them."""
    spec.os = os_of(options, otherwise=spec.os)
    # Windows has a longer shutdown timeout by default. A timeout that somebody has chosen stays, in both directions.
    if spec.os == WINDOWS and former_os != WINDOWS and not spec.shutdown_timeout_ms:
        spec.shutdown_timeout_ms = _WINDOWS_SHUTDOWN_MS
    elif spec.os != WINDOWS and former_os == WINDOWS and spec.shutdown_timeout_ms == _WINDOWS_SHUTDOWN_MS:
        spec.shutdown_timeout_ms = 0
    if options.timezone is not None:
        spec.timezone = _checked_zone(options.timezone)
    if options.secure_boot is not None:
        spec.secure_boot = options.secure_boot
    if options.tpm is not None:
        spec.tpm = options.tpm
    if options.nested is not None:
        spec.nested = "on" if options.nested else "off"
    if options.devices is not None and options.devices != device_kind_of(spec):
        _change_devices(spec, is_compatible=options.devices == COMPATIBLE)
    check_secure_boot(spec)


def device_kind_of(spec: messages.InstanceSpec) -> str:
    """Return `VIRTIO`, `COMPATIBLE` or `IMPORTED`."""
    if not spec.HasField("kept_devices"):
        return VIRTIO
    return COMPATIBLE if device_layouts.are_compatible(spec.kept_devices) else IMPORTED


def options_needing_reboot(spec: messages.InstanceSpec) -> tuple[object, ...]:
    """Return the options that a running guest gets only with its next boot."""
    zone = time_zones.current_name(spec.timezone)
    return (
        len(spec.cd_drives),
        spec.os,
        zone,
        spec.secure_boot,
        spec.tpm,
        device_kind_of(spec),
        wants_nested_virtualization(spec),
    )


def is_valid_profile(spec: messages.InstanceSpec) -> bool:
    """Return whether `os`, `timezone` and `nested` have the form that the control plane writes."""
    is_zone = not spec.timezone or _ZONE.fullmatch(spec.timezone) is not None
    return spec.os in ("", WINDOWS) and is_zone and spec.nested in _WANTS_NESTING_BY_VALUE


def check_secure_boot(spec: messages.InstanceSpec) -> None:
    """Refuse Secure Boot for a system that boots by BIOS, or on a chipset that cannot protect its variables."""
    if spec.secure_boot and spec.kept_devices.chipset == "pc":
        problem = f"Secure Boot needs the chipset q35, and instance {spec.name} was imported with i440fx"
        raise conflict(Code.WRONG_STATE, problem, "leave Secure Boot off")
    if spec.secure_boot and spec.image.firmware != "uefi":
        raise conflict(
            Code.IMAGE_UNUSABLE,
            f"Secure Boot needs UEFI, and the system of instance {spec.name} boots by BIOS",
            "choose an image for UEFI, or give --no-secure-boot",
            customer_fix="choose an image for UEFI, or turn Secure Boot off",
        )


def check_runtime(spec: messages.InstanceSpec, runtime: str) -> None:
    """Refuse a runtime other than libvirt for a spec that needs it. A host that has libvirt uses it by default."""
    if runtime in _RUNTIMES_WITH_OPTIONS:
        return
    default_options = options_needing_reboot(messages.InstanceSpec())  # only libvirt supports other values of these
    if spec.from_iso or options_needing_reboot(spec) != default_options:
        problem = (
            f"the runtime {shown(runtime)} has no CD drives, Secure Boot, TPM, time zone, --nested or Windows profile"
        )
        raise conflict(Code.HOST_UNSUITABLE, problem, f"use an instance with {LIBVIRT_KVM}", customer_fix=ASK_PROVIDER)


def _change_devices(spec: messages.InstanceSpec, *, is_compatible: bool) -> None:
    if device_kind_of(spec) == IMPORTED:
        problem = f"instance {spec.name} has the devices that it was imported with, which only a rebuild replaces"
        raise conflict(Code.WRONG_STATE, problem, "leave --devices out", customer_fix="keep its devices")
    spec.ClearField("kept_devices")
    if is_compatible:
        volume_ids = [volume.volume_id for volume in spec.volumes if not volume.deleted]
        spec.kept_devices.CopyFrom(device_layouts.build_compatible_devices(volume_ids))
        kept_devices.check_entry(spec)


def _checked_zone(name: str) -> str:
    if name in ("", "UTC"):
        return ""
    try:
        if _ZONE.fullmatch(name):
            return ZoneInfo(time_zones.current_name(name)).key
    except ZoneInfoNotFoundError, OSError, ValueError:  # a folder such as Europe raises the last two
        pass
    raise refuse(Reason.BAD_REQUEST, f"{shown(name)} is no time zone", fix="give UTC, or a name such as Europe/Berlin")
