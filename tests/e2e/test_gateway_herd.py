"""A power-on herd against one gateway, over real TLS: everybody in, and nobody refused more than twice.

`bench/overload.py` measures how soon.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from bettercompute.protocol.statuses import Reason
from bettercompute.testing.fake_dial import over_tls
from bettercompute.transport.dialing import DialFailed, DialKind
from bettercompute.transport.limits import DEFAULT_LIMITS
from tests.e2e.gateways import WAIT_S, WORLD, Site, open_site
from tests.e2e.overload import bystanders, held, power_on

REFUSALS_MAX = 2


@pytest.fixture
async def site(tmp_path: Path, dsn: str) -> AsyncIterator[Site]:
    async with open_site(tmp_path, dsn) as site:
        yield site


def patient_dial(target):
    """Wait for a handshake however long it takes. The gateway drops what has waited `queued_ms`, so then dial again."""
    dial = over_tls(replace(target, timeout_s=WAIT_S), world=WORLD)

    async def patiently():
        while True:
            began = time.monotonic()
            try:
                return await dial()
            except DialFailed:
                if time.monotonic() - began < DEFAULT_LIMITS.queued_ms / 1000:
                    raise

    return patiently


@pytest.mark.parametrize(
    ("nodes", "rate_per_s", "spread_s", "cores"),
    [
        pytest.param(90, 30, 0.0, None, id="small"),
        pytest.param(1_000, 100, 0.0, None, marks=pytest.mark.long, id="at-once-free"),
        pytest.param(1_000, 100, 5.0, None, marks=pytest.mark.long, id="spread-free"),
        pytest.param(1_000, 100, 0.0, 1 / 3, marks=pytest.mark.long, id="at-once-held"),
        pytest.param(1_000, 100, 5.0, 1 / 3, marks=pytest.mark.long, id="spread-held"),
    ],
)
async def test_a_herd_is_let_in_at_the_buckets_rate(
    site: Site, nodes: int, rate_per_s: int, spread_s: float, cores: float | None
) -> None:
    gateway = site.add_gateway("herd", handshakes_per_s=rate_per_s)
    await gateway.start()

    def dial(identity):
        target = site.target(gateway.url, identity)
        # Beside other tests the handshakes take longer than a daemon waits. Only a held gateway is to meet that limit.
        return over_tls(target, world=WORLD) if cores else patient_dial(target)

    daemons = await site.join(nodes, dial=dial)
    async with bystanders(site, gateway):
        with held(gateway, cores=cores):
            await power_on(site, daemons, spread_s=spread_s)
    refusals = [sum(ended.status is not None for ended in daemon.endings) for daemon in daemons]
    reasons = Counter(ended.reason for daemon in daemons for ended in daemon.endings)
    # A daemon ends its own dial after 20 s, and a third of a core may need longer for all handshakes.
    assert set(reasons) <= {Reason.HANDSHAKES, Reason.HELLOS, *([DialKind.TIMEOUT] if cores else [])}, reasons
    assert max(refusals) <= REFUSALS_MAX, reasons
    assert all(daemon.welcomes == 1 for daemon in daemons)
    await site.until_agreed()
    await site.assert_no_clones()
