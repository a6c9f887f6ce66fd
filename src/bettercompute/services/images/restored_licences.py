"""Let the provider end a licence that came back with a backup. See docs/customers/licences.md.

A backup has one list of licences: those of the installed system, and those that staff or an ISO file had added.
"""

from __future__ import annotations

from collections.abc import Collection

from bettercompute.protocol import messages
from bettercompute.store import images
from bettercompute.store.database import Queries
from bettercompute.vms.backups import backup_store
from bettercompute.vms.images import licences

__all__: list[str] = []


async def end_unnamed(queries: Queries, spec: messages.InstanceSpec, names: Collection[str]) -> None:
    """Drop from a restored backup the instance's licences that `names` leaves out. Those of its system stay."""
    unnamed = set(spec.licences).difference(names)
    if unnamed and backup_store.is_restored(spec.image):
        licences.drop_from_backup(spec, unnamed - await _of_installed_system(queries, spec.image))


async def _of_installed_system(queries: Queries, backup: messages.InstanceImage) -> set[str]:
    """Return the licences of the image that a backup descends from. If that image is gone, those of every image."""
    if not (backup.origin_name or backup.origin_sha256):  # an imported instance has no image
        return set()
    registered = await images.list_without_backups(queries)
    by_name = [image for image in registered if image.name == backup.origin_name]
    by_hash = [image for image in registered if image.sha256 == backup.origin_sha256]
    return {name for image in by_name or by_hash or registered for name in image.licences}
