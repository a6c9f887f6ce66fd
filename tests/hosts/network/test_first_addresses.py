"""A change of address with the real cloud-init and kernel, and NAT beside public IPv6 with real packets."""

import shutil

import pytest

from bettercompute.cli.instances.address_changes import guest_commands, guest_commands_for_change
from bettercompute.daemon.instances.guest.cloud_init import cidata_files
from bettercompute.daemon.instances.ports import Seed
from tests.hosts.address_entries import FLOATING, FLOATING6, floating, published, reaches
from tests.hosts.machine import need
from tests.hosts.namespaces import FAR, FAR6, HOST, ROUTER, ROUTER6, Namespace
from tests.hosts.network_bench import A6, B6, NAT_A, NAT_B, A, B, Bench
from tests.hosts.pretended_guests import PretendedGuest, entry, passes

# The folder `$1` is the guest's disk. Everything else that cloud-init writes goes to memory, and it sees no process of
# this machine. It keeps no cache of a seed that is a disk, so the cache of this one is removed.
BOOT = """
for folder in /run /root /var/lib /var/log; do mount -n -t tmpfs memory $folder; done
mkdir /run/upper /run/work
mount -n -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work etc /etc
mount -n -t sysfs sys /sys
for folder in /etc/cloud /etc/ssh /etc/network /var/lib/cloud; do
  mkdir -p $folder "$1$folder" && mount -n --bind "$1$folder" $folder
done
rm -f /var/lib/cloud/instance/obj.pkl
mount -n -t overlay -o "lowerdir=$1/bin:/usr/sbin" programs /usr/sbin
export PATH="/usr/sbin:$PATH"
cloud-init init --local && cloud-init init
"""
CLOUD_CFG = """
datasource_list: [NoCloud]
datasource: {NoCloud: {fs_label: null}}
preserve_hostname: true
ssh_genkeytypes: [ed25519]
cloud_init_modules: [write_files, ssh]
system_info: {distro: debian, network: {renderers: [eni]}}
disable_network_activation: true
"""
USER_DATA = b"#cloud-config\nwrite_files: [{path: /etc/cloud/log, content: 'user-data ', append: true}]\n"


