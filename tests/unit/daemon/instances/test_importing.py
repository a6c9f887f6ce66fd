"""The bytes of an import from the sender to the host's disks, and what keeps a guest from starting too soon."""

import asyncio
import errno
import hashlib
import json
import random
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from bettercompute.cli import disk_copy
from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.instances.importing import disk_pass, importer
from bettercompute.errors import Refused, Unavailable
from bettercompute.protocol import disk_frames, messages
from bettercompute.protocol.disk_frames import CHUNK_BYTES, WINDOW_BLOCKS, Block, Hash, Key, Same, Size, Stored, Zeros
from bettercompute.protocol.tunnel_frames import Closed
from bettercompute.protocol.tunnel_requests import DiskRequest
from bettercompute.transport.disks import blocks as disk_blocks
from bettercompute.vms.guest import uefi_stores
from tests.contract.runtimes.contract import until
from tests.unit.daemon.instances.import_bench import MIB, SparseDevice, bench, importing
from tests.unit.daemon.instances.worker_bench import DELETED, FAILED, RUNNING, STOPPED, A, entry

__all__ = ["bench"]  # a fixture

FULL = b"x" * MIB
VOLUMES = [{"volume_id": "data", "size_bytes": 2 * MIB}]


def small(text=b"a"):
    return SparseDevice(2 * MIB, {1: text})


def request(disk="root", *, last=False, pass_id="1"):
    return DiskRequest(instance="web", disk=disk, pass_id=pass_id, last=last)


async def silent_writer(bench, **options):
    """Return a tunnel that has its disk and sends nothing."""
    tunnel = bench.tunnel(request(**options))
    assert disk_frames.Decoder().feed((await tunnel.receive()).data)[1] == Stored(0)
    return tunnel


async def refusal(work):
    with pytest.raises(Refused) as raised:
        await work
    return raised.value


