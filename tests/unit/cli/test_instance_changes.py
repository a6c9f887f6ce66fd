"""How a change is sent and awaited, against an API that answers from a script. tests/e2e has the real one."""

import json

import pytest
import typer

from bettercompute.cli.instances import changes, dev
from bettercompute.errors import Unavailable
from tests.unit.cli.scripted_client import Api, run

__all__ = ["run"]  # fixtures


def instance(state, **fields):
    return {
        "instance_id": "id-of-a",
        "name": "a",
        "owner": "acme",
        "node_id": "host-1",
        "volumes": [],
        "addresses": [],
        "state": state,
        "reason": "",
        "message": "",
        "host_away_since": None,
    } | fields


@pytest.mark.parametrize(
    ("last", "said"),
    [
        (instance("failed", reason="no-kvm", message="turn it on"), "a failed: no-kvm: turn it on"),
        (instance("running", reason="iso-failed", message="404"), "a runs without its ISO file so far: iso-failed"),
        (instance("lost"), "a is lost: its disk is gone; if host-1"),
        (instance("off"), "a turned itself off"),
        (instance("deleted"), "a is deleted, because a later request changed it"),
    ],
)
def test_a_wait_that_ends_badly_says_why(run, last, said):
    done = run(Api(instance("starting"), instance("starting"), last), "instances start a --wait 1h --json")
    assert (done.exit_code, json.loads(done.stdout)) == (1, last)
    assert said in done.stderr


def test_a_wait_lasts_until_the_iso_file_is_inserted(run):
    api = Api(instance("starting"), instance("running", reason="iso-pending"), instance("running"))
    assert run(api, "instances set a --iso drivers --wait 1h").exit_code == 0
    assert [asked[1] for asked in api.asked] == ["/v1/instances/a/media", *["/v1/instances/id-of-a"] * 2]


def test_a_wait_lasts_until_a_change_without_a_restart_is_confirmed(run):
    pending, done = instance("running", confirmed=False), instance("running", confirmed=True)
    api = Api(pending, pending, done)
    assert (run(api, "instances set a --protected --wait 1h").exit_code, len(api.asked)) == (0, 3)
    late = run(Api(pending), "instances set a --protected --wait 0s")
    assert (late.exit_code, "the change of a is not confirmed" in late.stderr) == (1, True)


def test_when_time_runs_out_the_work_goes_on(run):
    done = run(Api(instance("deleting", host_away_since="2020-01-01T00:00:00Z")), "instances delete a --wait 0s")
    assert done.exit_code == 1
    assert "a is still deleting" in done.stderr
    assert "host-1 went offline" in done.stderr
    assert "the work goes on" in done.stderr


def test_a_restart_of_the_api_neither_repeats_a_change_nor_ends_its_wait(run):
    api = Api(instance("starting"), Unavailable("gone"), instance("running"))
    assert run(api, "instances restart a --wait 1h").exit_code == 0
    _, *polls = api.asked
    assert polls == [("GET", "/v1/instances/id-of-a")] * 2


def test_a_password_is_printed_although_the_wait_fails(run):
    for output in ("", "--json"):
        done = run(
            Api(instance("starting", password="made-up"), instance("failed")),
            f"instances password a --wait 1h {output}",
        )
        assert (done.exit_code, "made-up" in done.stdout) == (1, True)
    assert "run the command again" in run(Api(instance("starting", password=None)), "instances password a").stderr


@pytest.mark.parametrize(
    ("state", "reason", "exit_code", "is_printed"),
    [("succeeded", "", 0, True), ("failed", "no-agent", 1, False), ("failed", "password-unknown", 1, True)],
)
def test_a_password_by_the_agent_is_printed_only_if_it_may_work(run, state, reason, exit_code, is_printed):
    sent = instance("running", password="made-up", user="alice", password_by_agent=True, operation_id="op")
    api = Api(sent, {"state": "running"}, {"state": state, "reason": reason, "message": f"it says {reason}"})
    done = run(api, "instances password a --user alice")
    assert (done.exit_code, "of alice, shown only once: made-up" in done.stdout) == (exit_code, is_printed)
    assert (reason in done.stderr, api.asked[-1]) == (True, ("GET", "/v1/operations/op"))


