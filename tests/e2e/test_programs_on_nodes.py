"""Programs on a node through the whole control plane, from the command line to the program and back."""

from __future__ import annotations

import asyncio

import pytest

from bettercompute.cli.tunnel_client import ClientTunnel, open_tunnel
from bettercompute.protocol.tunnel_frames import Closed
from bettercompute.protocol.tunnel_requests import ExecRequest
from tests.e2e.in_process import Site
from tests.e2e.in_process import in_process_site as in_process_site  # noqa: PLC0414 - a fixture

CERTIFICATE_S = 12
WAIT_S = 120


async def echoes(tunnel: ClientTunnel, text: bytes) -> None:
    """Send through `cat` and read the same again."""
    await tunnel.send(text)
    answer = b""
    async with asyncio.timeout(WAIT_S):
        while len(answer) < len(text):
            frame = await tunnel.receive()
            assert not isinstance(frame, Closed), frame
            answer += frame.data
    assert answer == text


@pytest.mark.long
async def test_a_program_outlives_the_certificate_under_which_it_began(in_process_site: Site) -> None:
    site = in_process_site
    pki = site.config.pki.model_copy(update={"node_certificate_s": CERTIFICATE_S})
    site.config = site.config.model_copy(update={"pki": pki})
    await site.restart()
    node = await site.join("n1")
    await site.all_run()
    assert node.running is not None
    with site.api() as api:
        tunnel = await open_tunnel(api, "n1", ExecRequest(argv=("cat",)))
        assert isinstance(tunnel, ClientTunnel)
        await echoes(tunnel, b"before")
        serials = {node.running[0].node.identity.present.record.certificate_serial}
        async with asyncio.timeout(WAIT_S):
            while len(serials) < 4:  # so the first certificate has expired, too
                await asyncio.sleep(0.5)
                serials.add(node.running[0].node.identity.present.record.certificate_serial)
        await site.all_run()  # the session has moved on
        await echoes(tunnel, b"after")
        tunnel.end_input()
        async with asyncio.timeout(WAIT_S):
            closed = await tunnel.receive()
        assert isinstance(closed, Closed)
        assert closed.exit_code == 0
        tunnel.close()


@pytest.mark.long
async def test_output_comes_whole_ten_times_of_ten(in_process_site: Site) -> None:
    await in_process_site.join("n1")
    await in_process_site.all_run()
    expected = "".join(f"{number}\n" for number in range(1, 2_000_001))
    for _ in range(10):
        code, printed, told = await in_process_site.run("exec", "-n", "n1", "--", "seq", "1", "2000000")
        assert (code, told) == (0, "")
        assert printed == expected
