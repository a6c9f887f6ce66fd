"""Herds and floods against a gateway that may be short of processor time, for the tests and for `bench/overload.py`."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
import threading
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from itertools import cycle

import psutil

from bettercompute.protocol import messages, service
from bettercompute.protocol.frames import decode_message, encode_message
from bettercompute.testing.fake_daemon import FakeDaemon
from bettercompute.testing.fake_dial import over_tls
from bettercompute.transport.streams import CallEnded, CallRefused, DialFailed, raise_for_status
from tests.e2e.conftest import WAIT_S
from tests.e2e.gateways import WORLD, GatewayProcess, Site, until

GOOD_CLIENTS = 10
PROBE_EVERY_S = 0.1
ATTACKERS = {"half-open": (400, 10_000), "slowloris": (40, 1_000), "never-read": (8, 64), "zero-window": (5, 20)}
ATTACKERS_ELSE = (8, 64)
"""How many connections attack at once: in `make test-system`, and in full."""
BYSTANDERS = 5
COMMAND_EVERY_S = 1.0
QUOTA_PERIOD_S = 0.1


def processor_s(gateway: GatewayProcess) -> float:
    assert gateway.process is not None
    times = psutil.Process(gateway.process.pid).cpu_times()
    return times.user + times.system


@contextlib.contextmanager
def held(gateway: GatewayProcess, *, cores: float | None) -> Iterator[None]:
    """Stop the gateway whenever it has used more than its share of a core, as a cgroup's quota does. None: never."""
    if cores is None:
        yield
        return
    done = threading.Event()

    def hold() -> None:
        paid_until, used_s = time.monotonic(), processor_s(gateway)
        while not done.wait(QUOTA_PERIOD_S * cores):
            before_s, used_s = used_s, processor_s(gateway)
            paid_until = max(paid_until, time.monotonic() - QUOTA_PERIOD_S) + (used_s - before_s) / cores
            if (debt_s := paid_until - time.monotonic()) > 0:
                gateway.pause()
                done.wait(debt_s)
                gateway.go_on()

    thread = threading.Thread(target=hold)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


@contextlib.asynccontextmanager
async def bystanders(site: Site, gateway: GatewayProcess) -> AsyncIterator[list[float]]:
    """Keep some connected nodes at work, and check that nothing harmed them. Gives the times of their commands."""
    daemons = await site.join(BYSTANDERS, dial=site.dial_to(gateway))
    site.run(daemons)
    await until(lambda: all(daemon.live for daemon in daemons), what="the bystanders' sessions")
    took_s: list[float] = []
    done = asyncio.Event()

    async def work() -> None:
        while not done.is_set():
            began = time.monotonic()
            node_ids = [daemon.node_id for daemon in daemons]
            await site.until_ended(await site.enqueue(node_ids, per_node=1, prefix=f"round-{len(took_s)}"))
            took_s.append(time.monotonic() - began)
            await asyncio.sleep(COMMAND_EVERY_S)

    working = asyncio.create_task(work())
    site.running.append(working)
    yield took_s
    done.set()
    await working
    assert not [ended for daemon in daemons for ended in daemon.endings if ended.welcomed]
    assert not [line for line in gateway.log.read_text().splitlines() if "connections to the database" in line]


async def power_on(site: Site, daemons: list[FakeDaemon], *, spread_s: float) -> float:
    """Switch daemons on within `spread_s`, and return how long it takes until all are connected."""

    async def switch_on(daemon: FakeDaemon) -> None:
        await asyncio.sleep(WORLD.dice.uniform(0, spread_s))
        await daemon.run()

    site.running += [asyncio.create_task(switch_on(daemon)) for daemon in daemons]
    return await site.all_connected(within_s=3 * WAIT_S)


async def hostile_nodes(site: Site, count: int) -> list[str]:
    """Join nodes for an attacker, and return the files with their certificates and keys."""
    pems = []
    for daemon in await site.join(count):
        pem = site.folder / f"{daemon.node_id}.pem"
        identity = site.identities[daemon.node_id]
        pem.write_bytes(identity.certificate_chain_pem + identity.private_key_pem)
        pems.append(str(pem))
    return pems


@dataclass
class GoodClient:
    """Says Hello on new connections, in turn for several nodes: a node may say it once a second."""

    site: Site
    gateway: GatewayProcess
    node_ids: list[str]
    patience_s: float
    answered_s: list[float] = field(default_factory=list)
    refused: list[str] = field(default_factory=list)

    async def run(self, done: asyncio.Event) -> None:
        """Go on until told, and end with an answer: one that is overdue counts."""
        for node_id in cycle(self.node_ids):
            if done.is_set():
                return
            began = time.monotonic()
            try:
                async with asyncio.timeout(self.patience_s):
                    await self._say_hello(node_id)
            except (CallEnded, CallRefused, DialFailed, TimeoutError) as error:
                self.refused.append(f"{type(error).__name__}: {error}")
            self.answered_s.append(time.monotonic() - began)
            await asyncio.sleep(PROBE_EVERY_S)

    async def _say_hello(self, node_id: str) -> None:
        hello = messages.Hello(
            node_id=node_id,
            role=messages.AGENT_ROLE_NODE,
            boot_id=f"boot-{node_id}",
            journal_id=f"journal-{node_id}",
            proto_min=1,
            proto_max=1,
            daemon_version="1.0.0",
            process_id="process",
        )
        connection = await over_tls(self.site.target(self.gateway.url, self.site.identities[node_id]), world=WORLD)()
        try:
            call = await connection.call(service.SESSION, {"x-bc-attempt": "0"})
            call.send(encode_message(messages.AgentFrame(hello=hello)))
            first = await call.receive()
            raise_for_status(call)
            assert first is not None
            assert decode_message(messages.ServerFrame, first).HasField("welcome")
        finally:
            connection.close()


async def attacked(
    site: Site,
    gateway: GatewayProcess,
    node_ids: list[str],
    flood: str,
    *,
    seconds: float,
    count: int,
    pems: list[str],
    apart: bool = False,
) -> tuple[GoodClient, dict[str, int]]:
    """Run a flood, with a good client beside it all the while. Unless `apart`, both have the same address."""
    source = "127.0.0.2" if apart else "127.0.0.1"
    attacker = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "tests.e2e.flooding", flood, str(gateway.port), str(seconds), str(count)),
        *(source, *pems),
        stdout=asyncio.subprocess.PIPE,
    )
    good = GoodClient(site, gateway, node_ids, patience_s=WAIT_S)
    done = asyncio.Event()
    probing = asyncio.create_task(good.run(done))
    try:
        async with asyncio.timeout(seconds + 2 * WAIT_S):
            out, _ = await attacker.communicate()
            done.set()
            await probing
    finally:
        probing.cancel()
        if attacker.returncode is None:
            attacker.kill()
            await attacker.wait()
    assert attacker.returncode == 0, f"the attacker of {flood} failed"
    return good, json.loads(out)
