"""Which faults stop the bill and which only the sale: Xids, slow GPUs and MIG parts, on virtual time."""

import json
import random
from pathlib import Path

import pytest

from bettercompute.daemon import config
from bettercompute.daemon.device_settings import XidAction
from bettercompute.daemon.devices import xid_catalogue
from bettercompute.daemon.devices.ports import Process, Xid
from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.assignments import slice_of
from tests.unit.daemon.devices.devices_bench import ACTIVE, GPUS, WAITING, allocation, entry, on_bench, run_on_bench

G0, G1, G2, G3 = GPUS
FATAL, NONFATAL = "NETIR_LINK_EVT Fatal XC0 i0 Link 00 (0x025001c6)", "RLW_REMAP Nonfatal XC1 i0 Link 03 (0x00000004)"
RECOVERY = "GPU recovery action changed from {} to {}"


def unbilled(bench, number=1):
    """Return the devices of a booking whose time is not being counted."""
    return [one.device_id for one in bench.status(number).outages if not one.until_ms]


def show(bench, field, *values):
    for address, value in zip(GPUS, values, strict=True):
        bench.node.shows[address][field] = value


def action_of(number, text):
    return xid_catalogue.action_of(Xid(address=G0, number=number, text=text, sequence=1), {})


@pytest.mark.parametrize(
    ("number", "text", "fault", "is_outage"),
    [
        (149, FATAL, "xid", True),
        (145, NONFATAL, None, False),
        (154, RECOVERY.format("0x0 (None)", "0x2 (Node Reboot Required)"), "xid", True),
        (154, RECOVERY.format("0x0 (None)", "0x4 (Drain and Reset)"), "needs-reset", False),
        (154, RECOVERY.format("0x1 (GPU Reset Required)", "0x0 (None)"), None, False),
        (158, "timeout", "xid", True),
        (167, "PCIe timeout", "xid", True),
        (169, "SEC2 halt", "xid", True),
        (109, "CTX SWITCH TIMEOUT", "needs-reset", False),
        (54, "no power", "xid", False),
        (94, "Contained: SM (0x1). RST: No, D-RST: No", None, False),
    ],
)
def test_an_xid_stops_the_sale_or_also_the_bill(number, text, fault, is_outage):
    async def play(bench):
        await bench.put(entry(1, G0))
        bench.node.log_xid(G0, number, text)
        await bench.wait(30)
        await bench.restart()
        assert (bench.faults().get(G0), unbilled(bench)) == (fault, [G0] * is_outage)
        await bench.end(1)
        assert bench.faults() == ({G0: "xid"} if fault == "xid" else {})

    run_on_bench(play)


def log_sxid(bench, number=20034):
    log = bench.node.log
    log.append(Xid(address="0000:07:00.0", number=number, text="Fatal, Link 30", sequence=len(log), is_of_switch=True))


@on_bench
async def test_a_switchs_error_keeps_bookings_off_until_a_boot_or_an_admin_ends_it(bench):
    await bench.put(entry(1, G0))
    log_sxid(bench)
    await bench.wait(30)
    await bench.restart()
    await bench.put(entry(2, G1))
    assert (bench.faults(), unbilled(bench)) == (dict.fromkeys(GPUS, "switch-error"), [])
    assert (bench.state(1)[0], bench.state(2)[0]) == (ACTIVE, WAITING)
    bench.clear(G3)
    await bench.wait(30)
    await bench.restart()
    assert (bench.faults(), bench.state(2)[0]) == ({}, ACTIVE)
    log_sxid(bench)
    await bench.wait(30)
    assert bench.faults()
    await bench.reboot()
    assert bench.faults() == {}


@pytest.mark.parametrize(("number", "is_fault"), [(20034, False), (11001, True)])
def test_a_link_that_a_reset_has_dropped_is_no_error_of_the_switch(number, is_fault):
    async def play(bench):
        async def on_call(name):
            if name == "reset":
                log_sxid(bench, number)

        await bench.put(entry(1, G0))
        bench.node.on_call = on_call
        await bench.end(1, wait_s=120)
        assert (bench.node.resets[G0], bool(bench.faults())) == (1, is_fault)

    run_on_bench(play)


