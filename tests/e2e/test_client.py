"""The Python client and the example panel against a real stack. tests/unit/client has the client's own rules."""

import asyncio
import contextlib
import http.client
import os
import re
import subprocess
import sys
import sysconfig
import textwrap
import venv
import zipfile
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from bettercompute.client import ApiError, AsyncClient, Client
from bettercompute.pki.join_token import parse_token
from tests.e2e.conftest import WAIT_S, dev_stack, until
from tests.e2e.manual.pages import blocks
from tests.unit.client.scripted_api import serving

ROOT = Path(__file__).parents[2]
PANEL = ROOT / "docs/examples/panel.py"
NODE = "node-1"


@pytest.fixture(scope="module")
def stack():
    with dev_stack("--nodes", "1", "--runtime", "files", "--gpus", "2") as running:
        until(lambda: running.client.get(f"/v1/nodes/{NODE}")["state"] == "connected", what="the node")
        running.client.patch(f"/v1/nodes/{NODE}/labels", {"set": {"gpu": "h100"}})
        yield running


@pytest.fixture
def cloud(stack, monkeypatch):
    monkeypatch.setenv("BETTER_COMPUTE_API", stack.ready["api"])
    monkeypatch.setenv("BETTER_COMPUTE_TOKEN", stack.ready["operator_token"])
    with Client() as client:
        yield client


def test_the_examples_of_the_manual_run(cloud, capsys):
    names = {}
    for block in blocks("client.md"):
        if block.language == "python" and block.heading != "Events":
            exec(block.text, names)
    printed = capsys.readouterr().out
    assert f"{NODE} {os.uname().release}\n" in printed
    assert "sold out" in printed
    assert (names["web"].state, names["web"].owner, names["web"].memory_bytes) == ("running", "acme", 2 << 30)


def test_the_panel_sells_an_instance_and_bills_it(stack, cloud):
    def panel(action):
        command = [sys.executable, PANEL, action, "globex"]
        return subprocess.check_output(command, env=stack.environment, text=True, timeout=WAIT_S)

    assert len(PANEL.read_text().splitlines()) < 100
    sold = panel("sell")
    session = stack.client.post("/v1/sessions/link", {"code": re.search("#link=(.+)", sold)[1]})
    with Client(token=session["token"]) as customer:
        [instance] = customer.instances.list()
        assert f"{instance.name} is running at {instance.addresses[0]}" in sold
        with pytest.raises(ApiError) as refused:
            customer.instances.delete(instance.name)
        assert (refused.value.status, refused.value.reason) == (403, "access-denied")
        customer.instances.stop(instance.name, wait=WAIT_S)
    until(lambda: cloud.ledger.costs("globex").items, what="a whole second")
    assert re.search(
        rf"{instance.reference}  instance panel-small  0\.\d+ hours .*\nglobex owes 0.00 EUR", panel("bill")
    )
    assert list(cloud.webhooks.list()) == []


@contextlib.contextmanager
def losing_first_answers(stack):
    """Yield the address of a proxy that passes every request on, and drops the first answer to each change."""
    lost = []

    def answer(request):
        with contextlib.closing(http.client.HTTPConnection(stack.ready["api"].removeprefix("http://"))) as api:
            api.request(request.method, request.target, request.body, request.headers)
            with api.getresponse() as response:
                status, body = response.status, response.read()
        if request.method == "GET" or request[:3] in lost:
            return status, body
        assert status < 300, body
        lost.append(request[:3])
        return None

    with serving(answer) as address:
        yield address, lost


@pytest.mark.parametrize("style", [Client, AsyncClient])
async def test_a_lost_answer_makes_one_instance_one_run_and_one_token(stack, cloud, style):
    async def done(result):
        return await result if style is AsyncClient else result

    name = style.__name__.lower()
    runs, joins = len(list(cloud.runs.list())), len(list(cloud.pages("/v1/tokens")))
    with losing_first_answers(stack) as (address, lost):
        client = style(address)
        instance = await done(client.instances.create(name, image="demo", owner=name))
        [result] = await done(client.script(["echo", name], nodes=[NODE]))
        token = await done(client.api_tokens.create(name))
        join = await done(client.request("POST", "/v1/tokens", {}, idempotency_key=name))

        assert [one.instance_id for one in cloud.instances.list(owner=name)] == [instance.instance_id]
        assert (result.stdout, len(list(cloud.runs.list()))) == (f"{name}\n", runs + 1)
        assert [one.actor for one in cloud.api_tokens.list() if one.name == name] == [name]
        with Client(token=token.token) as holder:
            assert holder.request("GET", "/v1/me")["name"] == name
        assert parse_token(join["token"]).gateway_urls
        assert len(list(cloud.pages("/v1/tokens"))) == joins + 1

        await done(client.api_tokens.revoke(name))
        assert (await done(client.instances.delete(name, wait=WAIT_S))).state == "deleted"
        await done(client.close())
    assert len(lost) == 6


