"""Changes, kills, boots and faults in a seeded order: the host ends as its entries say, and harms no disk."""

import asyncio
import random

import pytest

from bettercompute.daemon.instances.runtime import InstanceFailed
from tests.unit.daemon.instances.worker_bench import DELETED, RUNNING, STOPPED, allocation, entry, run_on_bench

KEYS = [allocation(number) for number in range(3)]
METHODS = ("start", "stop", "look", "limit", "copy", "prepare", "discard", "apply", "attach", "detach", "write")


async def act(bench, dice):
    host, key = bench.host, dice.choice(KEYS)
    held = bench.spec[key]
    changes = [
        {"state": STOPPED},
        {"state": RUNNING, "boots": held.boots + 1},
        {"rebuilds": held.rebuilds + 1, "boots": held.boots + 1},
        {"ssh_host_only": not held.ssh_host_only},
    ]
    match dice.choice(["change"] * 5 + ["restart", "reboot", "crash", "down", "fail", "slow", "deaf", "heal"]):
        case "change" if held.state != DELETED:
            await bench.change(key, wait_s=0, **({"state": DELETED} if dice.random() < 0.06 else dice.choice(changes)))
        case "restart" | "reboot" as what:
            await bench.restart(reboot=what == "reboot")
        case "crash":
            host.crash(key)
        case "down":
            host.runtime_down = not host.runtime_down
        case "fail":
            host.failures = {dice.choice(METHODS): dice.choice([InstanceFailed("broken", "no"), OSError("no")])}
        case "slow":
            host.delays_s = {method: dice.choice([0, 0.01, 0.3, 2]) for method in METHODS}
        case "deaf":
            host.deaf ^= {key}
        case _:
            host.failures, host.runtime_down = {}, False
    await asyncio.sleep(dice.choice([0, 0.01, 0.1, 1, 15]))


def check(seed):
    async def play(bench):
        dice, host, was_deaf = random.Random(seed), bench.host, set()
        await bench.put(*map(entry, range(len(KEYS))), wait_s=0)
        for _ in range(40):
            await act(bench, dice)
            was_deaf |= host.deaf
            assert host.running() <= host.rules.keys() & host.taps.keys() & host.disks.keys()
        host.failures, host.runtime_down, host.delays_s = {}, False, {}
        await asyncio.sleep(400)
        for key, wanted in bench.spec.items():
            assert bench.status(key).changed_at_ms == wanted.changed_at_ms
            assert bench.state(key) in (wanted.state, key in was_deaf and (wanted.state, "power-cut"))
            assert (key in host.running()) == (key in host.taps) == (wanted.state == RUNNING)
            made = [disk.rebuilds for disk in host.made if disk.allocation_id == key]
            assert made == sorted(set(made))
            if wanted.state == DELETED:
                assert key not in host.disks.keys() | host.rules.keys()
            elif made:
                assert host.disks[key].rebuilds == wanted.rebuilds
            statuses = [one for report in bench.reports for one in report.instances if one.allocation_id == key]
            assert {"bug", "lost"}.isdisjoint(status.reason for status in statuses)
            sums = [status.usage.running_ms for status in statuses if status.HasField("usage")]
            assert sums == sorted(sums)

    run_on_bench(play)


@pytest.mark.parametrize("seed", range(4))
def test_the_host_ends_as_its_entries_say(seed):
    check(seed)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4, 200))
def test_the_host_ends_as_its_entries_say_for_many_seeds(seed):
    check(seed)
