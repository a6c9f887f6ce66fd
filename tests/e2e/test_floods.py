"""Every flood of a hostile client leaves a good one answered, connected nodes at work, and memory within its bounds.

`bench/overload.py` measures how soon the good client is answered.

The gateway is a process of its own behind real TLS; the attackers are another. The good client dials, says Hello and
waits for its Welcome, over and over. Memory is the gateway's resident set; what the kernel holds for sockets is
bounded by `SOCKET_BUFFER_BYTES` and not in it. The figures are printed: `pytest -s`.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from pathlib import Path

import pytest

from bettercompute.protocol.limits import MIB
from tests.e2e.conftest import WAIT_S
from tests.e2e.flooding import FLOODS
from tests.e2e.gateways import open_site, until
from tests.e2e.overload import ATTACKERS, ATTACKERS_ELSE, GOOD_CLIENTS, attacked, bystanders, held, hostile_nodes

PEAK_GROWTH_MAX_MIB = 256
KEPT_MAX_MIB = 64
KEPT_OF_ALL_MAX_MIB = 128
"""After all floods, one after the other: a leak would go on growing, what the allocator keeps does not."""


@dataclass
class Memory:
    """The resident set of a process."""

    pid: int

    def _mib(self, key: str) -> float:
        status = Path(f"/proc/{self.pid}/status").read_text()
        line = next(line for line in status.splitlines() if line.startswith(key))
        return int(line.split()[1]) / 1024

    def forget_peak(self) -> None:
        Path(f"/proc/{self.pid}/clear_refs").write_text("5")

    @property
    def now_mib(self) -> float:
        return self._mib("VmRSS")

    @property
    def peak_mib(self) -> float:
        return self._mib("VmHWM")


@pytest.mark.long
async def test_floods_harm_nobody_else(tmp_path: Path, dsn: str) -> None:
    await flood_all(tmp_path, dsn, full=False, seconds=0.7)


@pytest.mark.long
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("cores", [None, 1 / 3], ids=["free", "held"])
async def test_full_floods_harm_nobody_else(tmp_path: Path, dsn: str, cores: float | None) -> None:
    await flood_all(tmp_path, dsn, full=True, seconds=5.0, cores=cores)


async def flood_all(folder: Path, dsn: str, *, full: bool, seconds: float, cores: float | None = None) -> None:
    async with open_site(folder, dsn) as site, contextlib.AsyncExitStack() as stack:
        [gateway] = await site.start_gateways("flooded")
        nodes = [daemon.node_id for daemon in await site.join(GOOD_CLIENTS)]
        pems = await hostile_nodes(site, ATTACKERS["zero-window"][full])
        await stack.enter_async_context(bystanders(site, gateway))
        stack.enter_context(held(gateway, cores=cores))
        assert gateway.process is not None
        memory = Memory(gateway.process.pid)
        await attacked(site, gateway, nodes, "ping", seconds=1, count=4, pems=[])
        at_first_mib = memory.now_mib
        failures = []
        for flood in FLOODS:
            before_mib = memory.now_mib
            memory.forget_peak()
            count = ATTACKERS.get(flood, ATTACKERS_ELSE)[full]
            good, figures = await attacked(site, gateway, nodes, flood, seconds=seconds, count=count, pems=pems)
            peak_mib = memory.peak_mib - before_mib
            kept_mib = await settled(memory, before_mib)
            slowest_s = max(good.answered_s)
            print(  # noqa: T201 - the figures are the result
                f"{flood:20} {count:6} at once, {figures['connections']:6} connections, "
                f"{figures['ended_by_server']:6} ended by the server, {figures['sent_bytes'] / MIB:8.1f} MiB sent; "
                f"{len(good.answered_s):4} Hellos, slowest {slowest_s:.2f} s, {len(good.refused)} refused; "
                f"memory +{peak_mib:.0f} MiB at most, +{kept_mib:.0f} MiB kept",
                flush=True,
            )
            if good.refused:
                failures.append(f"{flood}: slowest {slowest_s:.2f} s, refused {good.refused[:3]}")
            if peak_mib > PEAK_GROWTH_MAX_MIB or kept_mib > KEPT_MAX_MIB:
                failures.append(f"{flood}: +{peak_mib:.0f} MiB, +{kept_mib:.0f} MiB kept")
        assert memory.now_mib - at_first_mib <= KEPT_OF_ALL_MAX_MIB
        assert gateway.said("cut off for abuse: the source is delayed")
        assert not failures, "\n".join(failures)


async def settled(memory: Memory, before_mib: float) -> float:
    """Return what is kept once the connections are gone."""
    with contextlib.suppress(AssertionError):
        within = lambda: memory.now_mib - before_mib <= KEPT_MAX_MIB  # noqa: E731 - said once
        await until(within, what="memory within its bound", within_s=WAIT_S / 2)
    return memory.now_mib - before_mib
