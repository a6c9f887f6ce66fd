"""Find what a backup remembers of a guest's hardware. `vms.backups.kept_guests` has the rules.

A backup's `KeptGuest` records the virtual hardware and the identity of a VM that does not have the default devices, so
that a VM restored from the backup gets them again.
"""

from __future__ import annotations

from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.store import backups, instances
from bettercompute.store.database import Queries
from bettercompute.store.images import Image
from bettercompute.text.uuids import is_uuid
from bettercompute.vms.backups import backup_chains, kept_guests
from bettercompute.vms.states import State

__all__: list[str] = []


async def find_guest_hardware(queries: Queries, image: Image | None) -> messages.KeptGuest | None:
    """Return the hardware that a backup records. None: the image is no backup, or its VM has default hardware."""
    backup_id = "" if image is None else backup_chains.id_in(image.url)
    backup = await backups.get(queries, backup_id) if backup_id else None
    if backup is not None and image is not None and image.is_template:
        return kept_guests.hardware_for_template(backup.order.kept_guest, cloud_init=image.cloud_init)
    return backup.order.kept_guest if backup is not None and backup.order.HasField("kept_guest") else None


async def find_inherited_identity(queries: Queries, guest: messages.KeptGuest | None) -> messages.KeptGuest:
    """Return the UUID, the MAC address and the kind of network that a new instance takes over from a backup.

    This applies if the original instance is deleted. While it exists, the new one is a clone, and all three are empty.
    """
    if guest is None or not guest.HasField("network"):  # it has the usual devices, or is a template
        return messages.KeptGuest()
    uuid_holders = await instances.with_uuid(queries, guest.machine_uuid)
    original_exists = any(instance.state is not State.DELETING for instance in uuid_holders)
    if original_exists:
        return messages.KeptGuest()
    if not is_uuid(guest.machine_uuid):  # a scan of backup storage imports manifests from any host
        raise conflict(Code.IMAGE_UNUSABLE, "the backup's manifest has no valid UUID", "use another backup")
    return guest
