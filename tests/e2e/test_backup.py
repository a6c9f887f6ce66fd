"""`db backup` and `db restore` of a running stack: its nodes go on with what was restored elsewhere."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.e2e.conftest import dev_stack, until


@pytest.mark.long
def test_nodes_go_on_after_a_restore_into_another_folder(tmp_path: Path) -> None:
    first, second, file = tmp_path / "first", tmp_path / "second", tmp_path / "fleet.backup"
    for folder in (first, second):
        (tmp_path / f"{folder.name}.toml").write_text(f'state_dir = "{folder}"\n')
    with dev_stack("--dir", str(first), "--nodes", "1") as before:
        until(
            lambda: [one["state"] for one in before.client.get("/v1/commands")["items"]] == ["succeeded"],
            what="the end of the run with which `dev` starts",
        )
        before.run("nodes", "label", "node-1", "rack=7")
        before.run("run", "inventory.refresh", "--node", "node-1", "--not-before", "1h", "--detach")
        before.run("db", "backup", str(file), "--config", f"{first}.toml")
        # What the restored control plane will not know.
        before.run("run", "inventory.refresh", "--node", "node-1")
        refused = before.run("db", "restore", str(file), "--config", f"{first}.toml", "--replace", check=False)
        assert "stop it" in refused.stderr
    assert "open work waits: 1 run" in before.run("db", "restore", str(file), "--config", f"{second}.toml").stderr
    assert "open work waits: 1 run" in before.run("db", "mark-restored", "--config", f"{first}.toml").stderr
    # The machines stay what they are; only the control plane moved.
    shutil.copytree(first / "nodes", second / "nodes", symlinks=True, ignore=shutil.ignore_patterns("*.sock"))
    shutil.copy(first / "ports.json", second)
    with dev_stack("--dir", str(second), "--nodes", "1") as after:
        assert after.ready["operator_token"] == before.ready["operator_token"]
        node = until(
            lambda: (found := after.client.get("/v1/nodes/node-1"))["state"] == "connected" and found,
            what="the node",
        )
        assert ("rack", "7") in [(label["key"], label["value"]) for label in node["labels"]]
        assert after.run("run", "inventory.refresh", "--node", "node-1").returncode == 0
