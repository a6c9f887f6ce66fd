"""The GPUs of a booking in a guest, and the cluster of a booking, on a node in memory."""

import pytest

from bettercompute.daemon.devices.monitors import FABRIC_MANAGER
from bettercompute.daemon.devices.ports import PERSISTENCE
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.protocol import messages
from tests.unit.daemon.devices.devices_bench import ACTIVE, DELETED, ENDING, GPUS, WAITING, allocation, entry, on_bench

G0, G1, G2, G3 = GPUS
EXPORTER = "dcgm-exporter.service"
GUEST = allocation(9)


async def start_guest(bench, *device_ids, booking_id="b1"):
    """Return the services that ran while it started."""
    bench.guests_up = {GUEST: True}
    await bench.part.lend(messages.InstanceSpec(allocation_id=GUEST, booking_id=booking_id, device_ids=device_ids))
    await bench.wait(100)
    running, bench.guests_up = set(bench.node.services), {GUEST: False}
    bench.part.guests_changed()
    await bench.wait(1)
    return running


@on_bench
async def test_a_guest_with_all_gpus_has_them_without_the_hosts_services_until_it_is_down(bench):
    bench.node.services |= {FABRIC_MANAGER, EXPORTER}
    await bench.put(entry(1, *GPUS, booking_id="b1"), entry(2, *GPUS, booking_id="b2"))
    assert await start_guest(bench, *GPUS) == set()
    assert (bench.node.services, bench.node.modes[G0][PERSISTENCE]) == ({EXPORTER}, 0)
    on_the_host, bench.node.devices = bench.node.devices, [messages.HostDevice(device_id=key) for key in GPUS]
    await bench.restart(wait_s=300)
    assert (bench.faults(), bench.node.services) == ({}, {EXPORTER})
    assert list(bench.reports[-1].room.devices) == on_the_host, "later bookings can still be sold"

    await bench.end(1, wait_s=300)
    assert (bench.state(1), bench.state(2)[0], bench.node.resets) == ((ENDING, "device-in-use"), WAITING, {})
    with pytest.raises(InstanceFailed, match="does not have these GPUs now"):
        await start_guest(bench, *GPUS)
    bench.node.devices, bench.guests_up = on_the_host, {}
    bench.part.guests_changed()
    await bench.wait(1)
    assert (bench.state(1), bench.state(2), bench.node.resets) == ((DELETED, ""), (ACTIVE, ""), dict.fromkeys(GPUS, 1))
    assert (bench.node.services, bench.node.modes[G0][PERSISTENCE]) == ({FABRIC_MANAGER, EXPORTER}, 1)


@on_bench
async def test_a_guest_gets_only_its_bookings_gpus_and_fabric_manager_goes_on_for_a_neighbour(bench):
    bench.node.services |= {FABRIC_MANAGER, EXPORTER}
    await bench.put(entry(1, G0, booking_id="b1"), entry(2, G1, booking_id="b2"))
    for device_ids in ([G1], [G0, G1], [G2]):
        with pytest.raises(InstanceFailed, match="does not have these GPUs now"):
            await start_guest(bench, *device_ids)
    assert await start_guest(bench, G0) == {FABRIC_MANAGER}
    await bench.end(1)
    await start_guest(bench)
    assert bench.state(1) == (DELETED, ""), "it runs on without GPUs"


@on_bench
async def test_the_kubelet_runs_for_another_customer_only_in_another_cluster_or_by_the_providers_word(bench):
    async def book(number, owner):
        await bench.put(entry(number, *GPUS, binding="kubernetes", owner=owner))
        return bench.state(number)

    bench.node.room.in_cluster = True
    await bench.restart()
    for number in (1, 2):
        assert await book(number, "acme") == (ACTIVE, "")
        await bench.end(number)
    await bench.reboot()
    assert (await book(3, "zeta"), bench.node.kubelet_runs) == ((WAITING, "other-cluster"), False)
    assert bench.reports[-1].room.cluster_owner == "acme"
    bench.node.cluster_name = "zetas"
    await bench.wait(60)
    assert bench.state(3) == (ACTIVE, "")
    await bench.end(3)
    assert await book(4, "acme") == (WAITING, "other-cluster")
    await bench.configure(shared_cluster=True)
    await bench.wait(1)
    assert bench.state(4) == (ACTIVE, "")
