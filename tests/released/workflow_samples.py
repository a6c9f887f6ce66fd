"""The database of a release at each step of a backup, a cold and a live migration, and a request for an address.

`python -m tests.released.workflow_samples COMMIT` writes `workflows/COMMIT.json.xz`. It runs this file as a test in a
checkout of that release, so `record` and `play` must use only what the release's own tests have.
"""

import json
import lzma
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from bettercompute.controllers import instance_workflows
from bettercompute.controllers.backup_checks import BackupChecksController
from bettercompute.daemon.instances.handover import KEPT, RELEASED
from tests.instances.address_site import served, site
from tests.instances.shop import api_context, context, folder, shop, store

__all__ = ["api_context", "context", "folder", "served", "shop", "site", "store"]

FOLDER = Path(__file__).parent / "workflows"
RELEASES = sorted(path.name.removesuffix(".json.xz") for path in FOLDER.glob("*.json.xz"))
# These hold or need keys, of which each test has its own.
LEFT_OUT = ("api_tokens", "node_certs", "secrets", "trust_bundles", "trust_keys", "schema_migrations")
LIVE, COLD = ("POST", "instances/web/move", {"live": True}), ("POST", "instances/web/move", {"live": False})
CANCEL, ASSIGN = ("POST", "instances/web/move/cancel"), ("POST", "addresses/shop-ip/assign", {"instance": "standby"})
REQUESTS = {
    "backup": [("POST", "instances/web/backup", {"name": "saved", "over_quota": True})],
    "cold": [COLD],
    "cold-cancelled": [COLD, CANCEL],
    "live": [LIVE],
    "live-cancelled": [LIVE, CANCEL],
    "assign": [ASSIGN],
    "assign-while-moving": [LIVE, ASSIGN],
    "remove": [("DELETE", "addresses/shop-ip")],
}


async def under_way(database):
    """Return the steps of the work that has not ended. A backup has two under one name."""
    rows = await database.query(
        "SELECT concat(data ->> 'step', CASE WHEN data ? 'uploaded' THEN '-done'"
        " WHEN data ? 'copies' AND type = 'backup' THEN '-begun' END) FROM workflows WHERE ended_at IS NULL"
        " UNION ALL SELECT step FROM floating_addresses WHERE step <> ''"
    )
    return "+".join(sorted(step for (step,) in rows))


async def play(hosts):
    """Let the controllers and both hosts work until nothing is under way."""
    for _ in range(8):
        await hosts.shop.work()
        await BackupChecksController(hosts.shop.context).reconcile()
        await hosts.settle()
        for node_id in ("h1", "h2"):
            leaving = [one.move for one in await hosts.entries(node_id) if one.move.move_id and not one.move.incoming]
            await hosts.sign(node_id, (KEPT if leaving[0].cancelled else RELEASED) if leaving else None)
        if not await under_way(hosts.shop.database):
            return
    raise AssertionError(f"still under way: {await under_way(hosts.shop.database)}")


async def dump(database):
    tables = await database.query("SELECT tablename FROM pg_tables WHERE schemaname = 'public' ORDER BY 1")
    parts = [f"SELECT '{name}', json_agg(t)::text FROM {name} t" for (name,) in tables if name not in LEFT_OUT]
    return {name: json.loads(rows or "[]") for name, rows in await database.query(" UNION ALL ".join(parts))}


async def load(database, tables):
    """Replace the rows. A column that a later migration has added gets its default, as it does in an upgrade."""
    stored = await database.query(
        "SELECT attrelid::regclass::text, array_agg(attname::text) FROM pg_attribute WHERE attgenerated = ''"
        " AND attrelid = ANY (ARRAY (SELECT to_regclass(name) FROM unnest($1::text[]) name)) GROUP BY attrelid",
        list(tables),
    )
    async with database.transaction() as transaction:
        emptied = "".join(f"DELETE FROM {name};" for name, _ in stored)
        await transaction.script(f"SET LOCAL session_replication_role = replica; {emptied}")
        for name, columns in stored:
            if rows := tables[name]:
                names = ", ".join(f'"{column}"' for column in rows[0] if column in columns)
                await transaction.query(
                    f"INSERT INTO {name} ({names}) OVERRIDING SYSTEM VALUE"
                    f" SELECT {names} FROM json_populate_recordset(NULL::{name}, $1::text::json)",
                    json.dumps(rows),
                )
        # The sample's date may be long past.
        await transaction.query("UPDATE node_certs SET not_before = 'epoch'")
        counters = await transaction.query(
            "SELECT table_name::text, column_name::text FROM information_schema.columns WHERE is_identity = 'YES'"
        )
        for name, column in counters:
            await transaction.query(f"SELECT setval(pg_get_serial_sequence('{name}', '{column}'), 1000000)")


def read(release):
    return json.loads(lzma.decompress((FOLDER / f"{release}.json.xz").read_bytes()))


async def record(shop, served, monkeypatch):
    async def keep():
        if (steps := await under_way(shop.database)) and f"{name} {steps}" not in samples:
            samples[f"{name} {steps}"] = await dump(shop.database)

    async def step_and_keep(controller, workflow_id):
        more = await step(controller, workflow_id)
        await keep()
        return more

    # In 0.3.0 the controller itself takes the steps.
    loop = getattr(instance_workflows, "WorkflowLoop", instance_workflows.InstanceWorkflowsController)
    samples, step, before = {}, loop._step, await dump(shop.database)
    monkeypatch.setattr(loop, "_step", step_and_keep)
    for name, requests in REQUESTS.items():  # noqa: B007 - `keep` reads it
        await load(shop.database, before)
        for request in requests:
            await shop.ask(*request)
        await keep()
        await play(served)
    sample = json.dumps({"now_ms": shop.now_ms, "samples": samples}, sort_keys=True)
    Path(os.environ["SAMPLE"]).write_bytes(lzma.compress(sample.encode()))  # noqa: ASYNC240 - nothing else runs


def write_sample(release, checkout):
    archive = subprocess.check_output(["git", "archive", release], cwd=FOLDER.parents[2])
    subprocess.run(["tar", "-x", "-C", checkout], input=archive, check=True)
    shutil.copy(__file__, checkout / "tests/instances/test_recording.py")
    if not (fixtures := checkout / "tests/instances/address_site.py").exists():  # 0.3.0 has them in a test file
        shutil.copy(checkout / "tests/instances/test_addresses.py", fixtures)
    FOLDER.mkdir(exist_ok=True)
    environment = {**os.environ, "PYTHONPATH": str(checkout / "src"), "SAMPLE": str(FOLDER / f"{release}.json.xz")}
    options = ("-q", "-n", "0", "-o", "python_functions=record", "tests/instances/test_recording.py")
    subprocess.run([sys.executable, "-m", "pytest", *options], cwd=checkout, env=environment, check=True)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        write_sample(sys.argv[1], Path(temporary))
