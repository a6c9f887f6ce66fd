"""`[boot]`, and what `bcd site` and `bcd check` say about a host that cannot be a site agent."""

import os
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network

import pytest

from bettercompute.cli import bcd
from bettercompute.daemon.access import check_power, check_tcp, user_for
from bettercompute.daemon.boot_settings import BootNetwork
from bettercompute.daemon.config import load
from bettercompute.daemon.site import host
from bettercompute.errors import Refused
from tests.unit.daemon.fake_gateway import join

NETWORK = '[boot]\ninterface = "eth1"\n[[boot.networks]]\n'
RANGE = NETWORK + 'cidr = "10.0.7.0/24"\nrange = "10.0.7.100 - 10.0.7.199"\n'


def written(folder, text):
    (folder / "bcd.toml").write_text(f'state_dir = "{folder}/state"\n{text}')
    return folder / "bcd.toml"


def test_networks_are_read(tmp_path):
    text = RANGE + 'router = "10.0.7.1"\ndns = "10.0.0.53"\n[[boot.networks]]\ncidr = "10.0.8.0/24"'
    assert load(written(tmp_path, text)).boot.networks == (
        BootNetwork(
            cidr=IPv4Network("10.0.7.0/24"),
            range=(IPv4Address("10.0.7.100"), IPv4Address("10.0.7.199")),
            router=IPv4Address("10.0.7.1"),
            dns=(IPv4Address("10.0.0.53"),),
        ),
        BootNetwork(cidr=IPv4Network("10.0.8.0/24")),
    )


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ('[boot]\nlisten = "[::1]:80"', "it must be empty or an IPv4 address with its port"),
        ('[boot]\ninterface = "eth0\\ndhcp-script=x"', "the name of a network interface"),
        ('[[boot.networks]]\ncidr = "10.0.7.0/24"', "boot.networks needs boot.interface"),
        ('[boot.networks]\ncidr = "10.0.7.0/24"', "write [[boot.networks]], with two brackets"),
        (NETWORK, "entry 1 of boot.networks: cidr = '': it must be an IPv4 network"),
        (NETWORK + 'cidr = "10.0.7.1/24"', "it must be an IPv4 network, as in 10.0.7.0/24"),
        (NETWORK + 'cidr = "10.0.7.0/24"\nrouter = "10.0.7.1"', "router and dns need a range"),
        (RANGE.replace("7.199", "8.199"), "addresses of hosts in 10.0.7.0/24"),
        (RANGE.replace("7.199", "7.99"), 'it must be "FIRST-LAST"'),
        (RANGE + 'router = "10.0.7.150"', "it must be in 10.0.7.0/24, and outside the range"),
        (RANGE + "dns = [53]", "dns has 53, which is not an IPv4 address"),
        (RANGE + 'routers = "10.0.7.1"', "did you mean router?"),
        (RANGE + '[[boot.networks]]\ncidr = "10.0.0.0/16"', "entry 2 of boot.networks: 10.0.0.0/16 overlaps"),
    ],
)
def test_a_mistake_is_named(tmp_path, text, sentence):
    with pytest.raises(Refused) as caught:
        load(written(tmp_path, text))
    assert sentence in caught.value.message


@pytest.mark.parametrize(
    ("command", "role", "text", "sentence"),
    [
        ("site", "node", RANGE, "has joined with the role node"),
        ("site", "site", "", 'set `interface = "NAME"` under [boot]'),
        (
            "site",
            "site",
            '[boot]\ninterface = "eth1"',
            "needs qemu-img, zstd: on Debian, `apt install qemu-utils zstd`",
        ),
        ("check", "site", RANGE, "needs qemu-img, zstd, dnsmasq, setpriv"),
    ],
)
def test_a_host_that_cannot_serve_is_told_at_once(tmp_path, monkeypatch, capsys, command, role, text, sentence):
    monkeypatch.setattr(host, "search_path", lambda: str(tmp_path))
    path = written(tmp_path, text)
    join(load(path), role=role)
    assert bcd.run([command, "--config", str(path)]) == 2
    assert sentence in capsys.readouterr().err


def test_check_names_a_missing_ipmitool_and_passes(tmp_path, monkeypatch, capsys):
    for program in ("qemu-img", "zstd"):
        (tmp_path / program).touch(0o755)
    monkeypatch.setattr(host, "search_path", lambda: str(tmp_path))
    path = written(tmp_path, '[boot]\ninterface = "eth1"')
    join(load(path), role="site")
    assert bcd.run(["check", "--config", str(path)]) == 0
    said = capsys.readouterr().out
    assert ("apt install ipmitool" in said, "kept from operators" in said) == (True, True)


@pytest.mark.parametrize(
    ("uid", "user", "act"),
    [
        (0, "nobody", lambda access: user_for(access, root=True)),
        (0, "root", lambda access: user_for(access, root=False)),
        (54321, "nobody", lambda access: user_for(access, root=False)),
        (0, "nobody", lambda access: check_power(access, "host.k8s_join")),
        (65534, "nobody", lambda access: user_for(replace(access, users=("nobody",)), root=False, name="nobody")),
        (0, "nobody", lambda access: check_power(access, "ssh")),
        (0, "nobody", lambda access: check_tcp(access, "::1", 22)),
    ],
)
def test_no_program_gets_an_agents_rights_unless_its_host_reveals_passwords(tmp_path, monkeypatch, uid, user, act):
    def access_with(boot):
        return load(written(tmp_path, f'[access]\nroot = true\nuser = "{user}"\n[boot]\n{boot}')).access

    monkeypatch.setattr(os, "geteuid", lambda: uid)
    with pytest.raises(Refused, match=r"passwords of BMCs.*`reveal_bmc_passwords = true` in \[boot\]") as caught:
        act(access_with('interface = "eth1"'))
    assert caught.value.reason == "not-allowed"
    act(access_with('interface = "eth1"\nreveal_bmc_passwords = true'))
    act(access_with(""))


def test_an_agent_that_is_root_serves_its_ordinary_user(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    access = load(written(tmp_path, '[boot]\ninterface = "eth1"')).access
    assert user_for(access, root=False).uid != 0
    check_power(access, "bmc.power")
    check_tcp(access, "127.0.0.1", 8680)
