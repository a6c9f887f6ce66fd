"""An instance's CD drives, and the ISO files in them. See docs/vms/iso.md."""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_CD_DRIVES

__all__: list[str] = []


def media(entry: messages.InstanceSpec) -> list[messages.InstanceImage]:
    """Return the inserted ISO files."""
    return [drive.iso for drive in entry.cd_drives if drive.HasField("iso")]


def list_iso_names(entry: messages.InstanceSpec) -> list[str]:
    """Return the name of each drive's ISO file, or an empty text for an empty drive."""
    return [drive.iso.name for drive in entry.cd_drives]


def set_media(entry: messages.InstanceSpec, isos: Sequence[messages.InstanceImage | None]) -> None:
    """Replace the media of all drives. A guest gets its drives with its first ISO file, and then keeps them."""
    if entry.cd_drives or any(iso is not None for iso in isos):
        empty_drives = [None] * (MAX_CD_DRIVES - len(isos))
        drives = [messages.CdDrive(iso=iso) for iso in (*isos, *empty_drives)]
        entry.ClearField("cd_drives")
        entry.cd_drives.extend(drives)


def empty_disk(installer: messages.InstanceImage, *, firmware: str) -> messages.InstanceImage:
    """Return the `image` of a root disk that starts empty. It names the installer, and has no file."""
    return messages.InstanceImage(
        name=installer.name, firmware=firmware, x86_level=installer.x86_level, licences=installer.licences
    )


def root_disk_starts_empty(entry: messages.InstanceSpec) -> bool:
    """Return whether a new root disk would be empty: the instance is installed from an ISO, and has no image."""
    return entry.from_iso and not entry.image.url


def are_valid(entry: messages.InstanceSpec) -> bool:
    """Return whether the drives are as the control plane writes them. `entries.check_images` checks names and URLs."""
    if not entry.cd_drives:
        return not entry.boots_iso  # `boots_iso` boots the first drive before the root disk, so it needs drives
    # Only a backup or a template has an `authorization_ref`.
    are_isos = all(iso.format == "iso" and not iso.authorization_ref for iso in media(entry))
    return len(entry.cd_drives) == MAX_CD_DRIVES and are_isos
