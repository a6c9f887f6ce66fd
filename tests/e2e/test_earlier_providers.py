"""A provider upgrades: guests, backups, bookings and tenants that a release's own programs have made go on."""

import sys
from functools import partial

import pytest

from bettercompute import __version__
from tests.e2e.conftest import dev_stack, until
from tests.e2e.earlier_stacks import NODE, earlier_stack, rows
from tests.e2e.earlier_stacks import earlier as earlier  # noqa: PLC0414 - a fixture
from tests.released import history, samples
from tests.released.samples import STACK, WAIT
from tests.suites import long_unless

# Today's stack, whose nodes, site agent and ramdisks run the source that the first argument names.
WITH_EARLIER_NODES = """
import os, sys
from bettercompute.cli.better_compute import main
os.environ["PYTHONPATH"] = sys.argv.pop(1)
main()
"""
PANEL = """
import bettercompute
from bettercompute.client import Client

with Client() as cloud:
    assert cloud.instances.create("clone", image="nightly", owner="acme", wait="2m").state == "running"
    assert cloud.bookings.create(gpus=1, duration="1h", owner="zeta").owner == "zeta"
    assert cloud.machines.get("machine-1").tenant == "acme"
    for area in ("instances", "images", "bookings", "machines", "nodes", "runs", "rollouts", "api_tokens"):
        assert list(getattr(cloud, area).list()), area
    assert [one.stdout for one in cloud.script(["echo", "hello"], nodes=["node-1"])] == ["hello\\n"]
print(bettercompute.__file__)
"""


def await_daemons(stack, version):
    def are_connected():
        nodes = rows(stack.run("nodes", "list", "--json").stdout)
        found = {
            one["node_id"]
            for one in nodes
            if (one["state"], (one["session"] or {}).get("daemon_version")) == ("connected", version)
        }
        return found >= {NODE, "site-agent"}

    until(are_connected, what=f"daemons of {version}")
    until(lambda: "not-connected" not in stack.run("capacity", "show", NODE, "--json").stdout, what="the host")


def as_released(holdings, sold):
    """Leave out what volumes and allocations have gained since: fields, and an option in the line for Docker."""
    for area in ("instances", "images"):
        for holder, before in zip(holdings[area], sold[area], strict=True):
            for volume, released in zip(holder["volumes"], before["volumes"], strict=True):
                if "delete_with_instance" not in released:
                    assert volume.pop("delete_with_instance") is True
                if "standalone" not in released:
                    assert volume.pop("standalone") is False
    for booking, before in zip(holdings["bookings"], sold["bookings"], strict=True):
        for allocation, released in zip(booking["allocations"], before["allocations"], strict=True):
            for name in allocation.keys() - released.keys():
                del allocation[name]
            if " --shm-size " not in released["docker_run"]:
                allocation["docker_run"] = allocation["docker_run"].partition(" --shm-size ")[0]
    return holdings


@pytest.mark.parametrize("earlier", long_unless(samples.RELEASES, history.FIRST_AND_LATEST), indirect=True)
def test_customers_keep_everything_while_control_plane_and_then_daemons_are_upgraded(earlier):
    def volume(name):
        return samples.volume_of(samples.state_of(earlier) / "instances", stack.client.get(f"/v1/instances/{name}"))

    def run(*arguments):
        return stack.run(*arguments).stdout

    with earlier_stack(earlier, *STACK) as stack:
        version = earlier.run(stack, "--version").split()[0]
        sold = samples.sell(earlier, stack)
    options = ("--dir", str(earlier.folder), *STACK)

    with dev_stack(*options, program=(sys.executable, "-c", WITH_EARLIER_NODES, str(earlier.source))) as stack:
        await_daemons(stack, version)
        assert stack.client.get("/v1/doctor", check="db.migrations")["release"] == __version__
        assert as_released(samples.holdings(partial(earlier.run, stack)), sold) == sold
        assert earlier.run(stack, "-c", PANEL, program=[sys.executable]).startswith(str(earlier.source))
        assert volume("clone").read_text().startswith(samples.WRITTEN)
        earlier.run(stack, "instances", "backup", "web", "--name", "later", "--keep", "1", *WAIT)
        assert earlier.run(stack, "machines", "power", "machine-1", "status").strip() == "on"
        earlier.run(stack, "machines", "inspect", "machine-1", "--interrupt", "--yes")
        sold = samples.holdings(run)
        assert [image["name"] for image in sold["images"]] == ["later"]

    with dev_stack(*options) as stack:
        await_daemons(stack, __version__)
        stack.run("instances", "restart", "web", *WAIT)
        assert samples.holdings(run) == sold
        assert volume("web").read_text().startswith(samples.WRITTEN)
        volume("web").write_text("spoilt\n")
        stack.run("instances", "rebuild", "web", "--image", "later", "--volumes", "--yes", *WAIT)
        assert volume("web").read_text().startswith(samples.WRITTEN)

        book = ("bookings", "create", "--gpus", "2", "--until", "1h", *WAIT)
        assert stack.run(*book, check=False).returncode
        [booking] = [one for one in sold["bookings"] if one["owner"] == "acme"]
        stack.run("bookings", "end", booking["booking_id"], "--yes", *WAIT)
        stack.run(*book)

        earlier.run(stack, "machines", "wipe", "machine-1", "--interrupt", "--yes")
        assert "acme" in earlier.run(stack, "machines", "erasures", "machine-1")
        assert not stack.client.get("/v1/machines/machine-1")["tenant"]
