"""Which requests an instance accepts during a workflow such as a backup. See docs/vms/instance-states.md.

A request that would change what is being copied is refused. `delete` is always accepted, and ends the workflow.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from bettercompute.protocol import messages
from bettercompute.vms.guest.guest_options import OPTIONS

__all__ = ["admits", "changes_disks"]

_ALWAYS_ALLOWED: Final = frozenset({"stop", "suspend", "delete", "label"})
# A migration allows nothing more: it has stopped the guest, and reserved capacity for the instance's present size.
_ALSO_ALLOWED: Final[Mapping[str, frozenset[str]]] = {"backup": frozenset({"start", "restart", "password", "set"})}
ENDS_SCHEDULED_BACKUP: Final = frozenset({"attach-volume", "detach-volume", "grow-volume"})
"""These requests cancel a scheduled backup instead of being refused, because callers cannot foresee such a backup.

A refusal would stop Terraform halfway, with a server that lacks its volume.
"""


def admits(workflow_type: str, verb: str) -> bool:
    """Return whether a request may be carried out during a workflow, provided that it changes no disks."""
    return verb in _ALWAYS_ALLOWED or verb in _ALSO_ALLOWED.get(workflow_type, ())


def changes_disks(before: messages.InstanceSpec, after: messages.InstanceSpec) -> bool:
    """Return whether a request has added, grown or removed a disk, or changed the TPM or the UEFI variables."""
    return _copied_parts(before) != _copied_parts(after)


def _copied_parts(spec: messages.InstanceSpec) -> tuple[object, ...]:
    firmware = [getattr(spec, option.field) for option in OPTIONS.values() if option.is_copied]
    return spec.root_disk_bytes, list(spec.volumes), firmware
