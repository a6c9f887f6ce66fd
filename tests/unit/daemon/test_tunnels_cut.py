"""Tunnels that are cut, wherever they stand, leave no file, task or process, and do not touch the session."""

from __future__ import annotations

import asyncio
from itertools import product
from pathlib import Path

import psutil
import pytest

from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.protocol.tunnel_requests import ExecRequest, TcpRequest, TerminalSize
from tests.node_programs import started_by
from tests.unit.daemon.tunnel_bench import BOUND_S, Bench, Tunnel, bench_in


async def flood(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Send without end, and read nothing."""
    try:
        while True:
            writer.write(bytes(65_536))
            await writer.drain()
    except ConnectionError:
        writer.transport.abort()


async def stand(tunnel: Tunnel, where: str) -> None:
    """Bring a tunnel to where it is cut."""
    if where == "data in flight":
        await tunnel.receive()
        tunnel.queue(bytes(50_000))
    elif where == "input ended":
        await tunnel.end_input()


def held() -> tuple[int, int, int]:
    """Return how many files, tasks and processes there are."""
    children = started_by(psutil.Process())
    return len(list(Path("/proc/self/fd").iterdir())), len(asyncio.all_tasks()), len(children)


async def cut(bench: Bench, request: ExecRequest | TcpRequest, where: str) -> None:
    tunnel = await bench.open(request)
    await stand(tunnel, where)
    tunnel.call.abort(refuse(Reason.UNAVAILABLE, "the client is gone"))


@pytest.mark.parametrize("rounds", [1, pytest.param(40, marks=pytest.mark.long)])
async def test_cut_tunnels_leave_nothing(tmp_path, rounds):
    places = ("opened", "data in flight", "input ended")
    server = await asyncio.start_server(flood, "127.0.0.1", 0)
    size = TerminalSize(rows=40, columns=120)
    requests = [
        TcpRequest(host="127.0.0.1", port=server.sockets[0].getsockname()[1]),
        ExecRequest(argv=("yes",)),
        ExecRequest(argv=("yes",), terminal=size),
    ]
    others = held()[2]  # such as the database of earlier tests
    async with server, bench_in(tmp_path).running() as bench:
        epoch = bench.agent.node.driver.state.epoch
        await cut(bench, requests[1], "data in flight")  # what is made once and kept
        async with asyncio.timeout(BOUND_S):
            while held()[2] > others or bench.agent.node.tunnels.names():  # noqa: ASYNC110 - the kernel counts
                await asyncio.sleep(0.05)
        base = held()
        for _ in range(rounds):
            for request, where in product(requests, places):
                await cut(bench, request, where)
        async with asyncio.timeout(BOUND_S):
            while any(now > before for now, before in zip(held(), base, strict=True)):  # noqa: ASYNC110 - as above
                await asyncio.sleep(0.05)
        assert bench.agent.node.driver.state.epoch == epoch
        assert len(bench.gateway.connections) == 1
