"""A rollout that drains played hosts, whose commands the test ends."""

from bettercompute.controllers.rollouts import RolloutController
from bettercompute.daemon.instances.migration.handover import RELEASED
from bettercompute.protocol import messages
from bettercompute.protocol.capabilities import SCRIPT
from bettercompute.store import instance_workflows


class Patching:
    def __init__(self, shop, hosts):
        self.shop, self.hosts = shop, hosts
        self.silent = []
        """The nodes that count as connected, but send no heartbeats."""

    async def begin(self, nodes=("h1", "h2"), *, who="admin", **fields):
        body = {"kind": "node.reboot", "nodes": list(nodes), "drain": True, **fields}
        self.path = "rollouts/" + (await self.shop.ask("POST", "rollouts", body, who=who))["rollout_id"]
        await self.work()

    async def work(self, *, after_s=0):
        if after_s:
            await self.shop.turn_to(self.shop.now_ms + 1000 * after_s)
            await self.shop.database.query(
                "UPDATE node_sessions s SET last_seen = compute_now() FROM nodes n WHERE n.node_id = s.node_id"
                " AND n.state = 'connected' AND s.last_seen IS NOT NULL AND n.node_id <> ALL ($1)",
                self.silent,
            )
        for _ in range(2):
            controller = RolloutController(self.shop.context)
            while await controller.reconcile():
                pass
            await self.shop.work()
        assert not (await self.shop.ask("GET", self.path))["step_error"]

    async def start_gateway(self, *, minutes_ago=60):
        """Let the only gateway have been up for this long."""
        await self.shop.database.query("DELETE FROM leases WHERE name = 'gw'")
        await self.shop.database.query(
            "INSERT INTO leases (name, token, started_at, expires_at, advertise_url, internal_url, version,"
            " stream_limit) VALUES ('gw', '', compute_now() - ms($1), compute_now() + interval '900 h', '', '', '', 1)",
            minutes_ago * 60_000,
        )

    async def finish_move(self, old, new):
        await self.hosts.sign(old, RELEASED)
        for node_id in (new, old):
            await self.hosts.sign(node_id)
        await self.work()

    async def sent(self):
        rows = await self.shop.database.query("SELECT node_id FROM commands WHERE kind = 'node.reboot' AND state = 1")
        return [row["node_id"] for row in rows]

    async def end_check(self, *checks, reason=""):
        """Return how many checks were waiting."""
        has_failed = reason or any(one.outcome == "failed" for one in checks)
        ended = await self.shop.database.query(
            "UPDATE commands SET state = $1, reason = $2, result = $3, finished_at = compute_now()"
            " WHERE kind = 'capacity.check' AND state = 1 RETURNING id",
            6 if has_failed else 5,
            reason,
            messages.CapacityCheckResult(checks=checks).SerializeToString(),
        )
        await self.work()
        return len(ended)

    async def end_command(self, state=5, *, passes_check=True):
        await self.shop.database.query(
            "UPDATE commands SET state = $1, finished_at = compute_now() WHERE kind = 'node.reboot' AND state = 1",
            state,
        )
        await self.work()
        if passes_check:
            await self.end_check()

    async def stop_web(self):
        """Leave h1 without a VM to migrate."""
        await self.shop.ask("POST", "instances/web/stop")
        await self.hosts.sign("h1")

    async def begin_script(self, nodes=("h1", "h2"), **fields):
        await self.shop.database.query("UPDATE node_sessions SET capabilities = capabilities || $1::text[]", [SCRIPT])
        await self.begin(nodes, kind="script.root", payload={"argv": ["patch"]}, **fields)

    async def scripts(self):
        rows = await self.shop.database.query("SELECT node_id FROM commands WHERE kind = 'script.root' AND state = 1")
        return [row["node_id"] for row in rows]

    async def end_script(self, node_id, state, reason=""):
        assert await self.shop.database.query(
            "UPDATE commands SET state = $2, reason = $3, finished_at = compute_now()"
            " WHERE node_id = $1 AND kind = 'script.root' AND state = 1 RETURNING id",
            node_id,
            state,
            reason,
        )
        await self.work()

    async def set_state(self, node_id, state):
        query = self.shop.database.query
        await query("UPDATE nodes SET state = $2, state_changed_at = compute_now() WHERE node_id = $1", node_id, state)
        if state != "connected":
            await query("UPDATE node_sessions SET disconnected_at = compute_now() WHERE node_id = $1", node_id)

    async def enabled(self):
        return [one["node_id"] for one in (await self.shop.ask("GET", "capacity"))["items"] if one["enabled"]]

    async def state(self):
        return (await self.shop.ask("GET", self.path))["state"]

    async def node(self, node_id="h1"):
        listed = (await self.shop.ask("GET", f"{self.path}/nodes"))["items"]
        return next(f"{one['state']} {one['reason']}: {one['message']}" for one in listed if one["node_id"] == node_id)

    async def moves(self):
        return len(await instance_workflows.open_ids(self.shop.database, types=["move"]))
