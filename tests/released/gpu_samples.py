"""The records of a node with faulty GPUs, whose daemon is killed while it resets another GPU.

`host_samples.py` runs this under the source of a release. The argument is the folder for the records.
"""

import asyncio
import sys
from pathlib import Path

from bettercompute.daemon.devices.records import FileRecords
from tests.unit.daemon.devices.devices_bench import GPUS, entry, run_on_bench

USABLE, BROKEN, NEEDS_RESET, BEING_RESET = GPUS


async def play(bench):
    async def keep(method):
        if method == "reset":
            documents.update(bench.node.records)

    documents = {}
    await bench.put(entry(1, USABLE, BROKEN, NEEDS_RESET), entry(2, BEING_RESET))
    bench.node.log_xid(USABLE, 54, "no power")
    bench.node.log_xid(BROKEN, 158, "timeout")
    bench.node.log_xid(NEEDS_RESET, 109, "CTX SWITCH TIMEOUT")
    await bench.wait(30)
    bench.node.on_call = keep
    await bench.end(2)
    return documents


if __name__ == "__main__":
    for name, document in run_on_bench(play).items():
        asyncio.run(FileRecords(Path(sys.argv[1])).write(name, document))
