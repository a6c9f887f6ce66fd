"""Fresh Debian 12 machines: systemd-nspawn boots them on a network that has nothing else, and they end without a trace.

`python -m tests.e2e.containers server node` boots some to try things by hand, with dist/ in /mnt. It needs root.
"""

import contextlib
import functools
import os
import re
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.build_cache import kept
from tests.e2e.conftest import until
from tests.e2e.installing import BOUND_S, ROOT

PACKAGES = ("systemd", "systemd-sysv", "dbus", "curl", "ca-certificates", "iproute2", "procps")
UNSHARE = ("unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
ENVIRONMENT = ("PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin", "HOME=/root", "LANG=C.UTF-8")
# What a machine writes stays in memory, above a root that all share.
BOOT = """
mount -t cgroup2 none /sys/fs/cgroup
mount -t tmpfs none /run
mkdir /run/upper /run/work /run/root
mount -t overlay -o "lowerdir=$1,upperdir=/run/upper,workdir=/run/work" none /run/root
echo "$2" > /run/root/etc/hostname
: > /run/root/etc/resolv.conf
echo 127.0.0.1 localhost > /run/root/etc/hosts
systemd-id128 new > /run/root/etc/machine-id
exec systemd-nspawn --quiet --directory=/run/root --machine="$2" --bind-ro="$3:/mnt" --private-network --register=no \\
  --keep-unit --link-journal=no --console=pipe --timezone=off --resolv-conf=off --boot
"""


@functools.cache
def debian(*packages):
    """Return the root of a Debian without Python, or with these packages. It is made once, below build/."""

    def build(folder):
        include = f"--include={','.join((*PACKAGES, *packages))}"
        subprocess.run([*UNSHARE, "debootstrap", "--variant=minbase", include, "bookworm", folder / "root"], check=True)
        return folder / "root"

    return kept(ROOT / "build" / "containers", "+".join(["debian-12", *packages]), [Path(__file__)], build)


class Machine:
    def __init__(self, init, address):
        self.address = address
        self.shell = ("nsenter", "--all", f"--target={init}", "--wdns=/root", "env", "-i", *ENVIRONMENT)

    def attempt(self, script, given=""):
        """Run shell commands as root, and return how they ended."""
        return subprocess.run(
            [*self.shell, "sh", "-ec", script],
            input=given,
            capture_output=True,
            text=True,
            timeout=BOUND_S,
            check=False,
        )

    def run(self, script, given=""):
        """Return what shell commands print. They must succeed."""
        done = self.attempt(script, given)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}{self.attempt('journalctl -n 30').stdout}"
        return done.stdout

    def wait_for(self, script):
        until(lambda: self.attempt(script).returncode == 0, what=script, timeout_s=BOUND_S)


class Network:
    """Machines at 10.0.0.2 and above. Each sees the folder `shared` in /mnt, and cannot change it."""

    def __init__(self, group, switch, shared):
        self._group, self._shared = group, shared
        self._on_switch = ("nsenter", "--net", f"--target={switch}", "sh", "-ec")
        self.processes = []
        subprocess.run([*self._on_switch, "ip link add switch up type bridge"], check=True)

    def boot(self, name, *packages):
        group = self._group / name
        group.mkdir()
        enter = ("sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', group, *UNSHARE, "--cgroup", "--net")
        boot = ("sh", "-ec", BOOT, "sh", debian(*packages), name, self._shared)
        process = subprocess.Popen([*enter, *boot], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
        self.processes.append(process)

        def init():
            assert process.poll() is None, f"{name} did not boot"
            return "".join(file.read_text() for file in group.glob("**/init.scope/cgroup.procs")).split()

        pid, number = until(init, what=f"the boot of {name}", timeout_s=BOUND_S)[0], len(self.processes) + 1
        machine = Machine(pid, f"10.0.0.{number}")
        plug = f"ip link add port{number} up master switch type veth peer name eth0 netns {pid}"
        subprocess.run([*self._on_switch, plug], check=True)
        machine.run(f"ip address add {machine.address}/24 dev eth0; ip link set eth0 up; ip route add default dev eth0")
        machine.wait_for("systemctl is-active multi-user.target")
        return machine


@contextlib.contextmanager
def network(shared):
    """Yield a network. Its machines are in a control group of their own, which ends with it."""
    mounted = re.search(r"^\S+ (\S+) cgroup2 ", Path("/proc/mounts").read_text(), re.MULTILINE)
    own = re.search(r"^0::(.*)", Path("/proc/self/cgroup").read_text(), re.MULTILINE)
    group = Path(tempfile.mkdtemp(prefix="bcd-test-", dir=mounted[1] + own[1]))
    holder = ("unshare", "--net", "sh", "-c", "echo; read -r end")
    with subprocess.Popen(holder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as switch:
        assert switch.stdout.readline(), "the switch has no namespace of its own"
        machines = Network(group, switch.pid, shared)
        try:
            yield machines
        finally:
            (group / "cgroup.kill").write_text("1")
            for process in machines.processes:
                process.wait(BOUND_S)
            until(lambda: "populated 0" in (group / "cgroup.events").read_text(), what="the end of the machines")
            for folder, _, _ in os.walk(group, topdown=False):
                Path(folder).rmdir()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with network(ROOT / "dist") as rack, contextlib.suppress(KeyboardInterrupt):
        for word in sys.argv[1:]:
            booted = rack.boot(*word.split("+"))
            sys.stdout.write(f"{word} at {booted.address}: {' '.join(booted.shell)} bash\n")
            sys.stdout.flush()
        signal.pause()
