"""Short summaries of a machine's inventory: CPUs, memory, disks, network and GPUs."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

# How many network interfaces are listed by name. A container host has hundreds.
NAMED_MAX = 8


def describe_inventory(inventory: dict[str, Any]) -> dict[str, object]:
    """Return a summary for each part of the inventory, by name. Unreported sections are left out."""
    facts: dict[str, object] = {}
    if cpu := inventory.get("cpu"):
        facts["cpu"] = describe_cpu(cpu)
    if memory := inventory.get("memory"):
        facts["memory"] = describe_bytes(memory.get("total_bytes", 0))
    if "disks" in inventory:
        facts["disks"] = describe_disks(inventory["disks"].get("disks", ()))
    if "gpus" in inventory:
        facts["gpus"] = describe_gpus(inventory["gpus"])
    if network := inventory.get("network"):
        facts["network"] = describe_network(network.get("interfaces", ()))
    return facts


def describe_machine(system: dict[str, Any]) -> str:
    """Describe the machine's manufacturer and virtualization."""
    model = " ".join(part for part in (system.get("vendor"), system.get("product")) if part)
    serial = f"serial {system['serial']}" if system.get("serial") else ""
    return ", ".join(part for part in (model, serial, system.get("virtualization") or "bare metal") if part)


def describe_cpu(cpu: dict[str, Any]) -> str:
    """Return the CPUs in a few words: how many sockets of which model, and how many threads."""
    sockets = cpu.get("sockets", ())
    model = sockets[0].get("model_name", "unknown model") if sockets else "unknown model"
    times = f"{len(sockets)} x " if len(sockets) > 1 else ""
    return f"{times}{model}, {cpu.get('online', '?')} threads"


def describe_disk(disk: dict[str, Any]) -> str:
    """Return a disk in a few words: its name and size."""
    return f"{disk.get('name', '?')} {describe_bytes(disk.get('size_bytes', 0))}"


def describe_disks(disks: Iterable[dict[str, Any]]) -> str:
    """Describe disks, grouped by transport and size: `8 x 3.5 TiB nvme (nvme0n1 to nvme7n1)`."""
    groups: dict[tuple[str, str], list[str]] = {}
    for disk in disks:
        kind = describe_bytes(disk.get("size_bytes", 0)), disk.get("transport", "")
        groups.setdefault(kind, []).append(disk.get("name", "?"))
    words = []
    for (size, transport), names in groups.items():
        if len(names) == 1:
            words.append(f"{names[0]} {size}")
        else:
            parts = (f"{len(names)} x {size}", transport, f"({names[0]} to {names[-1]})")
            words.append(" ".join(part for part in parts if part))
    return ", ".join(words) or "none"


def describe_gpus(gpus: dict[str, Any]) -> str:
    """Describe GPUs, grouped by model, and their driver version."""
    groups: dict[str, int] = {}
    for gpu in gpus.get("gpus", ()):
        name = gpu.get("name") or "?"
        if mig_count := len(gpu.get("mig_devices", ())):
            name += f" ({mig_count} MIG {'devices' if mig_count > 1 else 'device'})"
        groups[name] = groups.get(name, 0) + 1
    words = [f"{count} x {name}" if count > 1 else name for name, count in groups.items()]
    driver = gpus.get("nvidia_driver_version")
    return ", ".join(words + ([f"driver {driver}"] if driver else [])) if words else "none"


def describe_network(interfaces: Iterable[dict[str, Any]]) -> str:
    """Return the interfaces that have an address, with their speed, and how many others there are."""
    all_interfaces = list(interfaces)
    with_address = [item for item in all_interfaces if item.get("addresses")]
    words = [
        f"{item.get('name', '?')} {' '.join(item['addresses'][:2])}"
        + (f" ({_speed(item['speed_mbps'])})" if item.get("speed_mbps") else "")
        for item in with_address[:NAMED_MAX]
    ]
    if rest := len(all_interfaces) - len(words):
        words.append(f"{rest} more" if words else f"{rest} interfaces without an address")
    return ", ".join(words) or "none"


def describe_bytes(count: int | str) -> str:
    """Return a size in binary units. `count` may be a string, as 64-bit numbers are in protobuf's JSON."""
    size = float(count)
    for unit in ("B", "KiB", "MiB", "GiB", "TiB"):
        if size < 1024:
            return f"{size:.0f} {unit}" if unit == "B" else f"{size:.1f} {unit}"
        size /= 1024
    return f"{size:.1f} PiB"


def _speed(megabits: int) -> str:
    return f"{megabits / 1000:g} Gbit/s" if megabits >= 1000 else f"{megabits} Mbit/s"
