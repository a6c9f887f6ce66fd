"""A handler as docs/internals/extending.md of the first release shows it, which also uses the rest of its context."""

from __future__ import annotations

from bettercompute.daemon.handlers import Handler, HandlerContext, HandlerFailed
from bettercompute.protocol import messages


class HostPing:
    kind = "example.ping"

    async def run(self, context: HandlerContext) -> bytes:
        payload = context.payload
        assert isinstance(payload, messages.InventoryRefreshPayload), "the row names the payload"
        for done, host in enumerate(payload.sections):
            await context.progress(f"pinging {host}", 100 * done // len(payload.sections))
            outcome = await context.run_program(
                ["echo", "pong", host],
                environment={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"},
                timeout_ms=5_000,
                limit_bytes=4_096,
                live=True,
            )
            if outcome.timed_out or outcome.exit_code:
                raise HandlerFailed("unreachable", f"{host} did not answer")
        assert (context.command_id, context.kind, context.attempt) == ("c1", "example.ping", 1)
        assert context.state_dir.is_dir()
        assert context.config.facts.facts_dir is context.config.value.facts.facts_dir is None
        assert context.world.ids.uuid7()
        assert not context.cancelled.is_set()
        assert not context.unrepeatable_running()
        await context.output(b"done\n")
        await context.send_sections(dict(context.held_sections()))
        return messages.InventoryRefreshResult().SerializeToString()


HANDLER: Handler = HostPing()
