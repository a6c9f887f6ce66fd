"""Build the spec of a new or reinstalled instance, without any I/O.

Orders, imports, reinstalls, recoveries, quotes and previews all use it, so a quote cannot differ from its order.

`before` is the spec before the reinstall, and is empty for a new instance. `configures` says that the request has keys,
user data or a host name for cloud-init.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

from bettercompute.billing import plans
from bettercompute.billing.plans import Plan
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.instances import sales
from bettercompute.services.instances.sales import NO_ORDER, Order
from bettercompute.store.images import Image
from bettercompute.vms import changes, entries
from bettercompute.vms.backups import kept_guests
from bettercompute.vms.changes import Settings
from bettercompute.vms.guest import guest_options, hardware
from bettercompute.vms.guest.guest_options import IMPORTED, NO_OPTIONS, WINDOWS, GuestOptions
from bettercompute.vms.images import cd_drives, image_catalog, licences
from bettercompute.vms.states import State

__all__: list[str] = []


class System(NamedTuple):
    """What a root disk is made from, and the guest's options."""

    source: Image | None = None
    guest: messages.KeptGuest | None = None
    """The hardware that `source` remembers, if that is a backup or a template."""
    isos: Sequence[Image | None] = ()
    """The ISO file for each CD drive. None: that drive is empty."""
    options: GuestOptions = NO_OPTIONS
    installed: messages.InstanceImage | None = None
    """In place of `source`: the spec's image for a boot volume that has its system already. `guest` is its hardware."""

    @property
    def image(self) -> Image | None:
        """Return `source`, or without one the installer ISO: a Windows ISO if there is one, otherwise the first ISO."""
        if self.source:
            return self.source
        inserted = [iso for iso in self.isos if iso]
        windows_isos = [iso for iso in inserted if iso.os == WINDOWS]
        return next(iter(windows_isos or inserted), None)


def build_new_spec(
    settings: Settings,
    system: System,
    plan: Plan | None = None,
    order: Order = NO_ORDER,
    *,
    identity: messages.InstanceSpec | None = None,
    describe_import: Callable[..., None] | None = None,
    has_gpus: bool = False,
    configures: bool = False,
    volume_id: Callable[[], str] = str,
) -> messages.InstanceSpec:
    """Return a new instance's spec, without what depends on its host. A preview needs no `identity` and no image.

    `identity` is a spec with only ids and names, and is filled in place. For an import, `describe_import(spec,
    is_sized=...)` sets the disks and devices in place of an image. `volume_id` returns the id for a new volume.
    """
    spec = identity or messages.InstanceSpec(name="preview")
    if order.boot_disk_bytes is not None and settings.disk_bytes is not None:
        raise refuse(Reason.BAD_REQUEST, "the order has two sizes for its root disk", fix="leave out --disk")
    settings = plans.settings_for(plan, settings) if plan else settings
    if order.boot_disk_bytes is not None:
        settings = replace(settings, disk_bytes=entries.checked_disk(order.boot_disk_bytes, option="the boot disk"))
    is_sized = settings.disk_bytes is not None
    spec.vcpus, spec.memory_bytes = 1, entries.DEFAULT_MEMORY_BYTES
    with_disk_size = settings if is_sized else replace(settings, disk_bytes=entries.DEFAULT_DISK_BYTES)
    # A new instance is built like a stopped one that is resized and then started.
    changes.apply(spec, State.STOPPED, with_disk_size, volume_id=volume_id)
    changes.start(spec, State.STOPPED)
    sales.enter(spec, order, plan)  # writes the order and its plan into the spec
    if describe_import:
        describe_import(spec, is_sized=is_sized)
        guest_options.apply(spec, system.options, former_os="")
    elif system.installed is not None:
        spec.image.CopyFrom(system.installed)
        _keep_installed_system(spec, system, configures=configures)
    else:
        if system.source:
            _set_disks_from_image(spec, system.source, is_sized=is_sized)
        elif system.options.secure_boot:
            spec.image.firmware = "uefi"
        _install(spec, system, before=messages.InstanceSpec(), has_gpus=has_gpus, configures=configures)
    if settings.dhcp is False:
        spec.dhcp = False
    licences.add_image_licences(spec)
    return spec


def reinstall(entry: messages.InstanceSpec, state: State, system: System, *, configures: bool = False) -> None:
    """Edit a spec so that its host recreates the root disk, from the present image if `system` has none."""
    before = messages.InstanceSpec.FromString(entry.SerializeToString())
    changes.rebuild(entry, state, image=system.image.message if system.image else None, ssh_keys=None)
    _install(entry, system, before=before, has_gpus=bool(entry.device_ids or entry.booking_id), configures=configures)
    if system.guest is not None:
        kept_guests.record_address_change(entry, had=system.guest.network)


def build_reinstall_spec(entry: messages.InstanceSpec, system: System) -> messages.InstanceSpec:
    """Return the spec that a reinstall would ask of the host, whatever state the instance is in now."""
    after = messages.InstanceSpec.FromString(entry.SerializeToString())
    if system.image is not None:
        changes.set_root_image(after, system.image.message)
    _install(after, system, before=entry, has_gpus=bool(entry.device_ids or entry.booking_id), configures=False)
    return after


