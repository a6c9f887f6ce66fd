"""Which guest behind NAT gets which source ports."""

import asyncio
import uuid

import pytest

from bettercompute.daemon.instance_settings import InstancesSettings
from bettercompute.daemon.instances.files import pretended_ports
from bettercompute.daemon.instances.port_blocks import Block, PortBlocks, Sender
from bettercompute.daemon.instances.worker import Worker
from bettercompute.daemon.status.conditions import Conditions
from bettercompute.daemon.tasks import cancel_all
from bettercompute.protocol import messages
from bettercompute.system import SystemClock
from tests.hosts.pretended_guests import entry
from tests.polling import poll_async

HOST = "192.0.2.10"


class Host:
    """It has four blocks."""

    def __init__(self, folder):
        self.folder, self.now_ms = folder, 1_000
        self.restart()

    def restart(self, size=8_192, **settings):
        self.blocks = PortBlocks(self.folder, size=size, **settings)

    def has(self, *names, own=(HOST,), published=(), **owners):
        """Return the number of each guest's block. A guest's first letter is its owner."""
        self.now_ms += 1
        senders = {name: Sender(owners.get(name, name[0])) for name in names}
        self.blocks.follow(senders, own_addresses=own, published=published, now_ms=self.now_ms)
        return [self.blocks.held[name].first // 8_192 - 4 for name in names]


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path / "instances")


def test_a_guest_keeps_its_block_and_a_new_one_gets_that_which_was_free_for_longest(host):
    assert host.has("a", "b", "c") == [0, 1, 2]
    host.has("a", "c")
    host.has("c")
    host.restart()
    assert host.has("d", "e", "f", "c") == [3, 1, 0, 2]
    assert [one.allocation_id for one in host.blocks.reported() if one.until_ms] == ["b", "a"]


def test_further_guests_share_with_their_own_customer_until_a_block_is_free(host):
    assert host.has("a1", "b1", "b2", "c1", "c2", "c3", "b3", "d1") == [0, 1, 2, 3, 3, 3, 1, 0]
    assert host.blocks.shortage().startswith("8 instances behind NAT share 4 blocks")
    assert host.has("a1", "c1", "c2", "d1") == [0, 3, 2, 1]
    assert host.blocks.shortage() == ""


def test_another_owner_or_address_begins_another_lease_but_a_lost_uplink_does_not(host):
    host.has("a")
    host.has("a", own=())
    host.has("a", a="zeta")
    host.now_ms = 5
    host.has("a", a="zeta", own=("192.0.2.11", "2001:db8::1"))
    leases = [(one.owner, *one.host_addresses, one.since_ms, one.until_ms) for one in host.blocks.reported()]
    assert leases == [("a", HOST, 1_001, 1_003), ("zeta", HOST, 1_003, 1_003), ("zeta", "192.0.2.11", 1_004, 0)]


def test_published_ports_shorten_a_block_and_many_move_its_guest(host):
    assert host.has("a", published={32_770}) == [0]
    assert host.blocks.held["a"].without({32_770, 80}) == range(32_771, 40_960)
    assert host.has("a", published=set(range(32_768, 40_000))) == [1]
    assert host.has("a", published=set(range(1, 1 << 16))) == [1]


def test_guests_spread_over_further_addresses_from_the_first_unprivileged_port(host):
    host.has("a")
    host.restart(size=512, nat_addresses=("203.0.113.5", "203.0.113.6"))
    host.has("a", "b")
    assert list(host.blocks.held.values()) == [Block("203.0.113.5", 1_024, 1_535), Block("203.0.113.6", 1_024, 1_535)]


@pytest.mark.parametrize("text", ["", "[1]", '[{"block": []}]', "{"])
def test_a_damaged_file_is_replaced(host, text):
    host.has("a")
    (host.folder / "nat-leases.json").write_text(text)
    host.restart()
    assert host.has("b") == [0]


def test_a_file_that_cannot_be_written_is_written_later(host):
    (obstacle := host.folder / "nat-leases.new").mkdir(parents=True)
    host.has("a", "b")
    obstacle.rmdir()
    host.has("a", "b")
    host.restart()
    assert host.has("b") == [1]


def test_the_report_and_the_file_are_bounded(host):
    host.blocks.follow({str(n): Sender("") for n in range(1_500)}, own_addresses=[HOST], published=(), now_ms=1)
    host.has()
    assert len(host.blocks.reported()) == 64
    assert (host.folder / "nat-leases.json").read_text().count("owner") == 1_024


async def test_a_host_whose_guests_share_a_block_has_a_condition(tmp_path):
    clock, conditions = SystemClock(), Conditions(SystemClock().now_ms)
    ports = pretended_ports(
        tmp_path, clock=clock, boot_id="b", settings=InstancesSettings(nat_ports_per_instance=32_768)
    )
    around = {"conditions": conditions, "fetch_secret": None, "changed": lambda: None}
    worker = Worker(ports, runtime_name="libvirt-kvm", clock=clock, boot_id="b", **around)
    image = messages.InstanceImage(url="https://images.test/os", sha256=bytes(32), format="raw")
    fields = {"vcpus": 1, "memory_bytes": 1, "root_disk_bytes": 1, "changed_at_ms": 1, "image": image}
    worker.take(
        entry(
            address, nat=True, instance_id=str(uuid.uuid4()), name="vm", state=messages.INSTANCE_STATE_RUNNING, **fields
        )
        for address in ("10.213.0.2", "10.213.0.4")
    )
    task = asyncio.create_task(worker.run())
    try:
        await poll_async(lambda: [one.type for one in conditions.shown()] == ["NatDegraded"])
        assert [one.first_port for one in worker.nat_leases] == [32_768] * 2
    finally:
        await cancel_all(task)
