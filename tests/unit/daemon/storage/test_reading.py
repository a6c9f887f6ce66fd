"""What an agent reads from its pool and from Ceph's programs, and what it makes of a program that crashes."""

import json
import random
import signal
from ipaddress import IPv4Address, IPv6Address
from types import SimpleNamespace

import pytest

from bettercompute.daemon.handlers import HandlerFailed, ProgramOutcome
from bettercompute.daemon.instances.storage import ceph
from bettercompute.daemon.instances.storage.pool_ports import PoolReachability
from bettercompute.daemon.storage import answers, capabilities, monitors, records
from bettercompute.daemon.storage.cluster import CephTimeout, Grant, Image
from bettercompute.daemon.storage.programs import CephPrograms
from bettercompute.daemon.storage_settings import StorageSettings
from bettercompute.protocol import messages
from tests.unit.daemon.storage import samples

ODD_VALUES = (None, True, -1, 1.5, 1e999, 1 << 70, "", "x", "\ud800", [], [[]], [None], {}, {"new": 1})


def any_address(dice):
    if dice.random() < 0.5:
        return str(IPv4Address(dice.getrandbits(32)))
    return str(IPv6Address(1 << 125 | dice.getrandbits(dice.choice((8, 64, 120)))))


def any_text(dice):
    return "".join(dice.choices('a"\\\n\0ü😀 ', k=dice.randrange(9)))


def with_one_value_replaced(stored, dice):
    if not stored or not isinstance(stored, dict | list) or dice.random() < 0.2:
        return dice.choice(ODD_VALUES)
    key = dice.choice(list(stored) if isinstance(stored, dict) else range(len(stored)))
    stored[key] = with_one_value_replaced(stored[key], dice)
    return stored


@pytest.mark.parametrize("seed", range(20))
def test_a_record_is_ascii_and_reads_back_the_same(seed):
    dice = random.Random(seed)
    disk = messages.StorageDisk(serial=dice.getrandbits(63), owner=any_text(dice), volume_name=any_text(dice))
    for _ in range(dice.randrange(3)):
        disk.holders.add(user=any_text(dice), address=any_address(dice), released=dice.random() < 0.5)
        disk.snapshots.add(name=any_text(dice), number=dice.getrandbits(63))
    fence = messages.StorageFence(number=dice.getrandbits(31), node_id=any_text(dice), address=any_address(dice))
    record = records.FenceRecord(dice.choice(list(records.FenceState)), fence)
    assert (records.parse_disk(records.serialize_disk(disk)), records.parse_fence(record.text)) == (disk, record)
    assert (records.serialize_disk(disk) + record.text).isascii()


@pytest.mark.parametrize("seed", range(5))
def test_json_of_another_shape_is_read_or_refused(seed):
    dice = random.Random(seed)
    for _ in range(100):
        data = json.dumps(
            with_one_value_replaced(json.loads(dice.choice([*samples.RECORDS, samples.ANSWERS[1]])), dice)
        )
        samples.read_record(data.encode())
        samples.read_answer(data.encode())


@pytest.mark.parametrize("parse", [records.parse_disk, records.parse_fence, records.parse_recent_fences])
@pytest.mark.parametrize("text", ['""', "null", '{"new": 1}', '{"state": "fenced", "fence": []}', "[" * 9999], ids=len)
def test_a_damaged_record_never_passes_for_an_empty_one(parse, text):
    with pytest.raises(HandlerFailed) as failure:
        parse(text)
    assert failure.value.reason == "record-unreadable"


@pytest.mark.parametrize("seed", range(20))
def test_every_watcher_and_every_key_is_found_with_its_address(seed):
    dice = random.Random(seed)
    addresses = {any_address(dice) for _ in range(dice.randrange(1, 4))}
    spelled = (f"{dice.choice(('', 'v1:', 'v2:'))}{f'[{one}]' if ':' in one else one}" for one in sorted(addresses))
    lines = (f"watcher={one}:0/{dice.getrandbits(32)} client.4 cookie=1\n" for one in spelled)
    assert answers.parse_addresses("".join(lines)) == addresses
    image = Image(pool=dice.choice(("a", "a.b-c_d")), name="bc-0f", id=f"{dice.getrandbits(48):x}")
    grant = Grant(user="bc-a", image=image, address=min(addresses))
    assert capabilities.parse_grant(grant.user, capabilities.for_host_key(grant)[-1]) == grant
    assert capabilities.parse_grant(grant.user, capabilities.for_agent_key(image)[-1]) is None


@pytest.mark.parametrize(
    ("mon_host", "missing"),
    [
        ("", ""),
        ("127.0.0.1", "192.0.2.2, 2001:db8::3"),
        ("localhost:6789; 192.0.2.2:3300 2001:DB8:0::3", ""),
        ("[v2:127.0.0.1:3300/0,v1:127.0.0.1:6789/0] [v2:[2001:db8::3]:3300/0,v1:[2001:db8::3]:6789/0]", "192.0.2.2"),
        ("v2:192.0.2.2,[2001:db8::3],192.0.2.99", "127.0.0.1"),
    ],
)
async def test_a_check_names_the_monitors_that_the_configuration_lacks(mon_host, missing):
    addresses = ("127.0.0.1:3300", "192.0.2.2:3300", "[2001:db8::3]:3300")
    dump = {"mons": [{"public_addrs": {"addrvec": [{"type": "v2", "addr": one}]}} for one in addresses]}
    checks = await monitors.check(dump, mon_host=mon_host, config="ceph.conf")
    assert [one.message.partition(" at ")[2].partition(", so")[0] for one in checks] == ([missing] if missing else [])


async def test_a_program_that_crashes_is_run_again_and_then_counts_as_no_answer():
    async def run_program(*_, **__):
        return ProgramOutcome(exit_codes.pop(0), b"said", b"")

    programs = CephPrograms(settings=StorageSettings(), pool="guests", run_program=run_program)
    exit_codes = [-signal.SIGSEGV, 0, *[-signal.SIGSEGV] * 3, *[-signal.SIGABRT] * 4]
    assert await programs.output("rbd") == b"said"
    for request in (lambda: programs.run("rbd"), lambda: programs.call("fsid"), lambda: programs.call("x", once=True)):
        with pytest.raises(CephTimeout, match="signal"):
            await request()
    assert not exit_codes


async def test_a_host_does_not_take_a_crash_for_a_silent_pool(monkeypatch, tmp_path):
    (program := tmp_path / "rados").write_text('#!/bin/sh\n[ -e "$0.ran" ] || { : >"$0.ran"; kill -TERM $$; }\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(ceph, "DIES_WITH_BCD", ())
    monkeypatch.setattr(ceph, "_PRIVATE", tmp_path / "private")
    image = SimpleNamespace(key=b"", monitors=(), user="bc-a", ceph_pool="guests", image_id="10ab")
    assert await ceph.Ceph().reach(image) is PoolReachability.ANSWERS