@on_bench
async def test_a_pending_repair_of_memory_does_not_keep_a_working_gpu_unbilled(bench):
    await bench.put(entry(1, G0))
    bench.node.log_xid(G0, 95)
    bench.node.shows[G0]["has_pending_repair"] = True
    await bench.wait(30)
    assert unbilled(bench) == [G0]
    bench.node.run(G0)
    await bench.wait(90)
    assert unbilled(bench) == []


def test_no_name_of_a_program_changes_what_an_xid_means():
    dice, words = random.Random(1), ["Fatal", "Nonfatal", " ", ", ", "XC0", "to 0x1 (", "to 0x0 (", "non-", "\\x0a"]
    lines = [(145, NONFATAL), (149, FATAL), (154, RECOVERY.format("0x1 (GPU Reset Required)", "0x0 (None)"))]
    for _ in range(500):
        name = "".join(dice.choices(words, k=4))[:15]
        for number, text in lines:
            assert action_of(number, f"pid=7, name={name}, {text}") is action_of(number, text), name


@on_bench
async def test_a_provider_amends_the_catalogue(bench):
    values = {"devices": {"xids": {"79": "ignore", "92": "inspect", "31": "reset", "109": "outage"}}}
    xids = config.parse(values, path=Path("bcd.toml")).devices.xids
    assert xids[92] is XidAction.INSPECT
    await bench.configure(xids=xids)
    await bench.put(entry(1, *GPUS))
    for address, number in zip(GPUS, xids, strict=True):
        bench.node.log_xid(address, number)
    await bench.wait(30)
    assert (bench.faults(), unbilled(bench)) == ({G1: "xid", G2: "needs-reset", G3: "xid"}, [G3])


@pytest.mark.parametrize("xids", [{"79": "fatal"}, {"x": "ignore"}, {"0": "reset"}, {"79": ["reset"]}, [79]])
def test_a_bad_amendment_is_refused_with_the_choices(xids):
    with pytest.raises(Refused, match=r"devices\.xids = .* one of ignore, reset, inspect, outage"):
        config.parse({"devices": {"xids": xids}}, path=Path("bcd.toml"))


@pytest.mark.parametrize("logged", [(94,), (48, 63, 94)])
def test_a_contained_error_is_billed_and_waits_for_a_reset_that_succeeds(logged):
    async def play(bench):
        await bench.put(entry(1, G0))
        bench.node.shows[G0]["errors"] = 2
        for number in logged:
            bench.node.log_xid(G0, number)
        await bench.wait(30)
        await bench.restart(wait_s=30)
        assert (bench.faults(), list(bench.status(1).outages)) == ({G0: "needs-reset"}, [])
        bench.node.refuses_reset.add(G0)
        await bench.end(1)
        await bench.put(entry(2, G0))
        assert (bench.faults(), bench.state(2)[0]) == ({G0: "needs-reset"}, WAITING)
        bench.node.refuses_reset.clear()
        await bench.wait(130)
        assert (bench.faults(), bench.state(2)) == ({}, (ACTIVE, ""))

    run_on_bench(play)


@on_bench
async def test_a_boot_or_anybodys_reset_ends_the_need_for_one(bench):
    bench.node.shows[G0]["errors"] = 1
    bench.node.log_xid(G0, 94)
    bench.node.log_xid(G1, 109)
    await bench.wait(30)
    bench.node.shows[G0].clear()
    await bench.wait(30)
    assert bench.faults() == {G1: "needs-reset"}
    await bench.reboot()
    assert bench.faults() == {}


@on_bench
async def test_a_divided_gpu_needs_a_reset_by_command_which_spares_its_booked_parts(bench):
    uuid, (part, _) = bench.node.devices[0].uuid, bench.node.divide(G0, 2)
    await bench.put(entry(1, part, booking_id="b1"))
    bench.node.log_xid(G0, 109)
    with pytest.raises(HandlerFailed, match=f"booking b1 has {uuid}"):
        async with bench.part.ready_for_reset([uuid], force=False):
            pass
    await bench.end(1)
    assert set(bench.faults().values()) == {"needs-reset"}
    await bench.part.note_reset([uuid])
    await bench.wait(1)
    assert bench.faults() == {}


