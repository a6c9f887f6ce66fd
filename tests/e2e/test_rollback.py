"""Real processes on a copy of an earlier state. Nobody tells the control plane, and a node is the only witness."""

import asyncio
import shutil
import subprocess

import pytest

from bettercompute.store import embedded, migrations
from tests.e2e.conftest import BCD, READY_S, until
from tests.e2e.role_processes import SingleServer, Site, refresh
from tests.unit.server.restoring import ask


def copy(source, target):
    """Copy a folder with its owners, as a snapshot does."""
    shutil.rmtree(target, ignore_errors=True)
    subprocess.run(["cp", "-a", source, target], check=True, timeout=READY_S)


def end(*processes, kill=False):
    for process in processes:
        process.kill() if kill else process.terminate()
        process.wait(READY_S)


def join(site, client):
    token = client.post("/v1/tokens", {"node_id": "n1"})["token"]
    config = site.node_config("n1")
    assert site.spawn(*BCD, "join", "--config", config, log="join.log", stdin=token).wait(READY_S) == 0
    return start_node(site)


def start_node(site):
    return site.spawn(*BCD, "node", "--config", site.node_config("n1"), log="n1.log")


def change(site, client, dsn):
    """Make a change, and wait until the node's journal has a stamp that was made after it."""
    [(before,)] = ask(dsn, "SELECT max(number) FROM stamps")
    assert refresh(client, "n1") == {"succeeded"}

    def is_stored():
        journal = b"".join(path.read_bytes() for path in (site.folder / "n1").glob("journal.db*"))
        return any(stamp in journal for (stamp,) in ask(dsn, f"SELECT stamp FROM stamps WHERE number > {before}"))

    until(is_stored, what="a stamp on the node")


def listed(client):
    return {one["id"]: one["text"] for one in client.get("/v1/recovery")["decisions"]}


def assert_noticed_once(client):
    assert "The node n1 has seen a state of" in until(lambda: listed(client).get("rollback"), what="the holds")
    [finding] = [one for one in client.get("/v1/doctor")["checks"] if "rolled back" in str(one)]
    assert "fail" in str(finding)
    client.post("/v1/recovery/confirm", {"topic": "changes"})
    assert refresh(client, "n1") == {"succeeded"}
    assert listed(client) == {}


@pytest.fixture
def site(tmp_path):
    made = SingleServer(tmp_path)
    yield made
    made.stop()


def test_a_server_that_boots_its_old_image_sets_the_holds_and_one_that_was_killed_does_not(site):
    disk, database = site.folder / "keys", site.folder / "keys" / "postgres"

    def boot():
        process = site.start()
        until(site.answers, what="the server")
        return process

    server, client = boot(), site.client()
    node = join(site, client)
    change(site, client, embedded.find_running(database))
    end(server, node, kill=True)
    until(lambda: embedded.is_free(database), what="the end of PostgreSQL")
    copy(disk, site.folder / "image")

    server, node = boot(), start_node(site)
    change(site, client, embedded.find_running(database))
    assert listed(client) == {}
    end(node, server)

    copy(site.folder / "image", disk)
    boot()
    start_node(site)
    assert_noticed_once(client)


@pytest.mark.long
def test_a_gateway_that_keeps_its_sessions_over_a_rollback_of_an_external_database_lets_the_node_tell(tmp_path):
    postgresql = embedded.start(tmp_path / "db", initdb_options=("--no-sync",))
    cluster = postgresql.data_dir / "cluster"
    asyncio.run(migrations.migrate(postgresql.dsn))
    site = Site(tmp_path, dsn=postgresql.dsn, of_gateway="processes = 2\n")
    try:
        api = site.start_api()
        site.start_gateway()
        until(site.answers, what="the api")
        client = site.client()
        node = join(site, client)
        change(site, client, postgresql.dsn)
        postgresql.stop()
        copy(cluster, tmp_path / "snapshot")
        postgresql.start()
        until(site.answers, what="the api")
        end(node, kill=True)
        start_node(site)
        change(site, client, postgresql.dsn)
        assert listed(client) == {}

        end(api, kill=True)
        postgresql.stop()
        copy(tmp_path / "snapshot", cluster)
        postgresql.start()
        site.start_api()
        until(site.answers, what="the api")
        assert_noticed_once(client)
        assert site.said("gateway.log", "it was rolled back, so every session ends")
    finally:
        site.stop()
        postgresql.stop()
