"""The calendar of GPUs as pure rules: models, MIG parts, best fit, and the next free time."""

import random
from dataclasses import replace

import pytest

from bettercompute.capacity import calendar, gpus, placement
from bettercompute.capacity.calendar import BookingDemand, Hold
from bettercompute.capacity.gpus import Device, Holder
from bettercompute.capacity.placement import Demand
from bettercompute.capacity.room import Amounts, Host, Terms
from bettercompute.errors import Refused
from bettercompute.protocol import capabilities, messages
from bettercompute.vms import lacks

GIB = 1 << 30
H100 = "NVIDIA H100 80GB HBM3"


def gpu(device_id, model=H100, **more):
    return messages.HostDevice(device_id=device_id, model=model, **{"uuid": f"GPU-{device_id}"} | more)


def part(device_id, parent_id):
    return gpu(device_id, "1g.10gb", parent_id=parent_id)


def host(node_id, devices=8, *, in_cluster=False, **more):
    """It has 8 vCPUs and 8 GiB to sell."""
    stated = messages.HostRoom(
        runtimes=["libvirt-kvm"],
        processors=[{"cpus": "0-7"}],
        memory_bytes=8 * GIB,
        disk_bytes=GIB,
        devices=[gpu(f"g{n}") for n in range(devices)] if isinstance(devices, int) else devices,
        takes_assignments=True,
        in_cluster=in_cluster,
    )
    labels = {capabilities.LABEL_PREFIX + name: capabilities.LABEL_VALUE for name in capabilities.CAPABILITIES}
    return Host(node_id=node_id, **{"terms": Terms(1, 0, 0), "room": stated, "labels": labels} | more)


def hold(start, end, *device_ids, **more):
    return Hold(start, end, tuple(Device(*one.split("@")) for one in device_ids), **more)


def choose(hosts, holds=None, **asked):
    return calendar.choose(
        hosts, holds or {}, BookingDemand(**{"gpus": 1, "starts_at_ms": 0, "ends_at_ms": 10} | asked)
    )


def got(outcome):
    return {pick.node_id: " ".join(pick.device_ids) for pick in outcome.chosen} or set(outcome.against)


def test_a_model_is_found_by_whole_words():
    known = [H100, "NVIDIA H100 PCIe", "NVIDIA A10", "NVIDIA A100-SXM4-80GB", "NVIDIA GeForce RTX 4090"]
    devices = [*(gpu(model, model) for model in known), part("p", "g"), gpu("q", "1g.10gb+me", parent_id="g")]
    for name, found in {
        "h100": known[:2],
        " H100  pcie ": known[1:2],
        "nvidia-h100-80gb-hbm3": [H100],
        "A10": ["NVIDIA A10"],
        "a100 80GB": known[3:4],
        "RTX4090": known[4:],
        "1G.10GB": ["1g.10gb"],
        "": sorted(known),
    }.items():
        assert gpus.models_named(name, devices) == found
    for name in ("B200", "H10", "-", "a\nb"):
        with pytest.raises(Refused, match=r"^no GPU has the model .*: choose one of 1g.10gb, .*, NVIDIA H100 PCIe$"):
            gpus.models_named(name, devices)


def test_bookings_pack_and_have_one_model():
    hosts = [host("empty"), host("half"), host("small", [gpu("g0", "NVIDIA L4"), gpu("g1", "NVIDIA L4")])]
    holds = {"half": [hold(9, 20, "g0", "g1", "g2", "g3"), hold(10, 20, "g4")]}
    assert got(choose(hosts, holds, gpus=2)) == {"small": "g0 g1"}
    assert got(choose(hosts, holds, gpus=2, model="H100")) == {"half": "g4 g5"}
    assert got(choose(hosts, holds, gpus=2, nodes=2)) == {"empty": "g0 g1", "half": "g4 g5"}
    assert got(choose(hosts, holds, gpus=2, avoid=("half", "small"))) == {"empty": "g0 g1"}
    assert choose(hosts, holds, gpus=2, nodes=3).text.startswith("needs 3 nodes with one model, and fits on 3 of 3")
    assert "no-devices 3 (empty has at most 8); no other time would help: ask for less" in choose(hosts, gpus=9).text