@pytest.mark.parametrize("line", ["delete a", "rebuild a", "set a --remove-volume 1"])
def test_a_terminal_is_asked_before_data_are_destroyed(run, monkeypatch, line):
    monkeypatch.setattr(changes, "should_prompt", lambda *, yes: not yes)
    api = Api(instance("running"))
    declined = run(api, f"instances {line}", typed="\n")
    assert "a: running on host-1, owner acme" in declined.stderr
    assert (declined.exit_code, api.asked) == (1, [("GET", "/v1/instances/a")])
    assert run(api, f"instances {line}", typed="y\n").exit_code == 0
    assert api.asked[-1][1].startswith("/v1/instances/id-of-a")
    assert run(api, f"instances {line} --yes").exit_code == 0


@pytest.mark.parametrize(
    ("options", "sent"),
    [
        ("--bandwidth 2.5Gbit", {"bandwidth_bits_per_second": 2_500_000_000}),
        (
            "--bandwidth 100Mbps --disk-rate 1MiB/s",
            {"bandwidth_bits_per_second": 10**8, "disk_bytes_per_second": 2**20},
        ),
        ("--bandwidth none --no-protected", {"bandwidth_bits_per_second": 0, "protected": False}),
        ("--allow tcp/80,icmp --allow udp/53", {"allow": ["tcp/80", "icmp", "udp/53"]}),
        ("--allow default --deny-out none", {"allow": [], "deny_out": []}),
        ("--bandwidth 100MB/s", None),
        ("--bandwidth 100MBps", None),
        ("--bandwidth 100", None),
        ("--memory 2048", None),
        ("", None),
    ],
)
def test_set_sends_only_what_was_given_and_guesses_no_unit(run, options, sent):
    harmless = {"closes_ssh": False, "opens_everything": False, "before": {"published": []}, "after": {"published": []}}
    previews = [harmless] if "--allow" in options else []
    api = Api(*previews, instance("running"))
    assert run(api, f"instances set a {options}").exit_code == (0 if sent else 2)
    assert api.asked[len(previews) :] == ([("PATCH", "/v1/instances/a", sent)] if sent else [])


def test_usage_adds_up_the_days_of_each_instance(run):
    counters = dict.fromkeys(("running_ms", "cpu_ms", "received_bytes", "sent_bytes"), 2)
    api = Api([{"instance_id": one, "name": "a", "owner": "", "day": "", **counters} for one in ("1", "2", "1")])
    printed = run(api, "instances usage --from 2026-11 --until 2026-12 --json").stdout
    assert [(row["instance_id"], row["cpu_ms"]) for row in map(json.loads, printed.splitlines())] == [
        ("1", 4),
        ("2", 2),
    ]
    assert api.asked[0][2].items() >= {"from": "2026-11-01", "until": "2026-12-01"}.items()


def test_enable_says_what_must_be_approved(run):
    done = run(Api({"items": [], "approval_batch_id": "b-1"}), "capacity enable host-1")
    assert "to host instances" in done.stderr
    assert "better-compute approve b-1" in done.stderr


@pytest.mark.parametrize(
    ("options", "user_id", "said"),
    [
        ({"nodes": 2}, 0, "allows one node"),
        ({}, 1000, "needs root"),
        ({}, 0, "apt install libvirt-daemon-system qemu-utils nftables"),
        ({"instances": 1}, 0, "needs --runtime files"),
    ],
)
def test_dev_checks_its_machine_before_it_starts_anything(monkeypatch, tmp_path, options, user_id, said):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("os.geteuid", lambda: user_id)
    with pytest.raises(typer.BadParameter, match=said):
        dev.check_options(**{"runtime": "libvirt-kvm", "accelerator": "tcg", "nodes": 1, "instances": 0} | options)


def test_a_change_of_address_says_what_to_type_in_a_guest_without_cloud_init(run):
    api = Api(
        *(instance("starting", addresses=[one, "2001:db8::1"], dhcp=False) for one in ("192.0.2.1", "203.0.113.9"))
    )
    done = run(api, "instances change-address a --ipv4 --restart --why spam")
    [_, (_, path, body, _)] = api.asked
    assert (path, body["next_versions"], body["restart"]) == ("/v1/instances/a/change-address?why=spam", [4], True)
    assert "ip -4 route replace default via 203.0.113.8 dev eth0" in done.stderr
    assert "ip -6" not in done.stderr
    assert run(api, "instances change-address a --restart").exit_code == 2
