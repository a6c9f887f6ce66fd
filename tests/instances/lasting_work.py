"""Each kind of work that outlives its request, begun and left just before the step that would change something.

Nodes are only rows. The services, the controllers and the statement that dispatches commands are real.
"""

from dataclasses import replace
from unittest.mock import patch

from bettercompute.controllers.backup_plans import BackupPlansController
from bettercompute.controllers.instance_workflows import InstanceWorkflowsController
from bettercompute.controllers.pools import PoolsController
from bettercompute.object_storage import Store
from bettercompute.protocol import capabilities, messages
from bettercompute.services import rollouts, termination
from bettercompute.services.backups import backups, plans
from bettercompute.services.commands.enqueue import EnqueueRequest, enqueue_in
from bettercompute.services.commands.targets import Targets
from bettercompute.services.customers import accounts
from bettercompute.services.instances import lifecycle, orders
from bettercompute.services.machines.requests import Action, MachineRequest, WipeLevel
from bettercompute.services.migration import drains, live_moves, moves
from bettercompute.services.migration.relocation import Destination
from bettercompute.services.network import firewall_updates, firewalls, floating_addresses, networks
from bettercompute.store import commands, controller_runs, delivery, instance_workflows, instances, pools
from bettercompute.store import drains as stored_drains
from bettercompute.store.networks import Network
from bettercompute.store.sessions import SessionKey
from bettercompute.vms.changes import Settings
from bettercompute.vms.network.addresses import parse_range
from bettercompute.vms.network.firewalls import Change
from bettercompute.workflows.backup_plans import Plan
from tests.contract.gateway import seed
from tests.contract.gateway.seed import demand
from tests.instances.made_up_hosts import CLAIMED, add_host, add_node, host_room
from tests.instances.reporting_plane import RUNNING, Plane, status
from tests.unit.controllers import upgrade_bench
from tests.unit.controllers.made_up_rack import AGENT

GOES, WAITS, ENDS = "goes on", "waits", "ends"


class Work:
    """`begin` asks for the work, and `play` lets everything run and says what has become of it."""

    node_id, role = "h1", "node"
    """The node that an interruption hits."""
    kind = "inventory.refresh"
    """The kind that a pause names."""

    def __init__(self, name, rack):
        self.name, self.rack, self.database = name, rack, rack.database
        self.context = replace(rack.context, backup_store=Store(url="https://store.invalid/b"))


class Command(Work):
    key = SessionKey(node_id="h1", session_id="first", epoch=1)

    async def begin(self, caller):
        await add_node(self.database, "h1")
        await seed.add_lease(self.database, left_s=3_600)
        await seed.connect_node(self.database, self.key)
        request = EnqueueRequest(kind=self.kind, payload={}, targets=Targets(node_ids=["h1"]), asked_by=caller)
        async with self.database.transaction() as transaction:
            [self.command] = (await enqueue_in(self.context, transaction, request)).commands

    async def play(self):
        await self.database.query("UPDATE leases SET retired_at = NULL, expires_at = compute_now() + interval '1 hour'")
        await delivery.dispatch(self.database, [demand(self.key)], lease=seed.LEASE)
        state = (await commands.get(self.database, command_id=self.command.id)).state
        return {"DISPATCHED": GOES, "PENDING": WAITS, "CANCELLED": ENDS}[state.name]


class Rollout(Work):
    async def begin(self, caller):
        await add_node(self.database, "h1")
        spec = messages.NodeSpec(daemon=messages.DaemonSection(log_level="debug"))
        change = {
            "command": {"kind": self.kind},
            "drain": {"kind": self.kind, "drain": True},
            "spec": {"spec": spec},
            "follow": {"spec": spec, "follow": True},
            "upgrade": {"version": "9.0.0"},
        }[self.name.removesuffix("-first")]
        if self.name == "upgrade":
            self.kind = "daemon.upgrade"
            await upgrade_bench.report(self.context, "x86_64", "h1")
            await upgrade_bench.add(self.context)
        targets = Targets(node_ids=None if self.name == "follow" else ["h1"])
        request = rollouts.RolloutRequest(targets=targets, asked_by=caller, max_concurrency="100%", **change)
        await rollouts.begin(self.context, request)

    async def play(self):
        await self.rack.control()
        [row] = await self.database.query("SELECT state FROM workflows WHERE subject = 'h1'")
        return {"running": GOES, "waiting": WAITS, "cancelled": ENDS}[row["state"]]


