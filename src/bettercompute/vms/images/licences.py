"""The licences that an instance pays for. See docs/customers/licences.md.

The control plane cannot see what is installed on a disk. So an instance keeps the licence of every image and ISO file
that it has had, until its host confirms that a rebuild has replaced the root disk. They are in its spec, which carries
them through migrations, transfers and restores of the database.

A licence is sold if it is included in the order that a shop has placed for the instance. A shop is a billing
system such as WHMCS. A spec's `reference` is the shop's id for that order, and its `shop` holds what was sold.
`shop.licences_recorded` says that `shop.licences` is the complete list, so that nothing is inferred from the image.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_LICENCES
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quoting import shown
from bettercompute.vms import imports
from bettercompute.vms.backups.backup_store import images_of
from bettercompute.vms.images import cd_drives
from bettercompute.vms.images.images import NAME

__all__: list[str] = []


def check_names(names: Iterable[str]) -> None:
    """Refuse what cannot name a licence."""
    for name in names:
        if not NAME.fullmatch(name):
            fix = "use up to 63 lower-case letters, digits, dots, hyphens and underscores, such as windows-2025"
            raise refuse(Reason.BAD_REQUEST, f"{shown(name)} cannot name a licence: {fix}")
        if name == "none":
            raise refuse(Reason.BAD_REQUEST, "`none` cannot name a licence, because it stands for no licence")


def check_entry(entry: messages.InstanceSpec) -> None:
    """Refuse licences that no request could have given."""
    of_images = (name for image in images_of(entry) for name in image.licences)
    check_names([*entry.licences, *entry.shop.licences, *of_images])


def merged(*groups: Iterable[str]) -> list[str]:
    """Return each name once. Beyond the protocol's limit the last ones are left out: a host would refuse its spec."""
    return list(dict.fromkeys(name for group in groups for name in group))[:MAX_LICENCES]


def add_image_licences(entry: messages.InstanceSpec, *, before: messages.InstanceSpec | None = None) -> None:
    """Add the licences of a spec's images. `before` is the spec before the request.

    The licences of a rebuild's image are added only when the rebuild has finished, because it may be cancelled.
    """
    used = [] if entry.rebuilding else _of_image_and_isos(entry)
    if before is not None and before.rebuilding:
        used += _used_despite_cancellation(entry, before=before)
    entry.licences[:] = merged(entry.licences, used, entry.rescue_image.licences)
    if before is not None:
        _record_sold_of_import(entry, before=before)


def _used_despite_cancellation(spec: messages.InstanceSpec, *, before: messages.InstanceSpec) -> list[str]:
    """Return the licences that a request during a rebuild adds at once, because a cancellation would not undo it."""
    if spec.rebuilding and spec.rebuilds > before.rebuilds:
        # A second rebuild replaces the first, which the host may have finished already. If the second is then
        # cancelled, the instance keeps the disk of the first.
        return _of_image_and_isos(before)
    # The request has changed the CD drives or begun a rescue, so the guest can use the ISO files in any case.
    if spec.cd_drives != before.cd_drives or spec.HasField("rescue_image"):
        return _of_isos(spec)
    return []


def drop_licences_of_replaced_rebuilds(
    entry: messages.InstanceSpec, *, before: messages.InstanceSpec, asked: messages.InstanceSpec
) -> None:
    """Drop the licences of the rebuilds that a later one has replaced, because the disk is still that of `before`.

    `asked` is the spec that the last rebuild's request wrote, and `entry` has that rebuild undone.
    """
    never_installed = set(asked.licences).difference(before.licences)
    set_licences(entry, [name for name in entry.licences if name not in never_installed])


def reset_to_finished_rebuild(entry: messages.InstanceSpec, *, asked: messages.InstanceSpec) -> None:
    """Keep the licences of an earlier rebuild that the host has finished, and those added since the last request.

    `asked` is the spec that the last rebuild's request wrote, and `entry` has that rebuild undone.
    """
    added_since = [name for name in entry.licences if name not in asked.licences]
    set_licences(entry, added_since)  # also adds those of `entry.image`, which is the finished rebuild's


def _record_sold_of_import(spec: messages.InstanceSpec, *, before: messages.InstanceSpec) -> None:
    """Record an imported instance's sold licences when they first change, because it has no image that shows them."""
    is_ordered_import = bool(spec.reference) and imports.has_imported_root_disk(before)
    if is_ordered_import and spec.licences != before.licences and not spec.shop.licences_recorded:
        record_sold(spec, list_sold(before))


def set_licences(entry: messages.InstanceSpec, names: Sequence[str]) -> None:
    """Replace a spec's licences with those that the provider names. Those of its present images stay."""
    check_names(names)
    entry.licences[:] = names
    add_image_licences(entry)


def drop_from_backup(entry: messages.InstanceSpec, names: Collection[str]) -> None:
    """Drop licences from the backup that is the root disk's image. Otherwise every change would add them again."""
    if not set(names).isdisjoint(entry.image.licences):
        record_sold_before_reinstall(entry)  # without a record, the sold licences would follow the image's
        entry.image.licences[:] = [name for name in entry.image.licences if name not in names]


def reset_to_image_licences(entry: messages.InstanceSpec) -> None:
    """Keep only the licences of the present images, because the former root disk is gone."""
    entry.ClearField("licences")
    add_image_licences(entry)


def of_backup(entry: messages.InstanceSpec) -> list[str]:
    """Return the licences to store with a backup. During a rebuild, these cover both the old and the new disk."""
    return merged(entry.licences, _of_image_and_isos(entry))


def list_sold(entry: messages.InstanceSpec) -> list[str]:
    """Return the licences that an instance's order includes. Those that staff have added are not among them."""
    if entry.shop.licences_recorded:
        return list(entry.shop.licences)
    # Without a record, infer them from the image. An imported instance has none, so all its licences count.
    inferred = entry.licences if imports.has_imported_root_disk(entry) else entry.image.licences
    return merged(entry.shop.licences, inferred)


def installable(entry: messages.InstanceSpec) -> list[str]:
    """Return the licences that the customer of a shop's instance may install."""
    return merged(entry.shop.licences, of_backup(entry))


def record_sold_before_reinstall(entry: messages.InstanceSpec) -> None:
    """Record an order's licences before a reinstall.

    The shop keeps billing them, so the customer must be able to install those systems again.
    """
    if entry.reference or entry.shop.billed:
        record_sold(entry, list_sold(entry))


def record_sold(entry: messages.InstanceSpec, names: Sequence[str]) -> None:
    """Store which licences an order includes, whatever its instance gets later."""
    entry.shop.licences[:] = names
    entry.shop.licences_recorded = True


def _of_image_and_isos(spec: messages.InstanceSpec) -> list[str]:
    """Return the licences of the root disk's image, and of the ISO files in the CD drives."""
    return [*spec.image.licences, *_of_isos(spec)]


def _of_isos(spec: messages.InstanceSpec) -> list[str]:
    return [name for iso in cd_drives.media(spec) for name in iso.licences]