@on_bench
async def test_an_admin_accepts_a_count_of_errors_and_no_higher_one(bench):
    bench.node.shows[G0]["errors"] = 2
    await bench.wait(30)
    bench.clear(G0)
    await bench.wait(1)
    await bench.restart(wait_s=30)
    assert bench.faults() == {}
    bench.node.shows[G0]["errors"] = 3
    await bench.wait(30)
    assert bench.faults() == {G0: "uncorrected-error"}


@on_bench
async def test_a_usable_fault_hides_no_outage_and_clearing_that_leaves_it(bench):
    await bench.put(entry(1, G0, G1))
    for address in (G0, G1):
        bench.node.shows[address]["errors"] = 1
    await bench.wait(30)
    bench.node.log_xid(G0, 95)
    bench.node.faults[G1] = "fabric-down"
    await bench.wait(30)
    assert (bench.faults(), unbilled(bench)) == ({G0: "xid", G1: "fabric-down"}, [G0, G1])
    del bench.node.faults[G1]
    bench.clear(G1)
    await bench.wait(30)
    assert (bench.faults()[G1], unbilled(bench)) == ("uncorrected-error", [G0])


@pytest.mark.parametrize("fault", ["xid", "remap-failed"])
def test_an_outage_ends_when_a_later_program_works_and_the_gpu_stays_out_of_service(fault):
    async def play(bench):
        await bench.put(entry(1, G0))
        bench.node.run(G0)
        if fault == "xid":
            bench.node.log_xid(G0, 119)
        else:
            bench.node.faults[G0] = fault
        await bench.wait(30)
        bench.node.processes[G0].append(Process(pid=9, name="nvvs", service="nvidia-dcgm.service"))
        for _ in range(5):
            pid = bench.node.run(G0)
            await bench.wait(25)
            bench.node.end(pid)
        assert unbilled(bench) == [G0], "one program hangs, one is the provider's, and the others fail at once"
        bench.node.run(G0)
        await bench.wait(70)
        await bench.restart(wait_s=30)
        assert (bench.faults(), unbilled(bench)) == ({G0: fault}, [])
        bench.node.log_xid(G0, 95)
        await bench.wait(100)
        assert unbilled(bench) == [G0]

    run_on_bench(play)


@on_bench
async def test_a_program_proves_nothing_while_the_links_are_down_and_any_does_after_a_boot(bench):
    show(bench, "links", 18, 18, 18, 18)
    await bench.put(entry(1, G0), wait_s=30)
    bench.node.log_xid(G0, 149, FATAL)
    bench.node.shows[G0]["links"] = 17
    await bench.wait(30)
    bench.node.run(G0)
    await bench.wait(100)
    assert unbilled(bench) == [G0]
    bench.node.shows[G0]["links"], reboot = 18, bench.node.reboot
    bench.node.reboot = lambda: (reboot(), bench.node.run(G0))
    await bench.reboot()
    await bench.wait(70)
    assert (bench.faults(), unbilled(bench)) == ({G0: "xid"}, [])


@on_bench
async def test_a_guest_pays_for_a_slow_gpu_and_for_one_that_it_has_taken_off_the_bus_for_a_moment(bench):
    await bench.put(entry(1, G0, G1, booking_id="b"))
    bench.node.shows[G1]["slowdown"] = "the power brake"
    await bench.wait(70)
    await bench.part.lend(messages.InstanceSpec(allocation_id=allocation(9), booking_id="b", device_ids=[G0, G1]))
    bench.guests, bench.guests_up = {allocation(9)}, {allocation(9): False}
    bench.node.devices[:2] = [messages.HostDevice(device_id=address) for address in (G0, G1)]
    bench.node.faults[G0] = "gone"
    await bench.wait(200)
    assert unbilled(bench) == [G0]
    del bench.node.faults[G0]
    await bench.wait(70)
    assert (bench.faults(), unbilled(bench)) == ({G0: "gone"}, [])


