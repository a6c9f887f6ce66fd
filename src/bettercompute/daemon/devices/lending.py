"""Stop the host's GPU services before a guest takes GPUs from NVIDIA's driver, and while it has them.

To lend a GPU is to pass it through to a VM. An allocation is the set of GPUs of one booking (a rental of GPUs on the
host) or of one VM. `record.held` lists its devices, and `record.lent_to` names the VM that has a booking's GPUs.
`record.guest_id` names the VM that may have the devices, for both kinds of allocation.
"""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute.daemon.devices.allocation import Allocation, Host
from bettercompute.daemon.devices.monitors import FABRIC_MANAGER, PERSISTENCE_DAEMON
from bettercompute.daemon.devices.ports import PERSISTENCE, DriverHangs
from bettercompute.protocol import gpu_faults

__all__ = ["let_go", "must_rest", "with_guests"]


async def let_go(host: Host, holder: Allocation, device_ids: Sequence[str]) -> None:
    """Stop the services that keep these GPUs open. Otherwise the driver would never release them."""
    # While a guest takes GPUs, all GPUs may briefly lose their NVLinks and the fabric. So grant a grace period.
    host.health.spare(host.addresses(host.devices), for_s=host.ports.timing.fabric_s)
    readings = await host.driver.examine(device_ids)
    if any(reading.fault == gpu_faults.NVML_HANGS for reading in readings.values()):
        raise DriverHangs("NVML")  # the GPU cannot be lent, because its persistence mode may still be on
    unreadable = [reading for reading in readings.values() if reading.fault == gpu_faults.NVML_FAILED]
    if not unreadable and not any(reading.uuid for reading in readings.values()):
        return  # no UUID was read, so NVIDIA's driver has none of these GPUs
    # Stop Fabric Manager only if no other booking uses the host's driver. On boards before Hopper, stopping it kills
    # all CUDA jobs.
    is_alone = all(booking is holder or booking.record.lent_to for booking in host.bookings())
    units = [FABRIC_MANAGER] if is_alone else []
    if any(PERSISTENCE not in reading.modes for reading in unreadable):
        units.append(PERSISTENCE_DAEMON)  # without NVML, only stopping nvidia-persistenced makes it close the GPU
    await host.cleaner.monitors.stop(*units)
    for key, reading in readings.items():
        await host.cleaner.set_persistence(host.device(key), reading.modes, on=False)


def with_guests(host: Host) -> dict[Allocation, bool]:
    """Return the allocations whose GPUs may be in a guest, each with whether that guest is starting."""
    lent = [
        allocation for allocation in host.allocations.values() if allocation.record.guest_id and allocation.record.held
    ]
    is_starting = host.guests_up()  # by the id of each guest that may be running
    if is_starting is None:  # not known, so any guest may be running
        return dict.fromkeys(lent, False)
    return {holder: is_starting[holder.record.guest_id] for holder in lent if holder.record.guest_id in is_starting}


def must_rest(host: Host, unit: str) -> bool:
    """Return whether a systemd unit must stay stopped for a guest.

    All units stay stopped while a guest starts. Fabric Manager also stays stopped while one guest has all GPUs, because
    that guest has the NVSwitches too.
    """
    is_starting = with_guests(host)
    one_has_all_gpus = any(host.addresses(host.devices) <= set(holder.record.held) for holder in is_starting)
    return any(is_starting.values()) or (one_has_all_gpus and unit == FABRIC_MANAGER)
