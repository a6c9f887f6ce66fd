"""Keep an instance's last verified backup from retention until a newer one is verified.

A verification lets a host read a backup's contents. The routine audit checks only the lengths of its files, so all
newer backups may have wrong bytes. See docs/vms/backup-recovery.md.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from bettercompute.services.backups import restorable
from bettercompute.store import backups, controller_runs, images
from bettercompute.store.backups import Backup
from bettercompute.store.database import Transaction

__all__ = []

# A backup is spared only this long after its verification: an old result proves little, and a newer verification may
# never succeed. By default a plan verifies every 30 days.
_KEPT_FOR_MS: Final = 60 * 86_400_000


async def select_backups_to_keep(
    transaction: Transaction, instance_id: str, surplus: Sequence[str], *, verify: str | None
) -> list[str]:
    """Return which of the backups that retention would remove (`surplus`) must be spared.

    `verify` names the new backup. If the spared backups occupy storage that no other backup needs, a verification of
    the new backup is requested, so that the spared ones can be removed later.
    """
    if not surplus:
        return []
    image_names = [image.name for image in await images.backups(transaction, instance_id)]
    streamed = await backups.of_images(transaction, image_names)
    # A root-only backup proves nothing about the volumes.
    by_name = {name: backup for name, backup in streamed.items() if not backup.order.root_only}
    chains = dict(zip(by_name, await backups.lineages(transaction, list(by_name.values())), strict=True))
    since_ms = await controller_runs.now_ms(transaction) - _KEPT_FOR_MS
    spared = [name for name in _last_verified(by_name, chains, since_ms=since_ms) if name in surplus]
    needed_by_kept = {backup.image for name, chain in chains.items() if name not in surplus for backup in chain}
    takes_extra_space = not needed_by_kept.issuperset(spared)
    is_verifying = any(backup.verify_command_id for backup in by_name.values())
    if verify is not None and verify in by_name and takes_extra_space and not is_verifying:
        await backups.request_verification(transaction, by_name[verify].backup_id)
    return spared


def _last_verified(
    by_name: Mapping[str, Backup], chains: Mapping[str, Sequence[Backup]], *, since_ms: int
) -> list[str]:
    """Return the backups verified after `since_ms`, from the newest back to the first one whose chain is undamaged.

    One whose damage is only suspected may still be good, so it is included too.
    """
    names = []
    for name in sorted(by_name, key=lambda key: by_name[key].order.asked_at_ms, reverse=True):
        damage = restorable.assess_chain(chains[name]).damage
        is_recently_verified = (by_name[name].verified_at_ms or 0) > since_ms
        if is_recently_verified and damage in ("", backups.SUSPECTED_DAMAGE_MESSAGE):
            names.append(name)
            if not damage:
                break
    return names
