"""The daemon's sockets on the packages' Python, whose asyncio looks their address up again."""

import contextlib
from pathlib import Path

from bettercompute.daemon.status import local_socket


async def test_it_listens_although_another_thread_reuses_the_descriptor_in_its_address(tmp_path, monkeypatch):
    with contextlib.ExitStack() as files:
        monkeypatch.setattr(Path, "chmod", lambda *_: files.enter_context((tmp_path / "other").open("w")))
        async with await local_socket.serve(tmp_path, "bcd.sock", lambda _, writer: writer.close()) as server:
            assert server.is_serving()
