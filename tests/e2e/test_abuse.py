"""What an operator types after an abuse report, against a development stack."""

import json
from datetime import UTC, datetime

import pytest

from tests.e2e.conftest import dev_stack

WAIT = ("--wait", "2m")


def lease_on(folder, node):
    """Return the address and a port from which a simulated host's only guest would send."""
    [lease] = json.loads((folder / "nodes" / node / "state/instances/nat-leases.json").read_text())
    return lease["host_addresses"][0], lease["block"][1] + 7


@pytest.mark.long
def test_one_command_names_the_sender_after_it_has_migrated_and_gone(tmp_path):
    with dev_stack("--dir", str(tmp_path / "dev"), "--runtime", "files", "--nodes", "2") as stack:
        create = ("instances", "create", "bot", "--image", "demo", "--owner", "acme", "--node", "node-1")
        key = json.loads(stack.run(*create, *WAIT, "--json").stdout)["instance_id"]
        packets = [(*lease_on(tmp_path / "dev", "node-1"), datetime.now(UTC).isoformat(), "node-1")]
        stack.run("instances", "move", "bot", *WAIT)
        packets.append((*lease_on(tmp_path / "dev", "node-2"), datetime.now(UTC).isoformat(), "node-2"))
        stack.run("instances", "delete", "bot", "--yes", *WAIT)

        for (address, port, at, node), separator in zip(packets, ":.", strict=True):
            shown = stack.run("addresses", "history", f"{address}{separator}{port}", "--at", at, "--wide")
            [row] = shown.stdout.splitlines()[1:]
            assert row.split()[-5:] == ["acme", "bot", "nat/32768-33279", node, key]
            assert f"own address of {node}, so the host itself may be the sender" in shown.stderr
            [use] = stack.client.get(f"/v1/address-history?address={address}")["items"]
            assert use["until"] is not None
        other = stack.run("addresses", "history", f"{address}:50000")
        assert "no instance had" in other.stdout + other.stderr
        assert "the host itself may be the sender" in other.stderr
