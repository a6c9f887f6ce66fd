"""The services that the worker provides to each of its instances."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from bettercompute.daemon.instances.memory.admission import MemoryAdmission
from bettercompute.daemon.instances.places import Places
from bettercompute.daemon.instances.ports import Ports
from bettercompute.protocol import messages
from bettercompute.world import Clock

__all__ = ["Surroundings"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Surroundings:
    """What the instances of a host share."""

    ports: Ports
    runtime_name: str
    clock: Clock
    boot_id: str
    places: Places
    fetch_secret: Callable[[str, str], Awaitable[bytes]]
    """Takes a reference and an allocation id."""
    apply_rules: Callable[[], Awaitable[None]]
    rules_soon: Callable[[], None]
    look_soon: Callable[[], None]
    report_soon: Callable[[], None]
    is_blocked: Callable[[messages.InstanceSpec], bool]
    """Returns whether a guest that is about to stop still has an address, a GPU or the UUID that this one needs."""
    lend_devices: Callable[[messages.InstanceSpec], Awaitable[None]] | None = None
    """Raises `InstanceFailed` unless the guest may have its GPUs."""
    is_thin: Callable[[], bool] = bool
    """The host's disk may be overcommitted."""
    cpu_model: Callable[[], str] = str
    """Returns the CPU that a guest gets when it boots."""
    pool_named: Callable[[str], messages.HostPool | None] = lambda _: None
    has_open: Callable[[str, str], bool] = lambda _allocation_id, _disk_id: False
    """Returns whether the guest of any other allocation may have this pooled disk open."""
    memory: MemoryAdmission = field(default_factory=MemoryAdmission)
