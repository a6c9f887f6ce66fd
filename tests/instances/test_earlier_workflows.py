"""Work that a release has begun finishes after an upgrade, from the rows that it has stored at each step."""

from dataclasses import replace

import pytest

from bettercompute.protocol import messages
from bettercompute.store import instance_workflows
from bettercompute.workflows.data import BackupData, MoveData
from tests.instances.streaming_site import STORE
from tests.released import workflow_samples
from tests.released.workflow_samples import api_context, context, folder, load, play, served, shop, site, store

__all__ = ["api_context", "context", "folder", "served", "shop", "site", "store"]

# By request: the host of `web`, how its workflow has ended, who has the address, and the backups.
OUTCOMES = {
    "backup": ("h1", "succeeded", ["web"], ["saved"]),
    "cold": ("h2", "succeeded", ["web"], []),
    "cold-cancelled": ("h1", "cancelled", ["web"], []),
    "live": ("h2", "succeeded", ["web"], []),
    "live-cancelled": ("h1", "cancelled", ["web"], []),
    "assign": ("h1", None, ["standby"], []),
    "assign-while-moving": ("h2", "succeeded", ["standby"], []),
    "remove": ("h1", None, [], []),
}
QUICK = ("backup copying-begun", "cold arriving", "live copying", "assign waiting")


@pytest.mark.parametrize("is_quick", [True, pytest.param(False, marks=pytest.mark.long)])
@pytest.mark.parametrize("release", workflow_samples.RELEASES)
async def test_work_of_a_release_finishes_from_each_step(shop, site, release, is_quick):
    recorded = workflow_samples.read(release)
    assert {name.split()[0] for name in recorded["samples"]} == OUTCOMES.keys()
    await shop.turn_to(recorded["now_ms"])
    for name in QUICK if is_quick else sorted(recorded["samples"].keys() - QUICK):
        await load(shop.database, recorded["samples"][name])
        for row in recorded["samples"][name]["backups"]:
            shop.shelf.files[STORE.part_name(row["backup_id"], 0, 0)] = row["backup_id"].encode()
        await play(site)
        web = await shop.ask("GET", "instances/web")
        backups = [one["name"] for one in (await shop.ask("GET", "images"))["items"] if one["backup_of"]]
        outcome = (web["node_id"], web["workflow"] and web["workflow"]["state"], await site.holders(), backups)
        assert outcome == OUTCOMES[name.split()[0]], name
        entries = [*await site.entries("h1"), *await site.entries("h2")]
        living = {one.name: one.state for one in entries if one.state != messages.INSTANCE_STATE_DELETED}
        assert living == dict.fromkeys(("web", "standby"), messages.INSTANCE_STATE_RUNNING), name
        assert len((await shop.ask("GET", "addresses"))["items"]) == len(outcome[2]), name


async def test_a_request_that_0_3_0_takes_replaces_a_waiting_workflow(shop, served):
    await served.assign("standby")
    assert not await instance_workflows.open_ids(shop.database, types=["address"]), "waiting for a host costs no step"
    # All that it stores for an `unassign`, since no spec has the address.
    await shop.database.query("UPDATE floating_addresses SET asked_by = 'a-admin'")
    assert await served.address() == ("releasing", None)
    await served.sign("h1")
    assert (await served.address(), await served.holders()) == (("unassigned", None), [])
    assert not await workflow_samples.under_way(shop.database)


def test_data_is_stored_as_0_3_0_reads_it():
    """It requires some keys, takes the presence of others as a flag, and a later release may have added more."""
    assert BackupData(image="saved").stored() == {"image": "saved", "keep": None}
    assert MoveData(device_ids=[], message="").stored() == {"runs": False, "device_ids": [], "message": ""}
    stored = {"runs": True, "later": 1, "copies": [{"disk_bytes": 1, "later": 2}]}
    assert replace(MoveData.of(stored), percent=5).stored(over=stored) == stored | {"percent": 5}
