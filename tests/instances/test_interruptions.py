"""Every kind of lasting work against every interruption, as docs/reference/interruptions.md promises."""

import json
import pkgutil

import pytest

from bettercompute import controllers
from bettercompute.controllers import instance_workflows, instances
from bettercompute.errors import Refused
from bettercompute.services import api_tokens, dispatch_pauses, nodes, recovery, rollouts, users
from bettercompute.services.instances import lifecycle
from bettercompute.services.migration import moves
from bettercompute.services.workflow_types import WORK
from bettercompute.store import dumps, images
from bettercompute.store.api_tokens import Login
from bettercompute.store.users import Account, Rights
from bettercompute.vms.changes import Settings
from tests.instances.lasting_storage import Failover, ForcedFence, OnAgent, PoolDisk, Restart
from tests.instances.lasting_work import (
    ENDS,
    GOES,
    WAITS,
    Address,
    Backup,
    Command,
    Drain,
    FirewallChange,
    LiveMove,
    MachineWorkflow,
    Move,
    MoveOnto,
    PaidChange,
    PlannedBackup,
    PooledMove,
    Rollout,
    Termination,
)
from tests.instances.made_up_hosts import add_host
from tests.unit.controllers.made_up_rack import MadeUpRack

TOKEN, USER = "cron", "user/ops@example.com"


async def revoked_token(work, dsn):
    return await api_tokens.revoke(work.context, name=TOKEN, revoked_by="admin")


async def revoked_user(work, dsn):
    await users.revoke(work.context, name=USER, revoked_by="admin")


async def kept_work(work, dsn):
    await api_tokens.revoke(work.context, name=TOKEN, revoked_by="admin", keep_work=True)


async def expired_token(work, dsn):
    await work.database.query("UPDATE api_tokens SET expires_at = compute_now()")


async def pause(work, dsn):
    await dispatch_pauses.pause(work.context, reason="incident", paused_by="admin")


async def pause_of_kind(work, dsn):
    await dispatch_pauses.pause(work.context, kind=work.kind, reason="incident", paused_by="admin")


async def restore(work, dsn):
    await dumps.finish_restore(dsn, restored=(await dumps.inspect(dsn)).server)


async def revoked_node(work, dsn):
    await nodes.revoke(work.context, node_id=work.node_id, revoked_by="admin")
    await work.rack.disconnect(work.node_id)


async def replaced_node(work, dsn):
    await work.rack.connect(work.node_id, role=work.role)


