"""A customer's first day in the portal, by keyboard alone, with a real Debian that is reached from the router.

The guest boots three times, and each boot takes a minute or two of CPU time.
"""

import os
import re
import shutil
import subprocess
from ipaddress import ip_address

import pytest
from playwright.sync_api import expect

from tests.e2e.conftest import until
from tests.e2e.console.conftest import launch, new_page, page
from tests.e2e.console.steps import button, enter, link, reach
from tests.hosts import debian, namespaces
from tests.hosts.debian_guests import BOOT_S
from tests.hosts.machine import need
from tests.hosts.provider import providing

__all__ = ["new_page", "page"]  # fixtures

pytestmark = [pytest.mark.long, pytest.mark.foreign, pytest.mark.timeout(3 * BOOT_S)]

OPENED, CLOSED = 8080, 8081
# A packet that the firewall drops gets no answer, so this long a silence counts as closed.
SILENCE_S = 3
LISTEN = f"""sudo systemd-run --quiet systemd-socket-activate --accept -l {OPENED} -l {CLOSED} true
until ss -ltn | grep -q :{CLOSED}; do sleep 1; done"""
MEMORY_MIB = "awk '/MemTotal/ {print int($2 / 1024)}' /proc/meminfo"
DISK_MIB = "df --output=size --block-size=1M /"


@pytest.fixture(scope="session")
def debian_image():
    """Its scope puts it before `browser`, whose namespace has no way to Debian's mirror."""
    if missing := debian.missing():
        pytest.skip(f"{', '.join(missing)}: not installed")
    return debian.image()


@pytest.fixture(scope="module")
def browser(machine):
    """The control plane listens on the host's loopback."""
    with machine.network.entered():
        yield from launch()


@pytest.fixture
def provider(debian_image, machine, images, store, tmp_path):
    need("ssh", "ssh-keygen", "age", "zstd", "nbdcopy", "qemu-nbd", "qemu-storage-daemon")
    url = images.add(debian_image).url
    with providing(machine, tmp_path, store) as running:
        running.run("images", "add", "debian-12", "--url", url, "--title", "Debian 12", "--default-user", "debian")
        running.run("networks", "add", "public", "--range", namespaces.ROUTED)
        for name, memory, disk, price in (("small", "512MiB", "2GiB", 5), ("large", "1GiB", "3GiB", 9)):
            sizes = ("--vcpus", 1, "--memory", memory, "--disk", disk)
            running.run("plans", "add", name, *sizes, "--network", "public", "--monthly", price)
        running.run("prices", "set", "--address", "1.50", "--backup-gib", "0.01")
        running.run("customers", "add", "acme", "--plans", "small,large", "--quota", "instances=1,backups=1")
        yield running


class Laptop:
    """The customer's computer, somewhere behind the router."""

    def __init__(self, network, folder):
        self.network, self.folder, self._boot_id = network, folder, None
        folder.mkdir()
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / "key"], check=True)
        self.public_key = (folder / "key.pub").read_text()
        # ssh ignores HOME, so a wrapper stands for ~/.ssh. It accepts a host's first key and refuses a changed one.
        options = f"-F none -i {folder}/key -o UserKnownHostsFile={folder}/known_hosts -o BatchMode=yes"
        (folder / "ssh").write_text(
            f'#!/bin/sh\nexec {shutil.which("ssh")} {options} -o StrictHostKeyChecking=accept-new "$@"\n'
        )
        (folder / "ssh").chmod(0o755)

    def _ssh(self, line, commands):
        done = subprocess.run(
            self.network.command("sh", "-c", line),
            input=f"echo\n{commands}\n",
            env={"PATH": f"{self.folder}:{os.environ['PATH']}"},
            capture_output=True,
            text=True,
            timeout=BOOT_S,
            check=False,
        )
        assert not re.search("Permission denied|Host key verification failed", done.stderr), done.stderr
        return done

    def run(self, line, commands):
        """Paste `line` into a shell, type `commands` into the session that it opens, and return the last line."""
        done = self._ssh(line, commands)
        assert done.returncode == 0, done.stderr
        return done.stdout.splitlines()[-1]

    def until_booted_again(self, line):
        """Wait until `line` logs in to a boot of the guest that this method has not seen."""

        def new_boot_id():
            done = self._ssh(line, "cat /proc/sys/kernel/random/boot_id")
            return done.returncode == 0 and (found := done.stdout.split()[-1]) != self._boot_id and found

        self._boot_id = until(new_boot_id, what=f"a login by `{line}`", timeout_s=BOOT_S, pause_s_max=5)

    def reaches(self, address, port):
        with self.network.socket() as client:
            client.settimeout(SILENCE_S)
            return client.connect_ex((address, port)) == 0


def press(within, name):
    expect(button(within, name)).to_be_enabled()
    enter(button(within, name))


