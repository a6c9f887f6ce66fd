"""PHP runs the released archives of both modules against the real API, also when its answers are lost."""

import asyncio
import contextlib
import dataclasses
import html
import json
import re
import shutil
import subprocess
import sys
import zipfile
from decimal import Decimal
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from bettercompute.api import instances as routes
from bettercompute.server.http import HttpServer, listen
from bettercompute.store import instances, recovery
from tests.instances.shop import YEAR, api_context, at, context, folder, shop, store  # noqa: F401 - fixtures
from tests.unit.cli.ssh_key_samples import KEY

# ruff: noqa: F811 - fixtures
HERE = Path(__file__).parent
PASSWORD = 'hunter2&<"it\'s">'
SERVICE = {
    "id": 1042,
    "client": 7,
    "person": "A & B " + "é" * 100,
    "plan": "small",
    "image": "demo",
    "options": {},
    "hostname": "Server.example.com",
    "password": PASSWORD,
    "ssh_key": "",
    "portal_url": "",
}
# The worst settings that a shop's php.ini may have: stack traces with whole arguments, and HTML in queries.
INI = ("zend.exception_ignore_args=0", "zend.exception_string_param_max_len=1000", "arg_separator.output=&amp;")
TRIES = 3

both_shops = pytest.mark.parametrize("module", ["whmcs", "paymenter"], indirect=True)


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory):
    if shutil.which("php") is None or "curl" not in subprocess.check_output(["php", "-m"], text=True).split():
        pytest.skip("needs php-cli and php-curl")
    root = tmp_path_factory.mktemp("shops")
    build = [sys.executable, HERE.parents[2] / "packaging/build-shop-modules", "--out", root]
    for path in subprocess.check_output(build, text=True).splitlines():
        with zipfile.ZipFile(path) as archive:
            archive.extractall(root)
    return root