class MachineWorkflow(Work):
    node_id, role, kind = AGENT, "site", "boot.kexec"

    async def begin(self, caller):
        await self.rack.assume_inspected()
        asked = {"deploy": {"image": "demo", "disks": ["smallest"]}, "wipe": {"wipe_level": WipeLevel.CLEAR}}.get(
            self.name, {}
        )
        machines = MachineRequest(action=Action(self.name), names=["m1"], **asked)
        request = rollouts.RolloutRequest(machines=machines, targets=Targets(node_ids=None), asked_by=caller)
        await rollouts.begin(self.context, request)
        await self.rack.control()
        await self.rack.daemons_act()
        await self.rack.control()
        assert await self.rack.outcome() == ("inspected", "boot")

    async def play(self):
        await self.rack.play()
        outcome = {"succeeded": GOES, "running": WAITS, "cancelled": ENDS}[(await self.rack.latest()).state]
        assert outcome == GOES or not {"disk.wipe", "deploy.image"} & set(self.rack.machines["m1"].story)
        return outcome


class OnInstance(Work):
    kind, claimed = "instance.snapshot", CLAIMED
    link = None

    async def begin(self, caller, names=("web",)):
        self.plane = Plane(self.database)
        for node_id in ("h1", "h2"):
            await add_host(self.database, node_id, claimed=self.claimed)
        self.instance_id, *_ = [(await self.create(name)).instance_id for name in names]
        await self.hosts_obey()
        async with self.database.transaction() as transaction:
            await self.request(transaction, await self.instance(), caller)

    async def create(self, name):
        return await self.plane.create(name, "h1")

    async def instance(self):
        return await instances.get(self.database, self.instance_id)

    async def workflow(self):
        return (await instance_workflows.latest(self.database, [self.instance_id])).get(self.instance_id)

    async def hosts_obey(self, **fields):
        for row in await self.database.query("SELECT node_id FROM nodes WHERE role = 'node' AND state = 'connected'"):
            held = await instances.of_host(self.database, row["node_id"], statuses=())
            statuses = [status(one.entry, one.entry.state, made=True) for one in held]
            (room := host_room()).MergeFrom(messages.HostRoom(link=self.link))
            await self.plane.signs(row["node_id"], *statuses, room=room, knows_assignments=True, **fields)

    async def control(self):
        controller = InstanceWorkflowsController(self.context)
        while await controller.reconcile():
            pass

    async def play(self):
        await self.hosts_obey()
        await self.control()
        return await self.outcome()

    async def outcome(self):
        workflow = await self.workflow()
        if await self.database.query("SELECT FROM commands WHERE kind = $1", self.kind):
            return GOES
        assert workflow.reason not in ("", "controller-failed"), workflow
        if workflow.state == "running":
            return WAITS
        assert (await self.instance()).entry.state == messages.INSTANCE_STATE_RUNNING
        return ENDS


class Backup(OnInstance):
    async def request(self, transaction, instance, caller):
        await backups.begin(self.context, transaction, instance, asked_by=caller, keep=1)


class PlannedBackup(OnInstance):
    claimed = (*CLAIMED, capabilities.INSTANCE_BACKUP_CHAINS)

    async def request(self, transaction, instance, caller):
        await plans.add(self.context, transaction, Plan(name="nightly", store=""), asked_by=caller)
        await plans.assign(self.context, transaction, instance, "nightly", asked_by=caller)

    async def control(self):
        await self.database.query("UPDATE planned_instances SET due_at = compute_now(), try_at = compute_now()")
        await BackupPlansController(self.context).reconcile()
        await super().control()

    async def outcome(self):
        return await super().outcome() if await self.workflow() else WAITS


