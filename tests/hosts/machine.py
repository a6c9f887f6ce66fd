"""A host with the real libvirt and QEMU, in namespaces of its own. Nothing reaches this machine's libvirt.

It has its own /run, /var and /etc/libvirt, the user `libvirt-qemu`, and a PID namespace for libvirt and its guests.
That namespace ends with a pipe from the test, so even a test that is killed leaves no guest behind.
"""

import contextlib
import ctypes
import json
import os
import shutil
import socket
import subprocess
import uuid
from pathlib import Path

import psutil
import pytest

from bettercompute.daemon.instances.network.cards import PEER_PREFIX
from tests.e2e.conftest import until
from tests.hosts.namespaces import UPLINK

CLONE_FS, CLONE_NEWNS = 0x200, 0x20000
QEMU_ID = 64055  # Debian's for libvirt-qemu
SERIAL_LOG_BYTES, SERIAL_LOG_BACKUPS = 64 << 10, 1
DAEMONS = {"virtlogd": "run/libvirt/virtlogd-sock", "libvirtd": "run/libvirt/libvirt-sock"}
SMALL = Path("/var/small")  # a file system of 20 MiB
FIRMWARE = Path("/usr/share/qemu/firmware/60-edk2-x86_64.json")

# Without a security driver libvirt still runs QEMU as its user and changes the owner of the disks.
CONFIGURATION = {
    "qemu.conf": 'user = "libvirt-qemu"\ngroup = "libvirt-qemu"\nsecurity_driver = "none"\n'
    "namespaces = []\ncgroup_controllers = []\n",
    "libvirtd.conf": 'auth_unix_ro = "none"\nauth_unix_rw = "none"\nunix_sock_rw_perms = "0700"\n',
    "virtlogd.conf": f"max_size = {SERIAL_LOG_BYTES}\nmax_backups = {SERIAL_LOG_BACKUPS}\n",
}
# The shell stays as the first process of the PID namespace, and reaps the guests that end.
# With a /dev/kvm that only root may open, libvirt would probe QEMU again for each call, which takes seconds.
BOOT = """
mount -t tmpfs -o mode=755 run /run
for path in var etc/libvirt etc/passwd etc/group; do mount -n --bind "$1/$path" "/$path"; done
mount -n -t tmpfs -o size=20M small /var/small
mount -n --bind "$1/boot_id" /proc/sys/kernel/random/boot_id
umount -l /sys && mount -t sysfs -o ro sys /sys
if mountpoint -q /dev/hugepages; then umount /dev/hugepages; fi
if [ -e /dev/kvm ]; then install -m 600 /dev/null /run/no-kvm && mount -n --bind /run/no-kvm /dev/kvm; fi
echo booted
cat
exit
"""

_libc = ctypes.CDLL(None, use_errno=True)


def need(*programs):
    for program in programs:
        if not shutil.which(program):
            pytest.skip(f"{program} is not installed")