@pytest.mark.parametrize(("gone_s", "guest_ends", "stays"), [(25, False, False), (25, True, True), (200, False, True)])
def test_a_gpu_that_a_guest_takes_off_the_bus_for_a_moment_keeps_no_fault(gone_s, guest_ends, stays):
    async def play(bench):
        bench.guests, bench.guests_up = {allocation(9)}, {allocation(9): False}
        await bench.part.lend(messages.InstanceSpec(allocation_id=allocation(9), device_ids=[G0]))
        for _ in range(2):
            bench.node.faults[G0] = "gone"
            await bench.wait(gone_s)
            assert bench.faults() == {G0: "gone"}
            if guest_ends:
                bench.guests_up = {}
                await bench.wait(25)
            del bench.node.faults[G0]
            await bench.wait(100)
            assert bench.faults() == ({G0: "gone"} if stays else {})

    run_on_bench(play)


@pytest.mark.parametrize(
    ("field", "fast", "slow", "fault"),
    [
        ("slowdown", "", "the power brake", "slowdown"),
        ("links", 18, 16, "nvlink-down"),
        ("lanes", 16, 8, "pcie-narrow"),
    ],
)
def test_a_slow_gpu_is_billed_is_not_sold_and_returns_by_itself(field, fast, slow, fault):
    async def play(bench):
        await bench.put(entry(1, G0))
        show(bench, field, slow, fast, fast, fast)
        await bench.wait(61)
        assert (bench.faults(), list(bench.status(1).outages)) == ({G0: fault}, [])
        bench.reports.clear()
        await bench.end(1)
        await bench.put(entry(2, G0))
        await bench.restart(wait_s=100)
        assert {one.room.devices[0].fault.reason for one in bench.reports if one.room.devices} == {fault}
        assert bench.state(2) == (WAITING, "device-fault")
        bench.node.shows[G0][field] = fast
        await bench.wait(21)
        assert (bench.faults(), bench.state(2)) == ({}, (ACTIVE, ""))

    run_on_bench(play)


@on_bench
async def test_a_short_slowdown_is_no_fault(bench):
    for _ in range(5):
        bench.node.shows[G0]["slowdown"] = "a hardware slowdown"
        await bench.wait(30)
        bench.node.shows[G0].clear()
        await bench.wait(30)
    assert not any(one.HasField("fault") for report in bench.reports for one in report.room.devices)


@pytest.mark.parametrize(
    ("shown", "slow"),
    [
        pytest.param({"links": (12, 12, 0, 0)}, [], id="cards without a bridge"),
        pytest.param({"links": (12, 12, 12, 0), "has_switches": [True] * 4}, [G3], id="no link to the switches"),
        pytest.param({"links": (12, 12, 12, 0), "model": ["NVIDIA A100-SXM4-80GB"] * 4}, [G3], id="SXM"),
        pytest.param({"links": (18, 18, 18, 0), "model": ["NVIDIA H100 80GB HBM3"] * 4}, [G3], id="SXM5"),
        pytest.param({"links": (18, 18, 18, 0), "model": ["NVIDIA B200"] * 4}, [G3], id="hidden switches"),
        pytest.param({"links": (18, 18, 0, 0), "model": ["NVIDIA H200 NVL"] * 4}, [], id="NVL without a bridge"),
        pytest.param({"links": (0, 0, 0, 0), "model": ["NVIDIA B200"] * 4}, [], id="NVLink is turned off"),
        pytest.param({"links": (18, 18, 12, 12), "model": "HHAA"}, [], id="two models"),
        pytest.param({"links": (None, 18, 18, 16)}, [G3], id="beside MIG"),
        pytest.param({"links": (None, 12, 12, 18)}, [], id="a peer is away"),
        pytest.param({"links": (None, 12, 11, 18)}, [G2], id="a peer is away and a link is down"),
        pytest.param({"links": (None, 6, 18, 18)}, [G1], id="more links than one peer has"),
        pytest.param({"links": (None, 4, 5, 6)}, [], id="a peer is away from an uneven mesh"),
        pytest.param({"links": (None, 12, 18, 18), "model": "AHHH"}, [G1], id="another model is away"),
        pytest.param({"links": (None, 12, 18, 18), "has_switches": [True] * 4}, [G1], id="switches need no peer"),
        pytest.param({"lanes": (16, 16, 8, 8), "lanes_max": (16, 16, 8, 16)}, [G3], id="a narrow slot"),
        pytest.param({"lanes": (16, 16, 8, 8), "performance_state": (0, 0, 8, 0)}, [G3], id="a narrow link at rest"),
        pytest.param({"lanes": (16, 16, 8, 0), "performance_state": (0, 8, 8, 8)}, [G2], id="a wide link at rest"),
    ],
)
def test_only_a_gpu_that_could_have_more_links_or_lanes_is_slow(shown, slow):
    async def play(bench):
        for field, values in shown.items():
            show(bench, field, *values)
        await bench.wait(100)
        assert list(bench.faults()) == slow

    run_on_bench(play)


