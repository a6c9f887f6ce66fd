"""Turn a backup into a template: an image that other instances are made from. See docs/vms/templates.md.

The template takes over the backup's files. They no longer belong to the instance, its backup plan or its customer, but
audits, verification and deletion treat them as before. An audit checks that the files exist, and a verification reads
them.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass

from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import owners
from bettercompute.services.backups import restorable
from bettercompute.services.context import ServiceContext
from bettercompute.services.images import images
from bettercompute.store import backups
from bettercompute.store import images as stored_images
from bettercompute.store.backups import Backup
from bettercompute.store.database import Transaction
from bettercompute.store.images import Image
from bettercompute.store.instances import Scope
from bettercompute.vms.backups import kept_guests
from bettercompute.vms.images import licences

__all__: list[str] = []


@dataclass(frozen=True, slots=True, kw_only=True)
class PublishOptions:
    """How a template is offered, with the fields of `PublishRequest`.

    A field that is None keeps the value of the template that is replaced. `cloud_init` instead follows the backup.
    """

    name: str
    owner: str = ""
    """The only customer who may use the template. Empty: every customer."""
    title: str | None = None
    default_user: str | None = None
    cloud_init: bool | None = None
    licences: Sequence[str] | None = None
    from_customer: str = ""
    """The backup's owner, whom an admin names to confirm that others may read that customer's data."""
    replace: bool = False


async def publish(
    context: ServiceContext,
    transaction: Transaction,
    backup_name: str,
    offer: PublishOptions,
    *,
    asked_by: str,
    is_admin: bool,
) -> None:
    """Replace a full backup by a template of its root disk."""
    await owners.admit(transaction, offer.owner, also_suspended=True)  # locks the customer, or refuses
    # Lock both names in a fixed order, so that two requests cannot deadlock.
    locked = {name: await stored_images.lock(transaction, name) for name in sorted({backup_name, offer.name})}
    source, _ = await images.find(transaction, backup_name, Scope())
    backup = await _full_backup(transaction, source)
    _check_consent(source, offer, asked_by=asked_by, is_admin=is_admin)
    replaced = None if offer.name == backup_name else locked[offer.name]
    guest = backup.order.kept_guest  # the VM's hardware and OS, as saved with the backup
    former_title = replaced.title if replaced else ""
    former_user = replaced.default_user if replaced else ""
    template = dataclasses.replace(
        source,
        name=offer.name,
        owner=offer.owner,
        title=former_title if offer.title is None else offer.title,
        labels={},
        default_user=former_user if offer.default_user is None else offer.default_user,
        created_by=asked_by,
        backup_of=None,
        volumes=(),
        os=guest.platform.os,
        cloud_init=kept_guests.had_cloud_init(guest) if offer.cloud_init is None else offer.cloud_init,
        licences=_licences(source, offer, replaced),
    )
    images.check_description(template)
    if replaced is not None and offer.replace:
        images.check_replacement(replaced, template)
        await stored_images.delete(transaction, replaced.name)
    # Refuse while an instance is being restored from this backup. It would lose its volumes and its TPM, because hosts
    # do not get those from a template.
    if not await stored_images.delete_unused(transaction, [backup_name]):
        problem = f"an instance that was made from backup {backup_name} is starting, stopping or has failed"
        raise conflict(Code.IN_USE, problem, "try again when it runs, or is stopped or deleted")
    if not await stored_images.insert(transaction, template):
        problem = f"an image is already named {offer.name}"
        raise conflict(Code.NAME_TAKEN, problem, "choose another name, or add --replace")
    await backups.assign_to_template(transaction, backup.backup_id, image=offer.name)
    details: dict[str, object] = {
        "backup": backup_name,
        "instance_id": source.backup_of,
        "former_owner": source.owner,
        "owner": offer.owner,
        "licences": list(template.licences),
    }
    if replaced:
        details["replaced_sha256"] = replaced.sha256.hex()
    await context.record(
        transaction, actor=asked_by, action="image.publish", target=f"image/{offer.name}", details=details
    )


def _licences(source: Image, offer: PublishOptions, replaced: Image | None) -> list[str]:
    """Return the template's licences.

    Only an explicit empty list drops the backup's licences, so that omitting the option never makes a licence free.
    """
    if offer.licences is None:
        return licences.merged(source.licences, replaced.licences if replaced else ())
    return licences.merged(source.licences, offer.licences) if offer.licences else []


async def _full_backup(transaction: Transaction, source: Image) -> Backup:
    """Return the restorable full backup behind an image, or refuse.

    An incremental backup would keep its whole chain in the store, at the cost of the chain's owner.
    """
    if not source.backup_of:
        raise conflict(
            Code.IMAGE_UNUSABLE, f"{source.name} is no backup", "`better-compute instances backup` makes one"
        )
    backup = (await backups.of_images(transaction, [source.name])).get(source.name)
    fix = "make another with `better-compute instances backup --whole`"
    if backup is None:
        problem = f"backup {source.name} is a plain copy, and a template needs a streamed backup"
        raise conflict(Code.IMAGE_UNUSABLE, problem, f"install age, zstd and libnbd-bin on its host, and {fix}")
    if backup.manifest.incremental:
        problem = f"backup {source.name} is incremental, and a template needs a full backup"
        raise conflict(Code.IMAGE_UNUSABLE, problem, fix)
    if why := restorable.assess_chain([backup]).problem:
        raise conflict(Code.IMAGE_UNUSABLE, f"backup {source.name} cannot be restored, because {why}", fix)
    return backup


def _check_consent(source: Image, offer: PublishOptions, *, asked_by: str, is_admin: bool) -> None:
    """Require an admin's explicit confirmation to offer one customer's disk to others.

    Otherwise a mistyped name, or the token of a billing system, could expose that customer's data.
    """
    if source.owner in ("", offer.owner):  # the data is the provider's own, or stays with its customer
        return
    problem = f"backup {source.name} has the data of {source.owner}, which {offer.owner or 'every customer'} could read"
    if not is_admin:
        fix = f"give --owner {source.owner}, or use an admin's token, which {asked_by} is not"
        raise refuse(Reason.ACCESS_DENIED, problem, fix=fix)
    if offer.from_customer != source.owner:
        fix = f"give --owner {source.owner}, or confirm it with --from-customer {source.owner}"
        raise refuse(Reason.BAD_REQUEST, problem, fix=fix)
