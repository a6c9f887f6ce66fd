"""A host only keeps the licences of an image, so a change of them disturbs no work on the disks."""

import asyncio

from tests.unit.daemon.instances.worker_bench import RUNNING, entry, image, on_bench


@on_bench
async def test_ending_a_licence_does_not_begin_a_restore_again(bench):
    await bench.put(entry())
    bench.host.delays_s["prepare"] = 1000
    licensed = image("b")
    licensed.licences.append("plesk")
    await bench.change(rebuilds=1, boots=1, image=licensed, wait_s=600)
    await bench.change(image=image("b"), wait_s=600)
    assert len(bench.host.made) == 2, "the first attempt has made the disk"
    await asyncio.sleep(3000)
    assert (bench.state(), len(bench.host.made)) == (RUNNING, 2)