def test_a_gpu_and_its_parts_are_never_both_offered_or_sold():
    divided = host("n", [gpu("g0"), part("p0", "g0"), part("p1", "g0"), gpu("g1"), gpu("no good")])
    assert [device.device_id for device in divided.devices] == ["p0", "p1", "g1"]
    assert got(choose([divided], gpus=2)) == {"no-devices"}
    assert got(choose([divided], {"n": [hold(0, 10, "p0@g0")]}, model="1g.10gb")) == {"n": "p1"}
    # Sold whole, or in other parts, before it was divided like this.
    for sold in ("g0", "earlier@g0"):
        assert got(choose([divided], {"n": [hold(0, 10, sold)]}, model="1g.10gb")) == {"no-devices"}
    assert got(choose([divided], {"n": [hold(0, 10, "earlier@g1")]})) == {"no-devices"}
    assert "only MIG parts: ask for the model 1g.10gb" in choose([host("n", [part("p0", "g0")])]).text

    inventory = messages.GpusInventory()
    inventory.gpus.add(
        pci_address="g0", name=H100, mig=True, mig_devices=[{"uuid": "p0", "name": f"{H100} MIG 1g.10gb"}]
    )
    inventory.gpus.add(pci_address="g1", name=H100, mig=True)
    inventory.gpus.add(pci_address="g2", name=H100, mig=False)
    assert [(one.device_id, one.model) for one in gpus.from_inventory(inventory)] == [("p0", "1g.10gb"), ("g2", H100)]


def test_a_gpu_that_may_keep_a_booking_waiting_is_the_last_resort():
    devices = [gpu("g0", not_clean="pid 1 still uses it"), gpu("g1"), gpu("g2"), gpu("g3", uuid="")]
    dirty = host("dirty", devices, holders={Device("g1"): Holder("a", booking_id="b", is_overdue=True)})
    assert got(choose([dirty])) == {"dirty": "g2"}
    assert got(choose([dirty, host("large")], gpus=2)) == {"large": "g0 g1"}
    assert choose([dirty], gpus=3).text.endswith("it may have to wait for 2 of its GPUs to come clean")
    assert got(choose([dirty], gpus=4)) == {"no-devices"}


def test_bindings_and_host_resources_need_a_node_that_enforces_them():
    old = host("n", is_old=True, is_inventory_signed=True, in_cluster=True)
    old.devices = (gpu("g0"), gpu("g1"))
    for node, asked, expected in (
        (old, {}, {"n": "g0"}),
        (old, {"binding": "node"}, {"n": "g0 g1"}),
        (old, {"vcpus": 1}, {"capability:devices.limits"}),
        (old, {"memory_bytes": GIB}, {"capability:devices.limits"}),
        (old, {"binding": "kubernetes"}, {"capability:binding.kubernetes"}),
        (host("n", labels={}), {"vcpus": 1}, {"capability:devices.limits"}),
        (host("n", 2, in_cluster=True), {"binding": "kubernetes"}, {"n": "g0 g1"}),
        (host("n"), {"binding": "kubernetes"}, {"no-cluster"}),
        (host("n", allocations=1), {"binding": "node"}, {"has-instances"}),
        (host("n", is_reported=False), {}, {"not-reported"}),
        (host("n", sold=Amounts(1, 9 * GIB)), {}, {"no-memory"}),
    ):
        assert got(choose([node], **asked)) == expected
    assert "join a node to a cluster" in choose([host("n"), host("plain", 0)], binding="kubernetes").text


def test_an_instance_gets_whole_clean_gpus_that_nobody_has_booked():
    devices = [gpu("g0"), gpu("g1", not_clean="busy"), gpu("g2", uuid=""), part("p0", "g3"), gpu("g4")]
    hosts = [host("large"), host("mixed", devices, sold_devices=(Device("g0"),))]
    demand = Demand(vcpus=1, memory_bytes=GIB, disk_bytes=1, gpus=2, model="h100")
    best = placement.choose(hosts, demand).fits[0]
    assert (best.node_id, [device.device_id for device in best.devices]) == ("mixed", ["g2", "g4"])
    assert "no-devices 1 (mixed has 2 whole GPUs free" in placement.choose(hosts[1:], replace(demand, gpus=3)).text
    assert [fit.node_id for fit in placement.choose(hosts, replace(demand, avoid=("mixed",))).fits] == ["large"]
    with pytest.raises(Refused, match="is a MIG part, and an instance gets only whole GPUs"):
        placement.choose(hosts, replace(demand, model="1g.10gb"))


def _fits_by_brute_force(node, holds, demand, model, start):
    """Look at every millisecond."""
    free = {device.device_id for device in node.devices if device.model == model}
    for moment in range(start, start + demand.duration_ms):
        present = [one for one in holds if one.starts_at_ms <= moment < one.ends_at_ms]
        if (
            (present and demand.binding)
            or any(one.whole_node for one in present)
            or (demand.vcpus and demand.vcpus + node.sold.vcpus + sum(one.vcpus for one in present) > 8)
            or (demand.memory_bytes and demand.memory_bytes + sum(one.memory_bytes for one in present) > 8 * GIB)
        ):
            return False
        free -= {device.device_id for one in present for device in one.devices}
    return len(free) >= demand.gpus


