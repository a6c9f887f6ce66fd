"""Build the body of Cloud Hypervisor's `vm.create` from a `Plan`: an instance's spec with its disks and tap device."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from bettercompute.daemon.instances.passthrough import Card
from bettercompute.daemon.instances.runtime import Disk, Plan
from bettercompute.daemon.inventory.findings import listed_numbers
from bettercompute.daemon.inventory.places import PCI
from bettercompute.protocol import messages
from bettercompute.vms.guest.hardware import machine_uuid

__all__ = ["vm_config"]

_IMAGE_TYPES = {"qcow2": "Qcow2", "raw": "Raw"}


def vm_config(
    plan: Plan, *, firmware: Path, cards: Sequence[Card], landlock: bool = True, nested: bool = True
) -> dict[str, object]:
    """Return the `VmConfig` of a guest. `cards` are the GPUs to pass through."""
    spec = plan.entry
    iommu_groups = sorted({group for gpu in cards for group in gpu.groups})
    vfio_files = ("vfio", *iommu_groups) if cards else ()
    vfio_rules = [{"path": f"/dev/vfio/{name}", "access": "rw"} for name in vfio_files]
    config: dict[str, object] = {
        "payload": {"firmware": str(firmware)},
        "cpus": _cpu_config(spec) | {"nested": nested},
        "memory": _memory(spec),
        "disks": [_disk(disk, spec.limits) for disk in plan.disks],
        "serial": {"mode": "Tty"},
        "console": {"mode": "Off"},
        "rng": {"src": "/dev/urandom"},
        # Version 52 silently drops the newer name, `system_uuid`.
        "platform": {"uuid": machine_uuid(spec)},
        "pvpanic": True,
    }
    if landlock:
        # With Landlock, the hypervisor can open only the files that its configuration names, including these rules.
        config |= {"landlock_enable": True, "landlock_rules": [{"path": "/sys", "access": "r"}, *vfio_rules]}
    if plan.tap is not None:
        # `num_queues` counts the receive and the transmit queue of each pair.
        config["net"] = [{"tap": plan.tap.name, "mac": plan.tap.mac_address, "num_queues": 2 * plan.tap.queues}]
    if cards:
        config["devices"] = [{"path": f"/{PCI}/{function}"} for gpu in cards for function in gpu.functions]
    return config


def _cpu_config(spec: messages.InstanceSpec) -> dict[str, object]:
    cpus: dict[str, object] = {
        "boot_vcpus": spec.vcpus,
        "max_vcpus": spec.vcpus,
        "topology": {"packages": 1, "dies_per_package": 1, "cores_per_die": spec.vcpus, "threads_per_core": 1},
    }
    if pinned := listed_numbers(spec.placement.cpus)[: spec.vcpus]:
        cpus["affinity"] = [{"vcpu": index, "host_cpus": [number]} for index, number in enumerate(pinned)]
    return cpus


def _memory(spec: messages.InstanceSpec) -> dict[str, object]:
    memory: dict[str, object] = {"size": spec.memory_bytes, "mergeable": False}
    if spec.placement.huge_page_bytes:
        # Without `prefault`, too few pages would kill the guest later instead of failing its start.
        memory |= {"hugepages": True, "hugepage_size": spec.placement.huge_page_bytes, "prefault": True}
    if spec.placement.HasField("numa_node"):  # only a zone can name a NUMA node, and with zones the size must be 0
        return {"size": 0, "zones": [{"id": "memory", "host_numa_node": spec.placement.numa_node, **memory}]}
    return memory


def _disk(disk: Disk, limits: messages.InstanceLimits) -> dict[str, object]:
    config: dict[str, object] = {
        "path": str(disk.path),
        "serial": disk.serial,
        "readonly": disk.read_only,
        # A guest can write any header, so the format is never guessed and no file that a header names is opened.
        "image_type": _IMAGE_TYPES[disk.format],
        "backing_files": False,
    }
    # Each limit is a token bucket that refills in 1,000 ms, so its size is the rate per second.
    rates = {"ops": limits.disk_iops, "bandwidth": limits.disk_bytes_per_second}
    if buckets := {name: {"size": rate, "refill_time": 1000} for name, rate in rates.items() if rate}:
        config["rate_limiter_config"] = buckets
    return config
