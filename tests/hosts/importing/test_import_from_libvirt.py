"""`instances import` from a real libvirt to a host with a real libvirt, through a real control plane."""

import contextlib
import json

import pytest

from tests.e2e.conftest import dev_stack, until
from tests.hosts.old_libvirt import DOMAIN, boot, old_host, run
from tests.hosts.sector import DEAF, SECTOR

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def old(machine, machine_site, tmp_path_factory):
    with old_host(tmp_path_factory.mktemp("old"), machine_site.host) as host:
        yield host


@pytest.fixture(scope="module")
def stack(machine, old):
    with contextlib.ExitStack() as running:
        with machine.entered():
            started = running.enter_context(dev_stack("--runtime", "libvirt-kvm", "--accelerator", "tcg"))
        yield started


@pytest.mark.parametrize("chipset", ["q35", "pc"])
def test_a_domain_boots_a_second_time_as_an_instance(stack, old, machine, chipset):
    name = f"web-{chipset}"
    boot(old, name, chipset=chipset, sector=SECTOR)
    done = run(old, stack, "import", f"libvirt:{name}", "--finish", "--no-check", "--json")
    assert done.returncode == 0, done.stderr
    outcome = json.loads(done.stdout)
    assert outcome["way_back"][1:] == [f"virsh autostart {name}", f"virsh start {name}"]
    assert (old.virsh("domstate", name), name in old.virsh("list", "--all", "--autostart")) == ("shut off", False)
    until(lambda: "boot 2" in run(old, stack, "console", name, "--log").stdout, what="the boot", timeout_s=120)
    assert machine.virsh("domuuid", f"bc-{outcome['instance']['allocation_id']}") == old.virsh("domuuid", name)
    assert "its own cloud-init drive" in run(old, stack, "show", name).stdout
    assert run(old, stack, "import", f"libvirt:{name}", "--finish").returncode == 0


def test_a_shared_disk_and_larger_sectors_are_refused_while_the_domain_runs_on(stack, old):
    boot(old, "first", chipset="pc", sector=SECTOR)
    old.run("qemu-img", "create", "-f", "qcow2", "/var/tmp/second.qcow2", "4M")
    old.path("/var/tmp/second.data").symlink_to("first.data")
    second = DOMAIN.format(name="second", chipset="pc")
    second = second.replace("<target dev='vda'/>", "<target dev='vda'/><blockio logical_block_size='4096'/>")
    old.virsh("define", "/dev/stdin", stdin=second)

    assert "sda is also used by the domain second" in run(old, stack, "import", "libvirt:first", "--finish").stderr
    assert old.virsh("domstate", "first") == "running"
    accepted = ("--finish", "--drop", "disk-sharing", "--no-check")
    said = run(old, stack, "import", "libvirt:second", *accepted).stderr
    assert ("the domain first may write to sda" in said, "sectors of 512 bytes" in said) == (True, True), said
    assert "second" not in run(old, stack, "list").stdout
    done = run(old, stack, "import", "libvirt:first", *accepted, "--dry-run", "--drop", "addresses")
    assert done.returncode == 0, done.stderr
    old.virsh("destroy", "first")


def test_a_domain_that_ignores_the_power_button_keeps_running(stack, old):
    boot(old, "deaf", chipset="pc", sector=DEAF)
    assert "its power was not cut" in run(old, stack, "import", "libvirt:deaf", "--finish", "--timeout", "1s").stderr
    assert (old.virsh("domstate", "deaf"), "deaf" in old.virsh("list", "--autostart")) == ("running", True)


def test_a_transient_domain_whose_guest_does_not_answer_fails_and_goes_back(stack, old, machine):
    boot(old, "mute", chipset="pc", sector=SECTOR)
    old.virsh("undefine", "mute")
    finish = ("import", "libvirt:mute", "--finish", "--wait", "1s", "--json")
    first = run(old, stack, *finish)
    assert (first.returncode, old.virsh("domstate", "mute")) == (1, "shut off"), first.stderr
    run(old, stack, "start", "mute", "--wait", "10m")
    outcome = json.loads(run(old, stack, *finish).stdout)
    assert outcome["answers"] == dict.fromkeys(outcome["instance"]["addresses"], False), outcome["errors"]
    assert "mute runs, but has not answered at" in outcome["errors"][0]

    back = run(old, stack, "import", "libvirt:mute", "--back")
    assert (back.returncode, old.virsh("domstate", "mute")) == (0, "running"), back.stderr
    assert outcome["instance"]["allocation_id"] not in machine.virsh("list", "--all")