@pytest.mark.parametrize("seeds", [12, pytest.param(300, marks=pytest.mark.long)])
def test_the_calendar_agrees_with_brute_force(seeds):
    booked = refused = 0
    for seed in range(seeds):
        dice = random.Random(seed)
        hosts = [
            host(f"n{n}", [gpu(f"g{g}", dice.choice("AAB")) for g in range(4)], sold=Amounts(dice.choice([0, 3])))
            for n in range(3)
        ]
        holds = {node.node_id: [] for node in hosts}
        for _ in range(30):
            start = dice.randrange(20)
            demand = BookingDemand(
                gpus=dice.randint(1, 3),
                nodes=dice.choice([1, 1, 2]),
                starts_at_ms=start,
                ends_at_ms=start + dice.randint(1, 8),
                vcpus=dice.choice([0, 0, 3, 6]),
                memory_bytes=dice.choice([0, 0, 3 * GIB, 5 * GIB]),
                binding=dice.choice(["", "", "", "", "node"]),
            )
            outcome = calendar.choose(hosts, holds, demand)
            earliest = next(
                (
                    moment
                    for moment in range(start, 30)
                    for model in "AB"
                    if sum(_fits_by_brute_force(one, holds[one.node_id], demand, model, moment) for one in hosts)
                    >= demand.nodes
                ),
                None,
            )
            suited, cut = calendar.suited(hosts, demand, models="AB"), dice.randint(start, 30)
            found = [
                calendar.first_free(suited, holds, demand, models="AB", between_ms=between)
                for between in ((start, cut), (cut, 30))
            ]
            assert (found[1] if found[0] is None else found[0]) == earliest, seed
            assert len(outcome.chosen) == (demand.nodes if earliest == start else 0), seed
            booked, refused = booked + bool(outcome.chosen), refused + (earliest not in (None, start))
            for pick in outcome.chosen:
                [node], others = [one for one in hosts if one.node_id == pick.node_id], holds[pick.node_id]
                mine = hold(start, demand.ends_at_ms, *pick.device_ids, whole_node=bool(demand.binding))
                mine = mine._replace(vcpus=demand.vcpus, memory_bytes=demand.memory_bytes)
                its = host("its", list(pick.devices), sold=node.sold)
                # Its very devices are free until the first moment at which brute force says that they are not.
                until = next(
                    (
                        moment
                        for moment in range(start, 40)
                        if not _fits_by_brute_force(
                            its, others, replace(demand, starts_at_ms=0, ends_at_ms=1), pick.model, moment
                        )
                    ),
                    40,
                )
                assert until >= demand.ends_at_ms, seed
                assert calendar.held_until(node, others, mine._replace(ends_at_ms=40))[0] == until, seed
                others.append(mine)
    assert min(booked, refused) > 5 * seeds


def test_a_length_from_now_ends_on_a_whole_second_and_is_offered_whole():
    asked = BookingDemand(gpus=8, starts_at_ms=0, ends_at_ms=0, length_ms=60_000)
    demand = calendar.checked(asked, now_ms=5_774)
    assert (demand.starts_at_ms, demand.ends_at_ms) == (5_774, 65_000)
    assert calendar.choose([host("a")], {"a": [hold(0, 5_773, "g0")]}, demand).chosen, "one that was just ended"
    refused = calendar.choose([host("a")], {"a": [hold(0, 120_000, "g0")]}, demand)
    assert replace(refused, next_free_at_ms=120_000).advice.endswith("T00:02:00Z until 1970-01-01T00:03:00Z")
    exact = calendar.checked(replace(asked, starts_at_ms=9_250), now_ms=5_774)
    assert (exact.ends_at_ms, exact.for_later()) == (69_250, exact)


def test_a_repair_is_told_of_no_other_time():
    refused = choose([host("a")], {"a": [hold(0, 5, "g0")]}, gpus=8, is_repair=True)
    assert refused.advice.startswith("a repair needs capacity until the booking ends at ")


def has_no_runtime(node):
    node.room.ClearField("runtimes")


def has_no_iommu(node):
    node.room.lacks.add(reason="no-iommu", closes=lacks.GPUS)


@pytest.mark.parametrize("change", [has_no_runtime, has_no_iommu])
def test_whole_bookings_follow_each_other_without_a_warning_on_a_node_that_runs_no_gpu_vms(change):
    node, totals = host("n"), {"n": calendar.BookedTotals(whole_node=True, takes_vms=True)}
    whole = calendar.BookingDemand(gpus=1, starts_at_ms=0, ends_at_ms=1, binding="node")
    assert calendar.choose([node], {}, whole, totals).warnings
    change(node)
    outcome = calendar.choose([node], {}, whole, totals)
    assert outcome.chosen
    assert not outcome.warnings


@pytest.mark.parametrize("takes_vms", [False, True])
def test_kubernetes_bookings_share_memory_with_each_other_but_not_with_a_vm(takes_vms):
    totals = {"n": calendar.BookedTotals(memory_bytes=6 * GIB, takes_vms=takes_vms)}
    large = calendar.BookingDemand(gpus=1, starts_at_ms=0, ends_at_ms=1, binding="kubernetes", memory_bytes=6 * GIB)
    assert bool(calendar.choose([host("n", in_cluster=True)], {}, large, totals).warnings) == takes_vms
