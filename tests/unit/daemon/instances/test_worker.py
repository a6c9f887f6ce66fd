"""The worker of a host: what it does with entries, and what it reports."""

import asyncio
import itertools
from dataclasses import replace

import pytest

from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.sections import SectionFailed
from bettercompute.protocol import limits, messages
from tests.unit.daemon.instances.worker_bench import (
    CHANGING,
    DELETED,
    FAILED,
    RUNNING,
    STOPPED,
    A,
    B,
    allocation,
    entry,
    image,
    on_bench,
    run_on_bench,
)

DAY_S = 86_400
PORT_80 = messages.NetworkPolicy(ingress=[messages.NetworkRule(protocol="tcp", port_min=80, allow=True)])


def record_calls(bench, *methods):
    """Return a list that gets the second, the method and the allocation of each of these calls."""
    calls, began_ms = [], bench.clock.monotonic_ms()

    async def on_call(method, allocation_id):
        if not methods or method in methods:
            calls.append(((bench.clock.monotonic_ms() - began_ms) // 1000, method, allocation_id))

    bench.host.on_call = on_call
    return calls


@on_bench
async def test_a_host_reports_its_room_and_touches_nothing_before_its_first_instance(bench):
    calls = record_calls(bench)
    await bench.put(entry(1, runtime=""), entry(2, changed_at_ms=0), wait_s=600)
    assert calls == []
    [report] = bench.reports
    assert (report.room.memory_bytes, list(report.instances)) == (64 << 30, [])


@on_bench
async def test_an_instance_is_made_stopped_started_and_deleted(bench):
    host = bench.host
    await bench.put(entry())
    status = bench.status()
    assert (status.state, status.made, status.changed_at_ms, status.addresses) == (RUNNING, True, 100, ["10.213.0.1"])
    assert not status.HasField("spec")
    assert host.running() == host.taps.keys() == host.rules.keys() == {A}
    await bench.change(state=STOPPED)
    assert (bench.state(), host.guests, host.taps) == (STOPPED, {}, {})
    await bench.change(state=RUNNING, boots=1)
    assert (bench.state(), host.starts[A], len(host.made)) == (RUNNING, 2, 1)
    await bench.change(state=DELETED)
    assert (bench.state(), host.guests, host.taps, host.rules, host.disks) == (DELETED, {}, {}, {}, {})
    assert bench.status().usage.running_ms > 0
    bench.spec.clear()
    await bench.put()
    assert list(bench.reports[-1].instances) == []


@on_bench
async def test_no_room_is_reported_before_the_first_look(bench):
    await bench.put(entry())
    bench.host.delays_s["look"] = 10
    await bench.restart()
    assert not bench.statement().HasField("room")
    await asyncio.sleep(11)
    assert bench.statement().HasField("room")


@on_bench
async def test_an_empty_host_goes_on_reporting_its_room_while_it_starts_its_first_instance(bench):
    bench.host.delays_s["look"] = 10
    await bench.put(entry())
    assert bench.statement().HasField("room")
    assert bench.part.guests() is None, "its GPUs may be lent already"
    await asyncio.sleep(11)
    assert bench.state() == RUNNING


@on_bench
async def test_what_the_spec_leaves_out_or_has_older_stays_and_is_reported_whole(bench):
    await bench.put(entry(1, changed_at_ms=200), entry(2))
    bench.spec = {A: entry(1, state=DELETED)}
    await bench.put()
    assert bench.host.running() == {A, B}
    assert bench.status(A).spec == entry(1, changed_at_ms=200, made=True)
    assert bench.status(B).spec == entry(2, made=True)
    report = messages.StatusReport()
    bench.part.add_to_report(report)
    assert [status.HasField("spec") for status in report.instances] == [False, False]
    assert report.volume_storage.total_bytes == 1 << 40
    await bench.put(bench.status(B).spec)
    assert not bench.status(B).HasField("spec")


@on_bench
async def test_entries_that_the_signed_report_has_no_room_for_follow_in_the_next(bench):
    await bench.put(*(entry(number, ssh_authorized_keys=["k" * 4000] * 16) for number in range(20)))
    bench.spec.clear()
    await bench.put()
    first = bench.reports[-1]
    assert len(first.instances) == 20
    assert first.ByteSize() < limits.MAX_COMMAND_BODY_BYTES
    await bench.put(*(status.spec for status in first.instances if status.HasField("spec")))
    assert 0 < len(bench.spec) == 20 - sum(status.HasField("spec") for status in bench.reports[-1].instances) < 20


@on_bench
async def test_a_deleted_id_is_remembered_for_90_days_and_not_made_again(bench):
    await bench.put(entry())
    await bench.change(state=DELETED)
    bench.clock.wall_offset_ms += 89 * DAY_S * 1000
    await asyncio.sleep(301)
    bench.spec = {A: entry()}
    await bench.restart(reboot=True)
    assert (bench.state(), bench.status().spec.state, bench.status().changed_at_ms) == (DELETED, DELETED, 101)
    await bench.change(changed_at_ms=500, boots=1)
    assert (bench.state(), bench.status().changed_at_ms) == ((DELETED, "lost"), 500)
    assert (bench.host.starts[A], len(bench.host.made)) == (1, 1)
    bench.clock.wall_offset_ms += 2 * DAY_S * 1000
    await asyncio.sleep(301)
    assert bench.host.records == {}


@on_bench
async def test_the_delete_of_an_unknown_or_unusable_entry_is_confirmed_even_without_the_runtime(bench):
    bench.host.runtime_down = True
    await bench.put(entry(1, state=DELETED), entry(2, state=DELETED, name="<a/>", vcpus=0))
    assert (bench.state(A), bench.state(B)) == (DELETED, DELETED)


@on_bench
async def test_a_made_instance_without_its_disk_is_lost_until_the_disk_is_back(bench):
    await bench.put(entry(1), entry(2, state=STOPPED, made=True))
    assert (bench.state(B), B in bench.host.records) == ((DELETED, "lost"), False)
    disk = bench.host.disks.pop(A)
    await bench.restart(reboot=True)
    assert (bench.state(A), len(bench.host.made)) == ((DELETED, "lost"), 1)
    assert bench.part.guests() == {A, B}, "they keep their GPUs"
    assert bench.part.guests() == {A, B}, "they keep their GPUs"
    bench.host.disks[A] = disk
    await asyncio.sleep(5)
    assert bench.state(A) == RUNNING


@on_bench
async def test_after_a_boot_without_journal_or_control_plane_the_right_guests_start(bench):
    bench.secrets = {"secret://data": b"#cloud-config", "secret://password": b"$6$hash"}
    await bench.put(
        entry(1, user_data_ref="secret://data", password_ref="secret://password"), entry(2), entry(3), entry(4)
    )
    await bench.change(B, state=STOPPED)
    await bench.change(allocation(3), state=DELETED)
    bench.host.turn_off(allocation(4))
    await asyncio.sleep(1)
    bench.spec, bench.secrets, bench.host.seeds = {}, {}, {}
    await bench.restart(reboot=True)
    assert bench.host.running() == {A, allocation(4)}
    seed = bench.host.seeds[A]
    assert (seed.user_data, seed.password_hash, seed.nameservers) == (b"#cloud-config", "$6$hash", ("192.0.2.53",))
    assert bench.fetched == [("secret://data", A), ("secret://password", A)]


@on_bench
async def test_a_guest_gets_only_name_servers_that_it_can_reach(bench):
    with_own, with_the_hosts = entry(1), entry(2)
    with_own.networks[0].nameservers[:] = ["192.0.2.54", "2001:db8::53"]
    with_own.networks[0].addresses[:] = ["2001:db8:1::1/64"]
    with_the_hosts.networks[0].addresses[:] = ["2001:db8:2::1/64"]
    await bench.put(with_own, with_the_hosts)
    assert [bench.host.seeds[each].nameservers for each in (A, B)] == [("2001:db8::53",), ()]


@on_bench
async def test_a_guest_is_not_stopped_for_a_password_that_cannot_be_fetched(bench):
    await bench.put(entry())
    await bench.change(password_ref="secret://new", boots=1, wait_s=100)
    assert (bench.state(), bench.host.running()) == ((FAILED, "secret-unavailable"), {A})
    bench.secrets["secret://new"] = b"$6$new"
    await asyncio.sleep(100)
    assert (bench.state(), bench.host.starts[A], bench.host.seeds[A].password_hash) == (RUNNING, 2, "$6$new")


@on_bench
async def test_a_crashed_guest_starts_again_after_a_pause_that_doubles_up_to_five_minutes(bench):
    await bench.put(entry())

    async def pause_s():
        calls = record_calls(bench, "start")
        bench.host.crash(A)
        await asyncio.sleep(0.5)
        assert (bench.state(), bench.host.taps) == ((FAILED, "crashed"), {})
        await asyncio.sleep(301)
        assert bench.state() == RUNNING
        return calls[0][0]

    assert [await pause_s() for _ in range(11)] == [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]
    await asyncio.sleep(700)
    assert await pause_s() == 1


@on_bench
async def test_a_guest_that_turned_itself_off_stays_off_until_somebody_starts_it(bench):
    await bench.put(entry())
    bench.host.turn_off(A)
    await asyncio.sleep(1)
    await bench.restart()
    await bench.change(network_policy=PORT_80, wait_s=100)
    assert (bench.state(), bench.status().changed_at_ms, bench.host.starts[A]) == (STOPPED, 101, 1)
    await bench.change(boots=1)
    assert bench.state() == RUNNING


@on_bench
async def test_a_deaf_guest_loses_its_power_after_a_minute_and_holds_nobody_up(bench):
    deaf = [allocation(number) for number in range(10, 18)]
    await bench.put(entry(1), *map(entry, range(10, 18)))
    bench.host.deaf = set(deaf)
    await bench.put(*(entry(number, state=STOPPED, changed_at_ms=101) for number in range(10, 18)), entry(2))
    await bench.change(deaf[0], state=DELETED)
    assert (bench.state(B), bench.state(deaf[0]), bench.state(deaf[1])) == (RUNNING, DELETED, CHANGING)
    await asyncio.sleep(58)
    assert bench.host.running() == {A, B, *deaf[1:]}
    await asyncio.sleep(2)
    assert (bench.host.running(), bench.state(deaf[1])) == ({A, B}, (STOPPED, "power-cut"))


@on_bench
async def test_a_guest_that_missed_the_power_button_while_booting_gets_it_again(bench):
    await bench.put(entry())
    bench.host.deaf = {A}
    await bench.change(state=STOPPED, wait_s=5)
    bench.host.deaf.clear()
    await asyncio.sleep(6)
    assert bench.state() == STOPPED


@on_bench
async def test_slow_downloads_hold_up_no_copy_and_slow_copies_neither_starts_nor_deletes(bench):
    await bench.put(entry(1))
    slow = {allocation(number) for number in range(10, 20)}

    async def on_call(method, allocation_id):
        if allocation_id in slow and method == ("fetch" if allocation_id < allocation(15) else "copy"):
            await asyncio.sleep(3600)

    bench.host.on_call = on_call
    await bench.put(*(entry(number, image=image(str(number - 10))) for number in range(10, 15)))
    await bench.put(entry(2))
    assert bench.state(B) == RUNNING
    await bench.put(*(entry(number) for number in range(15, 20)))
    await bench.change(A, boots=1)
    await bench.change(B, state=DELETED)
    await bench.change(allocation(10), state=DELETED)
    await bench.change(allocation(15), state=STOPPED)
    assert [bench.state(key) for key in (A, B, allocation(10), allocation(15))] == [RUNNING, DELETED, DELETED, STOPPED]
    assert bench.state(allocation(11)) == CHANGING


@on_bench
async def test_four_instances_are_worked_on_at_once_and_a_burst_makes_few_reports(bench):
    at_once = []

    async def on_call(method, allocation_id):
        if method == "start":
            at_once.append(1)
            await asyncio.sleep(0.05)
            at_once.append(-1)

    bench.host.on_call = on_call
    await bench.put(*map(entry, range(60)), wait_s=2)
    assert (len(bench.host.running()), max(itertools.accumulate(at_once))) == (60, 4)
    assert len(bench.reports) <= 6


@on_bench
async def test_a_change_of_rules_does_not_begin_a_download_again(bench):
    bench.host.delays_s["copy"] = 100
    await bench.put(entry(), wait_s=60)
    await bench.change(network_policy=PORT_80, wait_s=41)
    assert (bench.state(), bench.host.rules[A].network_policy) == (RUNNING, PORT_80)


@on_bench
async def test_rules_and_limits_change_without_a_restart(bench):
    await bench.put(entry())
    await bench.change(network_policy=PORT_80, limits=messages.InstanceLimits(disk_iops=500))
    assert (bench.state(), bench.status().changed_at_ms, bench.host.starts[A]) == (RUNNING, 101, 1)
    assert (bench.host.rules[A].network_policy, bench.host.guests[A].plan.entry.limits.disk_iops) == (PORT_80, 500)


@on_bench
async def test_a_failed_start_frees_the_address_and_is_tried_again(bench):
    bench.host.failures["start"] = InstanceFailed("no-kvm", "turn it on\0\n" + "x" * 9000)
    calls = record_calls(bench, "start")
    await bench.put(entry(), wait_s=20)
    assert ([second for second, *_ in calls], bench.host.taps) == ([0, 1, 3, 7, 15], {})
    assert bench.state() == (FAILED, "no-kvm")
    message = bench.status().message
    assert (message[:12], len(message) <= 1000) == ("turn it on x", True)
    bench.host.failures.clear()
    await asyncio.sleep(12)
    assert bench.state() == RUNNING


@on_bench
async def test_a_rebuild_that_fails_keeps_the_old_disk(bench):
    await bench.put(entry())
    bench.host.failures["copy"] = InstanceFailed("image-hash", "the image has another hash")
    calls = record_calls(bench, "copy")
    await bench.change(image=image("b"), rebuilds=1, boots=1, wait_s=100)
    assert (bench.state(), bench.host.discarded, len(calls)) == ((FAILED, "image-hash"), [], 2)
    bench.host.failures.clear()
    await bench.change(image=image("c"), rebuilds=2, boots=2)
    assert (bench.state(), bench.host.disks[A].image_sha256) == (RUNNING, image("c").sha256)


@on_bench
async def test_counters_that_a_restored_database_lowers_do_nothing_and_a_rebuild_is_done_once(bench):
    await bench.put(entry(boots=5, rebuilds=3))
    await bench.change(boots=1, rebuilds=0)
    assert (bench.state(), bench.host.starts[A], len(bench.host.made)) == (RUNNING, 1, 1)
    await bench.change(boots=5, rebuilds=3)  # a newer backup is restored
    assert (bench.state(), len(bench.host.made)) == (RUNNING, 1)
    await bench.change(boots=6, rebuilds=4)
    assert (bench.state(), len(bench.host.made)) == (RUNNING, 2)


@on_bench
async def test_the_pause_grows_although_each_download_fails_only_after_a_long_time(bench):
    bench.host.delays_s["fetch"] = 1200
    bench.host.failures["fetch"] = InstanceFailed("image-hash", "the image has another hash")
    await bench.put(entry(1))
    await asyncio.sleep(86_400)
    calls = record_calls(bench, "fetch")
    await asyncio.sleep(86_400)
    assert len(calls) <= 5


@on_bench
async def test_a_runtime_that_is_down_says_nothing_about_its_guests(bench):
    await bench.put(entry(1))
    bench.host.runtime_down = True
    await bench.put(entry(2), wait_s=100)
    await bench.restart()
    assert bench.condition_names() == ["RuntimeDown"]
    assert (bench.state(A), bench.state(B)) == (RUNNING, (CHANGING, "runtime-down"))
    await bench.change(A, network_policy=PORT_80)
    assert bench.host.rules[A].network_policy == PORT_80
    await bench.change(A, state=DELETED)
    assert (bench.state(A), A in bench.host.disks, A in bench.host.rules) == ((CHANGING, "runtime-down"), True, True)
    bench.host.runtime_down = False
    await asyncio.sleep(6)
    assert (bench.condition_names(), bench.state(A), bench.state(B)) == ([], DELETED, RUNNING)


@on_bench
async def test_a_slow_look_from_before_a_start_is_not_taken_for_a_crash(bench):
    bench.host.delays_s = {"look": 0.7, "start": 0.3, "copy": 0.2}
    await bench.put(*map(entry, range(12)), wait_s=30)
    assert set(bench.host.starts.values()) == {1}
    assert FAILED not in {status.state for report in bench.reports for status in report.instances}


@on_bench
async def test_another_firewall_is_a_condition_while_there_are_instances(bench):
    bench.host.blocked = "run `ufw route allow`"
    await bench.put(entry())
    assert [(one.type, one.message) for one in bench.conditions.shown()] == [("ForwardingBlocked", bench.host.blocked)]
    await bench.change(state=DELETED)
    assert bench.condition_names() == []


@on_bench
async def test_a_closed_host_takes_no_changes_and_keeps_its_guests_running(bench):
    await bench.put(entry(1))
    bench.refusal = SectionFailed("not-allowed", "this host is closed")
    await bench.put(entry(1, state=DELETED, changed_at_ms=101), entry(2))
    assert bench.reports[-1] == messages.AttestedReportBody()
    assert bench.part.entry_of(entry(1).instance_id) is None
    await bench.restart(reboot=True)
    assert bench.host.running() == {A}
    bench.refusal = None
    await bench.put()
    assert bench.host.running() == {B}
    assert [bench.part.entry_of(entry(number).instance_id) for number in (1, 2)] == [None, entry(2)]


@on_bench
async def test_a_guest_of_another_runtime_is_neither_started_again_nor_robbed_of_its_disk(bench):
    await bench.put(entry())
    bench.host.runtime_name, bench.host.guests = "other", {}
    await bench.restart()
    assert bench.state() == (FAILED, "no-runtime")
    await bench.change(state=DELETED)
    assert (bench.state(), bench.host.starts[A], bench.host.discarded) == ((FAILED, "no-runtime"), 1, [])


@on_bench
async def test_new_settings_restart_the_worker_and_no_guest(bench):
    await bench.put(entry())
    calls = record_calls(bench, "allocation_ids", "stop")
    config = DaemonConfig()
    await bench.part.start(replace(config, instances=replace(config.instances, runtime="none")))
    assert calls == []
    await bench.part.start(replace(config, instances=replace(config.instances, uplink="eth1")))
    await asyncio.sleep(1)
    assert ([method for _, method, _ in calls], bench.state(), bench.host.starts[A]) == (["allocation_ids"], RUNNING, 1)


@on_bench
async def test_values_that_could_leave_a_path_an_argument_or_a_rule_are_refused(bench):
    network, rule = messages.InstanceNetwork, messages.NetworkRule
    bad = [
        {"name": "a</name>"},
        {"name": "a\n"},
        {"vcpus": 0},
        {"state": CHANGING},
        {"image": messages.InstanceImage(url="https://images.test/a", sha256=b"../x", format="raw")},
        {"rescue_image": messages.InstanceImage(url="https://images.test/a", sha256=b"a" * 32, format="vmdk")},
        {"ssh_authorized_keys": ["ssh-ed25519 A\nruncmd: [x]"]},
        {"volumes": [messages.InstanceVolume(volume_id="../root", size_bytes=1)]},
        {"placement": messages.InstancePlacement(cpus="0'/>")},
        {"device_ids": ["0000:01:00.0/.."]},
        {"volumes": [messages.InstanceVolume(volume_id="data", size_bytes=1, image=messages.InstanceImage())]},
        {"networks": [network(mac_address="52:54:00:00:00:01'")]},
        {"networks": [network(addresses=["fe80::1%a; flush ruleset/64"])]},
        {"networks": [network(nameservers=["one"])]},
        {"network_policy": messages.NetworkPolicy(egress=[rule(protocol="tcp accept")])},
        {"network_policy": messages.NetworkPolicy(ingress=[rule(port_min=70_000)])},
    ]
    await bench.put(entry())
    calls = record_calls(bench, "write", "prepare", "apply", "stop")
    for values in bad:
        await bench.put(entry(1, changed_at_ms=101, **values), entry(2, **values), entry(3, allocation_id="../../etc"))
        assert bench.state(A) == bench.state(B) == (FAILED, "bad-entry")
        assert f"`{next(iter(values))}`" in bench.status(B).message
        assert (bench.status(A).changed_at_ms, len(bench.reports[-1].instances)) == (101, 2)
    assert calls == []
    await bench.change(A, state=DELETED)
    assert (bench.state(A), bench.host.guests) == (DELETED, {})


@on_bench
async def test_usage_is_signed_every_five_minutes_and_never_falls_over_restarts_of_guest_bcd_and_host(bench):
    await bench.put(entry(), wait_s=299)
    count = len(bench.reports)
    await asyncio.sleep(2)
    assert len(bench.reports) == count + 1
    await bench.change(boots=1, wait_s=100)
    await bench.restart()
    await asyncio.sleep(400)
    bench.host.crash(A)
    await asyncio.sleep(400)
    await bench.restart(reboot=True)
    await asyncio.sleep(400)
    await bench.change(state=DELETED)
    final = bench.status().usage
    await bench.restart(reboot=True)
    assert bench.status().usage == final
    usages = [status.usage for report in bench.reports for status in report.instances if status.HasField("usage")]
    for name in ("running_ms", "cpu_ms", "received_bytes", "sent_bytes"):
        sums = [getattr(usage, name) for usage in usages]
        assert sums == sorted(sums), name
    # Only the sudden end of the host loses anything: what came after the last write. Nothing is counted twice.
    assert 1_300_000 < final.running_ms <= 1_603_000
    assert 130_000 < final.cpu_ms <= 160_300
    assert 1_300_000 < final.sent_bytes == final.received_bytes // 2 <= 1_603_000


@on_bench
async def test_a_host_that_shuts_down_in_order_loses_no_usage(bench):
    await bench.put(entry(), wait_s=125)
    await bench.part.close()
    await bench.restart(reboot=True)
    assert bench.status().usage.running_ms >= 120_000


@pytest.mark.parametrize(
    ("values", "state", "starts", "disks"),
    [
        (None, RUNNING, 1, 1),
        ({"boots": 1}, RUNNING, 2, 1),
        ({"boots": 1, "rebuilds": 1}, RUNNING, 2, 2),
        ({"state": STOPPED}, STOPPED, 1, 1),
        ({"state": DELETED}, DELETED, 1, 1),
    ],
    ids=["create", "restart", "rebuild", "stop", "delete"],
)
def test_a_change_acts_once_wherever_bcd_is_killed(values, state, starts, disks):
    async def play(bench, *, calls):
        host, reached = bench.host, asyncio.Event()
        if values is not None:
            await bench.put(entry())
        numbers = itertools.count()

        async def on_call(*_):
            if next(numbers) >= calls:
                reached.set()
                await asyncio.Event().wait()

        host.on_call = on_call
        await (bench.put(entry()) if values is None else bench.change(**values))
        host.on_call = None
        await bench.restart()
        assert (bench.state(), host.starts[A], len(host.made)) == (state, starts, disks), calls
        assert host.running() == host.taps.keys() == ({A} if state == RUNNING else set()), calls
        assert bool(host.disks) == bool(host.rules) == (state != DELETED), calls
        return reached.is_set()

    calls = 0
    while run_on_bench(lambda bench: play(bench, calls=calls)):  # noqa: B023 - it is called at once
        calls += 1
    assert calls > 8
