"""What `capacity` sends and prints about GPUs, against an API that answers from a script."""

import pytest

from bettercompute.cli.instances import capacity
from bettercompute.cli.instances.capacity import is_ready
from tests.unit.cli.scripted_client import Api, run  # noqa: F401 - a fixture

# ruff: noqa: F811 - tests name the imported fixture


def test_a_preview_with_an_end_is_of_a_booking(run):
    api = Api({"node_id": None, "text": "the next free time is soon", "reasons": {}, "device_ids": {}})
    done = run(api, "capacity preview --gpus 8 --model H100 --node n[1-2] --from 2031-03-10T00:00Z --until 1d")
    assert (done.exit_code, done.stdout) == (1, "the next free time is soon\n")
    assert {name: value for name, value in api.asked[0][2].items() if value} == {
        "gpus": 8,
        "model": "H100",
        "node_ids": ["n1", "n2"],
        "starts_at": "2031-03-10T00:00:00+00:00",
        "ends_at": "2031-03-11T00:00:00+00:00",
    }
    refused = run(api, "capacity preview --gpus 8 --nodes 2")
    assert (refused.exit_code, "--until" in refused.stderr, len(api.asked)) == (2, True, 1)


def test_a_node_lists_who_has_each_gpu(run):
    free = {"model": "H100", "not_clean": "", "booking_id": None, "instance_id": None, "allocation_id": None}
    states = {
        "free": {"uuid": "GPU-1"},
        "instances only: NVIDIA's driver does not have it": {"uuid": ""},
        "booking b1": {"booking_id": "b1", "allocation_id": "a1"},
        "instance i1": {"instance_id": "i1", "allocation_id": "a2"},
        "not clean: pid 7 [python] still uses it": {"not_clean": "pid 7 [python] still uses it"},
    }
    amounts = {"vcpus": 1, "memory_bytes": 1, "disk_bytes": 1, "huge_bytes": 0}
    host = dict.fromkeys(("reason", "booking_reason", "away_since", "shortage", "runtimes"), "") | {
        **dict.fromkeys(("instances", "bookings", "vcpu_factor", "keep_memory_bytes", "keep_disk_bytes"), 1),
        "node_id": "n1",
        "total": amounts | {"devices": 4},
        "free": amounts | {"devices": 1},
        "gpus": [free | more | {"device_id": f"g{n}"} for n, more in enumerate(states.values())],
    }
    lines = run(Api(host), "capacity show n1").stdout.splitlines()
    assert [line.split("\t")[2] for line in lines[-5:]] == list(states)
    assert "\t1 of 4\t" in run(Api({"items": [host]}), "capacity show").stdout

    host["lost"] = True
    assert "n1\tlost\t-\t-\t-\t-\t-\t" in run(Api({"items": [host]}), "capacity show").stdout
    shown = run(Api(host), "capacity show n1").stdout
    assert ("lost (it was declared destroyed" in shown, "free" in shown) == (True, False)


def test_only_the_provider_is_told_to_enable_a_host(run):
    assert "capacity enable" in run(Api({"items": []}, {"owner": None}), "capacity show").stderr
    told = run(Api({"items": []}, {"owner": "acme"}), "capacity show").stderr
    assert told.startswith("a customer's token sees no hosts")


def test_a_host_that_is_sold_out_is_ready_and_one_that_is_too_small_is_not():
    hosts = [("", 0), ("booked", 0), ("no-memory", 3), ("no-memory", 0), ("not-reported", 3)]
    ready = [is_ready({"reason": reason, "instances": instances}) for reason, instances in hosts]
    assert ready == [True, True, True, False, False]


@pytest.mark.parametrize(("checks", "is_advised"), [([], True), (["failed"], True), (["succeeded"], False)])
def test_enable_awaits_the_first_report_and_advises_no_check_that_has_passed(run, monkeypatch, checks, is_advised):
    printed, host = [], {"node_id": "n1", "reason": "", "runtimes": ["files"]}
    monkeypatch.setattr(capacity, "_print", lambda hosts, **_: printed.extend(one["reason"] for one in hosts))
    monkeypatch.setattr(capacity.pools, "memberships", lambda *_: [])
    enabled = {"items": [host | {"reason": "not-reported"}], "approval_batch_id": None}
    done = run(Api(enabled, {"items": [host]}, {"items": [{"state": state} for state in checks]}), "capacity enable n1")
    assert (printed, "capacity check" in done.stderr) == ([""], is_advised)