def fill(within, label, text):
    box = within.get_by_role("textbox", name=label, exact=True)
    reach(box)
    box.page.keyboard.press("Control+A")
    box.page.keyboard.insert_text(text)


def use_dialog(page, opener, sender, fields=None, *, says=""):
    """Open a dialog, fill it in, read what it `says`, and send it."""
    press(page, opener)
    dialog = page.get_by_role("dialog")
    for label, text in (fields or {}).items():
        fill(dialog, label, text)
    expect(dialog).to_contain_text(says)
    press(dialog, sender)
    expect(dialog).to_have_count(0)


def open_tab(page, name):
    enter(link(page.get_by_role("navigation", name="tabs"), name))


def save_key(page, laptop):
    enter(link(page, "Account"))
    open_tab(page, "SSH keys")
    use_dialog(page, "Add an SSH key…", "Add key", {"Public key": laptop.public_key, "Key name": "laptop"})
    expect(page.get_by_role("row", name="laptop")).to_be_visible()


def order(page):
    """Order a server with a firewall that admits SSH, and return the line that logs in to it."""
    enter(link(page, "Servers"))
    enter(link(page, "Create your first server"))
    expect(page.get_by_role("checkbox", name="laptop")).to_be_checked()
    use_dialog(page, "Create a firewall…", "Create firewall", {"Name": "web"})
    fill(page, "Name", "shop")
    expect(page.get_by_role("region", name="Summary")).to_contain_text("€6.50 a month")
    press(page, "Create server")
    return page.locator("code", has_text=re.compile("^ssh ")).inner_text()


def open_port(page, laptop, line, address):
    laptop.run(line, LISTEN)
    assert not laptop.reaches(address, OPENED)
    open_tab(page, "Networking")
    use_dialog(page, "Open a port…", "Open port", {"Port": str(OPENED)}, says="Afterwards")
    until(lambda: laptop.reaches(address, OPENED), what="the open port")
    assert not laptop.reaches(address, CLOSED)
    assert laptop.run(line, "whoami") == "debian"


def set_reverse_dns(page, provider, address):
    use_dialog(page, "Edit…", "Save", {"Name": "shop.example.com"})
    expect(page.get_by_role("row", name=address)).to_contain_text("shop.example.com")
    host, zone = ip_address(address).reverse_pointer.split(".", 1)
    served = provider.stack.client.get("/v1/reverse-zone-file", zone=zone, nameserver="ns1.example.net")["text"]
    assert [host, "IN", "PTR", "shop.example.com."] in [record.split() for record in served.splitlines()]


def back_up_and_restore(page, laptop, line):
    laptop.run(line, "echo before > note; sync")
    open_tab(page, "Backups")
    use_dialog(page, "Back up now…", "Back up", says="€0.01 per GiB a month")
    expect(button(page, "Restore…")).to_be_visible(timeout=BOOT_S * 1000)
    assert laptop.run(line, "echo after > note; sync; cat note") == "after"
    use_dialog(page, "Restore…", "Restore", {"Type shop to confirm": "shop"}, says="is lost")
    laptop.until_booted_again(line)
    assert laptop.run(line, "cat note") == "before"


def resize(page, laptop, line):
    assert int(laptop.run(line, MEMORY_MIB)) < 512
    assert int(laptop.run(line, DISK_MIB)) < 2048
    open_tab(page, "Resize")
    reach(page.get_by_role("radio", name="large"))
    page.keyboard.press("Space")
    use_dialog(page, "Change to large…", "Change the plan", says="€10.50 a month")
    laptop.until_booted_again(line)
    assert int(laptop.run(line, MEMORY_MIB)) > 900
    assert int(laptop.run(line, DISK_MIB)) > 2800
    assert laptop.run(line, "cat note") == "before"


def delete(page, provider):
    open_tab(page, "Delete")
    use_dialog(page, "Delete server…", "Delete", {"Type shop to confirm": "shop"}, says="is lost")
    expect(page.get_by_text("You have no servers yet")).to_be_visible(timeout=BOOT_S * 1000)
    assert provider.machine.virsh("list", "--all", "--name") == ""


def test_from_a_sign_in_link_to_the_deletion_of_a_real_server(provider, machine_site, page, tmp_path):
    laptop = Laptop(machine_site.router, tmp_path / "laptop")
    page.goto(provider.stack.client.post("/v1/customers/acme/links", {"self_service": True})["url"])
    save_key(page, laptop)
    line = order(page)
    address = line.rpartition("@")[2]
    laptop.until_booted_again(line)
    assert laptop.run(line, "hostname") == "shop"
    open_port(page, laptop, line, address)
    set_reverse_dns(page, provider, address)
    back_up_and_restore(page, laptop, line)
    resize(page, laptop, line)
    delete(page, provider)
    assert not laptop.reaches(address, 22)
