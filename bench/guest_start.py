"""From `instances create` to a guest's first serial byte, beside a plain `qemu-img convert` and `virsh create`.

The control plane, `bcd`, libvirt and QEMU are real, on the emulated host of tests/hosts, so it needs root. The image is
a qcow2 file with 2 GiB of data, which the host has cached. Its guest is one boot sector. Both ways take turns.
"""

from __future__ import annotations

import importlib
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the file also runs by its path

from bench.measure import Figures, options, report

MIB = 1 << 20
WAIT_S = 300.0
RATIO_MAX = 1.5
PLAIN = Path("/var/lib/plain")
PLAIN_DOMAIN = f"""<domain type='qemu'><name>plain</name><memory unit='MiB'>128</memory>
<os><type arch='x86_64' machine='q35'>hvm</type></os><features><acpi/></features><devices>
<disk type='file'><driver name='qemu' type='qcow2' cache='none'/><source file='{PLAIN}/root.qcow2'/>
<target dev='vda' bus='virtio'/></disk>
<serial type='file'><source path='{PLAIN}/serial.log'/></serial></devices></domain>"""


def hosts(name: str) -> Any:
    """Return a module of tests/hosts, which has no types."""
    return importlib.import_module(f"tests.hosts.{name}")


def make_image(folder: Path, size_mib: int) -> Path:
    """Return an image without holes or zeros, which a copy could leave out."""
    raw, image = folder / "image.raw", folder / "image.qcow2"
    with raw.open("wb") as file:
        file.writelines(os.urandom(MIB) for _ in range(size_mib))
        file.seek(0)
        file.write(hosts("sector").SECTOR)
    subprocess.run(["qemu-img", "convert", "-f", "raw", "-O", "qcow2", raw, image], check=True)
    raw.unlink()
    return image


def seconds_to_first_byte(start: Callable[[], Path]) -> float:
    """Start a guest, and return how long it takes until the serial log that `start` names has a byte."""
    os.sync()  # Neither way pays for what the other has left unwritten.
    began = time.perf_counter()
    log = start()
    while not (log.exists() and log.stat().st_size):
        if time.perf_counter() - began > WAIT_S:
            raise SystemExit(f"the guest has written nothing to {log}")
        time.sleep(0.01)  # another process makes the file
    return time.perf_counter() - began


def ours_s(provider: Any, size_mib: int) -> float:
    """Create an instance with the installed command, and delete it."""

    def start() -> Path:
        before = set(provider.path().glob("*-*"))
        sizes = ("--memory", "128MiB", "--disk", f"{size_mib}MiB")
        with provider.started("instances", "create", "guest", "--image", "bench", *sizes) as command:
            if command.wait():
                raise SystemExit(command.stderr.read().decode())
        deadline = time.perf_counter() + WAIT_S
        while not (made := set(provider.path().glob("*-*")) - before):
            if time.perf_counter() > deadline:
                raise SystemExit("the host has not begun to make the instance")
            time.sleep(0.01)  # another process makes the file
        return Path(made.pop(), "serial.log")

    seconds = seconds_to_first_byte(start)
    provider.run("instances", "delete", "guest", "--yes", "--wait", "5m")
    for disk in provider.path("trash").iterdir():
        disk.unlink()
    return seconds


def plain_s(provider: Any) -> float:
    """Do by hand the least that gives a guest, from the host's cached file, and undo it."""
    machine = provider.machine
    [cached] = provider.path("images").iterdir()
    source = Path("/", cached.relative_to(machine.path("/")))

    def start() -> Path:
        machine.run("qemu-img", "convert", "-f", "qcow2", "-O", "qcow2", source, PLAIN / "root.qcow2")
        machine.virsh("create", "/dev/stdin", stdin=PLAIN_DOMAIN)
        return Path(machine.path(PLAIN / "serial.log"))

    machine.run("install", "-d", "-m", "711", PLAIN)
    seconds = seconds_to_first_byte(start)
    machine.virsh("destroy", "plain")
    machine.run("rm", "-r", PLAIN)
    return seconds


def measure(folder: Path, *, size_mib: int, repeats: int) -> list[Figures]:
    """Return the figures of each turn but the first, which fills the caches."""
    namespaces, runs = hosts("namespaces"), list[Figures]()
    image, machine = make_image(folder, size_mib), hosts("machine").Machine(folder / "machine")
    with namespaces.site() as site:
        listener: socket.socket = site.router.socket()
        with hosts("image_server").serve_images(listener, namespaces.FAR) as server:
            provider = hosts("provider").Provider(machine, folder)
            try:
                machine.power_on(site.host)
                provider.begin()
                served = server.add(image, "qcow2")
                provider.run("images", "add", "bench", "--url", served.url, "--sha256", served.sha256.hex())
                for _ in range(1 + repeats):
                    ours, plain = ours_s(provider, size_mib), plain_s(provider)
                    runs.append({"ours_s": ours, "plain_s": plain, "ratio": ours / plain})
            finally:
                provider.end()
                machine.power_off()
    return runs[1:]


def main() -> None:
    """Print the row."""
    wanted = options(__doc__).parse_args()
    size_mib, repeats = (16, 1) if wanted.quick else (2048, 5)
    if os.geteuid():
        print("guest_start is left out: it needs root", file=sys.stderr)
        return
    with tempfile.TemporaryDirectory(prefix="bc-start-") as folder:
        Path(folder).chmod(0o711)
        runs = measure(Path(folder), size_mib=size_mib, repeats=wanted.repeats or repeats)
    report("guest_start", runs, image_mib=size_mib, ratio_max=RATIO_MAX)


if __name__ == "__main__":
    main()
