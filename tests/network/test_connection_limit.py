"""The event for an instance at its limit of connections. See docs/vms/firewall.md."""

from bettercompute.protocol import messages
from bettercompute.store import instances
from tests.event_payloads import documented_events, payloads_of  # noqa: F401 - a fixture
from tests.instances.made_up_hosts import host_room
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures


async def test_one_event_comes_each_time_that_an_instance_reaches_its_limit(shop):
    web = await shop.order("web")
    entry = (await instances.get(shop.database, web)).entry

    async def report(reason, message=""):
        await shop.turn_to(shop.now_ms + 60_000)
        status = messages.InstanceStatus(
            instance_id=web,
            allocation_id=entry.allocation_id,
            changed_at_ms=entry.changed_at_ms,
            state=entry.state,
            made=True,
            reason=reason,
            message=message,
        )
        await shop.signs("h1", status, at_ms=shop.now_ms, room=host_room(), knows_assignments=True)
        return await payloads_of(shop.database, "instance.connection-limit-reached")

    event = {"instanceId": web, "name": "web", "owner": "acme", "nodeId": "h1", "reason": "connection-limit"}
    assert await report("connection-limit") == [event]
    assert await report("connection-limit", "in other words") == [event]
    shown = await shop.ask("GET", "instances/web", who="acme")
    assert (shown["state"], shown["reason"]) == ("running", "connection-limit")
    assert "support can raise its limit" in shown["message"]
    assert await report("") == [event]
    assert await report("connection-limit") == [event, event]
