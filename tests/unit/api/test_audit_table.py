"""What the table of `audit` says, and for which nodes."""

from bettercompute.cli import copy_download, copy_upload
from bettercompute.protocol.copy_scripts import describe_copy
from bettercompute.services import audit_content


def told(run):
    return [line.split("\t")[-1] for line in run.stdout.splitlines()[1:]]


def test_the_current_scripts_of_cp_are_known():
    cure = "add the SHA-256 of the changed script to protocol/copy_scripts.py"
    assert describe_copy(["sh", "-c", copy_upload.SCRIPT, "cp", "/srv", "", ""]) == "cp to /srv", cure
    assert describe_copy(["sh", "-c", copy_download.SCRIPT, "cp", "/srv", ""]) == "cp from /srv", cure


async def test_a_tunnel_has_its_account_and_only_a_real_copy_is_called_one(context, two_nodes, bettercompute):
    copy = ["sh", "-c", copy_upload.SCRIPT, "better-compute-cp", "/srv/", "", ""]
    for request in (
        {"argv": copy, "environment": ["PATH"]},
        {"argv": ["sh", "-c", "id", *copy[3:]]},
        {"argv": copy, "user": "daemon"},
        {"argv": ["id"], "root": True},
    ):
        details = {"op": "exec", **request}
        await context.record(context.database, actor="ops", action="tunnel.open", target="node/n1", details=details)
    as_root, copied, *posing = told(await bettercompute("audit", "--action", "tunnel.open"))
    assert as_root == "asked for a tunnel to n1 as root 'id'"
    assert copied == "asked for a tunnel to n1 as daemon: cp to /srv/"
    assert ["sh -c" in text for text in posing] == [True, True]


async def test_a_script_has_its_account(context, two_nodes, bettercompute):
    for kind, payload in (("script.root", {}), ("script.user", {"user": "daemon"})):
        details = {"kind": kind, "nodes": 1, "node_ids": ["n1"], "payload": {"argv": ["id"], **payload}}
        await context.record(context.database, actor="ops", action="command.run", target="batch/b", details=details)
    assert told(await bettercompute("audit", "--action", "command.run")) == [
        "asked to run script.user as daemon 'id' on n1",
        "asked to run script.root as root on n1",  # this token may not see root's programs
    ]


async def test_several_nodes_are_merged_and_an_unknown_one_is_named(clients, four_nodes, bettercompute):
    for node in ("n2", "n1", "n3"):
        await clients["admin"].post(f"/v1/nodes/{node}/lock", json={})
    await clients["admin"].post("/v1/commands", json={"kind": "inventory.refresh", "nodes": ["n1", "n2"]})
    for words in (["n1,n2"], ["n[1-2]"], ["n1", "--node", "N2"]):
        assert told(await bettercompute("audit", "--actor", "a-admin", "--node", *words)) == [
            "asked to run inventory.refresh on n1, n2",
            "locked node n1",
            "locked node n2",
        ]
    said = (await bettercompute("audit", "--node", "n4,n9")).output
    assert "no entry matches n9, and there is no node n9" in said
    assert "no node n4" not in said
    assert (await bettercompute("audit", "--node", "n[1-101]")).exit_code == 2


def test_long_values_do_not_crowd_out_a_short_one():
    assert audit_content._bounded({"script": "x" * 5_000, "argv": ["x" * 5_000], "user": "daemon"})["user"] == "daemon"
