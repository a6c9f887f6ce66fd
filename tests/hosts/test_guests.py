"""Guests of one sector through the command line, while everything around them is killed and booted."""

import pytest

from tests.e2e.conftest import until
from tests.hosts import sector
from tests.hosts.libvirt_host import FOREIGN
from tests.hosts.provider import NODE, WAIT, providing
from tests.hosts.small_guests import SMALL, Guest
from tests.unit.vms.images.image_samples import qcow2


@pytest.fixture
def provider(machine, images, tmp_path):
    with providing(machine, tmp_path) as running:
        running.run("images", "add", "sector", "--url", images.add(sector.SECTOR).url)
        yield running


@pytest.mark.long
def test_a_host_refuses_bad_images_that_the_command_line_has_not_read(provider, images):
    for name, content, reason in (
        ("changed", sector.SECTOR * 2, "image-hash"),
        ("truncated", qcow2(clusters=9)[:4096], "image-unreadable"),
        ("backed", qcow2(backing_at=200), "image-not-standalone"),
    ):
        image = images.add(content)
        sha256 = "0" * 64 if name == "changed" else image.sha256.hex()
        unchecked = {"name": name, "url": image.url, "sha256": sha256, "format": "qcow2"}
        with provider.machine.network.entered():
            provider.stack.client.post("/v1/images", unchecked)
        refused = provider.run("instances", "create", name, "--image", name, *SMALL, *WAIT, check=False)
        assert refused.returncode == 1
        assert "the image" in refused.stderr
        assert (provider.show(name)["state"], provider.show(name)["reason"]) == ("failed", reason)
        provider.run("instances", "delete", name, *WAIT)


def test_guests_live_on_and_the_right_ones_start_after_a_boot(provider, machine):
    machine.virsh("create", "/dev/stdin", stdin=FOREIGN.format("foreign"))
    foreign = machine.guest_process("foreign")
    running, stopped, off, deleted = (Guest(provider, name) for name in ("running", "stopped", "off", "deleted"))
    provider.run("instances", "stop", "stopped", *WAIT)
    off.press(sector.POWER_OFF)
    off.until_state("off")
    machine.kill_process(running.process())
    running.until_booted(2)
    running.until_state("running")
    process = running.process()

    provider.kill_bcd()
    machine.kill("libvirtd")
    provider.stop_control_plane()
    provider.start_control_plane()
    provider.start_bcd()
    until(lambda: "RuntimeDown" in provider.run("nodes", "show", NODE).stdout, what="the condition")
    machine.start("libvirtd")
    # The host has looked at all guests when it has carried out a change.
    provider.run("instances", "set", "running", "--disk-iops", "500", *WAIT)
    assert (running.process(), stopped.process(), off.process()) == (process, None, None)
    assert running.boots() == ["1", "2"]
    provider.run("instances", "delete", "deleted", *WAIT)
    assert [deleted.allocation_id in path.name for path in provider.path("trash").iterdir()] == [True]
    assert foreign
    assert machine.guest_process("foreign") == foreign

    provider.stop_control_plane()
    provider.kill_bcd()
    machine.reboot()
    provider.start_bcd()
    running.until_booted(3)
    off.until_booted(2)
    assert set(machine.virsh("list", "--all", "--name").split()) == {
        f"bc-{one.allocation_id}" for one in (running, off)
    }
    assert stopped.boots() == ["1"]


@pytest.mark.long
def test_a_rescue_leaves_the_disk_as_it_is_and_the_trash_undoes_a_rebuild(provider, images):
    provider.run("images", "add", "rescue", "--url", images.add(sector.SECTOR.replace(b"boot 0", b"boot 6")).url)
    guest = Guest(provider, "web-1")

    def boots_after(*command):
        before = len(guest.boots())
        provider.run("instances", *command, *WAIT)
        return until(lambda: guest.boots()[before:], what=f"a boot after {command}")

    assert boots_after("rescue", "web-1", "--image", "rescue") == ["7"]
    assert boots_after("rescue", "web-1", "--off") == ["2"]
    assert boots_after("rebuild", "web-1") == ["1"]
    provider.run("instances", "stop", "web-1", *WAIT)
    (old,) = provider.path("trash").iterdir()
    (new,) = provider.path(guest.allocation_id).glob("root-*.qcow2")
    old.rename(new)
    assert boots_after("start", "web-1") == ["3"]
    provider.run("instances", "delete", "web-1", *WAIT)