class Machine:
    """What is in `folder` outlives `power_off`, as on a disk."""

    def __init__(self, folder):
        need("unshare", "virsh", "qemu-img", "qemu-system-x86_64", *DAEMONS)
        drivers = list(Path("/usr/lib").glob("*/libvirt/connection-driver/libvirt_driver_qemu.so"))
        if not drivers:
            pytest.skip("libvirt's driver for QEMU is not installed")
        self.folder = folder
        self._first = None
        self._daemons = {}
        for name in ("etc/libvirt", "var/lib/libvirt/qemu", "var/log", "var/cache", "var/tmp", "var/small", "drivers"):
            (folder / name).mkdir(parents=True)
        for name in ("var", "var/lib", "var/lib/libvirt"):
            (folder / name).chmod(0o755)
        if shutil.which("swtpm_setup"):
            # As Debian's package makes it, for the CA of the TPMs' certificates.
            (folder / "var/lib/swtpm-localca").mkdir()
            shutil.chown(folder / "var/lib/swtpm-localca", Path("/var/lib/swtpm-localca").owner())
        (folder / "var/run").symlink_to("/run")
        # The other drivers would look at this machine's devices and make firewall rules.
        for driver in (drivers[0], drivers[0].with_name("libvirt_driver_secret.so")):
            (folder / "drivers" / driver.name).symlink_to(driver)
        for name, text in CONFIGURATION.items():
            (folder / "etc/libvirt" / name).write_text(text)
        with (folder / "etc/libvirt/libvirtd.conf").open("a") as settings:
            print(f'host_uuid = "{uuid.uuid4()}"', file=settings)  # or `virsh migrate` takes two machines for one
        for name, line in (("passwd", f"{QEMU_ID}:{QEMU_ID}::/:/bin/false"), ("group", f"{QEMU_ID}:")):
            (folder / "etc" / name).write_text(f"libvirt-qemu:x:{line}\n{Path('/etc', name).read_text()}")

    def power_on(self, network):
        """Boot in a network namespace, with a new boot id and an empty /run."""
        self.network = network
        (self.folder / "boot_id").write_text(Path("/proc/sys/kernel/random/uuid").read_text())
        unshare = ("unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-ec", BOOT, "boot", self.folder)
        self._first = subprocess.Popen(
            network.command(*unshare), stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        if (said := self._first.stdout.readline()) != b"booted\n":
            self.power_off()
            assert b"ermitted" in said or b"ermission denied" in said, said
            pytest.skip(f"cannot make namespaces: {said.decode()}")
        for name in DAEMONS:
            self.start(name)

    def power_off(self):
        if self._first is not None:
            self._first.communicate()
            self._first = None
        while self._daemons:
            self._daemons.popitem()[1].wait()

    def reboot(self):
        """Cut the power and boot. The network namespace stays, but forgets taps, rules and forwarding."""
        self.power_off()
        for link in json.loads(self.network.run("ip", "-json", "link")):
            # The two ends of a veth pair go together.
            if link["ifname"] not in ("lo", UPLINK) and not link["ifname"].startswith(PEER_PREFIX):
                self.network.ip(f"link delete {link['ifname']}")
        self.network.run("nft", "flush", "ruleset")
        self.network.set("ipv4/ip_forward", 0)
        self.power_on(self.network)

    def erase(self):
        """Remove the disks, which are large. The logs stay for whoever looks into a failure."""
        shutil.rmtree(self.folder / "var/lib")

    def path(self, path):
        """Return how a file of the host is reached from outside."""
        return Path(f"/proc/{self._first.pid}/root", os.fspath(path).lstrip("/"))

    def command(self, *argv):
        """Return a command line that runs on the host, outside libvirt's PID namespace."""
        return self.network.command(f"--mount=/proc/{self._first.pid}/ns/mnt", *argv)

    def _beside_libvirt(self, *argv):
        return self.command(f"--pid=/proc/{self._first.pid}/ns/pid_for_children", "unshare", "--mount-proc", *argv)

    def run(self, *argv, check=True, stdin=None):
        """Run a program among libvirt's processes, and return its output."""
        done = subprocess.run(self._beside_libvirt(*argv), input=stdin, capture_output=True, text=True, check=False)
        assert not check or done.returncode == 0, f"{argv}: {done.stderr}"
        return done.stdout.strip()

    def virsh(self, *arguments, **options):
        return self.run("virsh", "--quiet", "--connect", "qemu:///system", *arguments, **options)

    def start(self, daemon):
        environment = {"PATH": os.environ["PATH"], "LIBVIRT_DRIVER_DIR": str(self.folder / "drivers")}
        with (self.folder / f"{daemon}.log").open("ab") as log:
            self._daemons[daemon] = process = subprocess.Popen(
                self._beside_libvirt(daemon), env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        until(lambda: _listens(self.path(DAEMONS[daemon])) or process.poll() is not None, what=daemon)
        assert process.poll() is None, (self.folder / f"{daemon}.log").read_text()

    def kill(self, daemon):
        self.kill_process(self.path(f"run/{daemon}.pid").read_text())
        self.reap(daemon)

    def reap(self, daemon):
        """Wait for a daemon that was killed or has crashed."""
        self._daemons.pop(daemon).wait()

    def processes(self):
        """Return libvirt's daemons and the guests, each after the process that has started it."""
        roots = [psutil.Process(one.pid) for one in (self._first, *self._daemons.values())]
        return [one for root in roots for one in (root, *root.children(recursive=True))]

    def destroy_guests(self):
        for domain in self.virsh("list", "--name", check=False).split():
            self.virsh("destroy", domain, check=False)

    def kill_process(self, pid):
        self.run("sh", "-c", f"kill -9 {int(pid)}")

    def guest_process(self, domain):
        """Return QEMU's process id in libvirt's PID namespace, if it lives."""
        with contextlib.suppress(FileNotFoundError, ValueError):
            pid = int(self.path(f"run/libvirt/qemu/{domain}.pid").read_text())
            return pid if "qemu" in self.run("cat", f"/proc/{pid}/comm", check=False) else None
        return None

    @contextlib.contextmanager
    def entered(self):
        """Move this thread onto the host, and with it the threads and processes that it makes."""
        with (
            Path("/proc/thread-self/ns/mnt").open("rb") as before,
            Path(f"/proc/{self._first.pid}/ns/mnt").open("rb") as host,
            self.network.entered(),
        ):
            _enter_mounts(host)
            try:
                yield
            finally:
                _enter_mounts(before)


def _listens(path):
    with socket.socket(socket.AF_UNIX) as client:
        return client.connect_ex(os.fspath(path)) == 0


def _enter_mounts(namespace):
    folder = Path.cwd()
    # The kernel moves only a thread that shares its root and working folder with no other.
    if _libc.unshare(CLONE_FS) or _libc.setns(namespace.fileno(), CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    os.chdir(folder)
