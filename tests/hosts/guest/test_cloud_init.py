"""The seed as the real cloud-init reads it. Some of its renderers write to /etc, so they get a copy of that."""

import gzip
import json
import re
import shutil
import subprocess

import pytest

from bettercompute.cli.instances.guest_files import read_user_data
from bettercompute.daemon.instances.guest.cloud_init import cidata_files
from bettercompute.daemon.instances.ports import Seed
from bettercompute.metal import network_config
from bettercompute.vms.guest import kept_seeds
from tests import kept_samples
from tests.e2e.manual import pages
from tests.hosts.machine import need
from tests.hosts.namespaces import Namespace
from tests.unit.daemon.instances.spec_samples import entry

CONFINED = """
mount -n -t tmpfs run /run
mkdir /run/upper /run/work
mount -n -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work etc /etc
exec "$@"
"""


def rendered(configuration, folder, renderer, distribution, *, cards):
    need("cloud-init", "unshare")
    (seed := folder / "network-config").write_bytes(configuration)
    with Namespace() as empty:
        empty.run(
            *("unshare", "--mount", "sh", "-ec", CONFINED, "sh", "cloud-init", "devel", "net-convert"),
            *("-p", seed, "-k", "yaml", "-d", folder / "rendered", "-D", distribution, "-O", renderer),
            *(word for card in cards for word in ("-m", card)),
        )
    return "\n".join(path.read_text() for path in (folder / "rendered").rglob("*") if path.is_file())


@pytest.mark.parametrize(
    ("renderer", "distribution", "gateways"),
    [
        ("eni", "alpine", (r"gateway 203.0.113.8", r"gateway fe80::1")),
        ("sysconfig", "rhel", (r"GATEWAY=203.0.113.8", r"IPV6_DEFAULTGW=fe80::1")),
        ("network-manager", "rhel", (r"\[ipv4\][^[]*gateway=203.0.113.8", r"\[ipv6\][^[]*gateway=fe80::1")),
        ("networkd", "arch", (r"\[Route\]\nGateway=203.0.113.8", r"\[Route\]\nGateway=fe80::1")),
        ("netplan", "ubuntu", (r"(gateway4|via): 203.0.113.8", r"(gateway6|via): fe80::1")),
    ],
)
@pytest.mark.parametrize("extra", [(), ("198.51.100.7", "198.51.100.20")])
def test_each_renderer_gives_all_addresses_and_default_routes(tmp_path, renderer, distribution, gateways, extra):
    spec = entry()
    for number, address in enumerate(extra):
        spec.floating_addresses.add(name=f"order-{number:012}", prefix=f"{address}/32")
    spec.floating_addresses.add(name="failover", prefix="192.0.2.200/32")
    spec.floating_addresses.add(name="order-" + "a" * 12, prefix="192.0.2.201/32", nat=True)
    seed = cidata_files(spec, Seed(nameservers=("192.0.2.53",)))["network-config"]
    text = rendered(seed, tmp_path, renderer, distribution, cards=["eth0,52:54:00:11:22:33"])
    for expected in ("203.0.113.9", "2001:db8::1/64", "192.0.2.53", *gateways, *extra):
        assert re.search(expected, text), text
    assert "192.0.2.20" not in text


@pytest.mark.parametrize(
    ("renderer", "distribution", "expected"),
    [
        (
            "sysconfig",
            "rhel",
            (r"GATEWAY0?=10.7.0.1", r"DEVICE=second\nHWADDR=52:54:00:00:00:02\nMASTER=bond0", "VLAN=yes"),
        ),
        ("network-manager", "rhel", (r"0.0.0.0/0,10.7.0.1", r"slave-type=bond", r"52:54:00:00:00:02", "id=70")),
        ("netplan", "ubuntu", (r"via: 10.7.0.1", r"set-name: second", r"id: 70")),
    ],
)
def test_each_renderer_takes_the_manuals_bond(tmp_path, renderer, distribution, expected):
    [example] = (block.text for block in pages.blocks("deploy-options.md") if block.text.startswith("version: 2"))
    values = {"mac": "52:54:00:00:00:01", "second_mac": "52:54:00:00:00:02", "address": "10.7.0.12"}
    configuration = network_config.parse(example).fill(values).encode()
    cards = [f"eno1,{values['mac']}", f"eno2,{values['second_mac']}"]
    text = rendered(configuration, tmp_path, renderer, distribution, cards=cards)
    for pattern in ("10.7.0.12", "10.0.0.53", "active-backup", *expected):
        assert re.search(pattern, text), text


def test_a_guest_of_an_earlier_release_stays_the_same_instance():
    """Under another id, cloud-init would replace its host keys and its network."""
    assert json.loads(cidata_files(entry(), Seed())["meta-data"])["instance-id"] == "i-4a3e128653f2"


