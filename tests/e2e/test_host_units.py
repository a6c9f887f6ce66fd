"""A rollout takes `k8s_join` and `telemetry` to real nodes, with their secrets from the broker."""

import base64
import contextlib
import json
import socket

import pytest

from bettercompute.cli.client import ApiClient
from bettercompute.errors import BetterComputeError
from tests.e2e.conftest import WAIT_S, until
from tests.e2e.owned_node import OwnedNode
from tests.unit.daemon.unit_peers import JOIN, TOKEN, WRONG, attributes, install_kubeadm, receiving

KEY = "key-of-the-receiver"


def set_secret(stack, name, value):
    stack.client.put(f"/v1/secrets/{name}", {"value": base64.b64encode(value.encode()).decode()})


def test_a_fleet_joins_once_and_sends_its_figures(stack, tmp_path):
    def desire(host, *flags):
        stack.run("spec", "set", "k8s-1", "--section", "host", json.dumps(host), *flags)

    with contextlib.ExitStack() as running:
        receiver, joins = running.enter_context(receiving()), {}
        for name in ("k8s-2", "k8s-1"):
            node = OwnedNode(stack, name, tmp_path / name)
            with (tmp_path / name / "bcd.toml").open("a") as config:
                config.write(f'[host]\nroot = "{tmp_path / name}"\n')
            joins[name] = install_kubeadm(tmp_path / name)
            running.enter_context(node)
        desire({"k8s_join": {"api_server": "127.0.0.1:1"}})
        until(
            lambda: "host.k8s_join.token_ref is" in stack.run("spec", "get", "k8s-1").stdout, what="the missing value"
        )
        set_secret(stack, "k8s", WRONG)
        desire({"k8s_join": JOIN})
        until(lambda: "token-refused" in stack.run("spec", "get", "k8s-1").stdout, what="the refusal")

        set_secret(stack, "k8s", TOKEN)
        set_secret(stack, "otlp", f"X-Key: {KEY}\n")
        host = {"k8s_join": JOIN, "telemetry": {"otlp_endpoint": receiver.url, "headers_ref": "secret://otlp"}}
        stack.run("rollouts", "spec", "--section", "host", json.dumps(host), "--node", "k8s-1", "--node", "k8s-2")
        assert {
            attributes(export.resource_metrics[0].resource)["service.instance.id"]: headers["x-key"]
            for _, headers, export in list(receiver.exports.queue)
        } == dict.fromkeys(joins, KEY)

        # The session goes on while a receiver holds an export.
        epoch = stack.client.get("/v1/nodes/k8s-1")["session"]["epoch"]
        with socket.create_server(("127.0.0.1", 0)) as silent:
            silent.settimeout(WAIT_S)
            desire(host | {"telemetry": {"otlp_endpoint": f"http://127.0.0.1:{silent.getsockname()[1]}"}})
            with silent.accept()[0]:
                assert node.ended(node.ask("inventory.refresh", {"sections": ["cpu"]}))["state"] == "succeeded"
        until(lambda: "receiver-away" in stack.run("spec", "get", "k8s-1").stdout, what="the failure")
        desire({"k8s_join": JOIN}, "--wait", "2m")
        assert stack.client.get("/v1/nodes/k8s-1")["session"]["epoch"] == epoch

    assert len(joins["k8s-1"]()) == 2  # with each token once
    [join] = joins["k8s-2"]()
    assert join["argv"] == ["join", "--config", "/dev/fd/0"]
    assert join["config"]["nodeRegistration"]["kubeletExtraArgs"][0]["value"] == "example.com/gpu=h100,rack=7"
    for path in tmp_path.rglob("*"):
        if path.is_file():
            assert not any(secret[-16:] in path.read_text("latin-1") for secret in (TOKEN, WRONG, KEY)), path


@pytest.mark.parametrize(
    ("login", "unit", "value", "elsewhere"),
    [
        ("user", "k8s_join", JOIN, {"api_server": "127.0.0.1:2"}),
        (
            "none",
            "telemetry",
            {"otlp_endpoint": "http://a.invalid", "headers_ref": "secret://k8s"},
            {"otlp_endpoint": "http://b.invalid"},
        ),
    ],
)
def test_a_token_without_the_right_may_keep_a_unit_but_not_redirect_it(
    stack, provisioned, login, unit, value, elsewhere
):
    node_id, _ = provisioned
    path = f"/v1/nodes/{node_id}/spec"
    set_secret(stack, "k8s", TOKEN)
    stack.client.put(path, {"spec": {"host": {unit: value}}})
    made = stack.client.post("/v1/api-tokens", {"name": node_id, "role": "operator", "login": login})
    with contextlib.closing(ApiClient(address=stack.ready["api"], token=made["token"])) as client:
        client.put(path, {"spec": {"host": {unit: value}, "daemon": {"log_level": "debug"}}})
        redirected = {"host": {unit: value | elsewhere}}
        with pytest.raises(BetterComputeError, match="may run programs"):
            client.put(path, {"spec": redirected})
        with pytest.raises(BetterComputeError, match="may run programs"):
            client.post("/v1/rollouts", {"sections": redirected, "nodes": [node_id]})


def test_a_spec_takes_incomplete_units_as_in_the_first_release_but_a_rollout_does_not(stack, provisioned):
    node_id, _ = provisioned
    path = f"/v1/nodes/{node_id}/spec"
    spec = {"host": {"k8s_join": {}, "telemetry": {"headers_ref": "secret://not-yet"}}}
    assert stack.client.put(path, {"spec": spec})["spec"] == spec
    with pytest.raises(BetterComputeError, match="api_server is"):
        stack.client.post("/v1/rollouts", {"sections": spec, "nodes": [node_id]})
    with pytest.raises(BetterComputeError, match="viewers read specs"):
        stack.client.put(path, {"spec": {"host": {"k8s_join": {"token_ref": TOKEN}}}})
