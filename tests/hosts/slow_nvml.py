"""The real code for GPUs on virtual time, on the machine of `hgx`, where any call of NVML or nvidia-smi can be slow.

A slow call of NVML ends as `NvmlProcess` ends it: with `Unavailable`, once its process is dead. That takes minutes if
the process is stuck in the kernel, and until then the driver refuses every reset.
"""

import asyncio
import contextlib
import io
from collections import Counter
from dataclasses import dataclass, replace
from functools import partial
from types import SimpleNamespace

from bettercompute.daemon.devices.nvidia import NvidiaGpus
from bettercompute.errors import Unavailable
from bettercompute.testing.memory_gpus import MemoryGpus
from tests.hosts import hgx
from tests.unit.daemon.inventory.recorded import host_at

KILLED_S, STUCK_S = 15, 400
RESET = "nvidia-smi"


@dataclass(frozen=True)
class Delay:
    """`call` is one of `SlowNode.calls`."""

    call: tuple[int, str, int]
    takes_s: float = KILLED_S
    effect: str = "none"
    """When a write takes effect: `none`, `early` or `late`."""


class Machine(hgx.Hgx):
    """It serves one process, on which no program runs, so it is quick: its state is in memory."""

    def __init__(self, folder):
        super().__init__(folder)
        self._states = {}

    def addresses(self):
        return list(self._states)

    def state(self, address):
        return self._states[address]

    def save(self, address, state):
        self._states[address] = state

    def _openers(self, _address):
        return set()


class SlowNode(MemoryGpus):
    """Its units and records are in memory, and its GPUs are those of `machine`."""

    def __init__(self, machine, delay=None):
        super().__init__(0)
        self.machine, self.delay = machine, delay
        self.calls = []
        """Each call: the number of the process that made it, its name, and how often that process had made it."""
        self.nvml = _Nvml(hgx.Nvml(machine), self._call)
        self._processes, self._made = 0, Counter()
        self._took_s = self._stuck_until_s = 0

    def ports(self):
        asyncio.get_running_loop().disk_latency_s = self._latency_s
        root = host_at(self.machine.folder, nvml=self.nvml)
        return replace(super().ports(), gpus=NvidiaGpus(lambda: root, run_program=self.run_program, path=""))

    async def run_program(self, argv, **_):
        output, loop = io.StringIO(), asyncio.get_running_loop()

        def reset():
            with contextlib.redirect_stdout(output):
                return 255 if loop.time() < self._stuck_until_s else self.machine.nvidia_smi(*argv[1:])

        try:
            code = self._call(RESET, reset)
        except Unavailable:
            code = None
        await asyncio.sleep(self._latency_s() or 5)
        return SimpleNamespace(timed_out=code is None, exit_code=code, stdout=output.getvalue().encode(), stderr=b"")

    def _call(self, name, function, *arguments):
        if name in ("nvmlInit", RESET):
            self._processes, self._made = self._processes + 1, Counter()
        self.calls.append((self._processes, name, self._made[name]))
        self._made[name] += 1
        if self.delay is None or self.delay.call != self.calls[-1]:
            return function(*arguments)
        loop, self._took_s = asyncio.get_running_loop(), self.delay.takes_s + (120 if name == RESET else 0)
        if self.delay.effect == "early":
            function(*arguments)
        self._stuck_until_s = loop.time() + self._took_s - 2
        if self.delay.effect == "late":
            loop.call_later(self._took_s - 1, function, *arguments)
        raise Unavailable("NVML has not answered")

    def _latency_s(self):
        took_s, self._took_s = self._took_s, 0
        return took_s


class _Nvml:
    def __init__(self, nvml, call):
        self._nvml, self._call = nvml, call

    def __getattr__(self, name):
        found = getattr(self._nvml, name)
        # `NvmlProcess` does not call `nvmlShutdown`, but ends the process.
        if name.startswith("nvml") and name != "nvmlShutdown" and callable(found):
            found = partial(self._call, name, found)
        return found


def is_write(call):
    return call[1] == RESET or "Set" in call[1]
