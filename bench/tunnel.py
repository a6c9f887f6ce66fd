"""A tunnel: what each process spends on a MB of it, and how fast it is over a network with a round trip of 50 ms.

The node's `bcd` connects to a port of this process, which sends zeros as fast as it can. Gateway and API are one
process. The client is `better-compute forward`, from which this process reads the zeros again. For the
second row `bcd` dials through a relay here that delays everything by 25 ms each way.

Each row is measured in turns with its twin `_unshared`, in which the connection has a tunnel of its own, as it has with
an older daemon. On a busy machine, compare their processor times.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
import textwrap
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from pathlib import Path

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the file also runs by its path

from bench.bcd_idle import NODE_ID, connected, start_bcd
from bench.measure import Figures, Meter, options, report
from bench.stack import BenchStack, stack
from bettercompute.server.keys import OPERATOR_TOKEN_FILE

MB = 1_000_000
PIECE = bytes(64 * 1024)
ONE_WAY_S = 0.025
RUN_S = 600.0
# The arguments of Python that run the command line, by the end of the row's name.
WAYS = {
    "": ("-m", "bettercompute.cli.better_compute"),
    "_unshared": (
        "-c",
        textwrap.dedent("""
        import asyncio, runpy
        from bettercompute.cli import forward
        forward._Forwarder._through_shared_tunnel = lambda *_: asyncio.sleep(0, False)
        runpy.run_module("bettercompute.cli.better_compute", run_name="__main__")
        """),
    ),
}


@dataclass(frozen=True, slots=True)
class Sizes:
    """How much goes through."""

    megabytes: int
    delayed_megabytes: int
    repeats: int


FULL = Sizes(megabytes=358, delayed_megabytes=50, repeats=3)
QUICK = Sizes(megabytes=2, delayed_megabytes=1, repeats=1)


async def measure(running: BenchStack, sizes: Sizes) -> None:
    """Print the rows."""
    async with running.database() as database, _source() as port, _delayed(running.port) as delayed_port:
        for name, megabytes, dialled in (
            ("tunnel", sizes.megabytes, running.port),
            ("tunnel_50ms", sizes.delayed_megabytes, delayed_port),
        ):
            url = f"https://127.0.0.1:{dialled}"
            bcd = await asyncio.to_thread(start_bcd, running, running.folder / "bcd", url=url)
            try:
                await connected(database)
                await _carry(running, port, megabytes=1, way="")  # publishes the keys of tickets, and warms up
                runs: dict[str, list[Figures]] = {way: [] for way in WAYS}
                for way in [*WAYS] * sizes.repeats:
                    meters = {"gateway_api": Meter(running.process_id), "bcd": Meter(bcd.pid)}
                    before = {who: meter.read().cpu_s for who, meter in meters.items()}
                    took = await _carry(running, port, megabytes=megabytes, way=way)
                    spent = {who: meter.read().cpu_s - before[who] for who, meter in meters.items()}
                    spent["client"] = took["cpu_s"]
                    per_mb = {f"{who}_cpu_ms_per_mb": 1000 * cpu_s / megabytes for who, cpu_s in spent.items()}
                    runs[way].append({"mb_per_s": megabytes / took["wall_s"], **per_mb})
            finally:
                bcd.terminate()
                await asyncio.to_thread(bcd.wait)
            for way, figures in runs.items():
                report(name + way, figures, megabytes=megabytes)


async def _carry(running: BenchStack, port: int, *, megabytes: int, way: str) -> Figures:
    """Read so much through `forward`, and return its processor time and how long the reading took."""
    token = (running.folder / OPERATOR_TOKEN_FILE).read_text(encoding="utf-8").strip()
    client = await asyncio.create_subprocess_exec(
        *(sys.executable, *WAYS[way], "forward", NODE_ID, f"0:{port}"),
        env={**os.environ, "BETTER_COMPUTE_API": running.api_url, "BETTER_COMPUTE_TOKEN": token},
        stdout=subprocess.PIPE,
    )
    assert client.stdout is not None
    try:
        async with asyncio.timeout(RUN_S):
            host, _, forwarded = (await client.stdout.readline()).decode().split()[0].partition(":")
            reader, writer = await asyncio.open_connection(host, int(forwarded))
            with contextlib.closing(writer):
                await reader.readexactly(1)
                meter = Meter(client.pid)
                began_s, cpu_began_s = time.monotonic(), meter.read().cpu_s
                for _ in range(megabytes):
                    await reader.readexactly(MB)
                return {"wall_s": time.monotonic() - began_s, "cpu_s": meter.read().cpu_s - cpu_began_s}
    finally:
        client.terminate()
        await client.wait()


@contextlib.asynccontextmanager
async def _source() -> AsyncIterator[int]:
    """Send zeros to every connection until it is closed."""

    async def send(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while True:
                writer.write(PIECE)
                await writer.drain()

    async with await asyncio.start_server(send, "127.0.0.1", 0) as server:
        yield int(server.sockets[0].getsockname()[1])


@contextlib.asynccontextmanager
async def _delayed(port: int) -> AsyncIterator[int]:
    """Relay connections to a port, each way late by `ONE_WAY_S` and otherwise as fast as it comes."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        on_its_way: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(maxsize=4_096)

        async def arrive() -> None:
            while True:
                due, data = await on_its_way.get()
                await asyncio.sleep(due - time.monotonic())
                if not data:
                    writer.close()
                    return
                writer.write(data)
                await writer.drain()

        async with asyncio.TaskGroup() as group:
            group.create_task(arrive())
            while data := await reader.read(len(PIECE)):
                await on_its_way.put((time.monotonic() + ONE_WAY_S, data))
            await on_its_way.put((time.monotonic() + ONE_WAY_S, b""))

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
        with contextlib.suppress(asyncio.CancelledError):  # the bench is over
            await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer), return_exceptions=True)
        for end in (writer, far_writer):
            end.close()

    async with await asyncio.start_server(relay, "127.0.0.1", 0) as server:
        yield int(server.sockets[0].getsockname()[1])


def main() -> None:
    """Print the rows."""
    wanted = options(__doc__).parse_args()
    sizes = QUICK if wanted.quick else FULL
    sizes = replace(sizes, repeats=wanted.repeats or sizes.repeats)
    with stack(roles=("gateway", "api")) as running:
        uvloop.run(measure(running, sizes))


if __name__ == "__main__":
    main()
