"""Choose the disks of a deployment or a wipe, and find them again at a later boot.

Disks are named by serial or WWN, and size. The kernel's names depend on the order in which controllers answer.
Disks that these identifiers do not distinguish cannot receive an image, and can only be wiped all together.
Each namespace of an NVMe drive counts as a disk. A drive without a namespace counts as a disk of size 0.

The operator names disks, or gives a rule: `smallest`, `mirror` (the two smallest) or, for a wipe, `all`. The name
`unnamed` stands for the internal disks that have neither a serial nor a WWN.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from bettercompute.protocol import messages
from bettercompute.text.quantities import format_size
from bettercompute.text.quoting import printable, shown

__all__ = [
    "ALL",
    "MIRROR",
    "SMALLEST",
    "UNNAMED",
    "DiskRefused",
    "built_in",
    "describe",
    "find",
    "find_all",
    "for_image",
    "for_wipe",
    "local",
    "namespaces",
    "on_usb",
    "other_paths",
    "physical",
    "target_of",
    "whole_drives",
    "writable",
]

SMALLEST: Final = "smallest"
MIRROR: Final = "mirror"
ALL: Final = "all"
UNNAMED: Final = "unnamed"

# A BMC's virtual media and a technician's stick come and go, and a volume on the network may be another machine's too.
_EXTERNAL_TRANSPORTS: Final = frozenset({"usb", "iscsi", "fc", "nvme-tcp", "nvme-rdma", "nvme-fc"})
# A backplane or a fabric may offer several paths to one disk. A RAID controller's disks have no transport.
_MULTIPATH: Final = frozenset({"sas", "fc", "iscsi", ""})
_LISTED_MAX: Final = 8


class DiskRefused(Exception):
    """The disks cannot be chosen or found: a short stable reason, and a sentence with the fix."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(f"{reason}: {message}")
        self.reason = reason
        self.message = message


def physical(disks: Sequence[messages.Disk]) -> list[messages.Disk]:
    """Return the disks without software RAID arrays. A multipath disk appears once, by its first active path."""
    found: dict[object, messages.Disk] = {}
    for number, disk in enumerate(disks):
        if disk.transport == "md":
            continue
        key = _multipath_key(disk) or number  # only paths to the same disk share a key
        is_better_path = key in found and found[key].passive and not disk.passive
        if key not in found or is_better_path:
            found[key] = disk
    return list(found.values())


def other_paths(disks: Sequence[messages.Disk], disk: messages.Disk) -> list[messages.Disk]:
    """Return the devices that claim to be further paths to a disk."""
    identity = _multipath_key(disk)
    return [other for other in disks if identity and other.name != disk.name and _multipath_key(other) == identity]


def namespaces(disks: Sequence[messages.Disk], serial: str) -> list[messages.Disk]:
    """Return the namespaces of the NVMe drive with this serial."""
    return [disk for disk in disks if serial and (disk.transport, disk.serial) == ("nvme", serial)]


def whole_drives(disks: Sequence[messages.Disk], chosen: Sequence[messages.Disk]) -> list[str]:
    """Return the serials of the NVMe drives whose namespaces are all among `chosen`."""
    drives = {disk.serial: namespaces(disks, disk.serial) for disk in chosen}
    return [
        serial
        for serial, drive_namespaces in drives.items()
        if drive_namespaces and all(disk in chosen for disk in drive_namespaces)
    ]


def built_in(disks: Sequence[messages.Disk]) -> list[messages.Disk]:
    """Return the internal disks, which are used by default, sorted by size and then by serial."""
    # `removable` alone tells nothing: aacraid sets it on RAID volumes, and AHCI on disks in hot-plug bays.
    # So a removable disk is left out only if it is also read-only, or has neither a serial nor a WWN.
    fixed = [
        disk
        for disk in physical(disks)
        if disk.transport not in _EXTERNAL_TRANSPORTS
        and not _is_optical(disk)
        and not (disk.removable and (disk.read_only or not (disk.serial or disk.wwn)))
    ]
    return sorted(fixed, key=lambda disk: (disk.size_bytes, disk.serial, disk.wwn))


def writable(disks: Sequence[messages.Disk]) -> list[messages.Disk]:
    """Return the disks that a system on the machine can write, however they are attached."""
    return [disk for disk in physical(disks) if not disk.read_only and not _is_optical(disk)]


def on_usb(disks: Sequence[messages.Disk]) -> list[messages.Disk]:
    """Return the writable USB disks. Nothing tells an internal SD module from a technician's stick."""
    return [disk for disk in writable(disks) if disk.transport == "usb"]


