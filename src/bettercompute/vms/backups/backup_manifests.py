"""The manifest that lies beside each backup in its store. See docs/internals/backup-format.md.

It is a JSON file. Only its key `result`, which the host has signed, is trusted. The key `manifest` repeats the content
readably, for a person who has only the backup storage.
"""

from __future__ import annotations

import base64
import json
from dataclasses import dataclass
from typing import Final

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import DecodeError

from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.vms.guest.kept_devices import has_boot_volumes, need_kept_machines_capability

__all__ = ["BYTES_MAX", "Stored", "read", "write"]

BYTES_MAX: Final = 64 << 10
_VERSION: Final = 3
# For a guest that keeps a device layout of its own, as after an import (`kept_guest.devices`). A release that reads
# only version 3 would restore it with other devices.
_KEPT_VERSION: Final = 4
# For a guest with Secure Boot, a TPM, CD drives or an OS or time zone setting. An earlier release would restore it
# without them.
_PLATFORM_VERSION: Final = 5
# For a guest with a fixed QEMU machine version, further NICs or LUNs on megasas, which release 0.4.0 cannot create.
_MACHINE_VERSION: Final = 6
# For a guest with several disks in its boot order. Release 0.5.0 would restore it with only the first.
_BOOT_ORDER_VERSION: Final = 7
_TEXT_FIELDS: Final = ("node_id", "command_id", "sealed_key")
_BINARY_FIELDS: Final = ("result", "signature")


@dataclass(frozen=True, slots=True, kw_only=True)
class Stored:
    """The signed result of a backup's command."""

    node_id: str
    command_id: str
    result: bytes
    signature: bytes
    sealed_key: str
    """The key of the backup's chain, encrypted to the recovery key. Empty: the backup is not encrypted."""

    @property
    def manifest(self) -> messages.BackupManifest:
        """The manifest inside the signed result."""
        return messages.BackupManifest.FromString(messages.InstanceSnapshotResult.FromString(self.result).manifest)


def write(stored: Stored) -> bytes:
    """Return the file."""
    document = {
        "version": _version_of(stored.manifest.order),
        "manifest": MessageToDict(stored.manifest, preserving_proto_field_name=True),
        **{name: getattr(stored, name) for name in _TEXT_FIELDS},
        **{name: base64.b64encode(getattr(stored, name)).decode() for name in _BINARY_FIELDS},
    }
    return json.dumps(document, indent=1).encode() + b"\n"


def read(content: bytes) -> Stored:
    """Return what a file holds, whose signature is not verified yet. Raises `Refused`."""
    try:
        document = json.loads(content)
        if document["version"] not in (
            _VERSION,
            _KEPT_VERSION,
            _PLATFORM_VERSION,
            _MACHINE_VERSION,
            _BOOT_ORDER_VERSION,
        ):
            raise refuse(Reason.BAD_REQUEST, "its manifest is of another release: upgrade the control plane")
        texts = {name: document[name] for name in _TEXT_FIELDS}
        if not all(text.isascii() and text.replace("\n", "").isprintable() for text in texts.values()):
            raise ValueError
        result, signature = (base64.b64decode(document[name], validate=True) for name in _BINARY_FIELDS)
        stored = Stored(**texts, result=result, signature=signature)
        messages.Signature.FromString(stored.signature)  # only checks that it can be decoded
        if not stored.manifest.files:
            raise ValueError
    except ValueError, KeyError, TypeError, AttributeError, RecursionError, DecodeError:
        raise refuse(Reason.BAD_REQUEST, "its manifest is damaged: put the file back") from None
    return stored


def _version_of(order: messages.BackupOrder) -> int:
    """Return the oldest file version that can hold a backup, so that as many releases as possible restore it.

    `order` is the request from which the host made the backup.
    """
    if has_boot_volumes(order.kept_guest.devices):
        return _BOOT_ORDER_VERSION
    if order.kept_guest.devices.machine_version or need_kept_machines_capability(order.kept_guest.devices):
        return _MACHINE_VERSION
    if order.kept_guest.HasField("platform"):
        return _PLATFORM_VERSION
    return _KEPT_VERSION if order.HasField("kept_guest") else _VERSION