def test_scripts_and_rollouts(cloud):
    script = 'cat; echo "$WORD" >&2; exit 3'
    [failed] = cloud.script(script, all=True, stdin=b"\xffin", env={"WORD": "it's"}, timeout="1m")
    assert (failed.ok, failed.exit_code, failed.stdout, failed.stderr) == (False, 3, "\ufffdin", "it's\n")
    [long] = cloud.script(["head", "-c", "100000", "/dev/zero"], nodes=[NODE])
    assert (long.exit_code, long.truncated, cloud.runs.output(long.command.id)) == (0, True, bytes(100_000))
    assert cloud.script(["no-such-program"], nodes=[NODE])[0].exit_code is None

    rollout = cloud.rollouts.start("inventory.refresh", nodes=[NODE], wait=WAIT_S)
    assert [node.state for node in cloud.rollouts.nodes(rollout.rollout_id)] == ["succeeded"]
    later = cloud.rollouts.start("inventory.refresh", all=True, not_before_ms=3_600_000).rollout_id
    for change, reason in ((cloud.rollouts.get, "timeout"), (cloud.rollouts.pause, "paused")):
        change(later)
        with pytest.raises(ApiError) as error:
            cloud.rollouts.wait(later, 0)
        assert error.value.reason == reason
    assert cloud.rollouts.resume(later).state == "running"
    assert cloud.rollouts.cancel(later).state == "cancelled"
    assert later in [one.rollout_id for one in cloud.rollouts.list()]
    run = cloud.runs.start("inventory.refresh", nodes=[NODE], not_before_ms=3_600_000)
    assert cloud.runs.cancel(run.batch_id).cancelled == [one.id for one in cloud.runs.commands(run.batch_id)]


def test_the_other_areas_reach_their_routes(cloud):
    assert [node.node_id for node in cloud.nodes.list(selector="gpu=h100")] == [NODE]
    assert "r7" in [label.value for label in cloud.nodes.label(NODE, {"rack": "r7"}, remove=["old"]).labels]

    cloud.images.add("own", url="https://images.invalid/own.qcow2", sha256="0" * 64, format="qcow2")
    assert cloud.images.get("own") in list(cloud.images.list())
    cloud.images.remove("own")
    assert "own" not in [image.name for image in cloud.images.list()]

    start = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)
    booking = cloud.bookings.create(gpus=1, starts_at=start, duration="1h", owner="acme")
    extended = cloud.bookings.extend(booking.booking_id, ends_at=start + timedelta(hours=2))
    assert datetime.fromisoformat(extended.ends_at) == start + timedelta(hours=2)
    assert [one.booking_id for one in cloud.bookings.list(since=start)] == [booking.booking_id]
    assert cloud.bookings.end(booking.booking_id).state == cloud.bookings.get(booking.booking_id).state

    cloud.machines.add("m-1", mac="02:00:00:00:00:01")
    assert [one.name for one in cloud.machines.list()] == [cloud.machines.get("m-1").name]
    assert cloud.machines.confirm(["m-1"], tenant="acme", dry_run=True).machines[0].tenant == "acme"
    assert list(cloud.machines.erasures("m-1")) == []
    for refused in (lambda: cloud.machines.power("m-1", "status"), lambda: cloud.machines.roll_out("inspect", ["m-1"])):
        with pytest.raises(ApiError, match=r"BMC|ramdisk|site agent"):
            refused()
    cloud.machines.remove("m-1")

    cloud.instances.create("life", image="demo", user_data="#cloud-config\n", wait=WAIT_S)
    assert cloud.instances.rebuild("life", wait=WAIT_S).rebuilds
    assert cloud.instances.set_password("life").password
    cloud.instances.stop("life", wait=WAIT_S)
    assert cloud.instances.update("life", memory="3GiB", vcpus=2).memory_bytes == 3 << 30
    with pytest.raises(ApiError, match="is stopped, not running") as error:
        cloud.instances.wait("life", "1m")
    assert error.value.reason == "stopped"
    cloud.instances.start("life")
    assert cloud.instances.restart("life", wait=WAIT_S).state == "running"