def local(disks: Sequence[messages.Disk]) -> list[messages.Disk]:
    """Return the disks that could carry data from one user of the machine to the next."""
    fixed = built_in(disks)
    # Include removable disks without a serial or WWN. No wipe can address them, so the operator must write them
    # off: release the machine without erasing them.
    removable = [disk for disk in writable(disks) if disk.transport not in _EXTERNAL_TRANSPORTS and disk not in fixed]
    return [*fixed, *removable, *on_usb(disks)]


def for_image(disks: Sequence[messages.Disk], wanted: Sequence[str]) -> list[messages.Disk]:
    """Return the disk for an image, or the two of a mirror. `wanted` is empty, one rule, or serials and WWNs."""
    candidates = _rule_candidates([disk for disk in writable(built_in(disks)) if disk.size_bytes])
    if len(wanted) > 2:
        raise DiskRefused("which-disk", f"{len(wanted)} disks are named: name one, or two for a mirror")
    if not wanted and len(candidates) > 1:
        raise DiskRefused(
            "which-disk", f"it has {_listed(candidates)}: choose with --disk SERIAL, {SMALLEST} or {MIRROR}"
        )
    chosen = _choose(disks, wanted or [SMALLEST], candidates=candidates)  # without `wanted`: the only candidate
    if empty := [disk for disk in chosen if not disk.size_bytes]:
        raise DiskRefused("wrong-disk", f"{describe(empty[0])} takes no image: wipe it, which creates a namespace")
    return chosen


def for_wipe(disks: Sequence[messages.Disk], wanted: Sequence[str]) -> list[messages.Disk]:
    """Return the disks to wipe: all that are built in, unless `wanted` has a rule, or serials and WWNs."""
    # A worn-out SSD turns read-only and still holds data, so it is included and makes the wipe fail.
    fixed = built_in(disks)
    if fixed and not wanted:
        return _require_findable(disks, fixed)
    if list(wanted) == [ALL]:
        identifiable_usb = [disk for disk in on_usb(disks) if disk.serial or disk.wwn]
        if fixed or identifiable_usb:
            return _require_findable(disks, [*fixed, *identifiable_usb])
    # Without `wanted`, the machine has no built-in disk at this point, and `_choose` refuses with that reason.
    if not wanted or list(wanted) in ([SMALLEST], [MIRROR]):
        return _choose(disks, wanted or [SMALLEST], candidates=_rule_candidates(fixed))
    # Disks that share a serial are wiped together by giving that serial once for each of them.
    times = Counter(name.strip().casefold() for name in wanted)
    chosen = _refuse_duplicates([disk for name, count in times.items() for disk in _named(disks, name, count)])
    return _require_findable(disks, chosen)


def target_of(disk: messages.Disk) -> messages.DiskTarget:
    """Return the identifiers by which a command refers to this disk."""
    return messages.DiskTarget(serial=disk.serial, wwn=disk.wwn, size_bytes=disk.size_bytes)


def find(disks: Sequence[messages.Disk], target: messages.DiskTarget) -> messages.Disk:
    """Return the one disk that matches every identifier in `target`."""
    return find_all(disks, [target])[0]


def find_all(disks: Sequence[messages.Disk], targets: Sequence[messages.DiskTarget]) -> list[messages.Disk]:
    """Return a disk for each target. A target that is given n times must match exactly n disks."""
    found = []
    for number, target in enumerate(targets):
        matches = _matches(disks, target)
        if len(matches) != list(targets).count(target):
            raise DiskRefused(
                "wrong-disk",
                f"{len(matches) or 'no'} disks are {describe(target)}; the machine has {_listed(physical(disks))}: "
                "inspect it again",
            )
        already_taken = list(targets[:number]).count(target)  # by equal targets before this one
        found.append(matches[already_taken])
    return found


def describe(disk: messages.Disk | messages.DiskTarget) -> str:
    """Return a disk's serial, or else its WWN, and its size."""
    size = format_size(disk.size_bytes) if disk.size_bytes else "no namespace"
    return f"{printable(disk.serial or disk.wwn) or 'without a serial'} ({size})"


def _multipath_key(disk: messages.Disk) -> tuple[str, str, int] | None:
    """Return the key that all paths to a multipath disk share. None: the disk cannot have several paths."""
    return (disk.wwn, disk.serial, disk.size_bytes) if disk.wwn and disk.transport in _MULTIPATH else None


