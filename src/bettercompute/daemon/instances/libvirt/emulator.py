"""Ask the host's QEMU for its devices and machine types. libvirt reports neither SCSI controllers nor NIC models."""

from __future__ import annotations

import asyncio
import os
import re

import structlog

from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.protocol import messages
from bettercompute.vms.guest import emulators

__all__: list[str] = []

_log = structlog.get_logger("bcd.instances")

# QEMU's help output, by the path and ctime of its binary. It is cached because a host is examined every minute.
_help_by_build: dict[tuple[str, int], str] = {}


async def describe(domain_capabilities: str, *, allows_nesting: bool) -> messages.HostEmulator | None:
    """Describe the QEMU that the output of `virsh domcapabilities` names. None: it cannot be asked."""
    path = re.search("<path>(/[^<]+)</path>", domain_capabilities)
    help_text = await _read_help(path[1]) if path else ""
    if not (devices := set(re.findall(r'^name "([^"]+)"', help_text, re.MULTILINE))):
        return None
    # `-machine help` lists types such as `pc-q35-8.2`. Collect the versions of each chipset.
    q35_versions, pc_versions = (
        " ".join(re.findall(rf"^pc-{name}-(\S+)", help_text, re.MULTILINE)) for name in ("q35", "i440fx")
    )
    supported = {model: device in devices for model, device in emulators.DEVICES.items()}
    supported["pc"] = bool(pc_versions)
    supported[emulators.NESTED] = allows_nesting and _can_nest(domain_capabilities)
    return messages.HostEmulator(
        missing=[name for name in supported if not supported[name]], q35_versions=q35_versions, pc_versions=pc_versions
    )


def _can_nest(domain_capabilities: str) -> bool:
    """Return whether the host's CPU offers nested virtualization.

    libvirt lists how that CPU differs from a named model. AMD's models include SVM, and Intel's lack VMX.
    """
    if re.search("policy='require' name='(vmx|svm)'", domain_capabilities):
        return True
    is_amd = re.search("<vendor>(AMD|Hygon)</vendor>", domain_capabilities) is not None
    return is_amd and "policy='disable' name='svm'" not in domain_capabilities


async def _read_help(program: str) -> str:
    try:
        build = program, (await asyncio.to_thread(os.stat, program)).st_ctime_ns
        if build not in _help_by_build:
            lists = [await run_program(program, option, "help") for option in ("-device", "-machine")]
            _help_by_build.clear()
            _help_by_build[build] = "\n".join(lists)
    except (OSError, ProgramFailed) as error:
        _log.warning("QEMU does not list its devices", why=str(error))
        return ""
    return _help_by_build[build]
