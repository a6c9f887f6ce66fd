"""What operators type about bookings, against one development stack with pretended GPUs."""

import itertools
import json
import subprocess
import sys
from datetime import UTC, datetime, timedelta

import pytest

from tests.e2e.conftest import BCD, dev_stack, until
from tests.e2e.earlier_stacks import await_session, rows
from tests.e2e.earlier_stacks import earlier as earlier  # noqa: PLC0414 - a fixture

WAIT = ("--wait", "2m")
# `bcd`, which looks for GPUs in the folder that its first argument names.
BCD_ON_A_BUS = """
import sys
from bettercompute.cli import bcd
from bettercompute.daemon.inventory import gpus
gpus.PCI = sys.argv.pop(1)
bcd.main()
"""


@pytest.fixture(scope="module")
def stack():
    with dev_stack("--nodes", "1", "--gpus", "8") as running:
        yield running


def booking(stack, *arguments):
    return json.loads(stack.run("bookings", *arguments, "--json").stdout)


def conditions(stack, node_id):
    return {one["type"] for one in stack.client.get(f"/v1/nodes/{node_id}")["conditions"] if one["status"] == "true"}


def test_after_the_end_of_a_booking_the_next_customer_has_its_gpus(stack):
    first = booking(stack, "create", "--gpus", "8", "--until", "1h", "--owner", "acme", *WAIT)
    assert first["state"] == "active"
    [part] = first["allocations"]
    assert f"\ndocker run --cgroup-parent {part['slice']} --device nvidia.com/gpu=GPU-" in (
        stack.run("bookings", "show", first["booking_id"][:13]).stdout
    )
    refused = stack.run("bookings", "create", "--gpus", "8", "--until", "1h", check=False)
    end = datetime.fromisoformat(first["ends_at"])
    offer = f"from {end:%FT%TZ} until {end + timedelta(hours=1):%FT%TZ}"
    assert (refused.returncode, offer in " ".join(refused.stderr.split())) == (2, True), refused.stderr
    assert offer in stack.client.post("/v1/capacity/preview", {"gpus": 8, "duration_ms": 3_600_000})["text"]

    stack.run("bookings", "end", first["booking_id"])
    second = booking(stack, "create", "--gpus", "8", "--until", "1h", "--owner", "lab", *WAIT)
    assert (second["state"], second["allocations"][0]["device_ids"]) == ("active", part["device_ids"])
    listed = stack.run("bookings", "list").stdout
    assert (first["booking_id"] in listed, second["booking_id"] in listed) == (False, True)
    assert ": ended, 8 NVIDIA H100" in stack.run("bookings", "end", second["booking_id"], *WAIT).stdout


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("create --gpus 1 --until 2020-01-01", "in the past"),
        (f"create --gpus 1 --from 9d --until {datetime.now(UTC).date() + timedelta(days=3)}", "choose a later end"),
        ("create --gpus 1 --until 5000d", "years ahead"),
        ("create --gpus 0 --until 1h", "ask for 1 to"),
        ("create --gpus 1 --until 1h --model B200", "NVIDIA H100 80GB HBM3"),
        ("create --gpus 8 --until 1h --binding kubernetes", "k8s_join"),
        ("create --gpus 1 --until 1h --binding docker", "choose node or kubernetes"),
        ("create --gpus 1 --until 1h --node nowhere", "nowhere"),
        ("create --gpus 1 --until 1h --owner a=b", "owner"),
        ("create --gpus 1 --until friday", "write a date"),
        ("end 0123", "bookings list --past"),
    ],
    ids=itertools.count(),
)
def test_bad_input_is_refused_with_its_fix(stack, line, said):
    before = stack.client.get("/v1/bookings", all=True)
    refused = stack.run("bookings", *line.split(), check=False)
    assert (refused.returncode, said in " ".join(refused.stderr.split())) == (2, True), refused.stderr
    assert len(stack.client.get("/v1/bookings", all=True)["items"]) == len(before["items"])


@pytest.mark.long
@pytest.mark.parametrize("earlier", ["355928f", "0bf9964e"], indirect=True)
def test_a_released_daemon_gets_only_plain_holds(stack, earlier, tmp_path):
    node_id, config = f"old-{earlier.source.stat().st_ino}", tmp_path / "bcd.toml"
    card = tmp_path / "pci/0000:17:00.0"
    card.mkdir(parents=True)
    for name, value in {"class": "0x030200", "vendor": "0x10de", "device": "0x2330"}.items():
        (card / name).write_text(f"{value}\n")
    config.write_text(f'state_dir = "{tmp_path / "bcd"}"\n[reboot]\nallowed = false\n')
    [token] = rows(stack.run("token", "create", "--node-id", node_id, "--json").stdout)
    earlier.run(stack, "join", "--config", config, token["token"], program=BCD)
    command = [sys.executable, "-c", BCD_ON_A_BUS, card.parent, "node", "--config", config]
    with subprocess.Popen(command, env=earlier.environment(stack)) as process:
        try:
            await_session(stack, node_id)
            stack.client.post("/v1/capacity/enable", {"node_ids": [node_id]})
            until(lambda: stack.client.get(f"/v1/capacity/{node_id}")["gpus"], what="its GPU")
            create = ("create", "--gpus", "1", "--until", "1h", "--node", node_id)
            for more in (("--vcpus", "1"), ("--memory", "1GiB"), ("--binding", "kubernetes")):
                assert stack.run("bookings", *create, *more, check=False).returncode == 2
            for more in ((), ("--binding", "node")):
                held = booking(stack, *create, *more, *WAIT)
                assert (held["state"], held["allocations"][0]["slice"]) == ("active", None)
                assert "assignments" not in stack.run("spec", "get", node_id, "--json", check=False).stdout
                assert booking(stack, "end", held["booking_id"], *WAIT)["state"] == "ended"
            until(lambda: "SectionUnsupported" not in conditions(stack, node_id), what="a spec that it understands")
        finally:
            process.terminate()
