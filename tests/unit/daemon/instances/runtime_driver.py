"""Serve an object as the driver `mine`, in this process."""

import asyncio
import contextlib

from bettercompute import driver
from bettercompute.daemon.drivers.link import DriverLink
from bettercompute.daemon.tasks import cancel_all
from bettercompute.system import system_world
from tests.contract.runtimes.contract import until


@contextlib.asynccontextmanager
async def served(methods, path, *, kind="runtime"):
    """Give bcd's link to it."""
    link = DriverLink("mine", path, world=system_world(), on_change=lambda: None)
    tasks = [asyncio.create_task(driver.serve_async(methods, socket=path, name="mine", version="1", kind=kind))]
    try:
        await until(lambda: asyncio.to_thread(path.exists))
        tasks.append(asyncio.create_task(link.watch()))

        async def answered():
            return link.manifest is not None

        await until(answered)
        yield link
    finally:
        for task in reversed(tasks):
            await cancel_all(task)
