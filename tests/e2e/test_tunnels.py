"""A terminal from the API through a real gateway to a real bcd: recorded, listed, and ended with its programs."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from bettercompute.cli.tunnel_client import ClientTunnel, open_tunnel
from bettercompute.protocol.tunnel_frames import Closed
from bettercompute.protocol.tunnel_requests import ExecRequest, TerminalSize
from bettercompute.server.config import TunnelsSection
from tests.e2e.conftest import until
from tests.e2e.in_process import Site
from tests.e2e.in_process import in_process_site as in_process_site  # noqa: PLC0414 - a fixture

WAIT_S = 60
SHELL = ExecRequest(argv=("sh", "-c", "echo pid $$.; exec sleep 600"), terminal=TerminalSize(24, 80), why="a test")


async def shown_pid(tunnel: ClientTunnel) -> int:
    """Return the process id that the program prints."""
    text = b""
    while b"." not in text:
        frame = await tunnel.receive()
        assert not isinstance(frame, Closed), frame
        text += frame.data
    return int(text.split()[1].rstrip(b"."))


def lives(pid: int) -> bool:
    return Path(f"/proc/{pid}").exists()


def recorded(path: str) -> list[Any]:
    return [json.loads(line) for line in Path(path).read_text().splitlines()]


def ended(site: Site, tunnel_id: str) -> Any:
    """Return the record of a tunnel once it has ended."""
    with site.api() as api:
        return until(
            lambda: (found := api.get(f"/v1/tunnels/{tunnel_id}"))["state"] == "ended" and found,
            what="the end of the tunnel",
        )


@pytest.mark.parametrize(
    ("order", "reason"), [(("tunnels", "end"), "ended"), (("nodes", "lock", "n1", "--reason", "repair"), "node-locked")]
)
async def test_an_order_ends_a_recorded_terminal_on_the_host(in_process_site: Site, order, reason) -> None:
    site = in_process_site
    recordings = site.folder / "recordings"
    site.config = site.config.model_copy(update={"tunnels": TunnelsSection(recordings=str(recordings))})
    await site.restart()
    await site.join("n1")
    await site.all_run()
    async with asyncio.timeout(WAIT_S):
        with site.api() as api:
            tunnel = await open_tunnel(api, "n1", SHELL)
            assert isinstance(tunnel, ClientTunnel)
            pid = await shown_pid(tunnel)
            assert lives(pid)
            [found] = (await site.ask("get", "/v1/tunnels", open=True))["items"]
            ids = [found["tunnel_id"]] if reason == "ended" else []
            code, _, told = await site.run(*order, *ids)
            assert code == 0, told
            while not isinstance(frame := await tunnel.receive(), Closed):
                pass
            assert (frame.exit_code, frame.reason) == (255, reason)
            tunnel.close()
        await asyncio.to_thread(until, lambda: not lives(pid), what="the end of the program")
        found = await asyncio.to_thread(ended, site, found["tunnel_id"])
    assert (found["why"], found["reason"], found["recording_problem"]) == ("a test", reason, "")
    header, *events = recorded(found["recording"])
    assert (header["width"], header["height"]) == (80, 24)
    assert "pid" in "".join(event[2] for event in events)
