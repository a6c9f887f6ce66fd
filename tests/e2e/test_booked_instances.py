"""What a provider and a customer type about GPU health, usage and instances in bookings, with a real bcd."""

import csv
import json
import os
import subprocess
from pathlib import Path

import pytest

from tests.e2e.conftest import BETTER_COMPUTE, dev_stack, until

WAIT = ("--wait", "2m")


@pytest.fixture(scope="module")
def stack():
    with dev_stack("--nodes", "1", "--gpus", "4", "--runtime", "files") as running:
        yield running


def read(stack, *arguments, **options):
    return json.loads(stack.run(*arguments, "--json", **options).stdout)


def refusal(stack, *arguments, **options):
    done = stack.run(*arguments, check=False, **options)
    assert done.returncode
    return " ".join(done.stderr.split())


def customer(stack, owner):
    made = stack.client.post("/v1/api-tokens", {"name": owner, "role": "operator", "owner": owner})
    return {"token": made["token"]}


def console(stack, name, *, token):
    """In a process, because it writes to the terminal itself."""
    environment = os.environ | stack.environment | {"BETTER_COMPUTE_TOKEN": token}
    return subprocess.check_output([*BETTER_COMPUTE, "instances", "console", name, "--log"], env=environment)


def becomes(stack, path, **wanted):
    def is_so():
        return (found := stack.client.get(f"/v1/{path}")).items() >= wanted.items() and found

    return until(is_so, what=f"{wanted} of {path}", timeout_s=120)


def gpu_folder(stack, address):
    return Path(stack.ready["state_dir"]) / "nodes/node-1/state/pretended-gpus/gpus" / address


@pytest.mark.long
def test_a_customer_uses_a_booking_through_an_instance_that_stops_at_its_end(stack):
    # The memory of the booking and of its instance would not fit side by side.
    sizes = ("--vcpus", "2", "--memory", "40GiB")
    asked = ("bookings", "create", "--gpus", "4", "--until", "1h")
    booking = read(stack, *asked, *sizes, "--owner", "acme", "--binding", "node", *WAIT)
    create = ("instances", "create", "--image", "demo", "--booking", booking["booking_id"][:18])
    assert "leave --owner out" in refusal(stack, *create, "theirs", "--owner", "zeta")
    assert "leave --gpus out" in refusal(stack, *create, "half", "--gpus", "2")
    instance = read(stack, *create, "train", *sizes, *WAIT)
    gpus = booking["allocations"][0]["device_ids"]
    assert (instance["state"], instance["owner"], instance["device_ids"]) == ("running", "acme", gpus)
    assert "has an instance" in refusal(stack, *create, "second")

    acme, zeta = customer(stack, "acme"), customer(stack, "zeta")
    assert console(stack, "train", **acme).startswith(b"train has booted.")
    assert "no instance" in refusal(stack, "instances", "console", "train", "--log", **zeta)
    [disk] = Path(stack.ready["state_dir"]).rglob(f"{instance['allocation_id']}/root.disk")

    (gpu_folder(stack, gpus[0]) / "process").touch()
    stack.run("bookings", "end", booking["booking_id"])
    following = read(stack, *asked, "--owner", "zeta", *WAIT)
    assert not (gpu_folder(stack, gpus[0]) / "process").exists()
    becomes(stack, "instances/train", state="stopped", device_ids=[], booking_id=booking["booking_id"])
    assert disk.exists()
    assert read(stack, "instances", "start", "train", *WAIT, **acme)["device_ids"] == []
    assert "is over" in refusal(stack, *create, "late")

    [row] = csv.DictReader(stack.run("bookings", "usage", "--daily", "--csv", **acme).stdout.splitlines()[:2])
    assert (row["owner"], row["model"]) == ("acme", "NVIDIA H100 80GB HBM3")
    assert 0 < int(row["delivered_seconds"]) <= int(row["booked_seconds"])
    stack.run("bookings", "end", following["booking_id"], *WAIT)
    stack.run("instances", "delete", "train", *WAIT)


@pytest.mark.long
def test_the_instance_of_a_later_booking_starts_with_it(stack):
    booking = read(stack, "bookings", "create", "--gpus", "2", "--from", "8s", "--until", "1h")
    stack.run("instances", "create", "later", "--image", "demo", "--booking", booking["booking_id"])
    becomes(stack, "instances/later", state="running", device_ids=booking["allocations"][0]["device_ids"])
    stack.run("instances", "delete", "later", *WAIT)
    stack.run("bookings", "end", booking["booking_id"], *WAIT)


@pytest.mark.long
def test_a_fault_shows_everywhere_until_an_admin_clears_it(stack):
    booking = read(stack, "bookings", "create", "--gpus", "2", "--until", "1h", *WAIT)
    address, other = booking["allocations"][0]["device_ids"]
    (fault := gpu_folder(stack, address) / "remap-failed").touch()
    [part] = becomes(stack, f"bookings/{booking['booking_id']}", at_risk=True)["allocations"]
    assert (part["faulty_device_ids"], part["docker_run"].count("--device")) == ([address], 2)
    stack.run("capacity", "disable", "node-1", "--gpu", other, "--why", "it rattles")
    for shown in (stack.run(*command, "node-1").stdout for command in (("capacity", "show"), ("nodes", "show"))):
        assert ("remap-failed" in shown, "it rattles" in shown) == (True, True)
    assert "out of service" in stack.run("doctor", "gpus.health", check=False).stdout

    enable = ("capacity", "enable", "node-1", *WAIT, "--gpu")
    assert "still has a fault" in refusal(stack, *enable, address)
    assert "give a UUID or an address" in refusal(stack, *enable, "7")
    assert "go together" in refusal(stack, "capacity", "disable", "node-1", "--gpu", other)
    fault.unlink()
    assert "out of service" not in stack.run(*enable, address, "--gpu", other).stdout
    becomes(stack, f"bookings/{booking['booking_id']}", at_risk=False)
    assert read(stack, "capacity", "check", "node-1")["checks"][-1]["message"].endswith("was handed over and reset")


@pytest.mark.long
def test_a_repair_names_the_instance_that_it_leaves_behind_and_a_move_follows_the_booking():
    with dev_stack("--nodes", "3", "--gpus", "2", "--runtime", "files") as stack:
        made = read(stack, "bookings", "create", "--gpus", "2", "--until", "1h", "--node", "node-1", *WAIT)
        create = ("instances", "create", "--image", "demo", "--booking", made["booking_id"], *WAIT)
        stack.run(*create, "train")
        said = stack.run("bookings", "repair", made["booking_id"], "--replace", "node-1", "--node", "node-3", *WAIT)
        assert "instances move train" in " ".join(said.stdout.split())
        becomes(stack, "instances/train", state="stopped", device_ids=[])

        stack.run(*create, "second")
        assert "second has the GPUs" in refusal(stack, "instances", "move", "train", "--node", "node-3")
        stack.run("instances", "delete", "second", *WAIT)
        stack.run("instances", "move", "train", *WAIT)
        assert len(becomes(stack, "instances/train", state="running", node_id="node-3")["device_ids"]) == 2
