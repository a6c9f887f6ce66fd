"""A cluster through the command line and the Python client, with real daemons whose guests and GPUs are simulated."""

import json

import pytest

from bettercompute.client import Client
from tests.e2e.conftest import dev_stack, until

WAIT = ("--wait", "2m")


@pytest.mark.long
def test_a_cluster_follows_a_repair_of_its_booking_and_is_deleted_with_its_network(monkeypatch):
    with dev_stack("--nodes", "3", "--gpus", "2", "--runtime", "files") as stack:
        asked = ("bookings", "create", "--gpus", "2", "--until", "1h", "--node", "node-[1-2]", "--json")
        booking_id = json.loads(stack.run(*asked, *WAIT).stdout)["booking_id"]
        said = stack.run("bookings", "create-cluster", booking_id, "--name", "train", "--image", "demo", *WAIT).stdout
        assert said.startswith("cluster train: ready\n  train-1: running on node-1")

        stack.run("bookings", "repair", booking_id, "--replace", "node-1", "--node", "node-3", *WAIT)
        until(lambda: stack.client.get("/v1/instances/train-1")["state"] == "stopped", what="the stop")
        stack.run("instances", "move", "train-1", *WAIT)
        until(lambda: stack.client.get("/v1/instances/train-1")["state"] == "running", what="the start")
        assert "10.214.0.1 in train" in stack.run("bookings", "show-cluster", booking_id).stdout.splitlines()[1]
        stack.run("instances", "delete", "train-2", *WAIT)
        said = stack.run("bookings", "create-cluster", booking_id, "--name", "train", "--image", "demo", *WAIT).stdout
        assert "train-2: running on node-2" in said
        assert "train-2: deleted" in stack.run("bookings", "delete-cluster", booking_id, *WAIT).stdout

        monkeypatch.setenv("BETTER_COMPUTE_API", stack.ready["api"])
        monkeypatch.setenv("BETTER_COMPUTE_TOKEN", stack.ready["operator_token"])
        with Client() as cloud:
            cluster = cloud.clusters.create(booking_id, name="train", image="demo", memory="2GiB", wait="2m")
            assert [one.node_id for one in cluster.instances] == ["node-2", "node-3"]
            assert cloud.clusters.get(booking_id).state == "ready"
            for _ in range(2):
                cloud.clusters.delete(booking_id)
            assert not list(cloud.private_networks.list())
