"""A provider sells by the command line, through real API processes, a gateway and bcd. The guests are files."""

import csv
import io
import json
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import httpx
import pytest

from tests.e2e.conftest import BETTER_COMPUTE, WAIT_S, dev_stack, until
from tests.e2e.metal.rack import require_programs
from tests.e2e.role_processes import Site
from tests.instances.made_up_hosts import add_host
from tests.ports import free_port
from tests.unit.cli.ssh_key_samples import KEY

FORMULA = "=HYPERLINK(1)"


@pytest.fixture(scope="module")
def stack():
    with dev_stack("--nodes", "1", "--runtime", "files", "--gpus", "2") as running:
        running.run("plans", "add", "small", "--hourly", "36", "--deny-out", "tcp/25")
        running.run("plans", "add", "large", "--vcpus", "2", "--memory", "2GiB", "--hourly", "72")
        yield running


def owners_in(stack, event):
    return [one["payload"]["owner"] for one in stack.client.get("/v1/events", type=event)["items"]]


def self_service(stack, name, *options):
    stack.run("customers", "add", name, *options)
    return stack.run(
        "api-tokens", "create", name, "--role", "operator", "--owner", name, "--self-service"
    ).stdout.strip()


def test_a_customer_orders_resizes_books_and_is_suspended(stack, tmp_path):
    def run(*arguments, **options):
        return stack.run(*arguments, token=token, **options)

    def shown():
        return json.loads(run("instances", "show", "web", "--json").stdout)

    def sizes_billed():
        items = stack.client.get("/v1/ledger/costs", owner="acme")["items"]
        return {(one["item"], one["vcpus"]) for one in items if one["kind"] == "instance"}

    token = self_service(stack, "acme", "--plans", "small,large", "--quota", "instances=1,gpus=1")
    (tmp_path / "password").write_bytes("\ufeffcorrect horse\r\n".encode())
    order = ("--plan", "small", "--image", "demo", "--hostname", "web.example.com")
    run("instances", "create", "web", *order, "--password-file", str(tmp_path / "password"), "--wait")
    assert "with 1 in use" in run("instances", "create", "db", *order, check=False).stderr
    until(sizes_billed, what="a whole second")
    assert shown()["deny_out"] == ["tcp/25"]
    run("instances", "set", "web", "--plan", "large", "--restart", "--wait")
    assert (shown()["state"], shown()["vcpus"], shown()["deny_out"]) == ("running", 2, [])
    until(lambda: sizes_billed() == {("small", 1), ("large", 2)}, what="the new size")
    run("bookings", "create", "--gpus", "1", "--until", "1h", "--wait")

    stack.run("customers", "suspend", "acme", "--why", "unpaid", "--wait")
    assert "suspended" in run("instances", "start", "web", check=False).stderr
    assert shown()["state"] == "stopped"
    stack.run("customers", "resume", "acme", "--wait")
    assert shown()["state"] == "running"

    stack.run("instances", "create", "sold", *order, "--owner", "acme", "--reference", FORMULA, "--over-quota")
    until(lambda: FORMULA in run("ledger", "costs", "--json").stdout, what="a whole second of the provider's order")
    stack.run("ledger", "credit", "acme", "2.50", "--why", FORMULA)
    for command in (("ledger", "list"), ("ledger", "costs")):
        rows = list(csv.DictReader(io.StringIO(run(*command, "--csv").stdout.removeprefix("\ufeff"))))
        assert [(one["item"], one["amount"]) for one in rows if one["kind"] == "credit"] == [("'" + FORMULA, "-2.50")]
    assert {one["reference"] for one in rows if one["kind"] == "instance"} == {"", "'" + FORMULA}
    lists = [("account", "show"), ("plans", "list"), ("instances", "list"), ("instances", "show", "web")]
    for command in (*lists, ("bookings", "list"), ("instances", "usage"), ("events",), ("ledger", "costs")):
        printed = run(*command).stdout + run(*command, "--json").stdout
        assert "node-1" not in printed
        assert "unpaid" not in printed


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("prices set --address 1,500", "write 1500 or 1.500"),
        ("prices set --gpu H100=-1", "negative"),
        ("plans add x --monthly 1e3", "such as 5 or 0.008"),
        ("plans add Small", "write small"),
        ("customers add x --quota ram=64GiB", "instances, vcpus, memory"),
        ("customers add x --quota memory=64", "64GiB"),
        ("ledger list --month 01/2027", "2027-01"),
    ],
)
def test_bad_input_is_refused_with_the_fix(stack, line, says):
    done = stack.run(*line.split(), check=False)
    assert (done.returncode, says in " ".join(done.stderr.split())) == (2, True), done.stderr


