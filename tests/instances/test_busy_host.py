"""People set the spec of a host while its instances change all the time."""

import asyncio
import itertools
import json

import pytest

from bettercompute.store import specs
from tests.e2e.in_process import in_process_site
from tests.instances.hosting_site import GIB, hosting, until

__all__ = ["hosting", "in_process_site"]


@pytest.mark.parametrize(("count", "generations"), [(5, 5), pytest.param(200, specs.KEPT + 10, marks=pytest.mark.long)])
async def test_spec_set_succeeds_and_stays_in_the_history(hosting, count, generations):
    await hosting.add_host("host")
    await hosting.ask("POST", "capacity/enable", {"node_ids": ["host"], "vcpu_factor": 16})
    small = {"image": "demo", "memory_bytes": GIB // 8, "disk_bytes": 2 * GIB}
    made = [await hosting.ask("POST", "instances", {"name": f"vm{number}", **small}) for number in range(count)]
    await hosting.becomes(made[-1], "running")

    async def change():
        for number in itertools.count():
            await hosting.ask("PATCH", f"instances/{made[number % count]['instance_id']}", {"disk_iops": 100 + number})
            await asyncio.sleep(0.1)

    changing = asyncio.create_task(change())
    try:
        spec = '{"daemon": {"log_level": "info"}}'
        code, printed, told = await hosting.site.run("spec", "set", "host", spec, "--wait", "50s", "--json")
        assert code == 0, told
        generation = json.loads(printed)["generation"]

        async def has_moved_on():
            return (await hosting.ask("GET", "nodes/host/spec"))["generation"] > generation + generations

        await until(has_moved_on)
        _, printed, _ = await hosting.site.run("spec", "history", "host", "--json")
        assert not changing.done()
    finally:
        changing.cancel()
        await asyncio.wait([changing])
    history = [json.loads(line) for line in printed.splitlines()]
    assert [item["changed"] for item in history] == [["instances"], ["instances"], ["daemon"]]
    assert len(await hosting.section("host")) == count
