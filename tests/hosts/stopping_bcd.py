"""bcd, which stops itself just before or after it stores a stage of a live move. A test then breaks something.

The file that the first argument names says when, as in `before RELEASED`.
"""

import os
import runpy
import signal
import sys
from pathlib import Path

from bettercompute.daemon.instances.records import FileRecords
from bettercompute.protocol import messages

write = FileRecords.write


def stop_if_told(when, record):
    stage = messages.LiveMoveStage.Name(record.move.stage).removeprefix("LIVE_MOVE_STAGE_")
    if not record.move.settled and order.exists() and order.read_text() == f"{when} {stage}":
        order.unlink()
        os.kill(os.getpid(), signal.SIGSTOP)


async def write_between_stops(self, record):
    stop_if_told("before", record)
    await write(self, record)
    stop_if_told("after", record)


if __name__ == "__main__":
    order, FileRecords.write = Path(sys.argv.pop(1)), write_between_stops
    runpy.run_module("bettercompute.cli.bcd", run_name="__main__")