def test_changes_take_a_key_and_wait(cloud):
    cloud.instances.create("shop", image="demo", wait="1m")
    assert cloud.instances.set_password("shop", wait="1m").password
    cloud.images.add("tools", url="https://images.example/tools.qcow2", sha256=64 * "a", format="qcow2")
    rescued = cloud.instances.rescue("shop", image="tools", wait="1m")
    assert (rescued.state, rescued.rescue_image, bool(rescued.password)) == ("running", "tools", True)
    assert not cloud.instances.cancel_rescue("shop", wait="1m").rescue_image
    assert cloud.instances.backup("shop", name="nightly", wait="1m").state == "succeeded"
    assert cloud.instances.update("shop", suspended=True, why="unpaid", wait="1m").state == "stopped"
    for _ in range(2):
        cloud.instances.update("shop", add_volumes=[1 << 30], idempotency_key="order-7")
    assert len(cloud.instances.get("shop").volumes) == 1
    assert [workflow.image for workflow in cloud.instances.workflows("shop")] == ["nightly"]
    assert next(cloud.instances.timeline("shop")).text
    assert [host.node_id for host in cloud.capacity.list()] == [cloud.capacity.preview().node_id] == [NODE]
    assert cloud.networks.add("lab", ranges=["198.51.100.8-198.51.100.9"]).addresses_total == 2
    booking = cloud.bookings.create(gpus=1, duration="1h", wait="1m")
    assert (booking.state, cloud.bookings.end(booking.booking_id, wait="1m").state) == ("active", "ended")
    cloud.instances.delete("shop", why="ended", wait="1m")
    cloud.images.remove("nightly")
    cloud.images.remove("tools")
    cloud.networks.remove("lab")


async def test_events_are_listed_and_followed(cloud):
    listed = list(cloud.events.list())[:3]
    assert next(cloud.events.follow(after=listed[0].position)) == listed[1]
    async with AsyncClient() as client, contextlib.aclosing(client.events.follow(after=0)) as events:
        async with asyncio.timeout(WAIT_S):
            assert [await anext(events) for _ in listed] == listed


def test_a_node_is_locked_and_unlocked(cloud):
    # Keep this after the tests that need the node: it takes a minute to connect again.
    assert cloud.nodes.lock(NODE, reason="test", ttl="1h").lock.reason == "test"
    assert cloud.nodes.unlock(NODE).lock is None
    assert cloud.nodes.get(NODE).inventory


@pytest.mark.long
def test_mypy_accepts_the_panel_with_an_installed_wheel_and_finds_mistakes(tmp_path):
    build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", tmp_path]
    subprocess.run(build, cwd=ROOT, check=True, capture_output=True)
    venv.create(tmp_path / "venv")
    [packages] = tmp_path.glob("venv/lib/*/site-packages")
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        wheel.extractall(packages)
    # The dependencies, without the .pth files of their folder, one of which leads to the checkout.
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    (tmp_path / "panel.py").write_text(PANEL.read_text())
    mistakes = """
        from bettercompute.client import AsyncClient, Client

        async def main(blocking: Client, awaited: AsyncClient) -> None:
            name: str = (await awaited.instances.get("a")).name + blocking.instances.get("a").name
            async for node in awaited.nodes.list():
                node.nmae  # wrong
            for result in blocking.script(["true"]):
                result.stdout + 1  # wrong
            awaited.instances.get("a").name  # wrong
            await blocking.instances.get("a")  # wrong
            blocking.instances.create("a", image=1)  # wrong
    """
    (tmp_path / "mistakes.py").write_text(textwrap.dedent(mistakes))
    python = tmp_path / "venv/bin/python"
    where = [python, "-c", "import bettercompute.client as client; print(client.__file__)"]
    assert subprocess.check_output(where, cwd=tmp_path, text=True).startswith(str(packages))
    check = [sys.executable, "-m", "mypy", "--strict", "--python-executable", python, "panel.py", "mistakes.py"]
    printed = subprocess.run(check, cwd=tmp_path, capture_output=True, text=True, check=False).stdout
    wrong = {f"mistakes.py:{number}" for number, line in enumerate(mistakes.splitlines(), 1) if "# wrong" in line}
    assert set(re.findall(r"(?m)^(\S+:\d+): error", printed)) == wrong, printed