class Disk:
    """What a guest keeps between its boots."""

    def __init__(self, folder):
        self.folder = folder
        self._write("etc/cloud/cloud.cfg", CLOUD_CFG.encode())
        self._write("etc/network/interfaces", b"")
        for name in ("reboot", "chpasswd", "ifup", "ifdown", "ifquery"):
            self._write(f"bin/{name}", f"#!/bin/sh\necho {name} >>/etc/cloud/log\n".encode()).chmod(0o755)

    def _write(self, name, content):
        (path := self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
        return path

    def boot(self, spec):
        """Return what was run, and the IPv4 address that is configured."""
        for name, content in cidata_files(spec, Seed(user_data=USER_DATA, password_hash="$6$a$b")).items():
            self._write(f"var/lib/cloud/seed/nocloud/{name}", content)
        log = self._write("etc/cloud/log", b"")
        with Namespace() as guest:
            guest.ip(f"link add eth0 address {spec.networks[0].mac_address} type veth peer name other")
            confined = ("unshare", "--mount", "--uts", "--pid", "--fork", "--mount-proc")
            guest.run(*confined, "sh", "-ec", BOOT, "sh", self.folder)
        [configuration] = (self.folder / "etc/network/interfaces.d").iterdir()
        return log.read_text().split(), configuration.read_text().partition("address ")[2].partition("/")[0]

    def host_key(self):
        return (self.folder / "etc/ssh/ssh_host_ed25519_key.pub").read_text()


def changed(spec, *addresses):
    after = entry(*addresses, instance_id=spec.instance_id, allocation_id=spec.allocation_id, addresses_changed_at_ms=1)
    after.original_addresses[:] = spec.networks[0].addresses
    return after


def test_cloud_init_sets_a_new_address_and_does_nothing_else_again(tmp_path):
    need("cloud-init", "unshare", "ssh-keygen")
    disk, before = Disk(tmp_path), entry(A, instance_id="web")
    assert disk.boot(before) == (["chpasswd", "user-data"], A)
    key = disk.host_key()
    assert disk.boot(changed(before, B)) == (["reboot"], A)
    assert disk.boot(changed(before, B)) == ([], B)
    assert disk.host_key() == key


@pytest.mark.long
def test_a_new_disk_needs_no_reboot_and_a_snapshot_does_not_bring_the_old_address_back(tmp_path):
    need("cloud-init", "unshare", "ssh-keygen")
    disk, before = Disk(tmp_path / "disk"), entry(A, instance_id="web")
    disk.boot(before)
    shutil.copytree(disk.folder, tmp_path / "snapshot", symlinks=True)
    for reverted in (disk, Disk(tmp_path / "snapshot")):
        assert [reverted.boot(changed(before, B)) for _ in range(2)] == [(["reboot"], A), ([], B)]
    rebuilt = Disk(tmp_path / "rebuilt")
    assert [rebuilt.boot(changed(before, B)) for _ in range(2)] == [(["chpasswd", "user-data"], B), ([], B)]


@pytest.fixture
def bench(tmp_path):
    with Bench(tmp_path) as made:
        yield made


async def test_the_host_lets_go_of_the_old_addresses_and_the_printed_commands_set_the_new_ones(bench):
    web = await bench.start(before := entry(A, A6))
    passes(bench.router, web, A)
    await bench.stop(web)
    await bench.apply(after := changed(before, B, B6))
    web = bench.enter_context(PretendedGuest(bench.host, await bench.network.attach(after), before))
    left = bench.host.run("sh", "-c", "ip route; ip -6 route; ip neighbour show proxy; nft list ruleset")
    assert [one for one in (A, A6.removesuffix("1")) if one in left] == []
    web.paste(*guest_commands(B), *guest_commands(B6))
    assert (passes(bench.router, web, B), passes(web, bench.router, FAR)) == (ROUTER, B)
    assert passes(web, bench.router, FAR6, "tcp/80") == B6


async def test_the_printed_commands_keep_the_floating_ips(bench):
    spec = entry(B, B6, floating_addresses=floating(f"{FLOATING}/32", f"{FLOATING6}/64"))
    web, kept = await bench.start(spec), [FLOATING, f"{FLOATING6}1"]
    listed = [*({"address": address, "nat": False} for address in kept), {"address": "192.0.2.121", "nat": True}]
    for address in (B, B6):
        web.paste(*guest_commands_for_change(address, floating_addresses=listed))
    for address in kept:
        passes(bench.router, web, address)
    assert [passes(web, bench.router, peer) for peer in (FAR, FAR6)] == [B, B6]
    assert "192.0.2.121" not in web.run("ip", "address")


async def test_ipv4_is_behind_nat_and_ipv6_is_public(bench):
    cheap = entry(NAT_A, A6, nat=True, ports=[published(20_022)])
    cheap.networks[0].public_ipv6 = True
    vps, closed = await bench.start(cheap, entry(NAT_B, B6, nat=True))
    bench.router.ip(f"route add {NAT_A}/32 via {HOST}")
    assert (passes(vps, bench.router, FAR), passes(vps, bench.router, FAR6)) == (HOST, A6)
    assert passes(bench.router, vps, A6, "tcp/80") == ROUTER6
    assert reaches(bench.router, vps, 20_022) == ROUTER
    assert bench.dropped(bench.router, vps, NAT_A, "tcp/80")
    assert bench.dropped(closed, vps, NAT_A, "tcp/80")
    assert {address for address, _ in bench.proxies()} == {A6}

    assert passes(closed, bench.router, FAR6) != B6
    assert bench.dropped(bench.router, closed, B6, "tcp/80")

    ruled = entry(NAT_A, A6, nat=True, allow=["tcp/443"], allocation_id=cheap.allocation_id)
    ruled.networks[0].public_ipv6 = True
    await bench.apply(ruled)
    passes(bench.router, vps, A6, "tcp/443")
    passes(bench.router, vps, A6, "icmp")
    assert bench.dropped(bench.router, vps, A6, "tcp/81")
    assert bench.dropped(bench.router, vps, NAT_A, "tcp/443")
