"""A provider with customers, on a calendar that the test turns. It plays the hosts; the API and the rest are real."""

import dataclasses
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import httpx
import pytest

from bettercompute.controllers.ledger import LedgerController, SuspensionsController, TrafficController
from bettercompute.protocol import capabilities, messages
from bettercompute.store import api_tokens, instances, nodes
from tests.instances.made_up_hosts import CLAIMED, FOR_IMPORTS, host_room
from tests.instances.streaming_site import Streaming
from tests.unit.api.conftest import context as api_context
from tests.unit.api.conftest import warm_app
from tests.unit.services.signing_site import context, folder, store

__all__ = ["api_context", "context", "folder", "shop", "store"]

GIB, HOUR_MS, DAY_MS = 1 << 30, 3_600_000, 86_400_000
# Always months ahead of the real clock, which certificates follow, so that no test passes only in December.
YEAR = (datetime.now(UTC) + timedelta(days=180)).year + 1
SMALL = {"name": "small", "vcpus": 1, "memory_bytes": GIB, "hourly": "0.008", "monthly": "5", "traffic_bytes": 10**12}
LARGE = {"name": "large", "vcpus": 4, "memory_bytes": 8 * GIB, "hourly": "0.031"}
CLAIMS = (
    *CLAIMED,
    *FOR_IMPORTS,
    capabilities.INSTANCE_BACKUP_CHAINS,
    capabilities.INSTANCE_SNAPSHOTS,
    capabilities.INSTANCE_SEED_OPTIONS,
    capabilities.INSTANCE_PASSWORD,
    capabilities.INSTANCE_RESCUE_KEYS,
)


def at(day, hour=0, minute=0, second=0, *, month=1):
    return int(datetime(YEAR, month, day, hour, minute, second, tzinfo=UTC).timestamp()) * 1000


class Shop(Streaming):
    """It is 1 January. acme and zeta have records and self-service tokens, and may order `small` and `large`."""

    async def prepare(self, served):
        self.app, self.tokens, self.sent_bytes = warm_app(served), {"admin": "admin"}, {}
        self.http = httpx.AsyncClient(transport=httpx.ASGITransport(app=self.app), base_url="http://api.test")
        sha256 = api_tokens.sha256_of("admin")
        await api_tokens.create(self.database, token_id="a", name="a-admin", sha256=sha256, role="admin", created_by="")
        async with self.database.transaction() as transaction:
            for node_id in ("h1", "h2"):
                wanted = capabilities.labels(CLAIMS)
                await nodes.change_labels(transaction, node_id=node_id, source=nodes.SYSTEM, wanted=wanted)
        await self.delete(self.web)
        await self.turn_to(at(1))
        for table in ("intervals", "ledger_state"):
            await self.database.query(f"DELETE FROM {table}")
        await self.database.query("INSERT INTO ledger_state DEFAULT VALUES")
        await self.ask("POST", "capacity/disable", {"node_ids": ["old"]})
        for plan in (SMALL, LARGE):
            await self.ask("POST", "plans", plan)
        for name in ("acme", "zeta"):
            await self.ask("POST", "customers", {"name": name, "plans": ["small", "large"]})
            await self.add_token(name, owner=name, self_service=True)

    def headers(self, who):
        return {"authorization": f"Bearer {self.tokens[who]}"}

    async def send(self, method, path, body=None, *, who="admin", **query):
        return await self.http.request(method, f"/v1/{path}", json=body, params=query, headers=self.headers(who))

    async def ask(self, method, path, body=None, **options):
        answer = await self.send(method, path, body, **options)
        assert answer.is_success, answer.text
        return answer.json() if answer.content else None

    async def refused(self, method, path, body=None, **options):
        """Return `REASON: SENTENCE`."""
        answer = await self.send(method, path, body, **options)
        assert answer.is_client_error, answer.text
        return f"{answer.json()['reason']}: {answer.json()['detail']}"

    async def add_token(self, name, *, who="admin", **fields):
        made = await self.ask("POST", "api-tokens", {"name": name, "role": "operator", **fields}, who=who)
        self.tokens[name] = made["token"]
        return made

    async def allow(self, name="acme", **quotas):
        await self.ask("PATCH", f"customers/{name}", {"quotas": quotas})

    async def order(self, name, *, plan="small", owner="acme", node_id="h1", runs=True, **fields):
        body = {"name": name, "image": "demo", "plan": plan, "owner": owner, "node_id": node_id, **fields}
        made = await self.ask("POST", "instances", body)
        if runs:
            await self.obeys(node_id)
        return made["instance_id"]

    async def excuse_silent_hosts(self):
        """Let orders go on after a restore, although a made-up host has not reported."""
        await self.database.query("UPDATE capacity SET unreported_after_ms = NULL")

    async def obeys(self, *node_ids, at_ms=None):
        """Let hosts sign that they have carried out every entry."""
        for node_id in node_ids or ("h1", "h2"):
            statuses = [
                messages.InstanceStatus(
                    instance_id=one.instance_id,
                    allocation_id=one.entry.allocation_id,
                    changed_at_ms=one.entry.changed_at_ms,
                    state=one.entry.state,
                    made=True,
                    import_closed=one.entry.imported.finished,
                    usage=messages.InstanceUsage(sent_bytes=self.sent_bytes.get(one.entry.allocation_id, 0)),
                )
                for one in await instances.of_host(self.database, node_id, statuses=())
            ]
            await self.signs(node_id, *statuses, at_ms=at_ms or self.now_ms, room=host_room(), knows_assignments=True)

    async def sends(self, instance_id, sent_bytes):
        key = (await instances.get(self.database, instance_id)).entry.allocation_id
        self.sent_bytes[key] = self.sent_bytes.get(key, 0) + sent_bytes

    async def close_days(self):
        for controller in (SuspensionsController(self.context), LedgerController(self.context)):
            while await controller.reconcile():
                pass

    async def check_traffic(self):
        controller = TrafficController(self.context)
        while await controller.reconcile():
            pass

    async def lines(self, **query):
        found, after = [], {}
        while True:
            page = await self.ask("GET", "ledger", limit=97, **query, **after)
            found += page["items"]
            if page["next"] is None:
                return found
            after = {"after": page["next"]}

    async def costs(self, owner="acme", **query):
        """Return a month's amounts by name and kind."""
        sums = {}
        for one in (await self.ask("GET", "ledger/costs", owner=owner, **query))["items"]:
            sums[one["name"], one["kind"]] = sums.get((one["name"], one["kind"]), 0) + Decimal(one["amount"])
        return sums


@pytest.fixture
async def shop(context, folder, store, api_context):
    # A world of its own, because `shop_restores.back_up` replaces the ids in it.
    made = await Shop.open(dataclasses.replace(context, world=dataclasses.replace(context.world)), folder, store)
    shared = {field.name: getattr(made.context, field.name) for field in dataclasses.fields(made.context)}
    await made.prepare(dataclasses.replace(api_context, **shared, secrets=store))
    yield made
    await made.http.aclose()
