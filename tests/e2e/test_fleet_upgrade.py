"""`rollouts upgrade` with a real control plane and real nodes."""

from __future__ import annotations

import json
import os
import random
import re
import signal
import subprocess
import sys

import psutil
import pytest

from bettercompute import __version__
from bettercompute.pki import keyfiles
from tests.e2e.conftest import BCD, READY_S, until
from tests.e2e.in_process import in_process_site as in_process_site  # noqa: PLC0414 - a fixture
from tests.e2e.proxied_networks import networks as networks  # noqa: PLC0414 - a fixture
from tests.e2e.releases import make_release
from tests.e2e.upgradable_fleet import KEY, NODES, fleet

__all__ = ["fleet"]  # fixtures
# Makes a file of several pieces, and larger than a stream's window.
PADDING = "# " + random.Random(1).randbytes(1 << 20).hex()
TOO_OLD = """
import types, bettercompute.protocol.versions as versions
versions.PROTOCOL_VERSION = types.SimpleNamespace(min=0, max=0)
from bettercompute.cli.bcd import main
main()
"""


@pytest.mark.long
def test_three_nodes_go_to_another_version_and_back(fleet):
    results = fleet.run("run", "inventory.refresh", "--node", ",".join(NODES), "--json").stdout.splitlines()
    journals, events, process_ids = fleet.sessions("journal_id"), fleet.events(), list(map(fleet.process_id, NODES))
    for version in ("9.0.0", __version__):
        fleet.add(version, script=PADDING)
        assert "3 nodes" in fleet.run("rollouts", "upgrade", version, "--node", ",".join(NODES), "--dry-run").stderr
        assert version not in fleet.sessions("daemon_version")
        assert "3 of 3 succeeded" in fleet.upgrade(version).stdout
        assert fleet.sessions("daemon_version") == 3 * [version]
    assert "3 skipped" in fleet.upgrade(__version__).stdout
    # The process that the supervisor started has never ended. It has become the release's guard.
    guards = [psutil.Process(fleet.process_id(node_id)).ppid() for node_id in NODES]
    assert (fleet.sessions("journal_id"), guards) == (journals, process_ids)
    assert set() < events < fleet.events()
    for command in map(json.loads, results):
        assert fleet.client.get(f"/v1/commands/{command['id']}")["result"] == command["result"]


def test_a_bad_release_halts_the_rollout_after_its_canary(fleet):
    versions = fleet.sessions("daemon_version")
    fleet.add("9.1.0", script='[ "$1" = node ] && exit 1')
    halted = fleet.upgrade("9.1.0", check=False)
    assert halted.returncode == 1
    assert "halted: 0 of 3 succeeded, 1 failed, 2 waiting" in halted.stdout
    assert (
        "node-1: rolled-back: rolled back to the previous version, because 9.1.0 did not work: it exited 3"
        in halted.stdout
    )
    assert fleet.sessions("daemon_version") == versions


def test_nodes_that_are_pinned_or_have_no_keys_are_skipped(fleet):
    versions, config = fleet.sessions("daemon_version"), fleet.config("node-2")
    with_keys = config.read_text()

    def set_up(*, pinned, text):
        config.write_text(text)
        epochs = fleet.sessions("epoch", ["node-2"])
        os.kill(fleet.process_id("node-2"), signal.SIGTERM)  # the stack starts it again
        fleet.run("rollouts", "spec", "--section", "daemon", json.dumps({"pinned_version": pinned}), "--node", "node-1")
        until(lambda: fleet.sessions("epoch", ["node-2"]) > epochs, what="the next session of node-2")

    set_up(pinned=versions[0], text=re.sub("release_keys.*", "", with_keys))
    fleet.add("9.2.0")
    said = fleet.upgrade("9.2.0", check=False).stdout
    set_up(pinned="", text=with_keys)
    assert re.search("succeeded: 1 of 3 succeeded, 2 skipped\nnode-1: pinned: .*\nnode-2: unsupported: ", said), said
    assert fleet.sessions("daemon_version") == [*versions[:2], "9.2.0"]


@pytest.mark.long
def test_a_daemon_that_is_too_old_is_upgraded_and_then_runs_what_waited(fleet, tmp_path):
    config = tmp_path / "config.toml"
    config.write_text(fleet.config("node-3").read_text().replace(str(fleet.config("node-3").parent), str(tmp_path)))
    token = fleet.client.post("/v1/tokens", {"node_id": "old"})["token"]
    subprocess.run([*BCD, "join", "--config", config], input=token, text=True, check=True)
    [waiting] = fleet.client.post("/v1/commands", {"kind": "inventory.refresh", "nodes": ["old"]})["commands"]
    path = f"/v1/commands/{waiting['id']}"
    daemon = subprocess.Popen([sys.executable, "-c", TOO_OLD, "node", "--config", config])
    try:
        until(lambda: "upgrade-only" in fleet.run("commands", "why", waiting["id"], "--json").stdout, what="a session")
        fleet.add("9.3.0")
        fleet.add("9.3.0", platform="linux-other")
        assert fleet.client.get(path)["state"] == "pending"
        fleet.run("rollouts", "upgrade", "9.3.0", "--node", "old")
        until(lambda: fleet.client.get(path)["state"] == "succeeded", what="the command that waited")
        assert fleet.sessions("daemon_version", ["old"]) == ["9.3.0"]
    finally:
        daemon.terminate()
        daemon.wait(READY_S)


@pytest.mark.long
async def test_a_node_behind_a_proxy_fetches_by_websocket(networks):
    network, release = await networks(), make_release("9.0.0", KEY, script=PADDING)
    public, ask = network.folder / "release.pub", network.site.ask
    public.write_bytes(keyfiles.public_key_to_pem(KEY.public_key()))
    with (network.folder / "bcd.toml").open("a") as config:
        config.write(f'[update]\nrelease_keys = ["{public}"]\ntrial_s = 1\n')
    await network.start()
    await ask("upload", f"/v1/releases?signature={release.signature.hex()}", release.data, "application/gzip")
    path = f"/v1/rollouts/{(await ask('post', '/v1/rollouts', {'version': '9.0.0', 'all': True}))['rollout_id']}"

    async def ended():
        return (await ask("get", path))["ended_at"]

    await network.until(ended, what="the end of the rollout")
    [node] = (await ask("get", f"{path}/nodes"))["items"]
    assert node["state"] == "succeeded", node
