"""A client that waits for one command learns of its end at once, and a busy gateway still sends few statements."""

import asyncio

from bettercompute.gateway import notifier
from bettercompute.store import channels, notifications


async def test_the_first_end_is_announced_at_once_and_the_next_ones_together(monkeypatch):
    sent = asyncio.Queue()
    monkeypatch.setattr(notifications, "notify", lambda _, names: sent.put(names[channels.FINISHED]))
    monkeypatch.setattr(notifier, "WINDOW_S", 3_600)
    announcer = notifier.Notifier(None)
    running = asyncio.create_task(announcer.run())
    announcer.commands_ended(["a"])
    assert await asyncio.wait_for(sent.get(), 30) == {"a"}
    for command_id in "bc":
        announcer.commands_ended([command_id])
        await asyncio.sleep(0)
    assert sent.empty()
    running.cancel()
    await announcer.notify()
    assert sent.get_nowait() == {"b", "c"}
