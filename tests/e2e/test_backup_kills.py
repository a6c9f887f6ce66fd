"""A backup goes on after kill -9 of the whole development stack."""

import psutil
import pytest

from tests.e2e.conftest import dev_stack, until

pytestmark = pytest.mark.long

VOLUMES = 8


def has_succeeded(stack):
    workflow = stack.client.get("/v1/instances/web")["workflow"]
    assert workflow["state"] in {"running", "succeeded"}, workflow
    return workflow["state"] == "succeeded"


def test_a_backup_outlives_kills_of_the_control_plane_and_its_host(tmp_path):
    arguments = ("--runtime", "files", "--nodes", "1", "--dir", str(tmp_path))
    with dev_stack(*arguments) as stack:
        stack.run("instances", "create", "web", "--image", "demo", *["--volume", "1GiB"] * VOLUMES, "--wait", "2m")
        stack.run("instances", "backup", "web", "--name", "saved")
        until(lambda: list(tmp_path.glob("store/*.img")), what="the first disk")
        # The stack is also the backup store. A host that outlived it would report a failed upload, which is final.
        control_plane = psutil.Process(stack.process.pid)
        control_plane.suspend()
        [host] = [child for child in control_plane.children() if "bettercompute.cli.bcd" in child.cmdline()]
        host.kill()
        control_plane.kill()
    with dev_stack(*arguments) as stack:
        until(lambda: has_succeeded(stack), what="the end of the backup")
        stack.run("instances", "create", "clone", "--image", "saved", "--wait", "2m")
        assert len(stack.client.get("/v1/instances/clone")["volumes"]) == VOLUMES