# fmt: off
INTERRUPTIONS = (
    revoked_token, revoked_user, kept_work, expired_token, pause, pause_of_kind, restore, revoked_node, replaced_node,
)
TABLE = {
    #                               token  user   kept   expiry pause  kind   restore node  replaced
    "run":       (Command,         (ENDS,  ENDS,  GOES,  GOES,  WAITS, WAITS, WAITS, ENDS,  GOES)),
    "command":   (Rollout,         (WAITS, WAITS, WAITS, WAITS, WAITS, WAITS, WAITS, WAITS, GOES)),
    "drain-first":
                 (Rollout,         (WAITS, WAITS, WAITS, WAITS, WAITS, WAITS, WAITS, WAITS, GOES)),
    "upgrade":   (Rollout,         (WAITS, WAITS, WAITS, WAITS, WAITS, WAITS, WAITS, WAITS, GOES)),
    "spec":      (Rollout,         (WAITS, WAITS, WAITS, WAITS, WAITS, GOES,  WAITS, WAITS, GOES)),
    "follow":    (Rollout,         (WAITS, WAITS, WAITS, WAITS, WAITS, GOES,  WAITS, WAITS, GOES)),
    "inspect":   (MachineWorkflow, (ENDS,  ENDS,  ENDS,  ENDS,  WAITS, WAITS, WAITS, WAITS, GOES)),
    "check":     (MachineWorkflow, (ENDS,  ENDS,  ENDS,  ENDS,  WAITS, WAITS, WAITS, WAITS, GOES)),
    "deploy":    (MachineWorkflow, (ENDS,  ENDS,  ENDS,  ENDS,  WAITS, WAITS, WAITS, WAITS, GOES)),
    "wipe":      (MachineWorkflow, (ENDS,  ENDS,  ENDS,  ENDS,  WAITS, WAITS, WAITS, WAITS, GOES)),
    "backup":    (Backup,          (ENDS,  ENDS,  GOES,  GOES,  GOES,  WAITS, WAITS, ENDS,  ENDS)),
    "planned-backup":
                 (PlannedBackup,   (GOES,  GOES,  GOES,  GOES,  WAITS, WAITS, GOES,  WAITS, GOES)),
    "move":      (Move,            (ENDS,  ENDS,  GOES,  GOES,  GOES,  ENDS,  WAITS, ENDS,  ENDS)),
    "move-onto": (MoveOnto,        (ENDS,  ENDS,  GOES,  GOES,  GOES,  ENDS,  WAITS, ENDS,  ENDS)),
    "live-move": (LiveMove,        (ENDS,  ENDS,  GOES,  GOES,  GOES,  GOES,  WAITS, ENDS,  ENDS)),
    "pooled-move":
                 (PooledMove,      (ENDS,  ENDS,  GOES,  GOES,  WAITS, WAITS, WAITS, ENDS,  ENDS)),
    "drain":     (Drain,           (ENDS,  ENDS,  ENDS,  ENDS,  WAITS, WAITS, WAITS, ENDS,  ENDS)),
    "address":   (Address,         (ENDS,  ENDS,  GOES,  GOES,  GOES,  GOES,  ENDS,  WAITS, GOES)),
    "order":     (PaidChange,      (WAITS, WAITS, GOES,  GOES,  GOES,  GOES,  WAITS, GOES,  GOES)),
    "termination":
                 (Termination,     (WAITS, WAITS, GOES,  GOES,  GOES,  GOES,  WAITS, GOES,  GOES)),
    "firewall":  (FirewallChange,  (GOES,  GOES,  GOES,  GOES,  GOES,  GOES,  WAITS, GOES,  GOES)),
    "pool-disk": (PoolDisk,        (GOES,  GOES,  GOES,  GOES,  WAITS, WAITS, WAITS, WAITS, GOES)),
    "fence":     (Failover,        (GOES,  GOES,  GOES,  GOES,  WAITS, WAITS, WAITS, WAITS, GOES)),
    "restart":   (Restart,         (GOES,  GOES,  GOES,  GOES,  WAITS, WAITS, ENDS,  WAITS, GOES)),
    "forced-fence":
                 (ForcedFence,     (ENDS,  ENDS,  ENDS,  GOES,  WAITS, WAITS, ENDS,  WAITS, GOES)),
}
OF_FAILOVER = {"fence", "forced-fence", "restart"}
# The modules of `controllers` that drive no work of their own in a caller's name. Webhooks have their own tests.
WITHOUT_WORK = {
    "attestation", "backup_audits", "backup_deletions", "bmcs", "expiry", "exported_metrics", "fleet_metrics",
    "follower_sweep", "image_copies", "inventory_labels", "ledger", "liveness", "loop", "lost_tail", "node_spec",
    "outbox", "retention", "reverse_dns", "rollout_clocks", "rollout_drains", "rollout_scope", "rollout_watch",
    "store_files", "subjects", "webhooks", "lost_commit_detector", "worker",
}
# fmt: on


@pytest.fixture
async def rack(database, tmp_path):
    return await MadeUpRack.build(database, tmp_path, count=1)


@pytest.fixture
async def begin(rack):
    async def begin(name, caller=TOKEN, **options):
        work = TABLE[name][0](name, rack)
        await work.begin(caller, **options)
        return work

    await api_tokens.create(rack.context, name=TOKEN, role="admin", lifetime_ms=None, labels={}, created_by="admin")
    account, rights = Account(issuer="https://issuer.test", subject="1"), Rights(role="admin", login=Login.ROOT)
    await users.sign_in(rack.context, name=USER, account=account, rights=rights)
    return begin