@on_bench
async def test_a_bridge_goes_down_with_its_partners_mig_mode_and_is_missed_without(bench):
    show(bench, "links", 12, 12, 12, 12)
    await bench.wait(30)
    show(bench, "links", None, 0, 12, 12)
    await bench.wait(30)
    assert bench.faults() == {}
    show(bench, "links", 0, 0, 12, 12)
    await bench.wait(30)
    assert bench.faults() == {G0: "nvlink-down", G1: "nvlink-down"}


@on_bench
async def test_the_gpus_of_a_board_without_switches_stay_on_sale_while_their_peers_come_and_go(bench):
    for links in ((18, 18, 18, 18), (None, 12, 12, 12), (None, None, 6, 6), (None, None, None, 0), (18, 18, 18, 18)):
        show(bench, "links", *links)
        await bench.wait(100)
        assert bench.faults() == {}
    async with bench.part.ready_for_reset([uuid := bench.node.devices[0].uuid], force=False) as scope, scope([uuid]):
        show(bench, "links", 0, 12, 12, 12)
    await bench.wait(30)
    assert bench.faults() == {}
    await bench.wait(1_000)
    assert bench.faults() == dict.fromkeys(GPUS, "nvlink-down")


@on_bench
async def test_a_peer_that_leaves_does_not_put_a_broken_bridge_on_sale(bench):
    for links in ((12, 12, 12, 12), (12, 12, 8, 8), (None, 0, 8, 8)):
        show(bench, "links", *links)
        await bench.wait(100)
    assert bench.faults() == {G2: "nvlink-down", G3: "nvlink-down"}
    show(bench, "links", None, 0, 12, 12)
    await bench.wait(30)
    assert bench.faults() == {}


@pytest.mark.parametrize(("field", "fault"), [("links", "nvlink-down"), ("lanes", "pcie-narrow")])
def test_a_provider_accepts_a_known_difference_and_no_greater_one(field, fault):
    async def play(bench):
        show(bench, field, 8, 16, 16, 16)
        await bench.wait(100)
        bench.clear(G0)
        await bench.wait(1)
        await bench.reboot()
        await bench.wait(100)
        assert bench.faults() == {}
        bench.node.shows[G0][field] = 4
        await bench.wait(100)
        assert bench.faults() == {G0: fault}
        await bench.configure(ignore_slow=(fault,))
        await bench.wait(1)
        assert bench.faults() == {}

    run_on_bench(play)


@on_bench
async def test_a_mig_part_that_a_boot_has_removed_is_not_billed_until_it_is_back(bench):
    booked, free = bench.node.divide(G0, 2)
    await bench.put(entry(1, booked))
    bench.node.join(G0)
    await bench.reboot()
    await bench.wait(1)
    assert (bench.faults(), unbilled(bench), free in bench.listed()) == ({booked: "part-missing"}, [booked], False)
    assert booked in bench.holding()["DeviceFault"]
    bench.node.divide(G0, 2)
    await bench.wait(30)
    assert (bench.faults(), unbilled(bench), free in bench.listed()) == ({}, [], True)
    bench.node.join(G0)
    await bench.wait(30)
    await bench.end(1, wait_s=30)
    assert (bench.faults(), bench.listed()) == ({}, GPUS)