@pytest.mark.parametrize(("program", "expected"), [("chpasswd", "-e root:$6$a$b"), ("pw", "usermod root -H 0 $6$a$b")])
def test_the_password_is_set_with_the_program_that_the_guest_has(tmp_path, program, expected):
    for name, script in {"cloud-init-per": 'shift 2; exec "$@"', program: 'read -r line; echo "$@" "$line"'}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    hook = cidata_files(entry(), Seed(password_hash="$6$a$b"))["vendor-data"].decode()
    assert subprocess.check_output(["/bin/sh", "-c", hook], env={"PATH": str(tmp_path)}, text=True) == f"{expected}\n"


def test_an_order_gives_the_host_name_and_lets_sshd_take_the_password_despite_the_images_setting(tmp_path):
    need("sshd", "ssh-keygen", "unshare")
    ordered, folder = entry(), tmp_path / "sshd_config.d"
    ordered.hostname, ordered.ssh_password = "server.example.com", True
    files = cidata_files(ordered, Seed(password_hash="$6$a$b"))
    assert json.loads(files["meta-data"])["local-hostname"] == "server.example.com"

    folder.mkdir()
    (folder / "50-cloud-init.conf").write_text("PasswordAuthentication no\n")
    (tmp_path / "sshd_config").write_text(f"Include {folder}/*.conf\nPermitRootLogin no\nHostKey {tmp_path}/key\n")
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", tmp_path / "key"], check=True)
    for name, script in {"cloud-init-per": 'shift 2; exec "$@"', "chpasswd": "exit 0"}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    hook = files["vendor-data"].decode().replace("/etc/ssh", str(tmp_path))
    subprocess.run(["/bin/sh", "-c", hook], env={"PATH": f"{tmp_path}:/bin"}, check=True)
    in_own_run = 'mount -n -t tmpfs run /run; mkdir /run/sshd; exec "$@"'
    show = (shutil.which("sshd"), "-T", "-f", tmp_path / "sshd_config")
    settings = subprocess.check_output(["unshare", "--mount", "sh", "-ec", in_own_run, "sh", *show], text=True)
    assert {"passwordauthentication yes", "permitrootlogin yes"} <= set(settings.lower().splitlines())


@pytest.mark.parametrize(
    ("line", "warns"), [("a:\u00a0true", True), ("\u00a0 - b", True), ("-\u202fb", True), ("a: 5\u00a0km", False)]
)
def test_a_typographic_space_that_breaks_a_cloud_config_is_named(tmp_path, capsys, line, warns):
    (tmp_path / "user-data").write_text(f"#cloud-config\n{line}\n")
    read_user_data(str(tmp_path / "user-data"))
    assert ("line 2 of this user data has U+" in capsys.readouterr().err) is warns


OLD_VENDOR_DATA = b"#cloud-config\npackages: [vim]\n"
PRINT_PARTS = """
import sys
from cloudinit import helpers, user_data
for part in user_data.UserDataProcessor(helpers.Paths({})).process(sys.stdin.buffer.read()).get_payload():
    print(part.get_content_type())
"""


@pytest.mark.parametrize(
    "old",
    [
        OLD_VENDOR_DATA,
        pytest.param(gzip.compress(OLD_VENDOR_DATA), marks=pytest.mark.long),
        pytest.param(b"MIME-Version: 1.0\nContent-Type: text/cloud-config\n\n{}", marks=pytest.mark.long),
    ],
    ids=["text", "gzip", "mime"],
)
def test_an_imported_guest_gets_its_own_vendor_data_and_the_password(old):
    need("cloud-init")
    spec = entry(**kept_samples.fields(kept_samples.proxmox("pc"), has_seed=True))
    seed = Seed(kept_files=kept_seeds.pack(kept_samples.SEED | {"vendor-data": old}), password_hash="$6$a$b")
    vendor_data = cidata_files(spec, seed)["vendor-data"]
    printed = subprocess.check_output(["/usr/bin/python3", "-c", PRINT_PARTS], input=vendor_data)
    assert printed.split() == [b"text/cloud-config", b"text/cloud-boothook"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("renderer", "distribution", "route"),
    [
        ("eni", "alpine", r"10.0.2.0(/24| netmask 255.255.255.0) (gw|via) 0.0.0.0"),
        ("network-manager", "rhel", r"route1=10.0.2.0/24,0.0.0.0"),
        ("netplan", "ubuntu", r"to: 10.0.2.0/24\s+via: 0.0.0.0"),
    ],
)
def test_the_other_subnets_of_a_private_network_are_on_link(tmp_path, renderer, distribution, route):
    spec = entry()
    spec.private_cards.add(address="10.0.1.2/24", other_ranges=["10.0.2.0/24"])
    cards = ["eth0,52:54:00:11:22:33", "eth1,52:55:0a:00:01:02"]
    text = rendered(cidata_files(spec, Seed())["network-config"], tmp_path, renderer, distribution, cards=cards)
    assert re.search(route, text), text
