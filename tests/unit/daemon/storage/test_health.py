"""What an agent makes of the monitors' answers. Their forms are those of Ceph 16.2.15."""

import pytest

from bettercompute.daemon.storage import health

HOST = "192.0.2.10"


def osd_at(address, is_up, is_in, *flags):
    public = {"addrvec": [{"type": "v2", "addr": f"{address}:6800", "nonce": 7}]}
    return {"osd": 0, "up": is_up, "in": is_in, "state": [*flags, "exists"], "public_addrs": public}


def reply(*, state="active+clean", has_manager=True, osd=(1, 1), **server):
    gateways = {"summary": "", "4242": {"addr": f"{HOST}:0/77", "metadata": {"id": "a"}}}
    managers = {"summary": "", "b": {"addr": f"{HOST}:0/78", "metadata": {}}}
    servers = {"gid_4": {"name": "x", "state": "up:active", "addr": f"{HOST}:6805/9", **server}}
    return {
        "mon dump": {"mons": [{"rank": 0, "name": "a"}]},
        "osd dump": {"osds": [osd_at(HOST, *osd)]},
        "fs dump": {"filesystems": [{"mdsmap": {"info": servers}}]},
        "status": {
            "quorum": [0],
            "mgrmap": {"available": has_manager},
            "pgmap": {"num_pgs": 5, "pgs_by_state": [{"state_name": state, "count": 5}]},
            "servicemap": {"services": {"rgw": {"daemons": gateways}, "mgr": {"daemons": managers}}},
        },
    }


@pytest.mark.parametrize("state", ["active+clean", "active+clean+scrubbing+deep", "active+remapped+backfilling"])
def test_data_with_all_its_replicas_can_spare_a_server(state):
    assert health.describe_degradation(reply(state=state), [{"size": 3, "min_size": 2}]) == ""


@pytest.mark.parametrize(
    "state", ["stale+active+clean", "active+undersized", "active+recovery_wait+degraded", "peering", "unknown"]
)
def test_other_placement_groups_cannot(state):
    assert health.describe_degradation(reply(state=state), []) == "5 of 5 placement groups are degraded or inactive"


def test_the_last_report_of_a_dead_manager_is_not_trusted():
    assert "no Ceph manager" in health.describe_degradation(reply(has_manager=False), [])


def test_an_osd_that_is_down_counts_until_it_is_out():
    assert [health.describe_degradation(reply(osd=(0, is_in)), []) for is_in in (1, 0)] == ["osd.0 is down", ""]


def test_a_pool_that_needs_all_its_replicas_can_never_spare_a_server():
    assert "min_size 2" in health.describe_degradation(reply(), [{"pool_name": "guests", "size": 2, "min_size": 2}])


def test_only_services_that_are_known_to_live_hold_a_fence_back():
    assert (health.find_services(reply(), HOST), health.find_services(reply(), "192.0.2.1")) == (["mds.x", "rgw.a"], [])
    assert health.find_services(reply(has_manager=False, laggy_since="2027-01-08T13:25:00.0+0000"), HOST) == []


@pytest.mark.parametrize(
    ("osds", "problem"),
    [
        ([osd_at(HOST, 0, 0, "autoout"), osd_at("192.0.2.11", 1, 1)], f"all OSDs at {HOST} are down"),
        ([osd_at(HOST, 0, 0, "autoout"), osd_at(HOST, 1, 1)], ""),
        ([osd_at(HOST, 0, 0, "autoout", "destroyed")], ""),
    ],
)
def test_a_server_that_has_lost_all_its_osds_counts_after_the_recovery_too(osds, problem):
    assert health.describe_degradation(reply() | {"osd dump": {"osds": osds}}, []) == problem


def test_each_osd_that_is_up_counts_for_its_address():
    osds = [osd_at(HOST, 1, 1), osd_at(HOST, 1, 0), osd_at(HOST, 0, 0, "autoout"), osd_at("192.0.2.11", 1, 1)]
    assert health.up_osd_addresses({"osd dump": {"osds": osds}}) == (HOST, HOST, "192.0.2.11")
