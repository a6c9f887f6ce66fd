"""The `software` section: operating system, kernel, and the programs and modules that the daemon's features need.

No program is run for its version. The version comes from the package manager's database, and a program that was
installed by hand has none.

`Findings` reads the host's files and collects *gaps*: what could not be read. A missing file is a gap for `expected`,
but not for `optional`.
"""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Iterator

import bettercompute
from bettercompute.commit import own_commit
from bettercompute.daemon.inventory.findings import Findings, key_values
from bettercompute.daemon.inventory.host import NOT_FOUND, HostRoot
from bettercompute.daemon.inventory.packages import installed_versions
from bettercompute.protocol import messages

FOLDERS = ("usr/bin", "usr/sbin", "bin", "sbin", "usr/local/bin", "usr/local/sbin")
_UNPACKAGED_FOLDER = "usr/local/"
# Each program with the packages that provide it, as the distributions name them. `*` stands for a version in the name.
PROGRAMS: dict[str, tuple[str, ...]] = {
    "chronyd": ("chrony",),
    "cloud-hypervisor": ("cloud-hypervisor",),
    "containerd": ("containerd.io", "containerd"),
    "crio": ("cri-o", "cri-o-*", "cri-o[0-9]*"),
    "dcgmi": ("datacenter-gpu-manager", "datacenter-gpu-manager-*-core", "datacenter-gpu-manager-*"),
    "dockerd": ("docker-ce", "docker.io", "moby-engine", "docker"),
    "firecracker": ("firecracker",),
    "ipmitool": ("ipmitool",),
    "kexec": ("kexec-tools",),
    "kubelet": ("kubelet",),
    "libvirtd": ("libvirt-daemon", "libvirt-daemon-system", "libvirt"),
    "mdadm": ("mdadm",),
    "nvidia-ctk": ("nvidia-container-toolkit", "nvidia-container-toolkit-base"),
    "nvidia-smi": (
        "nvidia-utils",
        "nvidia-utils-[0-9]*",
        "nvidia-smi",
        "nvidia-driver-cuda",
        "xorg-x11-drv-nvidia-cuda",
        "nvidia-driver",
        "nvidia-driver-[0-9]*",
    ),
    "nvme": ("nvme-cli",),
    "podman": ("podman",),
    "qemu-system-x86_64": ("qemu-system-x86", "qemu-system-x86_64", "qemu-system-x86-*", "qemu-kvm"),
    "runc": ("runc", "containerd.io"),
    "sshd": ("openssh-server", "openssh"),
    "systemctl": ("systemd",),
    "virsh": ("libvirt-clients", "libvirt"),
}
KERNEL_MODULES = (
    "amdgpu",
    "br_netfilter",
    "gdrdrv",
    "ib_core",
    "ipmi_si",
    "kvm",
    "kvm_amd",
    "kvm_intel",
    "mlx5_core",
    "nbd",
    "nouveau",
    "nvidia",
    "nvidia_fs",
    "nvidia_peermem",
    "nvidia_uvm",
    "nvme_tcp",
    "overlay",
    "rdma_cm",
    "tun",
    "vfio_pci",
    "vhost_net",
    "vhost_vsock",
    "wireguard",
)
# A kernel parameter whose name suggests a secret. The groups are the name and the value, which may be quoted.
_SECRET_PARAMETER = re.compile(
    r"(?i)(\S*(?:passw|secret|token|credential|api_?key|private_?key)[^\s=]*)=(\"[^\"]*\"|\S+)"
)


def collect(root: HostRoot) -> messages.SoftwareInventory:
    """Return the software section.

    The daemon's version is this process's, even when reading another machine's files.
    """
    findings = Findings(root)
    versions = installed_versions(findings)
    release = _os_release(findings)
    init = findings.optional("proc/1/comm")
    section = messages.SoftwareInventory(
        os_id=release.get("ID", ""),
        os_version=release.get("VERSION_ID", ""),
        os_name=release.get("PRETTY_NAME", ""),
        kernel_release=findings.expected("proc/sys/kernel/osrelease"),
        kernel_version=findings.expected("proc/sys/kernel/version"),
        kernel_command_line=_SECRET_PARAMETER.sub(r"\1=***", findings.expected("proc/cmdline")),
        libc_version=root.calls.libc_version,
        init=f"{init} {versions.get(init, '')}".strip(),
        daemon_version=bettercompute.__version__,
        daemon_commit=own_commit(),
        time_zone=_time_zone(findings),
        cgroup_version=_cgroup_version(root),
    )
    if root.exists("run/systemd/timesync/synchronized"):
        section.clock_synchronized = True
    section.programs.extend(_programs(findings, versions))
    section.kernel_modules.extend(name for name in KERNEL_MODULES if root.exists(f"sys/module/{name}"))
    section.unreadable.extend(findings.unreadable())
    return section


def _os_release(findings: Findings) -> dict[str, str]:
    text = findings.optional("etc/os-release") or findings.optional("usr/lib/os-release")
    if not text:
        findings.gap("/etc/os-release", NOT_FOUND)
    return {key: value.strip("\"'") for key, value in key_values(text, separator="=").items()}


def _time_zone(findings: Findings) -> str:
    """Return the time zone from the /etc/localtime symlink, or else from /etc/timezone."""
    _, separator, zone = findings.root.link_target("etc/localtime").partition("zoneinfo/")
    return zone if separator else findings.optional("etc/timezone")


def _cgroup_version(root: HostRoot) -> int:
    if root.exists("sys/fs/cgroup/cgroup.controllers"):
        return 2
    return 1 if root.exists("sys/fs/cgroup/memory") else 0


def _version(versions: dict[str, str], package: str) -> str:
    """Return a package's version. If a pattern matches several packages, use the last by name."""
    if "*" not in package:
        return versions.get(package, "")
    last_match = max(fnmatch.filter(versions, package), default="")
    return versions.get(last_match, "")


def _programs(findings: Findings, versions: dict[str, str]) -> Iterator[messages.Program]:
    for name, packages in PROGRAMS.items():
        path = next((f"{folder}/{name}" for folder in FOLDERS if findings.root.exists(f"{folder}/{name}")), "")
        if path:
            packaged = () if path.startswith(_UNPACKAGED_FOLDER) else packages
            version = next(filter(None, (_version(versions, package) for package in packaged)), "")
            yield messages.Program(name=name, path=f"/{path}", version=version)