@pytest.mark.long
def test_a_customer_restarts_a_rented_server_until_it_is_taken_back(tmp_path):
    require_programs()
    (tmp_path / "key.pub").write_text(KEY)
    with dev_stack("--machines", "1") as stack:
        token, other = self_service(stack, "acme"), self_service(stack, "zeta")
        stack.run("prices", "set", "--machine", "199")
        stack.run("machines", "add", "--file", stack.ready["machines_file"])
        stack.run("machines", "inspect", "machine-1")
        deploy = ("--image", "demo", "--disk", "smallest", "--ssh-key", str(tmp_path / "key.pub"), "--yes")
        stack.run("machines", "deploy", "machine-1", "--owner", "acme", *deploy)

        assert "machine-1" in stack.run("servers", "list", token=token).stdout
        assert "no rented server" in stack.run("servers", "restart", "machine-1", token=other, check=False).stderr
        assert "off" in stack.run("servers", "power", "machine-1", "off", token=token).stdout
        assert "on" in stack.run("servers", "restart", "machine-1", token=token).stdout
        until(lambda: "199.00" in stack.run("ledger", "costs", token=token).stdout, what="a whole second of rent")
        stack.run("machines", "wipe", "machine-1", "--interrupt", "--yes")
        assert "no rented server" in stack.run("servers", "restart", "machine-1", token=token, check=False).stderr
        for event in ("machine.handed-over", "machine.taken-back"):
            until(partial(owners_in, stack, event), what=event)
            assert owners_in(stack, event) == ["acme"]


@pytest.mark.long
async def test_fifty_simultaneous_orders_through_two_api_processes_fill_a_quota_of_ten(tmp_path, dsn, database):
    for number in range(8):
        await add_host(database, f"h{number}")
    site, port = Site(tmp_path, dsn=dsn), free_port()
    second = tmp_path / "keys" / "second.toml"
    second.write_text(f'state_dir = "{second.parent}"\n[database]\ndsn = "{dsn}"\n[api]\nport = {port}\n')
    try:
        site.spawn(*BETTER_COMPUTE, "serve", "--role", "api", "--config", site.api_config, log="api.log")
        until(site.answers, what="the api")
        site.spawn(*BETTER_COMPUTE, "serve", "--role", "api", "--config", str(second), log="second.log")
        admin, addresses = site.client(), [f"http://127.0.0.1:{one}" for one in (site.api_port, port)]
        admin.post("/v1/images", {"name": "os", "url": "https://images.test/os", "sha256": "0" * 64, "format": "raw"})
        admin.post("/v1/plans", {"name": "small"})
        admin.post("/v1/customers", {"name": "acme", "plans": ["small"], "quotas": {"instances": 10}})
        buyer = {"name": "acme", "role": "operator", "owner": "acme", "self_service": True}
        headers = {"authorization": f"Bearer {admin.post('/v1/api-tokens', buyer)['token']}"}
        site.api_port = port
        until(site.answers, what="the second api")

        def order(number):
            body = {"name": f"web-{number}", "image": "os", "plan": "small"}
            return http.post(f"{addresses[number % 2]}/v1/instances", json=body).json().get("reason") or "created"

        with httpx.Client(headers=headers, trust_env=False, timeout=WAIT_S) as http, ThreadPoolExecutor(50) as threads:
            assert Counter(threads.map(order, range(50))) == {"created": 10, "over-quota": 40}
        assert len(admin.get("/v1/instances")["items"]) == 10
    finally:
        site.stop()


def test_a_change_of_plan_prints_the_new_size(stack):
    stack.run("instances", "create", "grows", "--image", "demo", "--plan", "small", "--wait")
    changed = stack.run("instances", "set", "grows", "--plan", "large", "--restart", "--wait")
    assert "grows has 2 vCPUs, 2 GiB of memory and " in changed.stderr
    assert "vCPU" not in stack.run("instances", "set", "grows", "--no-protected").stderr
    stack.run("instances", "delete", "grows", "--yes", "--wait")