def test_every_kind_of_work_has_a_row():
    driven = {
        "rollouts": set(WORK),
        "instance_workflows": {*instance_workflows._TYPES, "drain", "order", "termination"},
        "instances": {*instances._TYPES, "firewall"},
        "backup_checks": {"backup"},
        "backup_plans": {"planned-backup"},
        "pools": {"pool-disk"},
        "failover": OF_FAILOVER,
    }
    assert {module.name for module in pkgutil.iter_modules(controllers.__path__)} == WITHOUT_WORK | driven.keys()
    assert set().union(*driven.values()) <= TABLE.keys()


@pytest.mark.parametrize("interrupt", INTERRUPTIONS)
@pytest.mark.parametrize("name", [pytest.param(one, marks=[pytest.mark.long] * (one in OF_FAILOVER)) for one in TABLE])
async def test_lasting_work_heeds_each_interruption(begin, dsn, name, interrupt):
    expected = TABLE[name][1][INTERRUPTIONS.index(interrupt)]
    work = await begin(name, USER if interrupt is revoked_user else TOKEN)
    await interrupt(work, dsn)
    assert await work.play() == expected
    if expected == WAITS and interrupt in (pause, pause_of_kind):
        await dispatch_pauses.resume(work.context, kind=None if interrupt is pause else work.kind, resumed_by="admin")
        assert await work.play() == GOES
    if interrupt is restore and expected == WAITS:
        await resume_restored(work)
        assert (await work.play(), await waiting(work)) == (GOES, [])


@pytest.mark.parametrize("name", [*sorted(WORK), "drain-first"])
async def test_fewer_rights_interrupt_what_an_expiry_does(begin, name):
    work = await begin(name, USER)
    account, rights = Account(issuer="https://issuer.test", subject="1"), Rights(role="viewer", login=Login.NONE)
    await users.sign_in(work.context, name=USER, account=account, rights=rights)
    assert await work.play() == TABLE[name][1][INTERRUPTIONS.index(expired_token)]


async def waiting(work):
    return [
        one
        for one in await recovery.decisions(work.database)
        if one.kind not in ("topic", "machine", "adopted", "cost")
    ]


async def resume_restored(work):
    if isinstance(work, PaidChange | Termination):
        await work.repeat()
        return
    if isinstance(work, FirewallChange):
        await work.hosts_report()
        return
    if isinstance(work, OnAgent):
        assert [one.kind for one in await waiting(work)] == ["pool"]
        await work.scan()
        return
    await work.database.query("UPDATE pools SET unscanned = false")
    [decision] = await waiting(work)
    await work.database.query("UPDATE machines SET unconfirmed = false")
    if decision.kind == "rollout":
        await rollouts.resume(work.context, rollout_id=decision.id, asked_by="admin", login=Login.ROOT, admin=True)
        return
    async with work.database.transaction() as transaction:
        await recovery.resume(work.context, transaction, kind=decision.kind, work_id=decision.id, asked_by="admin")


async def test_cancelling_a_restored_wipe_sends_nothing_to_its_machine(begin, dsn):
    work = await begin("wipe")
    await work.rack.daemons_act()
    await work.rack.control()
    assert await work.rack.open_commands() == ["disk.wipe"]
    await restore(work, dsn)
    assert await work.play() == WAITS
    [decision] = await waiting(work)
    await rollouts.cancel(work.context, rollout_id=decision.id, asked_by="admin")
    assert (await work.play(), work.rack.machines["m1"].story, work.rack.leases) == (ENDS, [], {})
    assert (await work.rack.open_commands(), await waiting(work)) == ([], [])


async def test_a_revocation_ends_a_backup_during_its_upload_and_says_so(begin, dsn):
    work = await begin("backup")
    await work.play()
    await work.database.query("UPDATE commands SET state = 4")
    assert (await revoked_token(work, dsn)).workflows_cancelled == 1
    await work.control()
    assert (await work.workflow()).state == "cancelled"
    assert await work.database.query("SELECT FROM commands WHERE cancel_requested_at IS NOT NULL")


