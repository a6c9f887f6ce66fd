"""Remove the backups of a terminated service, which nobody pays for any more. See docs/customers/shop.md."""

from __future__ import annotations

from bettercompute.services import owners
from bettercompute.services.backups import backup_rights, backups
from bettercompute.services.context import ServiceContext
from bettercompute.store import images, instances, lost_tail, shop_orders
from bettercompute.store.database import Queries, Transaction

__all__: list[str] = []


async def list_due(queries: Queries, *, page_size: int, instance_id: str | None = None) -> list[str]:
    """Return the ids of the deleted instances whose backups are to be removed now. `instance_id` narrows that to one.

    None is due while the database may lack its last changes, which could have reopened an account or published a backup
    as a template.
    """
    expired = await shop_orders.list_with_expired_backups(queries, page_size=page_size, instance_id=instance_id)
    return [] if expired and await lost_tail.is_unconfirmed(queries) else expired


async def remove_expired(context: ServiceContext, transaction: Transaction, *, instance_id: str) -> None:
    """Remove a deleted instance's backups. Those that the provider has made stay, because they may be evidence."""
    if (instance := await instances.get(transaction, instance_id)) is None:
        return
    # Ask again under the customer's lock, because the account may have been reopened since the instance was listed.
    await owners.hold(transaction, instance.entry.owner)
    if not await list_due(transaction, page_size=1, instance_id=instance_id):
        return
    found = await images.backups(transaction, instance_id)
    staff_actors = await backup_rights.find_staff_actors(transaction, {image.created_by for image in found})
    names = [image.name for image in found if image.created_by not in staff_actors]
    why = "its instance was deleted"
    # `also_used`: remove even the backups that are in use. Their files stay while they are needed.
    await backups.remove_surplus(context, transaction, names, asked_by="backup-expiry", why=why, also_used=True)
    # A backup that another request has locked is left for the next round.
    if not any(image.name in names for image in await images.backups(transaction, instance_id)):
        await shop_orders.end_backup_expiry(transaction, instance_id)
