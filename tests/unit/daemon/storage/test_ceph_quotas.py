"""What an agent reports about a Ceph pool that has a quota."""

from types import SimpleNamespace

import pytest

from bettercompute.daemon.storage.ceph import CephCluster
from bettercompute.daemon.storage.monitors import MonitorFallback


@pytest.mark.parametrize(
    ("name", "settings", "expected"),
    [
        ("data", {}, ("ok", 5000)),
        ("data", {"quota_max_bytes": 9000}, ("ok", 5000)),
        ("data", {"quota_max_bytes": 2000}, ("ok", 1100)),
        ("data", {"quota_max_bytes": 1000}, ("nearfull", 100)),
        ("data", {"quota_max_objects": 100}, ("nearfull", 5000)),
        ("guests", {"quota_max_bytes": 1000}, ("nearfull", 5000)),
        ("data", {"quota_max_bytes": 800, "flags_names": "hashpspool,full,full_quota"}, ("full", 0)),
    ],
)
async def test_a_quota_limits_the_free_space_and_is_reported_before_writes_wait(name, settings, expected):
    unlimited = {"flags_names": "hashpspool", "quota_max_bytes": 0, "quota_max_objects": 0}
    usage, names = {"stored": 600, "objects": 90, "max_avail": 5000}, ("guests", "data")
    counted = {"current_num_bytes": 900, "current_num_objects": 90}  # guests have trimmed a third

    async def call(_):
        usual = {"size": 3, "min_size": 2, **unlimited}
        pools = [{"pool_name": each, **usual, **(settings if each == name else {})} for each in names]
        return {
            "mon dump": {"mons": []},
            "mon versions": {},
            "osd dump": {"osds": [], "pools": pools},
            "df": {"pools": [{"name": each, "stats": usage} for each in names]},
            "status": {"quorum": [], "mgrmap": {"available": False}},
            "quotas": {pool["pool_name"]: pool | counted for pool in pools},
            "own": "",
            "data pool": "data",
        }

    described = await CephCluster(SimpleNamespace(pool="guests", call=call, fallback=MonitorFallback())).describe()
    assert (described.fullness, described.available_bytes) == expected
