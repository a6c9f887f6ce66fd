"""Whatever happens at the provider, a real OpenTofu's plan is empty or fails. It never replaces a server."""

import asyncio
import contextlib
import shlex
import shutil

import asyncpg
import psutil
import pytest

from tests.e2e.conftest import until
from tests.openstack.real import CUSTOMER, customers_machine, need, open_shop, openstack_stack
from tests.openstack.tofu import HEADER, Tofu

pytestmark = [pytest.mark.long, pytest.mark.timeout(1500)]

WEB = "openstack_compute_instance_v2.web"
PATIENTLY = {"timeout_s": 300, "pause_s_max": 1}
AT_FIRST = """
resource "openstack_compute_keypair_v2" "me" {
  name       = "me"
  public_key = file("key.pub")
}

resource "openstack_compute_instance_v2" "web" {
  name              = "web"
  flavor_name       = "small"
  image_name        = "withdrawn"
  key_pair          = openstack_compute_keypair_v2.me.name
  availability_zone = "main"
  network { name = "public" }
}
"""
AFTER_THE_BACKUP = """
resource "openstack_networking_network_v2" "lan" { name = "My Net" }

resource "openstack_networking_subnet_v2" "lan" {
  network_id = openstack_networking_network_v2.lan.id
  cidr       = "10.7.0.0/24"
}

resource "openstack_networking_secgroup_v2" "db" { name = "allow_db" }

resource "openstack_compute_instance_v2" "db" {
  name            = "db"
  flavor_name     = "large"
  image_name      = "demo"
  key_pair        = openstack_compute_keypair_v2.me.name
  security_groups = [openstack_networking_secgroup_v2.db.name]
  network { name = "public" }
  network { uuid = openstack_networking_subnet_v2.lan.network_id }
}
"""


def fails(tofu):
    done = tofu.run("plan", check=False)
    assert done.returncode == 1, done.stdout
    words_for_503 = ("This is a temporary condition", "but got 503 instead")  # of the provider's versions 1 and 3
    assert any(words in " ".join(done.stderr.split()) for words in words_for_503), done.stderr
    assert "must be replaced" not in done.stdout


def settle(provider, path, state="running"):
    def is_settled():
        found = provider.get(path)
        return found["state"] == state and (found["workflow"] is None or found["workflow"]["state"] == "succeeded")

    until(is_settled, what=f"the state {state}", **PATIENTLY)


def withdraw_migrate_and_suspend(tofu, provider):
    web = f"/v1/instances/{tofu.state()[WEB]['id']}"
    provider.patch(f"/v1/customers/{CUSTOMER}", {"plans": ["large"]})
    provider.delete("/v1/plans/small")
    provider.delete("/v1/images/withdrawn")
    assert tofu.changes() == {}

    node_id = provider.get(web)["node_id"]
    provider.post(f"{web}/move", {"live": False})
    assert tofu.changes() in ({}, {WEB: ["update"]}), "it may want to start the server"
    settle(provider, web)
    assert provider.get(web)["node_id"] != node_id
    assert tofu.changes() == {}

    provider.post(f"/v1/customers/{CUSTOMER}/suspend", {"why": "unpaid"})
    settle(provider, web, "stopped")
    assert tofu.changes() == {WEB: ["update"]}
    provider.post(f"/v1/customers/{CUSTOMER}/resume", {})
    settle(provider, web)


@contextlib.contextmanager
def stopping_database(stack):
    """`dev` would restart a stopped PostgreSQL at once. So it waits for one connection, and refuses all others."""
    with asyncio.Runner() as runner:
        last = runner.run(asyncpg.connect(stack.ready["database"]))
        psutil.Process(last.get_server_pid()).parent().terminate()
        others = "FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
        until(lambda: not runner.run(last.fetch(f"SELECT pg_terminate_backend(pid) {others}")), what="no connection")
        try:
            yield
        finally:
            runner.run(last.close())


def test_no_plan_replaces_a_server(tmp_path):
    need("tofu")
    first, second, backup = tmp_path / "first", tmp_path / "second", str(tmp_path / "backup")
    for folder in (first, second):
        folder.with_suffix(".toml").write_text(f'state_dir = "{folder}"\n')
    with contextlib.ExitStack() as lasting:
        with openstack_stack("--dir", str(first), nodes=2) as stack:
            provider = stack.client
            real = lasting.enter_context(customers_machine(stack, open_shop(provider)))
            demo = provider.get("/v1/images/demo")
            provider.post(
                "/v1/images", {name: demo[name] for name in ("url", "sha256", "format")} | {"name": "withdrawn"}
            )
            tofu = Tofu(real, "survivor", HEADER + AT_FIRST)
            tofu.apply()
            withdraw_migrate_and_suspend(tofu, provider)

            stack.run("db", "backup", backup, "--config", f"{first}.toml")
            provider.post("/v1/capacity/disable", {"node_ids": ["node-1"]})
            (tofu.folder / "later.tf").write_text(AFTER_THE_BACKUP)
            assert set(map(tuple, tofu.apply().values())) == {("create",)}
            with stopping_database(stack):
                fails(tofu)

        stack.run("db", "restore", backup, "--config", f"{second}.toml")
        for kept in ("nodes", "ceph", "store"):
            shutil.copytree(first / kept, second / kept, symlinks=True, ignore=shutil.ignore_patterns("*.sock"))
        for kept in ("ports.json", "store.json"):
            shutil.copy(first / kept, second)

        # The only host that knows of the second server is offline.
        with openstack_stack("--dir", str(second), nodes=1) as stack:
            fails(tofu)
            for topic in ("changes", "addresses"):
                stack.run("recovery", "confirm", topic)
            assert not real.native.get("/v1/me")["incomplete"]
            fails(tofu)

        with openstack_stack("--dir", str(second), nodes=2) as stack:
            until(lambda: not real.native.get("/v1/me")["hosts_unreported"], what="the reports", **PATIENTLY)
            fails(tofu)
            for decision in stack.client.get("/v1/recovery")["decisions"]:
                if decision["kind"] in {"network", "firewall"}:
                    stack.run(*shlex.split(decision["choices"][0]["command"])[1:])
            assert tofu.changes() == {}
