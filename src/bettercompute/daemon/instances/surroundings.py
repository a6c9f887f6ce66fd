"""The services that the worker provides to each of its instances.

The *worker* manages all VMs of a host. An *allocation* is an instance's place on that host.
"""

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
    """The slots that limit how many instances do work at once."""
    fetch_secret: Callable[[str, str], Awaitable[bytes]]
    """Takes a secret's reference and an allocation id, and fetches the secret from the control plane."""
    apply_rules: Callable[[], Awaitable[None]]
    """Brings the host's network rules and routes up to date."""
    rules_soon: Callable[[], None]
    """Schedules `apply_rules`, without waiting for it."""
    look_soon: Callable[[], None]
    """Schedules a poll of the guests."""
    report_soon: Callable[[], None]
    """Schedules a status report to the control plane."""
    is_blocked: Callable[[messages.InstanceSpec], bool]
    """Returns whether a guest that is about to stop still has an address, a GPU or the UUID that this spec needs."""
    lend_devices: Callable[[messages.InstanceSpec], Awaitable[None]] | None = None
    """Raises `InstanceFailed` unless the guest may have its GPUs."""
    is_thin: Callable[[], bool] = bool
    """Returns whether the host's disk may be overcommitted. The default returns False."""
    cpu_model: Callable[[], str] = str
    """Returns the CPU model that a guest gets when it boots. Empty, as by default: the host's own."""
    pool_named: Callable[[str], messages.HostPool | None] = lambda _: None
    """Returns what the host's spec says of a storage pool."""
    has_open: Callable[[str, str], bool] = lambda _allocation_id, _disk_id: False
    """Returns whether the guest of any other allocation may have this pooled disk open."""
    memory: MemoryAdmission = field(default_factory=MemoryAdmission)
