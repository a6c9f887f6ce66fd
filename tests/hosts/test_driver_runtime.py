"""The example of a runtime as a driver, with the real QEMU and a guest of one sector that has no network."""

import asyncio
import itertools
import runpy
import shutil
from pathlib import Path

import pytest

from bettercompute.daemon.instances import driver_runtime
from bettercompute.daemon.instances.runtime import Disk, InstanceFailed, Plan
from tests.contract.runtimes.contract import RuntimeContract, Subject
from tests.hosts import sector
from tests.unit.daemon.instances.runtime_driver import served
from tests.unit.daemon.instances.worker_bench import entry

EXAMPLE = Path(__file__).parents[2] / "docs/examples/qemu_driver.py"

pytestmark = pytest.mark.skipif(not shutil.which("qemu-system-x86_64"), reason="needs qemu-system-x86_64")


@pytest.fixture
async def subject(tmp_path_factory, monkeypatch):
    monkeypatch.setattr(driver_runtime, "_POLL_S", 0.05)
    folder, numbers = tmp_path_factory.mktemp("q"), itertools.count()
    qemu = runpy.run_path(str(EXAMPLE))["Qemu"](folder, "tcg")

    async def plan():
        made = entry(next(numbers), memory_bytes=32 << 20)
        disk = folder / f"{made.allocation_id}.raw"
        disk.write_bytes(sector.SECTOR.ljust(1 << 20, b"\0"))
        return Plan(entry=made, disks=(Disk(path=disk, format="raw", serial="root"),), tap=None)

    try:
        async with served(qemu, folder / "driver.sock") as link:
            yield Subject(open=lambda: driver_runtime.DriverRuntime("mine", lambda: link), plan=plan)
    finally:
        for guest in (await asyncio.to_thread(qemu.look))["guests"]:
            await asyncio.to_thread(qemu.stop, guest, force=True)


class TestExampleDriver(RuntimeContract):
    async def test_the_error_of_a_start_reaches_the_instance(self, subject):
        plan = await subject.plan()
        plan.disks[0].path.unlink()
        with pytest.raises(InstanceFailed, match="No such file") as failure:
            await subject.open().start(plan)
        assert failure.value.reason == "start-failed"
