"""The `[devices]` table of bcd's configuration."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

__all__ = ["DEVICES_FOLDER", "DevicesSettings"]

DEVICES_FOLDER: Final = "devices"
"""The folder below `state_dir` that holds the records of assignments."""


class XidAction(StrEnum):
    """The action to take when the driver logs an Xid."""

    IGNORE = "ignore"
    RESET = "reset"
    """The GPU is out of service until its next reset. Its customer can use it."""
    INSPECT = "inspect"
    """The GPU is out of service until an admin clears the fault. Its customer can use it."""
    OUTAGE = "outage"
    """As `INSPECT`, but its customer cannot use it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DevicesSettings:
    """How this host hands GPUs over."""

    reset: bool = True
    """False: a GPU is clean once no process uses it."""
    stop_for_reset: tuple[str, ...] = ()
    """The systemd units of monitors that keep GPUs open, besides the usual ones."""
    pretend: int = 0
    """The number of GPUs to simulate as files. The real ones are then left alone."""
    slice_devices: tuple[str, ...] = ()
    """Further devices that the slices of bookings admit, as systemd's `DeviceAllow` names them."""
    shared_cluster: bool = False
    """The provider ensures that one customer's pods do not start during another's booking."""
    xids: Mapping[int, XidAction] = field(default_factory=dict)
    """The provider's amendments to the catalogue of Xids."""
    ignore_slow: tuple[str, ...] = ()
    """The slowness faults that do not take a GPU out of service."""