@on_bench
async def test_a_customer_who_replaces_its_mig_part_pays_while_it_computes(bench):
    mine, theirs, lost, spare = bench.node.divide(G0, 4)
    await bench.put(entry(1, mine), entry(2, theirs), entry(3, lost))
    bench.node.run(theirs)
    bench.node.devices = [one for one in bench.node.devices if one.device_id not in {mine, lost}]
    await bench.wait(30)
    assert [unbilled(bench, number) for number in (1, 2, 3)] == [[mine], [], [lost]]
    pid = bench.node.run(spare, slice_name=slice_of(allocation(1)))
    await bench.wait(100)
    assert [unbilled(bench, number) for number in (1, 2, 3)] == [[], [], [lost]]
    bench.node.end(pid)
    await bench.wait(30)
    first, second = bench.status(1).outages
    assert (second.from_ms - first.until_ms >= 80_000, second.until_ms) == (True, 0)


@on_bench
async def test_the_faults_that_0_3_0_has_stored_open_and_it_can_read_ours(bench):
    cards = {one.device_id: one.uuid for one in bench.node.devices}
    stored = {
        "uuids": cards,
        "links": {cards[G1]: 18},
        "faults": {cards[G0]: {"reason": "xid", "message": "Xid 79", "since_ms": 5}},
        "xid_sequence": 0,
        "boot_id": "boot-0",
    }
    await bench.kill()
    bench.node.records["health"] = json.dumps(stored).encode()
    bench.node.shows[G1]["links"] = 17
    bench.node.log_xid(G2, 79)
    bench.node.log_xid(G3, 54)
    await bench.restart()
    assert bench.faults() == {G0: "xid", G1: "nvlink-down", G3: "xid"}
    ours = json.loads(bench.node.records["health"])
    assert stored.keys() <= ours.keys()
    assert [set(fault) for fault in ours["faults"].values()] == [{"reason", "message", "since_ms"}] * 2


async def restart_and_read_the_whole_log(bench, *logged_meanwhile):
    await bench.kill()
    for number in logged_meanwhile:
        bench.node.log_xid(G0, number)
    bench.node._xids_read = 0  # a new process reads /dev/kmsg from its start
    await bench.start()
    await bench.wait(30)


async def contain_an_error_and_reset(bench):
    await bench.put(entry(1, G0))
    bench.node.shows[G0]["errors"] = 1
    bench.node.log_xid(G0, 94)
    await bench.wait(30)
    await bench.end(1)
    await bench.put(entry(2, G0), wait_s=30)
    assert (bench.faults(), bench.state(2)) == ({}, (ACTIVE, ""))


@on_bench
async def test_an_old_contained_error_does_not_excuse_a_double_bit_error_after_a_restart(bench):
    await contain_an_error_and_reset(bench)
    await restart_and_read_the_whole_log(bench, 48)
    assert (bench.faults(), unbilled(bench, 2)) == ({G0: "xid"}, [G0])


@on_bench
async def test_an_old_contained_error_does_not_excuse_a_later_count_of_errors(bench):
    await contain_an_error_and_reset(bench)
    await restart_and_read_the_whole_log(bench)
    bench.node.shows[G0]["errors"] = 1
    await bench.wait(30)
    assert bench.faults() == {G0: "uncorrected-error"}


@pytest.mark.parametrize(("logged", "fault"), [((48, 63, 94), "needs-reset"), ((48, 94, 48), "xid")])
def test_errors_that_were_logged_while_bcd_was_down_are_judged_in_their_order(logged, fault):
    async def play(bench):
        await bench.put(entry(1, G0))
        await restart_and_read_the_whole_log(bench, *logged)
        assert bench.faults() == {G0: fault}

    run_on_bench(play)
