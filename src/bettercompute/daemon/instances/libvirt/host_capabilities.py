"""The CPU features and the UEFI firmware that this host can give to a guest that arrives by live migration."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
from collections.abc import Collection
from pathlib import Path
from typing import Final

from bettercompute.daemon.instances.libvirt.virsh import virsh
from bettercompute.daemon.instances.programs import ProgramFailed
from bettercompute.daemon.instances.runtime import RuntimeDown
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_CPU_FEATURES, MAX_LABELS
from bettercompute.vms.guest import live_migration_requirements
from bettercompute.vms.guest.hardware import is_cpu_name

__all__: list[str] = []

_DESCRIPTORS: Final = (Path("/etc/qemu/firmware"), Path("/usr/share/qemu/firmware"))

# A cache of libvirt's answers.
_features_by_model: dict[str, list[str]] = {}


async def add_cpu_and_firmware(emulator: messages.HostEmulator, domain_capabilities: str, *, emulated: bool) -> None:
    """Fill in the CPU and the firmware, from the output of `virsh domcapabilities`."""
    found = re.search("<mode name='host-model' supported='yes'>(.*?)</mode>", domain_capabilities, re.DOTALL)
    cpu = found[1] if found else ""
    model, vendor = _element_text(cpu, "model"), _element_text(cpu, "vendor")
    if emulated:
        emulator.cpu_vendor = live_migration_requirements.EMULATED
    else:
        emulator.cpu_vendor = vendor if is_cpu_name(vendor) else ""
    emulator.cpu_features[:] = await expand_cpu_features(
        model, added=_features_with_policy(cpu, "require"), removed=_features_with_policy(cpu, "disable")
    )
    emulator.firmware[:] = sorted(await asyncio.to_thread(find_firmware_files))[:MAX_LABELS]


async def expand_cpu_features(model: str, *, added: Collection[str], removed: Collection[str]) -> list[str]:
    """Return all features of a CPU that libvirt describes as a model with differences. Empty: they are not known."""
    if is_cpu_name(model) and model not in _features_by_model:
        # Not `hypervisor-cpu-baseline`, whose result depends on this host's CPU.
        cpu_xml = f"<cpu><arch>x86_64</arch><model>{model}</model></cpu>".encode()
        with contextlib.suppress(ProgramFailed, RuntimeDown):
            expanded_xml = await virsh("cpu-baseline", "--features", "/dev/stdin", stdin=cpu_xml)
            _features_by_model[model] = _features_with_policy(expanded_xml, "require")
    if not _features_by_model.get(model):
        return []
    features = {*_features_by_model[model], *added}.difference(removed)
    return sorted(filter(is_cpu_name, features))[:MAX_CPU_FEATURES]


def find_firmware_files() -> dict[str, tuple[str, str]]:
    """Return the paths of the code and of the variables template for each kind of firmware, by `firmware_name`."""
    found: dict[str, tuple[str, str]] = {}
    for path in (path for folder in _DESCRIPTORS for path in sorted(folder.glob("*.json"))):
        with contextlib.suppress(OSError, ValueError, KeyError):
            descriptor = json.loads(path.read_bytes())
            code, template = (descriptor["mapping"][part]["filename"] for part in ("executable", "nvram-template"))
            name = live_migration_requirements.firmware_name(
                code_bytes=Path(code).stat().st_size,
                variables_bytes=Path(template).stat().st_size,
                smm="requires-smm" in descriptor["features"],
            )
            if any(target["architecture"] == "x86_64" for target in descriptor["targets"]):
                found.setdefault(name, (code, template))
    return found


def _element_text(xml: str, tag: str) -> str:
    found = re.search(rf"<{tag}[^>]*>([^<]+)<", xml)
    return found[1] if found else ""


def _features_with_policy(xml: str, policy: str) -> list[str]:
    return re.findall(f"<feature policy='{policy}' name='([^']+)'", xml)