def _install(
    spec: messages.InstanceSpec, system: System, *, before: messages.InstanceSpec, has_gpus: bool, configures: bool
) -> None:
    """Give a spec the devices, the media and the options of its next system."""
    image, isos, options = system.image, system.isos, system.options
    if image is None:  # a preview, or a reinstall from the present image
        guest_options.apply_windows_defaults(spec, options)
    else:
        kept_guests.set_devices_for_root_disk(spec, system.guest, configures=configures)
        if system.source is None:  # `image` is an installer ISO
            first_iso = next(filter(None, isos))
            if first_iso is not image:
                isos = isos[::-1]  # the installer must be in the first drive, which boots
            spec.image.CopyFrom(_empty_disk_for_installer(image, options, before=before, has_gpus=has_gpus))
        if _is_from_backup_or_template(spec):  # it brings its own options
            guest_options.apply_windows_defaults(spec, options)
        else:
            spec.from_iso = system.source is None
            guest_options.apply_os_defaults(spec, before=before, os=guest_options.os_of(options, otherwise=image.os))
        _set_dhcp_for_new_system(spec, before=before, is_restore=bool(image.backup_of))
        cd_drives.set_media(spec, [iso.message if iso else None for iso in isos])
        wants_secure_boot = spec.secure_boot if options.secure_boot is None else options.secure_boot
        if wants_secure_boot and image_catalog.has_secure_boot(image.catalog, url=image.source_url):
            spec.image.firmware = "uefi"
    guest_options.apply(spec, options, former_os=before.os)
    # A guest that is restored from a backup keeps its devices, so it has a VM generation ID only if it had one before.
    # The new value tells it that its disks have gone back in time.
    has_generation_id = bool(before.generation_id) if _is_from_backup_or_template(spec) else spec.os == WINDOWS
    spec.generation_id = hardware.new_generation_id(spec) if has_generation_id else ""
    guest_options.apply_os_nesting_and_generation_id(spec, former_os=before.os)


def _keep_installed_system(spec: messages.InstanceSpec, system: System, *, configures: bool) -> None:
    """Give a new spec the hardware that its boot volume has had, and then the request's media and options."""
    if not spec.image.name:
        # A spec may have only a firmware if it states its UUID, as an import does. See `has_imported_root_disk`.
        spec.machine_uuid = hardware.machine_uuid(spec)
    kept_guests.set_devices_for_root_disk(spec, system.guest, configures=configures)
    guest_options.apply_windows_defaults(spec, system.options)
    spec.dhcp |= guest_options.needs_dhcp(spec) or guest_options.device_kind_of(spec) == IMPORTED
    cd_drives.set_media(spec, [iso.message if iso else None for iso in system.isos])
    guest_options.apply(spec, system.options, former_os="")
    guest_options.apply_os_nesting_and_generation_id(spec, former_os="")


def _is_from_backup_or_template(spec: messages.InstanceSpec) -> bool:
    return bool(spec.image.authorization_ref)  # no other image needs an authorization to download


def _set_dhcp_for_new_system(spec: messages.InstanceSpec, *, before: messages.InstanceSpec, is_restore: bool) -> None:
    """Turn DHCP on for a system that may need it, and off when a cloud image replaces such a system.

    A cloud image that gets a DHCP lease in its initramfs cannot rename its NIC, and so ignores its network
    configuration.
    """
    was_imported = guest_options.device_kind_of(before) == IMPORTED
    is_imported = guest_options.device_kind_of(spec) == IMPORTED
    if guest_options.needs_dhcp(spec):
        if not guest_options.needs_dhcp(before):  # if the former system needed it too, the setting stays
            spec.dhcp = True
    elif is_restore:  # a backup does not say whether its guest had DHCP, and an imported one usually had
        if is_imported and not was_imported and before.made:  # `made`: the instance has a disk already
            spec.dhcp = True
    elif not is_imported and (was_imported or guest_options.needs_dhcp(before)):
        spec.dhcp = False


def _empty_disk_for_installer(
    iso: Image, options: GuestOptions, *, before: messages.InstanceSpec, has_gpus: bool
) -> messages.InstanceImage:
    """Return the image of an empty root disk, with the firmware that the installed system will need.

    The firmware is chosen now, because an installer sets up the system for the firmware that has booted it.
    """
    os = guest_options.os_of(options, otherwise=iso.os)
    secure_boot = options.secure_boot
    if secure_boot is None:  # keep the former setting, unless the operating system changes
        secure_boot = before.secure_boot and os == before.os
    firmware = "uefi" if os == WINDOWS or secure_boot or has_gpus else iso.firmware
    return cd_drives.empty_disk(iso.message, firmware=firmware)


def _set_disks_from_image(spec: messages.InstanceSpec, source: Image, *, is_sized: bool) -> None:
    """Give a new instance the disks of an image or a backup. `is_sized`: its root disk's size is set already."""
    spec.image.CopyFrom(source.message)
    # A clone's volumes come first, so that its guest finds them under the same device names.
    added = list(spec.volumes)
    spec.ClearField("volumes")
    spec.volumes.extend([*source.volumes, *added])
    entries.checked_volumes(volume.size_bytes for volume in spec.volumes)
    if not is_sized:  # a backup brings its exact size, and an image can only raise the default size
        least_bytes = 0 if source.backup_of else spec.root_disk_bytes
        spec.root_disk_bytes = entries.checked_disk(max(least_bytes, source.disk_bytes or 0))
    entries.check_fits_image(
        disk_bytes=spec.root_disk_bytes,
        image=source.name,
        image_bytes=source.disk_bytes,
        cure="choose a plan that has" if spec.plan else "give",
    )