def _nameless(disks: Sequence[messages.Disk]) -> list[messages.Disk]:
    return [disk for disk in built_in(disks) if not (disk.serial or disk.wwn)]


def _is_optical(disk: messages.Disk) -> bool:
    return disk.name.rstrip("0123456789") == "sr"


def _rule_candidates(disks: Sequence[messages.Disk]) -> Sequence[messages.Disk]:
    """Return the disks that a rule may choose. Removable ones may be memory cards, so they are the last resort."""
    return [disk for disk in disks if not disk.removable] or disks


def _matches(disks: Sequence[messages.Disk], target: messages.DiskTarget) -> list[messages.Disk]:
    """Return the disks that a target could mean. An empty serial or WWN in the target matches any."""
    candidates = physical(disks) if target.serial or target.wwn else _nameless(disks)
    return [
        disk
        for disk in candidates
        if target.serial in {"", disk.serial} and target.wwn in {"", disk.wwn} and target.size_bytes == disk.size_bytes
    ]


def _choose(
    disks: Sequence[messages.Disk], wanted: Sequence[str], *, candidates: Sequence[messages.Disk]
) -> list[messages.Disk]:
    """Return the disks that `wanted` names, or the first of `candidates` (the smallest) if it is a rule."""
    count = {SMALLEST: 1, MIRROR: 2}.get(wanted[0]) if len(wanted) == 1 else None
    if count is None:  # `wanted` is no rule, but names disks
        chosen = _refuse_duplicates([disk for name in wanted for disk in _named(disks, name, 1)])
    elif len(candidates) < count:
        raise DiskRefused(
            "which-disk",
            f"it needs {count} built-in {'disks' if count > 1 else 'disk'} and has {_listed(candidates)}: removable, "
            "USB and network disks count only when --disk names their serial",
        )
    else:
        chosen = list(candidates[:count])
    return _require_distinguishable(disks, chosen)


def _named(disks: Sequence[messages.Disk], name: str, times: int) -> list[messages.Disk]:
    """Return the disks with this serial or WWN. `times` is how often the user gave the name."""
    wanted = name.strip().casefold()
    found = [disk for disk in physical(disks) if wanted and wanted in {disk.serial.casefold(), disk.wwn.casefold()}]
    found = found or (_nameless(disks) if wanted == UNNAMED else [])
    if not found:
        raise DiskRefused(
            "wrong-disk", f"it has no disk {shown(name)}, but {_listed(physical(disks))}: name one of their serials"
        )
    if len(found) > times:  # the namespaces of an NVMe drive share its serial
        fix = "name one by its WWN" if len({disk.wwn for disk in found}) > 1 else "wipe all disks of the machine"
        raise DiskRefused("wrong-disk", f"{len(found)} of its disks are {shown(name)}: {fix}")
    # If the name was given more often than it has disks, repeat some, so that `_refuse_duplicates` reports it.
    return [*found, *found[: times - len(found)]]


def _refuse_duplicates(chosen: list[messages.Disk]) -> list[messages.Disk]:
    if len({disk.name for disk in chosen}) < len(chosen):
        raise DiskRefused("which-disk", "one disk is named twice: name each once")
    return chosen


def _require_findable(disks: Sequence[messages.Disk], chosen: list[messages.Disk]) -> list[messages.Disk]:
    """Return `chosen`, unless a later boot could confuse one of these disks with a disk that must not be wiped."""
    targets = list(map(target_of, chosen))
    # Unlike an image, a wipe may take disks with equal identifiers, if it takes all of them.
    unsafe = [disk for disk in chosen if len(_matches(disks, target_of(disk))) != targets.count(target_of(disk))]
    _require_distinguishable(disks, unsafe)  # refuses the first of them, if there is any
    return chosen


def _require_distinguishable(disks: Sequence[messages.Disk], chosen: list[messages.Disk]) -> list[messages.Disk]:
    """Return `chosen`, unless one of these disks has no serial or WWN, or shares its identifiers with another disk."""
    for disk in chosen:
        if not (disk.serial or disk.wwn) or len(_matches(disks, target_of(disk))) != 1:
            raise DiskRefused(
                "wrong-disk",
                f"the disk {describe(disk)} has no serial or WWN of its own, so no later boot could find it safely: "
                "name other disks with --disk",
            )
    return chosen


def _listed(disks: Sequence[messages.Disk]) -> str:
    if not disks:
        return "none"
    more = f" and {len(disks) - _LISTED_MAX} more" if len(disks) > _LISTED_MAX else ""
    return ", ".join(describe(disk) for disk in disks[:_LISTED_MAX]) + more