class Move(OnInstance):
    async def request(self, transaction, instance, caller):
        await moves.begin(self.context, transaction, instance, Destination(), asked_by=caller)


class MoveOnto(Move):
    node_id = "h2"


class LiveMove(OnInstance):
    claimed = (*CLAIMED, capabilities.INSTANCE_LIVE_MOVE)
    link = messages.HostLink(public_key=bytes(32), endpoint="192.0.2.1:51871")

    async def request(self, transaction, instance, caller):
        await live_moves.begin(self.context, transaction, instance, Destination(), asked_by=caller)

    async def outcome(self):
        workflow = await self.workflow()
        if workflow.state != "running" or workflow.step == "returning":
            return ENDS
        return WAITS if workflow.reason else GOES


class PooledMove(Move):
    """A cold migration within a pool, which waits for the new host's keys. The agent makes those that it is sent."""

    kind, claimed = "storage.disk", (*CLAIMED, capabilities.INSTANCE_POOLS)
    agent = SessionKey(node_id="s1", session_id="first", epoch=1)

    async def create(self, name):
        await add_node(self.database, "s1", role="storage")
        await seed.add_lease(self.database, left_s=3_600)
        await seed.connect_node(self.database, self.agent)
        async with self.database.transaction() as transaction:
            terms = {"ceph_pool": "fast", "agents": ["s1"], "size_bytes": 1 << 40, "failover": False}
            await pools.insert(transaction, "fast", **terms, seal_to=bytes(32), created_by="test")
            signed = messages.StorageStatusResult(fsid="ceph", monitors=["192.0.2.9:3300"], fullness="ok")
            await pools.set_status(transaction, "fast", signed)
            for number in (1, 2):
                await pools.put_host(transaction, "fast", node_id=f"h{number}", address=f"192.0.2.{number}")
        made = await self.plane.create(name, "h1", pool="fast")
        await self.make_keys()
        await self.hosts_obey()
        return made

    async def make_keys(self):
        await self.database.query(
            "UPDATE pool_disks SET signed_serial = serial, image_id = '1', made_bytes = size_bytes"
        )
        await self.database.query("UPDATE pool_attachments SET sealed_key = 'sealed'")

    async def control(self):
        await self.database.query("UPDATE leases SET retired_at = NULL, expires_at = compute_now() + interval '1 hour'")
        await PoolsController(self.context).reconcile()
        wanted = demand(self.agent)
        wanted = replace(wanted, lanes=(replace(wanted.lanes[0], lane=messages.LANE_SCRIPT),))
        await delivery.dispatch(self.database, [wanted], lease=seed.LEASE)
        if await self.database.query("SELECT FROM commands WHERE kind = $1 AND state = 2", self.kind):
            await self.make_keys()
        await super().control()

    async def outcome(self):
        workflow, is_untouched = await self.workflow(), (await self.instance()).entry.state == RUNNING
        if workflow.state == "running" and workflow.step != "preparing":
            return GOES
        assert is_untouched
        return WAITS if workflow.state == "running" else ENDS


class Drain(OnInstance):
    async def request(self, transaction, instance, caller):
        await drains.begin(self.context, transaction, instance.node_id, asked_by=caller)

    async def outcome(self):
        if await self.workflow():
            return GOES
        return WAITS if await stored_drains.get(self.database, "h1") else ENDS


class Address(OnInstance):
    """A floating address is passed from `web` to `standby`, and their host has not confirmed the release yet."""

    claimed = (*CLAIMED, capabilities.INSTANCE_ADDRESSES)

    async def begin(self, caller):
        await super().begin(caller)
        self.standby = await self.plane.create("standby", "h1")
        await self.hosts_obey()
        async with self.database.transaction() as transaction:
            asker = replace(self.plane.asker, name=caller)
            await floating_addresses.assign(asker, transaction, self.address, self.standby)

    async def request(self, transaction, instance, caller):
        asker = replace(self.plane.asker, name=caller)
        public = Network(name="public", ranges=[parse_range("203.0.113.8/29")])
        await networks.add(self.context, transaction, public, added_by="test")
        self.address = await floating_addresses.add(asker, transaction, "ip", owner="", network=None, version=4)
        await floating_addresses.assign(asker, transaction, self.address, instance)

    async def play(self):
        await self.hosts_obey()
        await self.plane.controller.reconcile()
        is_given = bool((await instances.get(self.database, self.standby.instance_id)).entry.floating_addresses)
        state = (await instance_workflows.latest_of(self.database, [self.address.subject]))[self.address.subject].state
        return {("succeeded", True): GOES, ("running", False): WAITS, ("failed", False): ENDS}[state, is_given]


