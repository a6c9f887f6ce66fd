"""The real cleaning code, with real processes and programs, against stand-ins for NVML and nvidia-smi."""

import signal
from dataclasses import asdict

import pytest

from bettercompute.protocol import messages
from tests.hosts import gpu_stand_in
from tests.hosts.gpu_stand_in import DIVIDED, FIRST, PARTS, SECOND, TIMING
from tests.unit.daemon.devices.devices_bench import ACTIVE, DELETED, ENDING, WAITING, allocation, entry

NOT_CLEAN = "device-not-clean"


@pytest.fixture
async def node(tmp_path):
    """Its root has no systemd, so nothing but the stand-in for nvidia-smi is run."""
    async with gpu_stand_in.Node(gpu_stand_in.install(tmp_path, programs=tmp_path / "usr/bin")) as running:
        yield running


async def test_a_divided_gpu_is_listed_as_its_parts_and_only_what_is_enforced_is_claimed(node):
    assert [(one.device_id, one.model, one.uuid, one.parent_id) for one in node.reports[-1].room.devices] == [
        (FIRST, "NVIDIA H100 80GB HBM3", "GPU-1", ""),
        (SECOND, "NVIDIA H100 80GB HBM3", "GPU-2", ""),
        *((part, "3g.40gb", part, DIVIDED) for part in PARTS),
    ]
    assert list(node.part.advertised().capabilities) == ["devices.instances"]
    (node.folder / "run/cdi").mkdir(parents=True)
    (node.folder / "run/cdi/nvidia.yaml").write_text("cdiVersion: 0.5.0\nkind: nvidia.com/gpu\n")
    await node.configure()
    assert list(node.part.advertised().capabilities) == ["cdi", "devices.instances"]


async def test_processes_are_ended_and_gpus_reset_but_a_neighbours_part_is_left_alone(node):
    await node.put(entry(1, FIRST, SECOND, PARTS[0]), entry(2, PARTS[1]), then={1: (ACTIVE, ""), 2: (ACTIVE, "")})
    deaf, on_part, neighbour = node.run(FIRST, deaf=True), *(node.run(part, opens="dev/nvidia2") for part in PARTS)
    await node.put(node.ended(1), then={1: (DELETED, "")})
    assert (deaf.wait(), on_part.wait(), neighbour.poll()) == (-signal.SIGKILL, -signal.SIGTERM, None)
    assert node.resets() == {FIRST, SECOND}


async def test_a_listed_pid_of_a_process_without_the_driver_is_reported_and_not_ended(node):
    await node.put(entry(1, FIRST), then={1: (ACTIVE, "")})
    innocent = node.run(FIRST, opens="resets")
    node.publish(node.ended(1))
    await node.until(lambda: node.not_clean() == {FIRST: f"pid {innocent.pid} (cat) still uses it"})
    assert (innocent.poll(), node.resets()) == (None, set())
    innocent.kill()
    await node.put(then={1: (DELETED, "")})


@pytest.mark.parametrize(
    ("fault", "words", "limits"),
    [
        ("hangs", "NVML hangs", {"read_s": 0.5}),
        ("reset-hangs", "the reset hangs", {"reset_s": 0.5}),
        ("refuses-reset", "(cat) has it open", {}),
    ],
)
async def test_a_gpu_that_does_not_come_clean_holds_no_other_back(node, fault, words, limits):
    await node.put(entry(1, FIRST, SECOND), then={1: (ACTIVE, "")})
    (node.folder / "gpus" / FIRST / fault).touch()
    monitor = node.run("", opens="dev/nvidia0" if fault == "refuses-reset" else "dev/nvidia2")
    vars(node.ports.timing).update(limits)
    node.publish(node.ended(1), entry(2, FIRST), entry(3, SECOND))
    await node.until(lambda: words in node.status(2).message and node.state(2) == (WAITING, NOT_CLEAN))
    vars(node.ports.timing).update(asdict(TIMING))
    assert "DeviceNotClean" in [one.type for one in node.conditions.reported()]
    await node.put(then={1: (ENDING, NOT_CLEAN), 2: (WAITING, NOT_CLEAN), 3: (ACTIVE, "")})
    (node.folder / "gpus" / FIRST / fault).unlink()
    assert monitor.poll() is None
    monitor.kill()
    await node.put(then={1: (DELETED, ""), 2: (ACTIVE, "")})


async def test_a_gpu_that_is_bound_to_vfio_goes_to_an_instance_and_to_no_booking(node):
    driver = node.folder / "sys/bus/pci/devices" / FIRST / "driver"
    await node.part.close()
    driver.unlink()
    driver.symlink_to("../../drivers/vfio-pci")
    await node.start()
    await node.put(entry(1, FIRST), then={1: (WAITING, "no-device")})
    listed = node.reports[-1].room.devices[0]
    assert (listed.device_id, listed.model, listed.uuid) == (FIRST, "NVIDIA H100 80GB HBM3", "")
    await node.part.lend(messages.InstanceSpec(allocation_id=allocation(9), device_ids=[FIRST]))
    await node.put(then={1: (WAITING, "device-in-use")})
