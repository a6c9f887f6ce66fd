"""What the worker relies on in every runtime. A test class inherits it and provides the fixture `subject`."""

import asyncio
import contextlib
import functools
import uuid
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import pytest

from bettercompute.daemon.instances.runtime import GuestState, InstanceFailed, Plan, Runtime
from bettercompute.daemon.tasks import cancel_all
from tests.polling import poll_async

WAIT_S = 120


@dataclass(frozen=True, kw_only=True)
class Subject:
    open: Callable[[], Runtime]
    """Returns the runtime as a new bcd gets it."""
    plan: Callable[[], Awaitable[Plan]]
    """Returns a new guest. It logs `boot` once at each boot, and then echoes keys and obeys the power button."""
    has_screen: bool = True


until = functools.partial(poll_async, timeout_s=WAIT_S, pause_s_max=0.02)


async def boots_of(runtime, guest):
    return (await runtime.read_log(guest, last_bytes=10_000)).count(b"boot")


async def state_of(runtime, guest):
    found = (await runtime.look()).get(guest)
    return found and found.state


async def boot(runtime, plan, *, count=1):
    guest = plan.entry.allocation_id
    await runtime.start(plan)
    assert await state_of(runtime, guest) is GuestState.RUNNING, "a guest that `start` has returned from runs"

    async def logged():
        return await boots_of(runtime, guest) == count

    await until(logged)
    return guest


async def read_until(console, text):
    data = b""
    async with asyncio.timeout(WAIT_S):
        while text not in data:
            piece = await asyncio.get_running_loop().sock_recv(console, 4096)
            assert piece, data
            data += piece


class RuntimeContract:
    async def test_a_guest_outlives_bcd_and_every_call_may_be_repeated(self, subject):
        plan, runtime = await subject.plan(), subject.open()
        guest = await boot(runtime, plan)
        used_ms = (await runtime.look())[guest].cpu_ms
        runtime = subject.open()
        await runtime.start(plan)
        plan.entry.limits.disk_iops = 100
        await runtime.limit(plan)
        found = (await runtime.look())[guest]
        assert (found.state, found.cpu_ms >= used_ms, await boots_of(runtime, guest)) == (GuestState.RUNNING, True, 1)
        for force in (True, True, False):
            await runtime.stop(guest, force=force)
            assert guest not in await runtime.look()
        await boot(runtime, plan, count=2)
        await runtime.stop(guest, force=True)

    async def test_the_power_button_ends_one_guest_and_the_reason_is_kept(self, subject):
        runtime, hinted = subject.open(), asyncio.Event()
        watching = asyncio.create_task(runtime.watch(hinted.set))
        try:
            guest, other = [await boot(runtime, await subject.plan()) for _ in range(2)]
            hinted.clear()
            await runtime.stop(guest, force=False)

            async def is_off():
                return await state_of(runtime, guest) is GuestState.SHUT_DOWN

            await until(is_off)
            await asyncio.wait_for(hinted.wait(), WAIT_S)
            await runtime.stop(guest, force=False)
            assert await state_of(subject.open(), guest) is GuestState.SHUT_DOWN
            assert await state_of(runtime, other) is GuestState.RUNNING
            for each in (guest, other):
                await runtime.stop(each, force=True)
        finally:
            await cancel_all(watching)

    async def test_consoles_are_open_while_the_guest_runs(self, subject):
        runtime = subject.open()
        guest = await boot(runtime, await subject.plan())
        assert len(await runtime.read_log(guest, last_bytes=3)) == 3
        if subject.has_screen:
            with await runtime.open_console(guest, "vnc") as screen:
                await read_until(screen, b"RFB ")
        else:
            with pytest.raises(InstanceFailed, match="has no screen") as failure:
                await runtime.open_console(guest, "vnc")
            assert failure.value.reason == "no-vnc"
        with await runtime.open_console(guest, "serial") as line:
            assert not line.getblocking()
            line.send(b"~")
            await read_until(line, b"~")
            await runtime.stop(guest, force=True)
            with contextlib.suppress(ConnectionResetError):
                async with asyncio.timeout(WAIT_S):
                    while await asyncio.get_running_loop().sock_recv(line, 4096):
                        pass
        for unknown in (guest, str(uuid.uuid4())):
            with pytest.raises(InstanceFailed) as failure:
                await runtime.open_console(unknown, "serial")
            assert failure.value.reason == "not-running"