@dataclasses.dataclass
class Module:
    """A simulated shop with the module installed, and a proxy between it and the API."""

    name: str
    root: Path
    shop: object
    api_port: int
    url: str = ""
    answers_to_lose: int = 0
    """The API carries out so many of the next changes to instances or links without its answer arriving."""
    log: list = dataclasses.field(default_factory=list)

    async def call(self, action, *, token=None, url=None, **service):
        request = {"root": str(self.root), "url": url or self.url, "token": token or self.shop.tokens["web"]}
        php = await asyncio.create_subprocess_exec(
            *("php", *(f"-d{setting}" for setting in INI), HERE / f"{self.name}.php"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        output, _ = await php.communicate(
            json.dumps(request | {"action": action, "service": SERVICE | service}).encode()
        )
        assert output.startswith(b"{"), output.decode()
        outcome = json.loads(output)
        self.log += outcome["log"]
        return outcome

    async def do(self, action, **options):
        outcome = await self.call(action, **options)
        assert "error" not in outcome, outcome["error"]
        return outcome["result"]

    async def error(self, action, **options):
        return (await self.call(action, **options))["error"]

    async def vms(self):
        await self.shop.obeys()
        return (await self.shop.ask("GET", "instances"))["items"]

    async def carry(self, reader, writer):
        with contextlib.closing(writer):
            head = await reader.readuntil(b"\r\n\r\n")
            length = re.search(rb"(?i)content-length: (\d+)", head)
            request = (
                head[:-2] + b"Connection: close\r\n\r\n" + await reader.readexactly(int(length[1]) if length else 0)
            )
            from_api, to_api = await asyncio.open_connection("127.0.0.1", self.api_port)
            with contextlib.closing(to_api):
                to_api.write(request)
                answer = await from_api.read()
            if self.answers_to_lose and re.match(rb"(?!GET)\w+ /v1/(instances|customers/\S+/links)", head):
                self.answers_to_lose -= 1
                # By turns: the connection ends in the middle, or a proxy's page repeats the request.
                answer = answer[:-9] if self.answers_to_lose % 2 else b"HTTP/1.1 502 Bad Gateway\r\n\r\n" + request
            writer.write(answer)
            await writer.drain()


@pytest.fixture
async def module(request, unpacked, shop):
    await shop.add_token("web", role="shop", customer_prefix="web-")
    api = HttpServer(shop.app, listener=listen("127.0.0.1", 0, purpose="api"))
    made = Module(request.param, unpacked, shop, api_port=int(api.url.rpartition(":")[2]))
    with capture_logs() as api_log:
        async with await asyncio.start_server(made.carry, "127.0.0.1", 0) as proxy:
            made.url = f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
            yield made
    await api.stop()
    logs = str([made.log, api_log, await shop.ask("GET", "audit", limit=500)])
    assert made.log
    assert [secret for secret in ("hunter2", shop.tokens["web"][5:15], "#link=") if secret in logs] == []


@pytest.fixture
def passwords(monkeypatch):
    """The passwords that the API has hashed."""
    seen, hashed = [], routes.chosen_password
    monkeypatch.setattr(routes, "chosen_password", lambda text, random: seen.append(text) or hashed(text, random))
    return seen


@pytest.mark.long
@both_shops
async def test_a_repeated_create_adds_the_account_that_a_restore_has_lost(module, shop):
    await module.do("create")
    await shop.database.query("DELETE FROM customers WHERE name = 'web-7'")
    assert "no customer" in await module.error("sign-in")
    await module.do("create")
    assert "/portal/" in await module.do("sign-in")
    assert len(await module.vms()) == 1


@both_shops
@pytest.mark.parametrize(
    "lost", [pytest.param(0, marks=pytest.mark.long), pytest.param(1, marks=pytest.mark.long), TRIES]
)
async def test_an_order_has_one_vm_through_its_life_whatever_answers_are_lost(module, shop, passwords, lost):
    async def twice(action, **service):
        """The second call is the shop's retry, or an impatient admin's."""
        module.answers_to_lose = lost
        first = await module.call(action, **service)
        assert module.answers_to_lose == 0
        assert "safe to repeat" in first["error"] if lost == TRIES else "error" not in first
        after_first = [one["instance_id"] for one in await module.vms()]
        result = await module.do(action, **service)
        assert [one["instance_id"] for one in await module.vms()] == after_first
        return result

    async def vm(*fields):
        [only] = await module.vms()
        return tuple(only[field] for field in fields)

    await twice("create")
    assert await vm("owner", "reference", "hostname", "state") == ("web-7", "vps-1042", "server.example.com", "running")
    assert set(passwords) == {PASSWORD}
    [first_id] = await vm("instance_id")
    assert (await instances.get(shop.database, first_id)).entry.ssh_password
    await twice("suspend")
    assert await vm("state", "suspended") == ("stopped", True)
    await twice("unsuspend")
    assert await vm("state", "suspended") == ("running", False)
    await twice("resize", options={"plan": "large"})
    assert await vm("plan", "vcpus", "state") == ("large", 4, "running")
    if module.name == "whmcs":
        await twice("password", password=f"{PASSWORD}é")
        assert passwords[-1] == f"{PASSWORD}é"

    link = await twice("sign-in", portal_url="https://cloud.example.com/")
    assert link.startswith("https://cloud.example.com/")
    session = await shop.http.post("/v1/sessions/link", json={"code": link.partition("#link=")[2]})
    shop.tokens["session"] = session.json()["token"]
    me = await shop.ask("GET", "me", who="session")
    assert (me["owner"], me["self_service"], me["person"]) == ("web-7", False, SERVICE["person"][:100])

    await twice("terminate")
    assert await module.vms() == []
    await twice("create", hostname="not_a <host>", ssh_key=KEY)
    [second_id] = await vm("instance_id")
    entry = (await instances.get(shop.database, second_id)).entry
    assert (second_id != first_id, entry.hostname, entry.ssh_password) == (True, "", False)
    assert len(entry.ssh_authorized_keys) == 1


@both_shops
async def test_simultaneous_creates_make_one_vm_and_doubtful_orders_are_left_alone(module, shop):
    await shop.ask("POST", "customers", {"name": "web-7", "quotas": {"backups": 3}})
    await asyncio.gather(*(module.do("create") for _ in range(3)))
    [vm] = await module.vms()

    await shop.ask("POST", "instances/vps-1042/stop")
    await module.do("unsuspend")
    assert [one["state"] for one in await module.vms()] == ["stopped"]
    for action in ("create", "terminate"):
        assert "transfer it to web-8" in await module.error(action, client=8)
    await shop.add_token("other", role="shop", customer_prefix="other-")
    assert "no customer" in await module.error("terminate", token=shop.tokens["other"])
    if module.name == "whmcs":
        await module.do("terminate", params={"addonId": 3})

    await recovery.mark(shop.database)
    for action in ("create", "terminate"):
        assert "was restored" in await module.error(action)
    assert "#link=" in await module.do("sign-in")
    await shop.ask("POST", "recovery/confirm", {"topic": "changes"})

    twin = await shop.order("twin", owner="web-7", reference="vps-1042")
    assert "several VMs" in await module.error("terminate")
    left_over = (await instances.get(shop.database, twin)).entry
    left_over.left_over = True
    await shop.database.query(
        "UPDATE instances SET entry = $1 WHERE instance_id = $2", left_over.SerializeToString(), twin
    )
    assert (await shop.ask("GET", f"instances/{vm['instance_id']}"))["state"] == "stopped"
    await module.do("terminate")
    assert [one["name"] for one in await module.vms()] == ["twin"]


@both_shops
async def test_a_mistake_is_named_without_a_secret(module, shop):
    await module.do("test", token=f" {shop.tokens['web']}\n")
    assert await module.do("choices") == [{"large": "large", "small": "small"}, {"demo": "demo"}]
    assert "role shop" in await module.error("test", token="admin")
    assert "not known" in await module.error("test", token="bct1_hunter2")
    assert "has spaces" in await module.error("create", token="hunter2\r\nX-Header: 1")
    assert "https://" in await module.error("create", url="http://127.0.0.1.invalid:1")
    assert "too short" in await module.error("create", password="hunter2")
    assert "nobody could log in" in await module.error("create", password="")
    assert "private key" in await module.error("create", ssh_key="BEGIN OPENSSH PRIVATE KEY hunter2")
    assert "has no VM" in await module.error("suspend")
    error = await module.error("create", image="<b>")
    assert "<b>" in html.unescape(error)
    assert ("<b>" in error) == (module.name != "whmcs"), "WHMCS shows errors as HTML"
    assert await module.vms() == []


@both_shops
async def test_options_choose_the_location_and_the_backups(module, shop):
    async def terms():
        [vm] = await module.vms()
        return vm["ordered_site"], vm["backup_plan"], vm["plan_version"]

    await shop.ask("POST", "backup-plans", {"name": "nightly"})
    await shop.ask("PATCH", "plans/small", {"optional_backup_plan": "nightly"})
    await module.do("create", options={"location": "default", "backups": "1"})
    await shop.ask("PATCH", "plans/small", {"monthly": "6"})
    await module.do("resize")
    assert await terms() == ("default", "nightly", 2)
    await module.do("resize", options={"backups": "0"})
    assert await terms() == ("default", None, 2)


@both_shops
async def test_usage_is_the_ledgers(module, shop):
    await shop.ask("PATCH", "prices", {"traffic_tb": "10"})
    await shop.turn_to(at(28))
    created = await module.call("create")
    [vm] = await module.vms()
    for day in (29, 31):
        await shop.turn_to(at(day, 12))
        await shop.sends(vm["instance_id"], 700 * 10**9)
        await shop.obeys()

    page = await module.do("page")
    assert page["IP addresses"] == ", ".join(vm["addresses"])
    if module.name == "paymenter":
        # Four days of the plan have earned that allowance, and each TB beyond it costs 10.
        assert page["Account traffic"] == "1,400.0 GB of 153.6 GB"
        assert page["Extras this month"].startswith("12.46")
        return
    assert created["saved"] == {"VM": "vps-1042", "Username": "root", "Dedicated IP": vm["addresses"][0]}
    assert (page["VM state"], "id=1042&amp;dosinglesignon=1" in page["0"]) == ("running", True)

    # WHMCS's last collection of January, and one in February. Together they have every line once, also the
    # overage, which is booked on the month's last day.
    months = []
    for now, now_ms in ((f"{YEAR}-01-31", at(31, 13)), (f"{YEAR}-02-03", at(3, 13, month=2))):
        await shop.turn_to(now_ms)
        await shop.obeys()
        await shop.close_days()
        usage = await module.do("usage", now=now)
        assert (usage["all"], usage["names"]) == ({"vps-1042": usage["one"]}, list(usage["one"]))
        months.append(usage["one"])
    lines = await shop.lines(owner="web-7")
    assert [month["overage_gb"] for month in months] == [0, 1246.4]
    for name, counted in (("cost", lines), ("extras", [line for line in lines if line["kind"] != "instance"])):
        assert (
            sum(Decimal(str(month[name])) for month in months) == sum(Decimal(line["amount"]) for line in counted) > 0
        )
