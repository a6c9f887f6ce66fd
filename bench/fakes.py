"""FakeDaemons over real TLS for the benches: a fleet of them, connected and looked after until the bench ends."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from functools import cache, partial

from bench.stack import BenchNode
from bettercompute.pki import certificates, keyfiles, signatures
from bettercompute.protocol import messages
from bettercompute.testing.fake_daemon import FakeDaemon
from bettercompute.testing.fake_dial import over_tls
from bettercompute.transport.streams import tune_garbage_collector
from bettercompute.world import World

# Dials at once: more than 64 pending Hellos are refused and would come back later.
CONNECTS_AT_ONCE = 32
CONNECT_S = 120.0

# The nodes of a fleet share one key.
_read_key = cache(partial(keyfiles.key_from_pem, name="the nodes' key"))


@contextlib.asynccontextmanager
async def connected_fleet(
    nodes: Sequence[BenchNode],
    *,
    world: World,
    limit_s: float = CONNECT_S,
    inventory: Mapping[str, bytes] | None = None,
    before_dialling: Callable[[], object] = lambda: None,
) -> AsyncIterator[list[FakeDaemon]]:
    """Give one connected FakeDaemon for each node, until the block ends. Each signs its status reports, as bcd does."""
    daemons = [
        FakeDaemon(
            node.node_id, dial=over_tls(node.target, world=world), world=world, sections=inventory, signer=_signer(node)
        )
        for node in nodes
    ]
    before_dialling()
    tasks: list[asyncio.Task[None]] = []
    waiting = iter(daemons)

    async def connect() -> None:
        for daemon in waiting:
            tasks.append(asyncio.create_task(daemon.run()))
            await daemon.connected()

    try:
        async with asyncio.timeout(limit_s), asyncio.TaskGroup() as group:
            for _ in range(CONNECTS_AT_ONCE):
                group.create_task(connect())
        # A pause of the bench's own collector, over all these objects, would be told as the gateway's.
        tune_garbage_collector()
        yield daemons
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _signer(node: BenchNode) -> Callable[[bytes], messages.Signature]:
    identity = node.target.identity
    assert identity is not None
    chain = certificates.chain_from_pem(identity.certificate_chain_pem)
    return partial(signatures.sign, _read_key(identity.private_key_pem), chain_der=chain)