class Termination(OnInstance):
    """The instance's deletion is still to come, as in an account with many."""

    async def create(self, name):
        return await self.plane.create(name, "h1", owner="acme")

    async def request(self, transaction, _instance, caller):
        await accounts.add(self.context, transaction, "acme", plans=[], limits={}, asked_by="test")
        with patch.object(termination, "_THINGS_MAX", 0):
            await termination.request(replace(self.plane.asker, name=caller), transaction, "acme", keep_backups_days=7)

    async def repeat(self):
        async with self.database.transaction() as transaction:
            await termination.request(self.plane.asker, transaction, "acme", keep_backups_days=7)

    async def play(self):
        await InstanceWorkflowsController(self.context).reconcile()
        return GOES if (await self.instance()).entry.state == messages.INSTANCE_STATE_DELETED else WAITS


class PaidChange(OnInstance):
    """The end of a suspension was stored while the account was suspended too, and that has just been resumed."""

    async def create(self, name):
        return await self.plane.create(name, "h1", owner="acme")

    async def request(self, transaction, instance, caller):
        asker = replace(self.plane.asker, name=caller)
        await accounts.add(self.context, transaction, "acme", plans=[], limits={}, asked_by="test")
        instance = await lifecycle.update(asker, transaction, instance, Settings(suspended=True))
        await accounts.set_suspended(self.context, transaction, "acme", suspended=True, why="", asked_by="test")
        with patch.object(orders, "RETRY_MS", 0):
            await orders.request(asker, transaction, instance, {"suspended": False})
        assert await orders.states(transaction) == [orders.BLOCKED]
        await accounts.set_suspended(self.context, transaction, "acme", suspended=False, why="", asked_by="test")

    async def repeat(self):
        instance = await self.instance()
        async with self.database.transaction() as transaction:
            await orders.request(self.plane.asker, transaction, instance, {"suspended": False})

    async def play(self):
        await InstanceWorkflowsController(self.context).reconcile()
        is_suspended = (await self.instance()).entry.suspended
        return {(False,): GOES, (True, orders.BLOCKED): WAITS}[is_suspended, *await orders.states(self.database)]


class FirewallChange(OnInstance):
    """A firewall has got a rule, and has too many members for the request to write them."""

    async def request(self, transaction, instance, caller):
        asker = replace(self.plane.asker, name=caller)
        firewall = await firewalls.add(asker, transaction, Change(name="web"), owner="")
        await lifecycle.update(asker, transaction, instance, Settings(firewalls=["web"]))
        with patch.object(firewall_updates, "MEMBERS_AT_ONCE", 0):
            await firewalls.change(asker, transaction, firewall, Change(rules=[("tcp/8080", None)]))
        assert not await self.has_rule(transaction)

    async def hosts_report(self):
        """Sign reports that are newer than the restore, and skip the wait for the next try."""
        await self.database.query("UPDATE node_status SET attested_at = compute_now()")
        await self.hosts_obey(at_ms=await controller_runs.now_ms(self.database))
        await self.database.query("UPDATE firewall_members SET retry_at = NULL")
        await self.database.query("UPDATE firewall_updates SET due_at = compute_now()")

    async def has_rule(self, queries):
        rules = (await instances.get(queries, self.instance_id)).entry.network_policy.ingress
        return any(rule.port_min == 8080 for rule in rules)

    async def play(self):
        await self.hosts_obey()
        while await self.plane.controller.reconcile():
            pass
        if await self.has_rule(self.database):
            return GOES
        return WAITS if await self.database.query("TABLE firewall_updates") else ENDS