@pytest.mark.parametrize("seed", range(3))
async def test_each_pass_makes_the_disk_equal_and_sends_only_what_differs(bench, seed):
    dice = random.Random(seed)
    await bench.put(importing(root_disk_bytes=11 * MIB + 512), STOPPED)
    for last in (False, False, True, True):
        size_bytes = dice.choice([7 * MIB, 11 * MIB + 512])
        contents = [b"", b"a", FULL, bytes(5 * CHUNK_BYTES) + b"b"]
        blocks = {n: dice.choice(contents)[: size_bytes - n * MIB] for n in range(-(-size_bytes // MIB))}
        source = SparseDevice(size_bytes, {n: data for n, data in blocks.items() if dice.random() < 0.8})
        differing = [data for n, data in source.content().items() if bench.disk().content().get(n) != data]

        state = await bench.copy(source, last=last)

        bench.disk().cut_power()
        assert bench.disk().content() == source.content()
        assert state.sent_bytes // CHUNK_BYTES == sum(16 if data == FULL else 1 for data in differing)
        assert state.done_bytes == state.size_bytes == size_bytes
        data_bytes = sum(min(MIB, size_bytes - n * MIB) for n in source.content())
        assert state.verified_bytes == data_bytes if last else state.verified_bytes <= data_bytes


async def offers(bench, pass_id):
    tunnel, decoder, found = bench.tunnel(request(pass_id=pass_id)), disk_frames.Decoder(), []
    while not any(isinstance(one, Hash) for one in found):
        found += decoder.feed((await tunnel.receive()).data)
    return found


async def test_each_tunnel_has_a_new_key_if_its_client_takes_one(bench):
    await bench.put(importing(), STOPPED)
    bench.disk().blocks[3], keys = FULL, set()
    assert (await offers(bench, "0f"))[:4] == [Size(8 * MIB), Stored(0), Zeros(3), Hash(hashlib.sha256(FULL).digest())]
    for _ in range(2):
        _, key, _, _, offer, *_ = await offers(bench, "gmac-0f")
        gmac = Cipher(algorithms.AES256(key.key), modes.GCM(bytes(11) + b"\3")).encryptor()
        gmac.authenticate_additional_data(FULL)
        gmac.finalize()
        assert offer == Hash(hashlib.sha256(gmac.tag).digest())
        keys.add(key)
    assert len(keys) == 2


@pytest.mark.parametrize(("older", "unused"), [(None, "_sha256"), (importer, "_gmac"), (disk_copy, "_gmac")])
async def test_both_ends_use_gmac_unless_one_is_older(bench, monkeypatch, older, unused):
    monkeypatch.delattr(disk_blocks, unused)
    if older:
        monkeypatch.setattr(older, "KEYED_PREFIX", "0")
    await bench.put(importing(), STOPPED)
    await bench.copy(SparseDevice(8 * MIB, {0: FULL, 1: FULL}))
    source = SparseDevice(8 * MIB, {0: FULL, 1: FULL[:-1] + b"y"})
    assert (await bench.copy(source, last=True)).sent_bytes // MIB == 1
    assert bench.disk().content() == source.content()


async def test_the_holes_of_a_large_disk_are_neither_read_nor_sent(bench):
    await bench.put(importing(root_disk_bytes=100 << 30), STOPPED)
    bench.disk().blocks[70_000] = FULL
    source = SparseDevice(90 << 30, {0: b"a", 50_000: b"b", 50_001: b""})
    state = await bench.copy(source, last=True)
    assert bench.disk().blocks == source.content()
    assert (state.read_bytes, state.verified_bytes, state.sent_bytes // CHUNK_BYTES) == (3 * MIB, 2 * MIB, 2)


async def test_the_host_offers_no_more_than_a_window_to_a_client_that_does_not_answer(bench):
    await bench.put(importing(root_disk_bytes=1 << 40), STOPPED)
    tunnel, offered = await silent_writer(bench), 0
    while offered < WINDOW_BLOCKS:
        offered += sum(offer.count for offer in disk_frames.Decoder().feed((await tunnel.receive()).data))
    await tunnel.send(disk_frames.encode(Same(WINDOW_BLOCKS + 1)))
    assert "has not offered" in (await tunnel.closed()).message


async def test_a_pass_that_is_cut_at_any_frame_goes_on_by_itself(bench):
    await bench.put(importing(), STOPPED)
    for frames in range(100):
        source, bench.frames_left = SparseDevice(8 * MIB, dict.fromkeys((0, 6), b"%d" % frames)), frames
        await bench.copy(source, last=True)
        bench.disk().cut_power()
        assert bench.disk().content() == source.content()
        if bench.frames_left is not None:
            break
    assert 5 < frames < 99


async def test_a_new_tunnel_of_the_same_pass_begins_behind_what_the_host_has_flushed(bench, monkeypatch):
    monkeypatch.setattr(disk_pass, "_FLUSH_S", 0)
    await bench.put(importing(), STOPPED)
    first = await silent_writer(bench)
    await first.receive()
    await first.send(disk_frames.encode(Same(2), Block.of(FULL)))
    while Stored(3) not in disk_frames.Decoder().feed((await first.receive()).data):
        pass
    assert bench.disk().flushed == {2: FULL}

    second = bench.tunnel(request())
    assert disk_frames.Decoder().feed((await second.receive()).data) == [Size(8 * MIB), Stored(3)]
    assert (await first.closed()).reason == "replaced"
    await silent_writer(bench, last=True)


async def test_a_long_pass_that_ends_at_a_stale_read_still_waits_for_a_busy_host(bench, monkeypatch):
    await bench.put(importing(), STOPPED)
    source, open_tunnel, run_pass, events = small(), disk_copy.open_tunnel, disk_copy.DiskPass.run, []
    clock = SimpleNamespace(time=lambda: 3600 * events.count("stale read"))
    monkeypatch.setattr(disk_copy, "asyncio", SimpleNamespace(get_running_loop=lambda: clock, sleep=asyncio.sleep))

    async def fail_once_after_an_hour(attempt):
        closed = await run_pass(attempt)
        if not events:
            events.append("stale read")
            raise OSError(errno.EIO, "Input/output error")
        return closed

    async def refuse_the_second(*arguments, **options):
        if events == ["stale read"]:
            events.append("refusal")
            return Closed(255, "too-many", "the host has too many tunnels")
        return await open_tunnel(*arguments, **options)

    monkeypatch.setattr(disk_copy.DiskPass, "run", fail_once_after_an_hour)
    monkeypatch.setattr(disk_copy, "open_tunnel", refuse_the_second)
    await bench.copy(source)
    assert (events, bench.disk().content()) == (["stale read", "refusal"], source.content())


async def test_the_command_gives_up_on_a_host_that_stays_out_of_reach(bench, monkeypatch):
    await bench.put(importing(), STOPPED)
    monkeypatch.setattr(disk_copy, "_FIRST_CONTACT_S", 0)
    bench.frames_left = 0
    with pytest.raises(Unavailable, match="The same command goes on"):
        await bench.copy(small())


@pytest.mark.parametrize(
    ("sent", "problem"),
    [
        (disk_frames.encode(Zeros(9)), "has not offered"),
        (disk_frames.encode(Same(2**64 - 1)), "has not offered"),
        (disk_frames.encode(Hash(bytes(32))), "`Hash` to the host"),
        (disk_frames.encode(Key(bytes(32))), "`Key` to the host"),
        (disk_frames.encode(Block.of(FULL)), "without a hash"),
        (disk_frames.encode(Block(1 << 16, b"")), "invalid message"),
        (disk_frames.encode(Block.of(FULL, bytes(32)), Same(7)), "reads other data at MiB 0"),
    ],
    ids=range(7),
)
async def test_the_host_trusts_no_number_of_the_client(bench, sent, problem):
    await bench.put(importing(), STOPPED)
    tunnel = await silent_writer(bench, last=True)
    await tunnel.receive()
    await tunnel.send(sent)
    assert problem in (await tunnel.closed()).message
    await bench.put(importing(finished=True), FAILED, "import-incomplete")


async def test_a_source_that_is_too_large_or_a_disk_that_is_not_the_instances_is_refused(bench):
    await bench.put(importing(), STOPPED)
    assert "with a larger disk" in (await refusal(bench.copy(SparseDevice(9 * MIB, {0: FULL})))).message
    assert "no disk other" in (await refusal(bench.copy(small(), volume_id="other"))).message
    assert bench.disk().blocks == {}


async def test_a_full_disk_is_named_and_the_next_run_goes_on(bench):
    await bench.put(importing(), STOPPED)
    source, bench.disk().free_blocks = SparseDevice(8 * MIB, dict.fromkeys(range(5), FULL)), 3
    assert "the host's disk is full: free space on it" in (await refusal(bench.copy(source))).message
    bench.disk().free_blocks = None
    assert (await bench.copy(source)).sent_bytes // MIB == 2
    assert bench.disk().content() == source.content()


async def test_a_last_pass_finds_what_the_hosts_storage_has_spoiled(bench):
    await bench.put(importing(), STOPPED)
    bench.disk().spoils = True
    await bench.copy(small())
    assert "test the host's storage" in (await refusal(bench.copy(small(), last=True))).message
    bench.disk().spoils = False
    await bench.copy(small(), last=True)
    assert bench.disk().content() == small().content()


async def test_a_guest_starts_only_after_a_last_pass_over_each_disk_and_no_other_since(bench):
    status = await bench.put(importing(volumes=VOLUMES), STOPPED)
    await bench.copy(small(), last=True)
    await bench.copy(small(), volume_id="data")
    await bench.copy(small(), volume_id="data", last=True)
    assert (status.made, status.import_closed) == (True, False)
    await bench.restart()

    status = await bench.put(importing(finished=True, volumes=VOLUMES), FAILED, "import-incomplete")
    assert ("the disk root" in status.message, status.import_closed) == (True, False)
    assert (bench.has_booted(), bench.networked) == (False, [])
    with pytest.raises(HandlerFailed, match="still being imported"):
        await bench.worker.back_up(messages.InstanceSnapshotPayload(allocation_id=A), secret=None, progress=None)

    await bench.copy(small(), last=True)
    assert (await bench.reaches(RUNNING)).import_closed
    assert (bench.has_booted(), bench.networked) == (True, [A])


async def test_a_last_pass_that_has_begun_again_keeps_the_guest_from_starting(bench):
    await bench.put(importing(), STOPPED)
    await bench.copy(small(), last=True)
    await silent_writer(bench, last=True)
    await bench.restart()
    await bench.put(importing(finished=True), FAILED, "import-incomplete")


@pytest.mark.parametrize("loses_record", [False, True])
async def test_the_start_ends_writers_and_closes_the_disks_whatever_comes_later(bench, loses_record):
    await bench.put(importing(), STOPPED)
    await bench.copy(small(), last=True)
    writer = await silent_writer(bench, disk="uefi-variables", last=True)
    await bench.put(importing(finished=True), RUNNING)
    assert (await writer.closed()).reason == "not-importing"

    await bench.stop()
    if loses_record:
        (bench.folder / A / "record.json").unlink()
    bench.start()
    assert (await bench.put(importing(changed_at_ms=300), STOPPED)).import_closed
    assert (await refusal(bench.copy(small(b"b")))).reason == "not-importing"
    assert bench.disk().content() == small().content()


async def test_no_entry_opens_the_disks_of_an_instance_that_an_earlier_release_has_recorded(bench):
    await bench.put(entry(state=STOPPED), STOPPED)
    await bench.stop()
    record = json.loads((path := bench.folder / A / "record.json").read_text())
    del record["import_open"]
    path.write_text(json.dumps(record))
    bench.start()
    await bench.put(importing(changed_at_ms=300), STOPPED)
    assert (await refusal(bench.copy(small()))).reason == "not-importing"


async def test_a_deletion_ends_the_writer_and_a_restart_of_the_worker_lets_it_come_back(bench):
    await bench.put(importing(), STOPPED)
    writer = await silent_writer(bench)
    bench.tunnels.clear()
    await bench.restart()
    assert (await writer.closed()).reason == "lost"

    await bench.put(importing(), STOPPED)
    writer = await silent_writer(bench)
    await bench.put(importing(state=DELETED, changed_at_ms=300), DELETED)
    assert "was deleted" in (await writer.closed()).message
    await until(lambda: asyncio.to_thread(lambda: not (bench.folder / A).exists()))


async def test_uefi_variables_arrive_with_their_own_length(bench):
    await bench.put(importing(), STOPPED)
    head = bytes(16) + bytes.fromhex("8d2bf1ff96768b4ca9852747075b4f50") + uefi_stores.STORE_BYTES.to_bytes(8, "little")
    variables = (head + b"_FVH").ljust(uefi_stores.STORE_BYTES, b"\xff")
    sent = [(await disk_copy.copy_uefi_variables(None, "web", variables)).sent_bytes for _ in range(2)]
    assert ((bench.folder / A / "root.vars").read_bytes(), sent[1] < 100) == (variables, True)
