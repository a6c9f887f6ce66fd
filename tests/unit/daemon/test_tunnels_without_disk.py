"""A node whose journal cannot be written stays connected and opens shells, and still takes each ticket once."""

import asyncio

import pytest

from bettercompute.daemon.journal.database import JournalDatabase
from bettercompute.daemon.journal.records import JournalFullError
from bettercompute.daemon.session import driver
from bettercompute.daemon.spec import reconciler
from bettercompute.daemon.tunnels import optional_writes, used_tickets
from bettercompute.protocol import messages
from bettercompute.protocol.tunnel_requests import ExecRequest
from tests.unit.daemon.tunnel_bench import BOUND_S, bench_in

SHELL = ExecRequest(argv=("echo", "in"))


@pytest.fixture
def disk(monkeypatch):
    """Returns the patch that makes the disk read-only when it is applied."""
    monkeypatch.setattr(optional_writes, "_PATIENCE_S", 0.05)
    monkeypatch.setattr(driver, "_BOOKKEEPING_WAIT_S", 0.05)
    monkeypatch.setattr(reconciler, "_FIRST_KEYS_WAIT_S", 0.05)

    def refuse(*_):
        raise JournalFullError("attempt to write a readonly database", disk=True)

    with pytest.MonkeyPatch.context() as patch:
        yield patch, lambda: patch.setattr(JournalDatabase, "apply", refuse)


async def test_the_first_shell_ever_opens_even_after_a_reconnect(tmp_path, disk, monkeypatch):
    bench = bench_in(tmp_path)
    monkeypatch.setattr(used_tickets, "_BEFORE_START_S", 2)
    monkeypatch.setattr(bench, "opened", bench.connected)
    async with asyncio.timeout(BOUND_S), bench.running():
        await bench.session.frame("status")
        disk[1]()
        bench.session.send(drain=messages.Drain(reconnect_after_ms=0))
        await bench.connected()
        await bench.publish()
        output, _, closed = await (await bench.open(SHELL)).rest()
    assert (output, closed) == (b"in\n", messages.TunnelClosed())


async def test_a_ticket_without_a_record_is_refused_by_this_process_and_the_next(tmp_path, disk, monkeypatch):
    bench = bench_in(tmp_path)
    monkeypatch.setattr(used_tickets, "_BEFORE_START_S", 2)
    async with asyncio.timeout(BOUND_S):
        async with bench.running():
            disk[1]()
            ticket = bench.ticket(SHELL)
            bench.ask(ticket)
            (await bench.gateway.tunnels.get()).finish(0)
            bench.ask(ticket)
            assert await bench.refusals() == {"used": 1}
        disk[0].undo()
        async with bench.running():
            bench.ask(ticket)
            assert await bench.refusals() == {"expired": 1}
    assert bench.gateway.tunnels.empty()