async def test_a_pause_of_copies_refuses_a_move_and_lets_a_running_upload_finish(begin, dsn):
    work = await begin("move")
    await work.play()
    await work.database.query("UPDATE commands SET state = 4")
    await pause_of_kind(work, dsn)
    await work.control()
    assert (await work.workflow()).step == "copying"
    other = await work.plane.create("other", "h1")
    async with work.database.transaction() as transaction:
        with pytest.raises(Refused, match=r"other would stay off.*paused by admin \(incident\)"):
            await work.request(transaction, other, TOKEN)


async def test_a_pause_of_copies_does_not_hold_a_move_within_a_pool(begin, rack):
    await dispatch_pauses.pause(rack.context, kind="instance.snapshot", reason="incident", paused_by="admin")
    assert await (await begin("pooled-move")).play() == GOES


async def fail_upload(work, reason):
    await work.database.query(
        "UPDATE commands SET state = 6, reason = $1, finished_at = compute_now() WHERE state < 5", reason
    )
    await work.control()


@pytest.mark.parametrize(("reason", "restarted"), [("store-unauthorized", 1), ("upload-failed", 1), ("no-disk", 2)])
async def test_a_drain_halts_at_a_failure_that_would_repeat_and_stops_no_two_guests(begin, reason, restarted):
    work = await begin("drain", names="abc")
    for _ in range(6):
        await work.play()
        await fail_upload(work, reason)
        assert len(await work.database.query("SELECT FROM instances WHERE state <> 'running'")) <= 1
    assert len(await work.database.query("SELECT FROM workflows")) == restarted


async def test_a_move_takes_a_suspension_and_leaves_the_guest_off(begin):
    work = await begin("move")
    await work.play()
    async with work.database.transaction() as transaction:
        with pytest.raises(Refused, match="a migration of instance web is running"):
            await lifecycle.update(
                work.plane.asker, transaction, await work.instance(), Settings(suspended=True, vcpus=2)
            )
        await lifecycle.update(work.plane.asker, transaction, await work.instance(), Settings(suspended=True))
    await work.play()
    assert (await work.workflow()).state == "running"
    await fail_upload(work, "store-full")
    await work.play()
    instance = await work.instance()
    assert ((await work.workflow()).reason, instance.state, instance.entry.suspended) == ("store-full", "stopped", True)


async def test_an_uploaded_backup_outlives_its_host(begin, dsn):
    work = await begin("backup")
    await work.play()
    [copy] = (await work.workflow()).data["copies"]
    uploaded = {"uploaded": True, "copies": [copy | {"sha256": "00" * 32, "format": "raw"}]}
    await work.database.query("UPDATE workflows SET data = data || $1::text::jsonb", json.dumps(uploaded))
    await work.database.query("UPDATE instances SET state = 'lost'")
    await revoked_node(work, dsn)
    await work.control()
    assert len(await images.backups(work.database, work.instance_id)) == 1


async def test_restored_rows_do_not_speak_for_a_host_that_has_not_reported(begin, dsn):
    work = await begin("move")
    await add_host(work.database, "empty")
    await work.database.query("UPDATE node_status SET attested_at = compute_now()")
    await restore(work, dsn)
    await work.rack.disconnect("h1", "empty")
    with pytest.raises(Refused, match="h1 has not reported how far"):
        async with work.database.transaction() as transaction:
            await moves.cancel(work.context, transaction, await work.instance(), asked_by="admin")
    with pytest.raises(Refused, match="may not know all instances of empty"):
        await nodes.forget(work.context, node_id="empty", forgotten_by="admin")


async def test_a_wipe_is_named_by_a_revocation_and_with_its_tenant_after_a_restore(begin, dsn):
    work = await begin("wipe")
    revoked = await revoked_token(work, dsn)
    await work.database.query("UPDATE machines SET tenant = 'acme'")
    await restore(work, dsn)
    [decision] = await waiting(work)
    assert (revoked.rollouts_paused, decision.text) == ([decision.id], "cron asked for wipe on m1 (tenants: acme).")
